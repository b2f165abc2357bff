"""Determines which versions are sealed, which inputs a permit covers, and whether a key request is attested.

Spec: docs/spec/sealing.md.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from comity.attestation.authority.signing import ED25519, verify_signature
from comity.attestation.evaluation.claims import PermittedGroup, list_permitted_groups
from comity.attestation.policy.releases import is_class_within
from comity.node.client.key_transport import Recipient
from comity.node.client.problems import RequestRefusedError
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import get_crossing_slots
from comity.node.derived_state.results import VersionRecord
from comity.node.derived_state.versions import list_records_across_coalitions
from comity.protocol.bodies.execution import Intent, MaterializationRecord, Permit
from comity.protocol.bodies.governance import PublicKey
from comity.protocol.bodies.outcome import convert_ranges_to_indices
from comity.protocol.decision_inputs.extracts import get_extract_source
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.exchange.sealing import encode_recipient_statement
from comity.protocol.limits import KEYS_MAX
from comity.protocol.serialization.verified import VerifiedRecord


def should_seal_asset(core: CoalitionCore, asset: str, state: GovernanceState | None) -> bool:
    """Check whether a coalition's policies require an asset's data to be sealed.

    This considers the data class that the policies currently assign to the asset. It also considers the data classes in
    `state`, which were recorded for a particular version.
    """
    sealed_classes = [name for bundle in core.policies for name in bundle.policy.sealed]
    if not sealed_classes:
        return False
    classes = [
        rule.data_class for bundle in core.policies if (rule := bundle.find_asset_rule(asset)) is not None
    ]
    classes += state.data_classes if state is not None else ()
    return any(is_class_within(inner, outer) for inner in classes for outer in sealed_classes)


def must_be_sealed(core: CoalitionCore, version: VersionRecord) -> bool:
    """Check whether a current policy requires a version to be sealed, in any coalition that has a record of it."""
    if not any(
        bundle.policy.sealed for coalition_core in core.coalitions for bundle in coalition_core.policies
    ):
        return False
    return any(
        should_seal_asset(coalition_core, version.body.asset, counterpart.header.governance)
        for coalition_core, counterpart in list_records_across_coalitions(core, version)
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
    if intent.run.is_adoption:
        return []
    classes = select_permitted_groups(intent, permit, asset)
    return [
        c
        for c in classes
        if not get_extract_source(c.group.asset) and should_seal_asset(core, c.group.asset, c.claim.state)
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
