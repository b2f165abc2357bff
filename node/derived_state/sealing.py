"""Determines which versions are sealed, which inputs a permit covers, and whether a key request is attested.

Spec: docs/spec/sealing.md.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TypeAlias

from comity.attestation.authority.signing import ED25519, verify_signature
from comity.attestation.evaluation.claims import PermittedGroup, list_permitted_groups
from comity.attestation.policy.releases import is_class_within
from comity.node.client.key_transport import Recipient
from comity.node.client.problems import RequestRefusedError
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import get_crossing_slots
from comity.node.derived_state.export_entries import is_default_entry
from comity.node.derived_state.results import VersionRecord
from comity.node.derived_state.versions import list_records_across_coalitions
from comity.protocol.bodies.execution import Intent, MaterializationRecord, Permit
from comity.protocol.bodies.governance import PublicKey
from comity.protocol.bodies.outcome import convert_ranges_to_indices
from comity.protocol.decision_inputs.extracts import get_extract_source
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.exchange.sealing import encode_recipient_statement
from comity.protocol.limits import KEYS_MAX
from comity.protocol.pooling.records import is_pooled_query_pattern
from comity.protocol.serialization.verified import VerifiedRecord

HeldVersion: TypeAlias = tuple[CoalitionCore, VersionRecord]
"""A version, with the coalition that has its record."""


def should_seal_asset(core: CoalitionCore, asset: str, state: GovernanceState | None) -> bool:
    """Check whether a coalition's policies require an asset's data to be sealed.

    This considers the data class that the policies currently assign to the asset. It also considers the data classes in
    `state`, which were recorded for a particular version.
    """
    if not any(bundle.policy.sealed for bundle in core.policies):
        return False
    classes = [
        rule.data_class for bundle in core.policies if (rule := bundle.find_asset_rule(asset)) is not None
    ]
    classes += state.data_classes if state is not None else ()
    return any(is_sealed_class(core, name) for name in classes)


def is_sealed_class(core: CoalitionCore, data_class: str) -> bool:
    return any(
        is_class_within(data_class, outer) for bundle in core.policies for outer in bundle.policy.sealed
    )


def _has_sealed_classes(core: CoalitionCore) -> bool:
    return any(bundle.policy.sealed for each in (core, *core.coalitions) for bundle in each.policies)


def _inherits_sealing(core: CoalitionCore, asset: str) -> bool:
    """Check whether an asset is sealed if its inputs are. Only an entry that decides about the asset prevents that.

    A wildcard entry is only a default. The results of a pooled query follow their table definition instead.
    """
    entries = filter(None, (bundle.find_asset_rule(asset) for bundle in core.policies))
    is_default = all(is_default_entry(entry.pattern, entry.data_class) for entry in entries)
    return is_default and not is_pooled_query_pattern(asset)


def iter_version_inputs(core: CoalitionCore, version: VersionRecord) -> Iterator[HeldVersion]:
    """Yield a version's inputs, including those from other coalitions if this organization wrote it."""
    yield from (
        (core, source) for source in core.record_set.get_all(version.body.inputs, MaterializationRecord)
    )
    intent = core.record_set.get(version.body.intent, Intent)
    permit = core.record_set.get(version.body.permit, Permit)
    if intent is not None and permit is not None and version.member == core.identity.member:
        groups = select_permitted_groups(intent.body, permit.body, version.body.asset)
        yield from iter_permitted_inputs(core, intent, groups, among=())


def _reaches_sealed_data(versions: Iterable[HeldVersion], *, assumed: CoalitionCore | None = None) -> bool:
    """Check whether any of the versions has a sealed class, or inherits sealing from a version that has one.

    Only one version of each asset is followed upstream. That suffices for versions that were written since their
    source was sealed, because each of them has a `seal` of its own.

    Args:
        assumed: For a prediction, a coalition with the policies to assume. Recorded classes and seals are then ignored.
    """
    trusts_records = assumed is None
    pending = list(versions)
    followed = set[tuple[bytes, str]]()
    while pending:
        core, version = pending.pop()
        asset = version.body.asset
        if assumed is not None and assumed.coalition == core.coalition:
            core = assumed
        if should_seal_asset(core, asset, version.header.governance if trusts_records else None):
            return True
        if not _inherits_sealing(core, asset):
            continue
        if trusts_records and version.body.seal:
            return True
        if (core.coalition, asset) not in followed:
            followed.add((core.coalition, asset))
            pending += iter_version_inputs(core, version)
            if not trusts_records:
                # The next version will have a `seal` if any of its coalitions requires one.
                pending += list_records_across_coalitions(core, version)
    return False


def must_be_sealed(core: CoalitionCore, version: VersionRecord) -> bool:
    """Check whether a current policy requires a version to be sealed, in any coalition that has a record of it."""
    if not _has_sealed_classes(core):
        return False
    records = list_records_across_coalitions(core, version)
    if version.member == core.identity.member:
        return _reaches_sealed_data(records)
    # Only the writer can tell whether it has sealed a derived table in place, and it may run an earlier release.
    return any(
        should_seal_asset(each, version.body.asset, record.header.governance) for each, record in records
    )


def is_asset_sealed(core: CoalitionCore, asset: str) -> bool:
    """Check whether an asset has a sealed class, or whether any of its latest production versions inherits sealing."""
    if not _has_sealed_classes(core):
        return False
    ids = [head.actuation for head in core.store.list_heads(asset, coalition=core.coalition)]
    versions = core.record_set.get_all(ids, MaterializationRecord)
    return should_seal_asset(core, asset, None) or _reaches_sealed_data(
        (core, version) for version in versions
    )


