"""Implements `comity uses`: who read an asset, which partners received or fetched it, and what was derived from it.

The functions run on the node's worker thread. Each response comes from a generator, which yields `None` between batches
of records so that voting isn't blocked. Records are not verified again here, because each was verified when it was
stored.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import batched, chain
from typing import TYPE_CHECKING, Final, cast

from comity.attestation.authority.findings import shorten_record_id
from comity.attestation.state_machines.deletions import EXCHANGE, STORE, list_deletion_records
from comity.attestation.state_machines.invalidation import is_version_out_of_date
from comity.attestation.state_machines.releases import (
    MEMBER,
    RELEASED_TO,
    compute_release_subject,
    is_fetch,
    list_copy_approval_ids,
)
from comity.node.client.governance_schemas import ALL_MEMBERS
from comity.node.client.problems import build_not_found_error, format_truncated_list
from comity.node.client.result_preview_schemas import PREVIEW_CLAIM
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import compute_crossing_key
from comity.node.derived_state.approvers import get_signer_name
from comity.node.derived_state.assets import format_local_asset_name, resolve_asset_id
from comity.node.derived_state.audit_mode_outcomes import decode_audit_mode_outcome
from comity.node.derived_state.deliveries import find_delivery, was_requested_by_export
from comity.node.derived_state.disclosure_rules import classify_copy, get_basis
from comity.node.derived_state.export_attempts import list_attempts
from comity.node.derived_state.recipients import list_export_recipients
from comity.node.derived_state.record_lookup import resolve_record_id
from comity.node.derived_state.step_starts import has_started, is_permitting_vote, list_active_times
from comity.node.derived_state.versions import list_records_across_coalitions
from comity.node.messages.version_states import DELETION_LIMITS_MESSAGE
from comity.node.store.rows import RecordRow, iter_pages
from comity.node.views.delivery_uses import Upload, collect_deliveries, describe_unknown_periods
from comity.node.views.key_holders import KeyHolderCollector
from comity.protocol.bodies.contradictions import get_version_slot
from comity.protocol.bodies.deliveries import DELIVERY_CLAIM
from comity.protocol.bodies.execution import (
    Intent,
    MaterializationRecord,
    Observation,
    Permit,
    ShareRelease,
    Transition,
    Vote,
)
from comity.protocol.bodies.governance import Credential
from comity.protocol.decision_inputs.extracts import get_extract_source
from comity.protocol.exchange.sealing import compute_key_release_subject
from comity.protocol.limits import INT_MAX
from comity.protocol.pooling.records import OFFER_EXTRACT_MEDIA_TYPE, is_site_response_asset
from comity.protocol.serialization.identifiers import get_member_id
from comity.protocol.serialization.name_escaping import (
    parse_asset_partition,
    split_asset_name,
    unescape_asset_names,
)
from comity.protocol.serialization.toml_values import format_utc_timestamp

if TYPE_CHECKING:
    from comity.node.client.version_responses import (
        AssetUse,
        AssetUses,
        DerivedAsset,
        DerivedAssetsResponse,
        DerivedUse,
        OnwardDelivery,
        OutOfDateAsset,
        PartnerCopy,
        ResultPreviewEntry,
    )

_PARTNER_COPIES_NOTICE: Final = (
    "This list may not include all copies of other members' versions. Only the member that wrote a version"
    " has the complete list."
)
LISTED_MAX: Final = 1_000
"""The maximum number of uses, and of copies, in one response. This is more than people will read, and amounts to a few
hundred kilobytes.
"""
BATCH_SIZE: Final = 1_000
"""The number of records to read before yielding to other work. A batch takes a few hundredths of a second on the worker
thread.
"""
REPORTED_BATCH_SIZE: Final = 32
"""The batch size for versions that have adverse reports. It is smaller because their records are verified again."""


@dataclass(frozen=True, slots=True)
class Period:
    """The time range of a query, from `since` (inclusive) to `before` (exclusive)."""

    since: int = 0
    before: int = INT_MAX

    def __contains__(self, at: int) -> bool:
        return self.since <= at < self.before


@dataclass(frozen=True, slots=True)
class _UsesTarget:
    """The asset, partition, or version whose uses are being listed.

    `version_ids` contains the IDs of the selected versions, or is `None` to select all of the asset's versions.
    """

    asset: str
    partition: str = ""
    version_ids: frozenset[bytes] | None = None

    def includes_any(self, versions: Iterable[bytes]) -> bool:
        return self.version_ids is None or not self.version_ids.isdisjoint(versions)


def _resolve_target(core: CoalitionCore, name: str) -> Generator[None, None, _UsesTarget]:
    """Resolve a name to an asset, a partition, or a version, in the same way as `comity lineage`.

    Raises:
        `RequestRefusedError`: if `resolve_record_id` refuses the name, or if the ID doesn't belong to a version.
    """
    path, partition = parse_asset_partition(name)
    asset = resolve_asset_id(core, path)
    first_batch = next(_iter_version_batches(core, asset), None)
    if first_batch and not partition:
        return _UsesTarget(asset)
    if first_batch and partition:
        ids: set[bytes] = set()
        for page in _iter_version_batches(core, asset):
            ids |= {
                row.id
                for row in page
                if (body := row.read_body(MaterializationRecord)) and body.partition == partition
            }
            yield
        if ids:
            return _UsesTarget(asset, partition, frozenset(ids))
    elif (
        _list_audit_mode_outputs(core, asset, Period())
        or core.store.list_observations(asset)
        or _is_offered_file(core, asset)
        or list_export_recipients(core, asset)
    ):
        return _UsesTarget(asset)
    target = resolve_record_id(core, name)
    record = core.record_set.get(target)
    if record is None or not isinstance(record.body, MaterializationRecord):
        kind = record.header.kind if record is not None else ""
        missing = f"This node has no record with the ID {target.hex()}."
        raise build_not_found_error(target, kind, "an asset or a version", missing, "")
    return _UsesTarget(record.body.asset, record.body.partition, frozenset({target}))


def _is_sent_by_export(core: CoalitionCore, asset: str) -> bool:
    return was_requested_by_export(core, asset) or bool(list_attempts(core, asset))


def _is_offered_file(core: CoalitionCore, asset: str) -> bool:
    """Check whether the latest intent for an asset was to read a file that is offered for pooled queries."""
    newest = core.record_set.get_all(core.store.find_intent_ids(core.coalition, asset=asset, limit=1), Intent)
    groups = (group for intent in newest for group in intent.body.classes)
    return any((group.asset, group.media_type) == (asset, OFFER_EXTRACT_MEDIA_TYPE) for group in groups)


def _iter_version_batches(core: CoalitionCore, asset: str) -> Iterator[list[RecordRow]]:
    return iter_record_batches(partial(core.store.list_versions, core.coalition, asset))


def iter_record_batches(query: Callable[[int, int], list[RecordRow]]) -> Iterator[list[RecordRow]]:
    return iter_pages(query, BATCH_SIZE)


def _iter_partner_copies(
    core: CoalitionCore, version: bytes, writer: str, asset: str, owner: str | None = None
) -> Iterator[tuple[int, str, Observation]]:
    """Iterate over the copies of a version that partners received, as `(time, partner, record)` tuples.

    A partner's first download counts as a copy. Copies that went back to the data's `owner` are left out.

    A node that was restored from a backup can record the same copy twice, so only the earliest record of each copy is
    used.
    """
    first: dict[tuple[str, bool], tuple[int, str, Observation]] = {}
    for row in chain.from_iterable(iter_record_batches(partial(core.store.list_rows_by_subject, version))):
        body = row.read_body(Observation) if row.kind == "observation" else None
        header = row.read_header() if body is not None else None
        if body and header and (copy := classify_copy(owner or writer, header, body, writer, asset)):
            member = copy[1]
            key = member, is_fetch(body)
            if key not in first or row.at < first[key][0]:
                first[key] = row.at, member, body
    return iter(first.values())


def list_copy_approvers(core: CoalitionCore, version: bytes, copy: Observation) -> list[str]:
    """Return the names of the people who approved sending a version to a partner.

    `copy` is the record of that delivery. Only the approvals that it cites are considered.
    """
    approval_ids = list_copy_approval_ids(copy)
    record = core.record_set.get(version, MaterializationRecord) if approval_ids else None
    records = list_records_across_coalitions(core, record) if record is not None else []
    about = (
        (coalition_core, approval)
        for coalition_core, linked_version in records
        for approval in coalition_core.record_set.list_by_subject(linked_version.id)
    )
    return sorted(
        {
            get_signer_name(coalition_core, approval)
            for coalition_core, approval in about
            if approval.id.hex() in approval_ids
        }
    )


def list_forward_approvers(core: CoalitionCore, asset: str, member: str, at: int) -> list[str]:
    """Return who in this organization had approved, at the time `at`, that `member` gets a partner's asset."""
    names = set[str]()
    about = core.store.find_by_subject(
        compute_release_subject(asset), "observation", member=core.identity.member
    )
    for approval in core.record_set.get_all([record.id for record in about], Observation):
        header = approval.header
        body = approval.body
        if (body.claim, header.outcome) != (RELEASED_TO, "approved") or not header.at <= at < body.not_after:
            continue
        # Only the organization's key can consent for it, and a later revocation doesn't undo the consent.
        is_consent = header.key in core.record_set.epoch.get_organization_key_ids(approval.member)
        is_revoked = any(
            adverse.header.kind == "revocation" and adverse.header.at < at
            for adverse in core.record_set.list_adverse_records({approval.id})
        )
        if is_consent and not is_revoked and body.parameters.get(MEMBER) in (member, ALL_MEMBERS):
            names.add(get_signer_name(core, approval))
    return sorted(names)