def will_be_sealed(
    core: CoalitionCore, asset: str, inputs: Iterable[HeldVersion], assumed: CoalitionCore
) -> bool:
    """Predict whether a coalition will seal an asset once it and its sources are written again from the same inputs.

    The prediction uses the policies of `assumed` for that coalition, which may be a different one than `core`.
    """
    if not _has_sealed_classes(assumed):
        return False
    core = assumed if assumed.coalition == core.coalition else core
    return should_seal_asset(core, asset, None) or (
        _inherits_sealing(core, asset) and _reaches_sealed_data(inputs, assumed=assumed)
    )


def is_sealed(core: CoalitionCore, version: VersionRecord) -> bool:
    """Check whether a version's data may be sealed (encrypted).

    This is true if the version was sealed when it was written. It is also true if a current policy requires sealing,
    because the stored data may have been encrypted afterward.
    """
    return bool(version.body.seal) or must_be_sealed(core, version)


def find_versions_with_same_digest(core: CoalitionCore, version: VersionRecord) -> list[VersionRecord]:
    """Return the other versions of a partition whose content digest is the same as that of a given version.

    The search covers only the same environment, and only the `KEYS_MAX` version numbers that are closest to the given
    version's.
    """
    body = version.body
    slot = (version.member, version.body.asset, version.body.partition)
    generations = range(max(0, body.generation - KEYS_MAX // 2), body.generation + KEYS_MAX // 2)
    candidates: list[VersionRecord] = []
    for number in generations:
        ids = sorted(core.record_set.get_committed_version_ids((*slot, number)))
        candidates.extend(core.record_set.get_all(ids, MaterializationRecord))
    return [
        other
        for other in candidates
        if (other.header.realm, other.body.content.digest) == (version.header.realm, body.content.digest)
        and other.id != version.id
    ]


def select_permitted_groups(intent: Intent, permit: Permit, asset: str | None) -> list[PermittedGroup]:
    """Return the permitted groups of one asset's outputs, or of all outputs if `asset` is `None`."""
    claims = (claim for claim in permit.claims if asset is None or intent.classes[claim.index].asset == asset)
    return list_permitted_groups(intent, claims)


def list_outputs_to_seal(
    core: CoalitionCore, intent: Intent, permit: Permit, asset: str | None = None
) -> list[PermittedGroup]:
    """Return the permitted outputs that the step must encrypt (seal) when it writes them, optionally for one asset.

    Adoptions are excluded because they write nothing, and extracts because they are not asset versions.
    """
    record = core.record_set.get(permit.intent, Intent)
    if intent.run.is_adoption or not _has_sealed_classes(core):
        return []
    outputs = {output.claim.index: output for output in list_permitted_groups(intent, permit.claims)}
    selected = [index for index, output in outputs.items() if asset in (None, output.group.asset)]

    # An output can inherit sealing from earlier outputs of the same step, so decide on those first.
    relevant = set(selected)
    for index in sorted(outputs, reverse=True):
        if index in relevant:
            relevant.update(outputs[index].group.parents)
    sealed = set[int]()
    for index in sorted(relevant & outputs.keys()):
        output = outputs[index]
        inputs = iter_permitted_inputs(core, record, [output]) if record is not None else ()
        if should_seal_asset(core, output.group.asset, output.claim.state) or (
            _inherits_sealing(core, output.group.asset)
            and (not sealed.isdisjoint(output.group.parents) or _reaches_sealed_data(inputs))
        ):
            sealed.add(index)
    return [
        outputs[index]
        for index in selected
        if index in sealed and not get_extract_source(outputs[index].group.asset)
    ]


def iter_permitted_inputs(
    core: CoalitionCore,
    intent: VerifiedRecord[Intent],
    classes: Iterable[PermittedGroup],
    among: Iterable[bytes] | None = None,
) -> Iterator[tuple[CoalitionCore, VersionRecord]]:
    """Yield `(coalition, input version)` for each input of the given permitted outputs.

    The coalition is the one that has the input's record. If `among` is given, inputs from the intent's own coalition
    are yielded only if their IDs are in `among`. Inputs from other coalitions are always yielded.
    """
    ids = set[bytes]()
    origins = set[bytes]()
    for permitted_class in classes:
        ids.update(
            permitted_class.group.inputs,
            *(
                permitted_class.group.items[i].inputs
                for i in convert_ranges_to_indices(permitted_class.claim.extent.items)
            ),
        )
        origins.update(crossing.origin for crossing in permitted_class.group.crossings)
    if among is not None:
        ids.intersection_update(among)
    yield from ((core, version) for version in core.record_set.get_all(sorted(ids), MaterializationRecord))
    if origins:
        for origin, slots in get_crossing_slots(core, intent.id).items():
            if origin in origins:
                for slot in slots:
                    yield from core.coalitions.find_versions_in_slot(slot)


def require_attested_recipient(classes: Iterable[PermittedGroup], recipient: Recipient) -> None:
    """Check that a request for decryption keys comes from the process that a permit was issued to.

    This applies only if the voters accepted attestation evidence for a specific process. That process must have signed
    the public key to which the decryption keys will be sent.

    Raises:
        `RequestRefusedError`: `key_refused` if that signature is missing or invalid.
    """
    for key in {output.claim.state.context_key for output in classes} - {b""}:
        if not verify_signature(
            PublicKey(ED25519, key), encode_recipient_statement(recipient.key), recipient.signature
        ):
            raise RequestRefusedError(
                "key_refused",
                "Keys are provided only to the process that was attested for this permit. That process did"
                " not sign this request for decryption keys.",
            )