def find_delivered_destination(core: CoalitionCore, version: bytes) -> str:
    """Return where `comity export` delivered a version, or an empty string if this node doesn't know."""
    record = core.record_set.get(version, MaterializationRecord)
    found = find_delivery(core, record) if record is not None else None
    return found[1].destination if found is not None else ""


def _iter_own_observations(core: CoalitionCore, version: bytes, claim: str) -> Iterator[RecordRow]:
    for row in chain.from_iterable(iter_record_batches(partial(core.store.list_rows_by_subject, version))):
        is_own = (row.kind, row.member) == ("observation", core.identity.member)
        if is_own and (body := row.read_body(Observation)) is not None and body.claim == claim:
            yield row


def _iter_previews(core: CoalitionCore, version: bytes) -> Iterator[tuple[int, str]]:
    """Yield `(time, person)` for each time that someone in this organization previewed a version's rows."""
    for row in _iter_own_observations(core, version, PREVIEW_CLAIM):
        if (preview := core.record_set.get(row.id)) is not None:
            yield row.at, get_signer_name(core, preview)


# Uses of an asset


def collect_asset_uses(core: CoalitionCore, name: str, period: Period) -> Iterator[AssetUses | None]:
    """Collect the uses of an asset and the copies that partners received.

    Yields `None` between batches of records, and then the result.

    Args:
        name: An asset name, optionally followed by `@PARTITION`, or a version ID or ID prefix.

    Raises:
        `RequestRefusedError`: `not_found`, with the most similar name as a suggestion.
    """
    target = yield from _resolve_target(core, name)
    collector = _UsesCollector(core, target, period)
    readers: set[int] = set()
    versions: dict[bytes, str] = {}
    for page in _iter_version_batches(core, target.asset):
        for row in page:
            collector.add_version(row)
        versions |= {row.id: target.asset for row in page if target.includes_any([row.id])}
        readers |= core.store.find_reader_row_numbers(row.id for row in page)
        yield None
    yield from collector.add_readers(readers)
    for page in iter_record_batches(
        partial(core.store.list_rows_by_subject, compute_key_release_subject(target.asset))
    ):
        for row in page:
            collector.add_share_release(row)
        yield None
    onward = yield from _find_onward_deliveries(core, target.asset, versions, period)
    derived_uses = yield from _find_derived_uses(core, target.asset, versions, period)
    rows = sorted(collector.rows.values(), key=lambda row: (row["last"], row["asset"]), reverse=True)
    copies = sorted(
        collector.copies.values(), key=lambda row: (row["at"], row["to"], row["generation"]), reverse=True
    )
    deliveries, unconfirmed = yield from collect_deliveries(core, target.asset, collector.uploads)
    yield {
        "asset": target.asset,
        "partition": target.partition,
        "uses": rows[:LISTED_MAX],
        "uses_more": max(0, len(rows) - LISTED_MAX),
        "derived_uses": derived_uses[:LISTED_MAX],
        "derived_uses_more": max(0, len(derived_uses) - LISTED_MAX),
        "copies": copies[:LISTED_MAX],
        "copies_more": max(0, len(copies) - LISTED_MAX),
        "onward": onward,
        "deliveries": deliveries[:LISTED_MAX],
        "deliveries_more": max(0, len(deliveries) - LISTED_MAX),
        "unconfirmed_deliveries": unconfirmed[:LISTED_MAX],
        "unconfirmed_deliveries_more": max(0, len(unconfirmed) - LISTED_MAX),
        "looks": sorted(collector.previews, key=lambda row: row["at"], reverse=True)[:LISTED_MAX],
        "looks_more": max(0, len(collector.previews) - LISTED_MAX),
        "keys": collector.keys.list_holders(),
        "unknown": [
            *describe_unknown_periods(core, period.since, period.before),
            *_describe_unrecorded_uses(core, target.asset, period),
            *collector.iter_caveats(copies),
            *_describe_unreported_transfers(core),
        ],
    }


def _find_derived_uses(
    core: CoalitionCore, asset: str, versions: dict[bytes, str], period: Period
) -> Generator[None, None, list[DerivedUse]]:
    """Find other members' steps that read a table that was derived from these versions."""
    if all(coalition.is_sole_member for coalition in core.coalitions):
        return []

    # Collect the derived versions of each table, in each coalition.
    derived = defaultdict[tuple[CoalitionCore, str], set[bytes]](set)
    for batch in _iter_descendant_batches(core, versions):
        for descendant in batch:
            if descendant.body.asset != asset and not descendant.core.is_sole_member:
                derived[descendant.core, descendant.body.asset].add(descendant.row.id)
        yield None

    # Count the readers of those versions as for the asset itself.
    uses = list["DerivedUse"]()
    for (holder, table), ids in derived.items():
        readers = set[int]()
        for page in batched(ids, BATCH_SIZE, strict=False):
            readers |= holder.store.find_reader_row_numbers(page)
            yield None
        collector = _UsesCollector(holder, _UsesTarget(table, version_ids=frozenset(ids)), period)
        yield from collector.add_readers(readers)
        for use in collector.rows.values():
            if use["member"] != core.identity.member:
                uses.append({**use, "source": table})
    return sorted(uses, key=lambda row: (row["last"], row["source"], row["asset"]), reverse=True)


def _find_onward_deliveries(
    core: CoalitionCore, asset: str, versions: dict[bytes, str], period: Period
) -> Generator[None, None, list[OnwardDelivery]]:
    """Find the cases in which another member derived data from these versions and sent it to a third party."""
    if all(coalition.is_sole_member for coalition in core.coalitions):
        return []
    owner = core.record_set.epoch.find_asset_writer(asset)
    times: dict[tuple[str, str, str], dict[bytes, int]] = {}
    for batch in _iter_descendant_batches(core, versions):
        for derived in batch:
            writer = derived.row.member
            if not derived.is_new or writer == owner:
                continue
            for at, receiver, _ in _iter_partner_copies(
                derived.core, derived.row.id, writer, derived.body.asset, owner
            ):
                if at in period:
                    times.setdefault((derived.body.asset, writer, receiver), {})[derived.row.id] = at
        yield None
    deliveries: list[OnwardDelivery] = [
        {
            "asset": name,
            "member": writer,
            "to": receiver,
            "versions": len(sent),
            "last": max(sent.values()),
            "basis": get_basis("forward", is_own_record=writer == core.identity.member),
        }
        for (name, writer, receiver), sent in times.items()
    ]
    return sorted(deliveries, key=lambda row: (row["last"], row["asset"], row["to"]), reverse=True)


class _UsesCollector:
    """An accumulator that builds the lists of an asset's uses and copies as its records are read."""

    def __init__(self, core: CoalitionCore, target: _UsesTarget, period: Period) -> None:
        self._core = core
        self._target = target
        self._period = period
        self.rows: dict[tuple[str, ...], AssetUse] = {}
        """The uses, keyed by member, person, purpose, and output asset."""
        self._people: dict[bytes, tuple[str, str]] = {}
        """The subject of each credential, and whether that subject is a person, an agent, or an automation."""
        self.copies: dict[tuple[bytes, str, bool], PartnerCopy] = {}
        """The copies, keyed by version, member, and whether the member fetched the copy."""
        self._copy_records: dict[tuple[bytes, str, bool], Observation] = {}
        self.uploads: list[Upload] = []
        self._is_export = _is_sent_by_export(core, target.asset)
        self._slots: dict[bytes, tuple[str, str, int]] = {}
        """The writer, partition, and generation of each selected version."""
        self._sealed: set[bytes] = set()
        self.previews: list[ResultPreviewEntry] = []
        self.keys = KeyHolderCollector(lambda at: at in period)
        self._versions: set[bytes] = set()
        self._unhashed_count = 0
        """The number of versions whose records have no content hash."""
        self._counted: set[tuple[bytes, str]] = set()
        """An `(intent, output asset)` pair for each output that was derived from the asset in the time range."""
        self._requests: dict[bytes, RecordRow | None] = {}
        """The intents that read the asset. The value is `None` if the intent has been counted, or wasn't open in the
        time range.
        """
        self._unconfirmed: dict[bytes, bool] = {}
        """For each intent that isn't known to have started, whether its step was sent the asset's keys or files."""
        self._results_without_intent: dict[bytes, int] = {}
        """The times of this organization's results whose intent record had not been seen yet, keyed by intent ID."""

    def add_version(self, row: RecordRow) -> None:
        """Add a version of the asset, along with the records of its copies, its delivery, and previews of its rows."""
        body = row.read_body(MaterializationRecord)
        if body is None:
            return
        self._versions.add(row.id)
        self._unhashed_count += body.content.bound_by == "nothing"
        if not self._target.includes_any([row.id]):
            return
        self.keys.add_version(
            row, body, self._get_credential_holder(body.metering.authority)[0] if body.seal else ""
        )
        self._slots[row.id] = row.member, body.partition, body.generation
        if body.seal:
            self._sealed.add(row.id)
        for at, member, copy in _iter_partner_copies(self._core, row.id, row.member, body.asset):
            self._copy_records[row.id, member, is_fetch(copy)] = copy
            self._add_copy(row.id, member, at, fetched=is_fetch(copy))
        self._add_upload(row)
        for at, who in _iter_previews(self._core, row.id):
            if at in self._period:
                self.previews.append(
                    {"who": who, "at": at, "partition": body.partition, "generation": body.generation}
                )

    def _add_upload(self, row: RecordRow) -> None:
        """Add a version that was delivered in the time range, or that `comity export` may have sent in it."""
        delivery = next(_iter_own_observations(self._core, row.id, DELIVERY_CLAIM), None)
        if delivery is not None:
            if delivery.at in self._period:
                self.uploads.append(Upload(row, delivery.at, find_delivered_destination(self._core, row.id)))
        elif self._is_export and row.member == self._core.identity.member and row.at in self._period:
            self.uploads.append(Upload(row, row.at, None))

    def add_share_release(self, row: RecordRow) -> None:
        """Add a record that says that the writer's node handed out the asset's decryption keys or files."""
        grant = row.read_body(ShareRelease) if row.kind == "share_release" else None
        if grant is None:
            return
        is_needed = grant.files or self._unconfirmed
        permit = self._core.record_set.get(grant.permit, Permit) if is_needed else None
        is_own = row.member == self._core.identity.member
        if is_own and permit is not None and permit.body.intent in self._unconfirmed:
            self._unconfirmed[permit.body.intent] = True
        if not grant.files:
            self.keys.add_key_release(row, grant)
            return
        member = permit.member if permit is not None else get_member_id(grant.to or "")
        for version in filter(self._slots.__contains__, grant.versions):
            if self._slots[version][0] == row.member:
                self._add_copy(version, member, row.at, fetched=True)

    def _add_copy(self, version: bytes, member: str, at: int, *, fetched: bool) -> None:
        if at not in self._period:
            return
        key = version, member, fetched
        if key in self.copies:
            self.copies[key]["at"] = max(at, self.copies[key]["at"])
            return
        writer, partition, generation = self._slots[version]
        copy = self._copy_records.get(key)
        self.copies[key] = {
            "to": member,
            "at": at,
            "partition": partition,
            "generation": generation,
            "actuation": version.hex(),
            "approved_by": list_copy_approvers(self._core, version, copy) if copy is not None else [],
            "fetched": fetched,
            "sealed": version in self._sealed,
            "basis": get_basis("copy", is_own_record=writer == self._core.identity.member),
        }

    def add_readers(self, row_numbers: Iterable[int]) -> Iterator[None]:
        """Add the intents and materialization records that have a version of the asset among their inputs."""
        for page in batched(sorted(row_numbers), BATCH_SIZE, strict=False):
            for row in self._core.store.get_by_row_numbers(page):
                if row.kind != "intent":
                    self._add_result(row)
                else:
                    self._requests[row.id] = row if self._may_be_active(row) else None
            yield
        yield from self._add_steps_without_result()

    def _may_be_active(self, request: RecordRow) -> bool:
        """Check whether an intent was open at some point in the time range. Its permit can be renewed until then."""
        if request.at >= self._period.since:
            return request.at in self._period
        intent = request.read_body(Intent)
        return intent is not None and intent.expires >= self._period.since

    def _add_result(self, row: RecordRow) -> None:
        version = row.read_body(MaterializationRecord)
        header = row.read_header()
        if version is None or header is None or header.outcome not in ("promoted", "staged"):
            return
        if version.intent not in self._requests:
            if row.member == self._core.identity.member:
                self._results_without_intent[version.intent] = row.at
        elif row.at >= self._period.since:
            # Drop the intent's record, because it is no longer needed and intents are often large.
            self._requests[version.intent] = None
        key = (version.intent, version.asset)
        if (
            key in self._counted
            or row.at not in self._period
            or not self._target.includes_any(version.inputs)
        ):
            return
        self._counted.add(key)
        purpose = header.governance.purpose if header.governance is not None else ""
        self._count_use(
            row.member, [row.at], version.intent, version.metering.authority, purpose, version.asset
        )

    def _add_steps_without_result(self) -> Iterator[None]:
        """Add the steps that may have read the asset, but for which this node has no materialization record."""
        done = {intent for intent, _ in self._counted}
        open_requests = [row for row in self._requests.values() if row is not None and row.id not in done]
        version_ids = self._target.version_ids or self._versions
        for number, row in enumerate(open_requests):
            intent_body = row.read_body(Intent)
            times = [at for at in list_active_times(self._core, row.id, row.member) if at in self._period]
            if row.at in self._period:
                times.append(row.at)
            if times and intent_body is not None and may_have_read_inputs(self._core, row):
                is_confirmed = has_started(self._core, row.id, row.member)
                for group in intent_body.classes:
                    if not group.collect_input_ids().isdisjoint(version_ids):
                        if not is_confirmed:
                            self._unconfirmed[row.id] = False
                        self._count_use(
                            row.member,
                            times,
                            row.id,
                            intent_body.credential,
                            intent_body.purpose,
                            group.asset,
                            without_result=1,
                            is_confirmed=is_confirmed,
                        )
            if number % BATCH_SIZE == 0:
                yield

    def _get_credential_holder(self, authority: bytes) -> tuple[str, str]:
        if authority not in self._people:
            credential = self._core.record_set.get(authority, Credential)
            self._people[authority] = (
                (credential.body.subject, credential.body.subject_kind)
                if credential is not None
                else ("", "")
            )
        return self._people[authority]

    def _count_use(
        self,
        member: str,
        times: Sequence[int],
        intent: bytes,
        authority: bytes,
        purpose: str,
        asset: str,
        without_result: int = 0,
        *,
        is_confirmed: bool = True,
    ) -> None:
        who, kind = self._get_credential_holder(authority)
        if is_site_response_asset(asset):
            asset = "/".join([*split_asset_name(asset)[:-1], "*"])
        # Group by person instead of by credential, because a person may have had several credentials.
        use = self.rows.get(key := (member, who, purpose, asset))
        if use is None:
            use = self.rows[key] = {
                "who": who,
                "kind": kind,
                "member": member,
                "purpose": purpose,
                "asset": asset,
                "steps": 0,
                "without_result": 0,
                "unconfirmed": 0,
                "basis": get_basis("use", is_own_record=member == self._core.identity.member),
                "first": min(times),
                "last": 0,
                "intent": "",
            }
        use["steps"] += 1
        use["without_result"] += without_result
        use["unconfirmed"] += not is_confirmed
        use["first"] = min(use["first"], *times)
        if max(times) >= use["last"]:
            use["last"] = max(times)
            use["intent"] = intent.hex()

    def iter_caveats(self, copies: Iterable[PartnerCopy]) -> Iterator[str]:
        """Yield sentences that warn about possible uses for which this node has no record."""
        if self._unhashed_count:
            yield (
                f"The records of {self._unhashed_count} of {len(self._versions)} versions have no content hash."
                " Steps listed these versions as inputs, but the data they actually read cannot be"
                " verified."
            )
        # An intent doesn't list the inputs that its own step writes, so it may exist although it is no reader.
        stored = self._core.store.find_existing_ids(self._results_without_intent)
        removed = max(
            (at for intent, at in self._results_without_intent.items() if intent not in stored),
            default=0,
        )
        if removed >= max(1, self._period.since):
            yield (
                f"Requests up to {format_utc_timestamp(removed)} were removed by `comity node prune`,"
                " so steps from that"
                " period that wrote no output are not listed."
            )
        writer = self._core.record_set.epoch.find_asset_writer(self._target.asset)
        if served := sum(self._unconfirmed.values()):
            yield (
                f"Your node sent keys or tables to {served} of the steps that are not known to have started. Assume"
                " that those steps read the data."
            )
        if any(get_extract_source(use["asset"]) and use["unconfirmed"] for use in self.rows.values()):
            yield "A partner's node that runs Comity 0.8.0 or earlier doesn't report which queries of its agents ran."
        if self.keys.list_holders() and writer != self._core.identity.member:
            yield "Only the writer's node has the complete list of who received a key."
        if any(use["member"] != self._core.identity.member for use in self.rows.values()):
            yield "Reads of a partner's derived table are listed only if this node has received that table's record."
        partners = sorted({_format_partner(row["to"]) for row in copies})
        if partners:
            yield (
                "These partners can also use their copies outside of governed steps:"
                f" {format_truncated_list(partners)}."
            )


def _format_partner(member: str) -> str:
    return "every member" if member == ALL_MEMBERS else member


def may_have_read_inputs(core: CoalitionCore, request: RecordRow) -> bool:
    """Check whether a step may have read its inputs, given that this node has no record of its output.

    - For this organization's own step, the answer is yes if the node recorded that the step started.
    - For a partner's step, the answer is yes if the step has a permit, and no if it was refused.
    - If the decision on a partner's step is unknown, the answer is yes if this organization voted to allow the step.
      Partners send all of their refusals but few of their permits, so the step may well have been permitted.

    Only `has_started` shows that a partner's step did run.
    """
    if request.member == core.identity.member:
        return has_started(core, request.id, request.member)
    about = core.store.list_rows_by_subject(request.id)
    decided = {row.kind for row in about if row.member == request.member}
    if "permit" in decided or "refusal" in decided:
        return "permit" in decided
    own_votes = (row for row in about if row.kind == "vote" and row.member == core.identity.member)
    votes = filter(None, (row.read_body(Vote) for row in own_votes))
    newest = max(votes, key=lambda vote: vote.t, default=None)
    return newest is not None and is_permitting_vote(newest)


# Derived assets


def collect_derived_assets(
    core: CoalitionCore, name: str, period: Period
) -> Iterator[DerivedAssetsResponse | None]:
    """Collect the assets that were derived from an asset, directly or indirectly, including partners' assets.

    Yields `None` between batches of records, and then the result.

    Raises:
        `RequestRefusedError`: under the same conditions as `collect_asset_uses`.
    """
    target = yield from _resolve_target(core, name)
    versions = set(target.version_ids or ())
    if target.version_ids is None:
        for page in _iter_version_batches(core, target.asset):
            versions |= {row.id for row in page}
            yield None
    rows: dict[str, DerivedAsset] = {}
    out_of_date_rows: dict[str, OutOfDateAsset] = {}
    yield from _add_out_of_date_versions(
        out_of_date_rows, ((core, version) for version in sorted(versions)), period
    )
    for batch in _iter_descendant_batches(core, dict.fromkeys(versions, target.asset)):
        yield from _add_out_of_date_versions(
            out_of_date_rows, ((derived.core, derived.row.id) for derived in batch if derived.is_new), period
        )
        for descendant in chain(batch, *map(_iter_partner_extracts, batch)):
            if descendant.body.asset != target.asset and descendant.row.at in period:
                _add_derived_asset(rows, descendant)
        yield None
    yield {
        "asset": target.asset,
        "partition": target.partition,
        "made": list(rows.values()),
        "out_of_date": list(out_of_date_rows.values()),
        "unknown": [
            *_describe_unrecorded_uses(core, target.asset, period),
            *_describe_partner_copies(rows.values()),
            *_describe_unreported_transfers(core),
            *([DELETION_LIMITS_MESSAGE] if out_of_date_rows else []),
            *(
                [_PARTNER_COPIES_NOTICE]
                if any(entry["member"] != core.identity.member for entry in out_of_date_rows.values())
                else []
            ),
        ],
    }


def _add_out_of_date_versions(
    rows: dict[str, OutOfDateAsset], versions: Iterable[tuple[CoalitionCore, bytes]], period: Period
) -> Iterator[None]:
    reported = (pair for pair in versions if pair[0].record_set.list_adverse_records({pair[1]}))
    for number, (core, version) in enumerate(reported, 1):
        _add_version_if_out_of_date(rows, core, version, period)
        if number % REPORTED_BATCH_SIZE == 0:
            yield


def _add_version_if_out_of_date(
    rows: dict[str, OutOfDateAsset], core: CoalitionCore, version: bytes, period: Period
) -> None:
    """Add a version to the per-asset totals in `rows` if a withdrawal of consent has made the version out of date.

    The totals count the out-of-date versions and how many of them were deleted, and list the members that received or
    read them. This information is gathered from all of this node's coalitions.
    """
    if not is_version_out_of_date(core.record_set, version, core.clock.now()):
        return
    actuation = core.record_set.get(version, MaterializationRecord)
    if actuation is None or actuation.header.at not in period:
        return
    records = [
        (coalition_core, linked_version.id)
        for coalition_core, linked_version in list_records_across_coalitions(core, actuation)
    ]
    copies = [
        (member, copy)
        for coalition_core, i in records
        for _, member, copy in _iter_partner_copies(coalition_core, i, actuation.member, actuation.body.asset)
    ]
    # A fetch leaves no copy that the writer could delete.
    copied = {member for member, copy in copies if not is_fetch(copy)}
    readers = (
        (coalition_core, row)
        for coalition_core, i in records
        for row in coalition_core.store.get_by_row_numbers(coalition_core.store.find_reader_row_numbers([i]))
    )
    reader_members = {
        row.member
        for coalition_core, row in readers
        if row.kind != "intent" or may_have_read_inputs(coalition_core, row)
    }
    writer = actuation.member
    in_exchange, in_store = (
        [
            record
            for coalition_core, linked_version in records
            for record in list_deletion_records(coalition_core.record_set, linked_version, writer, location)
        ]
        for location in (EXCHANGE, STORE)
    )
    # A node that was restored from a backup also searches for copies that it may have forgotten, and signs a deletion
    # record even if it finds none.
    was_copied = bool(copied) or any(record.body.parameters.get("files") for record in in_exchange)
    asset = actuation.body.asset
    zero_counts = {"versions": 0, "copied": 0, "copies_deleted": 0, "deleted": 0}
    entry = rows.setdefault(
        asset, cast("OutOfDateAsset", {"asset": asset, "member": writer, "had": [], **zero_counts})
    )
    entry["had"] = sorted({*entry["had"], writer, *(member for member, _ in copies), *reader_members})
    entry["versions"] += 1
    entry["copied"] += was_copied
    entry["copies_deleted"] += was_copied and bool(in_exchange)
    entry["deleted"] += bool(in_store)


@dataclass(frozen=True, slots=True)
class _Descendant:
    """A derived version, together with one of the assets that it was derived from.

    Attributes:
        core: The part of the node that serves the coalition in which the version is recorded.
        is_new: Whether the search reached the version for the first time. Several lineage paths can lead to one
            version.
    """

    core: CoalitionCore
    row: RecordRow
    body: MaterializationRecord
    source: str
    steps: int
    is_new: bool


def _iter_descendant_batches(
    core: CoalitionCore, assets_by_version: dict[bytes, str]
) -> Iterator[list[_Descendant]]:
    """Yield batches of the versions that were derived from the given versions, in breadth-first order.

    `assets_by_version` maps the ID of each starting version to its asset.
    """
    current_level = [
        use
        for version, asset in assets_by_version.items()
        for use in _iter_lineage_keys(core, version, asset)
    ]
    steps = 0
    batch = list[_Descendant]()
    seen = set[object](assets_by_version)
    while current_level:
        steps += 1
        next_level: list[tuple[CoalitionCore, bytes, str]] = []
        for number, (coalition_core, lineage_key, source) in enumerate(current_level):
            for row in chain.from_iterable(
                iter_record_batches(partial(coalition_core.store.list_derived_versions, lineage_key))
            ):
                body = row.read_body(MaterializationRecord)
                if body is None:
                    continue
                # One of this organization's versions may have a record in several coalitions.
                is_own = row.member == core.identity.member
                key = (body.asset, body.partition, body.generation) if is_own else row.id
                is_new = seen.isdisjoint((key, row.id))
                batch.append(_Descendant(coalition_core, row, body, source, steps, is_new))
                if is_new:
                    seen.add(key)
                    next_level += _iter_lineage_keys(coalition_core, row.id, body.asset)
            if len(batch) >= BATCH_SIZE or number % BATCH_SIZE == 0:
                yield batch
                batch = []
        current_level = next_level
    yield batch


def _iter_partner_extracts(source: _Descendant) -> Iterator[_Descendant]:
    """Yield the extracts that partners' agents received from a version. An extract is never committed."""
    core = source.core
    if core.is_sole_member or not source.is_new:
        return
    for row in core.store.get_by_row_numbers(core.store.find_reader_row_numbers([source.row.id])):
        if row.kind != "actuation" or row.member == core.identity.member:
            continue
        body = row.read_body(MaterializationRecord)
        header = row.read_header()
        if body and header and header.outcome == "staged" and get_extract_source(body.asset):
            yield _Descendant(core, row, body, source.body.asset, source.steps + 1, is_new=True)


def _iter_lineage_keys(
    core: CoalitionCore, version: bytes, asset: str
) -> Iterator[tuple[CoalitionCore, bytes, str]]:
    """Yield the store lookups that find the versions derived from `version`, in all of the node's coalitions.

    Each lookup is a tuple of the `CoalitionCore` whose store to search, the key to search its index for, and `asset`.
    """
    yield core, version, asset
    record = core.record_set.get(version, MaterializationRecord) if core.coalitions.has_multiple else None
    if record is not None and (slot := get_version_slot(record)) is not None:
        yield from (
            (other, linked_version.id, asset)
            for other, linked_version in core.coalitions.find_counterpart_records(core, record)
        )
        yield from (
            (other, compute_crossing_key(other.coalition, slot), asset)
            for other in core.coalitions.list_other_cores(core)
        )


def _add_derived_asset(rows: dict[str, DerivedAsset], descendant: _Descendant) -> None:
    asset = descendant.body.asset
    copies = _iter_partner_copies(descendant.core, descendant.row.id, descendant.row.member, asset)
    copied = [member for _, member, _ in copies]
    entry = rows.get(asset)
    if entry is None:
        entry = rows[asset] = {
            "asset": asset,
            "member": descendant.row.member,
            "steps": descendant.steps,
            "inputs": [],
            "versions": 0,
            "last": 0,
            "actuation": "",
            "copied_to": [],
        }
    if descendant.source not in (asset, *entry["inputs"]):
        entry["inputs"].append(descendant.source)
    entry["versions"] += descendant.is_new
    if descendant.row.at >= entry["last"]:
        entry["last"], entry["actuation"] = descendant.row.at, descendant.row.id.hex()
    entry["copied_to"] = sorted({*entry["copied_to"], *copied})


def _describe_partner_copies(rows: Iterable[DerivedAsset]) -> Iterator[str]:
    partners = sorted({_format_partner(member) for row in rows for member in row["copied_to"]})
    if partners:
        yield (
            f"These partners received copies: {format_truncated_list(partners)}. Assets derived from those copies are"
            " listed only if this node has received their records."
        )


def _describe_unreported_transfers(core: CoalitionCore) -> Iterator[str]:
    """Yield a warning if this organization allowed its data to go where this node gets no records of it."""
    member = core.identity.member
    own = [record.body for record in core.record_set.list_by_type(Transition) if record.member == member]

    # A waiver that has since ended may already have been used.
    waived = {
        body.asset for body in own if body.type == "release" and not body.asset.startswith(f"{member}/")
    }
    if waived:
        patterns = format_truncated_list(sorted(map(unescape_asset_names, waived)))
        yield f"You signed a waiver for {patterns}. Exports and copies under a waiver aren't reported to you."

    others = {body.to for body in own if body.type == "cross"}
    others -= {other.coalition for other in core.coalitions}
    if names := sorted(shorten_record_id(coalition) for coalition in others if coalition is not None):
        yield (
            f"You consented to transferring data to other coalitions: {format_truncated_list(names)}."
            " Only their members"
            " can see the uses, results, and copies in those coalitions."
        )


# Unrecorded uses


def _list_audit_mode_outputs(core: CoalitionCore, asset: str, period: Period) -> list[str]:
    """Return the assets that steps in audit mode derived from `asset` during `period`."""
    rows = ((row, decode_audit_mode_outcome(row)) for row in core.store.list_observations() if row.asset)
    within = ((row, seen) for row, seen in rows if row.updated >= period.since and seen.since < period.before)
    return sorted({row.asset for row, seen in within if asset in (*seen.inputs, *seen.read)})


def _describe_unrecorded_uses(core: CoalitionCore, asset: str, period: Period) -> Iterator[str]:
    """Yield caveats about steps that may have read an asset without leaving a record."""
    name = format_local_asset_name(core, asset)
    audit_mode = core.read_audit_mode()
    governance = core.record_set.get_governance()
    readers = [
        format_local_asset_name(core, reader) for reader in _list_audit_mode_outputs(core, asset, period)
    ]
    until = max((row.updated for row in core.store.list_observations("")), default=0)
    if _is_offered_file(core, asset):
        yield (
            f"Pooled query responses computed from the file offered as {name} are not included. To list"
            " them, run `comity offer` at the site."
        )
    if readers:
        yield (
            f"Steps in audit mode read {name} and wrote {format_truncated_list(readers)}. There is no record of who ran"
            " them."
        )
    elif audit_mode.covers(asset):
        yield f"{name} is in audit mode, so there is no record of who read it."
    elif audit_mode.patterns:
        yield f"Steps are not recorded if they write only assets that are in audit mode: {audit_mode.describe()}."
    elif until >= max(1, period.since):
        yield (
            f"Some assets were in audit mode at least until {format_utc_timestamp(until)}."
            " Steps that wrote only those assets were"
            " not recorded."
        )
    if governance is not None and not governance.is_governed(asset):
        yield f"No policy covers {name}. Steps that neither read nor write governed data are not recorded."
