"""Describes what a version that left the organization contained, and which policies and people allowed it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import cache, lru_cache
from typing import Any, Final, NamedTuple

from comity.attestation.evaluation.claims import (
    PermittedPartition,
    iter_permitted_partitions,
    match_permitted_partition,
)
from comity.attestation.evaluation.evaluation_context import Governance
from comity.attestation.evaluation.inherited_classes import (
    get_column_labels,
    get_listed_column_classes,
    pack_column_classes,
)
from comity.attestation.policy.exports import get_export_settings
from comity.attestation.policy.releases import is_class_within
from comity.node.client.export_schemas import OUTGOING
from comity.node.coalition.personal_column_names import list_possibly_personal_columns
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.approvers import get_signing_credential
from comity.node.derived_state.export_entries import is_export_entry
from comity.node.derived_state.signer_owners import collect_counted_approver_ids
from comity.node.derived_state.step_starts import find_output_start
from comity.node.store.rows import RecordRow, build_record_row, compute_slot_subject
from comity.node.views.column_facts import read_column_masks
from comity.node.views.evaluation_traces import rebuild_evaluation_context
from comity.protocol.bodies.execution import (
    Intent,
    MaterializationRecord,
    Observation,
    Permit,
    Vote,
    VoteRequest,
)
from comity.protocol.bodies.governance import Policy
from comity.protocol.decision_inputs.column_classes import PLAIN, ClassifiedColumns, fold_case
from comity.protocol.decision_inputs.extracts import get_extract_source
from comity.protocol.pooling.records import is_pooled_query_pattern
from comity.protocol.serialization.name_escaping import escape_column_name, unescape_column_name

CACHED_DECISIONS_MAX: Final = 16
"""The number of cached permits, and of compiled epochs. Versions are read in order, so neighbors share them."""
INPUTS_CHECKED_MAX: Final = 16
"""The number of inputs that are read to rule out that a replaced column had a class, which covers a typical join."""


class Contents(NamedTuple):
    """A version's recorded columns, with (column, class) and (column, kind of mask) pairs for some of them."""

    columns: tuple[str, ...] = ()
    classes: frozenset[tuple[str, str]] = frozenset()
    replaced: frozenset[tuple[str, str]] = frozenset()
    data_classes: frozenset[str] = frozenset()
    declared_recipients: frozenset[str] = frozenset()
    is_adopted: bool = False
    read_from: str = ""
    """For a step that recorded no table, such as an upload, the input that these contents describe."""
    is_sealed: bool = False
    unclassified_sources: frozenset[str] = frozenset()
    """The replaced columns whose original values are known to have had no class."""


class Authorization(NamedTuple):
    """The epoch and the approvers behind one coalition's permit. `epoch` is empty if the permit was pruned."""

    core: CoalitionCore
    epoch: bytes = b""
    approved_by: tuple[str, ...] = ()


class Disclosure(NamedTuple):
    """What all of the node's coalitions have recorded about a version, or about an agent's extract."""

    asset: str = ""
    contents: Contents = Contents()
    authorizations: tuple[Authorization, ...] = ()


class _Decision(NamedTuple):
    intent: Intent
    permit: Permit
    approved_by: tuple[str, ...]


def classify_columns(
    governance: Governance, asset: str, columns: Sequence[str], recorded: Iterable[ClassifiedColumns] = ()
) -> set[tuple[str, str]]:
    """Return (unescaped column, class) pairs, according to both a record's column classes and a policy."""
    entries = (*recorded, *pack_column_classes(governance, get_listed_column_classes(governance, asset)))
    labels = get_column_labels(governance, entries, columns, asset)
    return {
        (unescape_column_name(name), label[0])
        for name in labels
        for label in labels[name]
        if label[0] != PLAIN
    }


def group_by_column(pairs: Iterable[tuple[str, str]]) -> dict[str, list[str]]:
    grouped = defaultdict[str, list[str]](list)
    for column, value in sorted(pairs):
        grouped[column].append(value)
    return dict(grouped)


def describe_columns(core: CoalitionCore, asset: str, contents: Contents) -> dict[str, Any]:
    """Describe a version's columns, with the classes that they had then or that any policy gives them now."""
    classes = set(contents.classes)
    plain = set[str]()
    for coalition in core.coalitions.list_active_cores():
        if (governance := coalition.record_set.get_governance()) is not None:
            classes |= classify_columns(governance, asset, contents.columns)
            for export in governance.list_exports(asset):
                plain |= get_export_settings(export).plain
    names = list(map(unescape_column_name, contents.columns))
    classed = group_by_column(classes)
    labeled = {name for name, _ in (*classes, *contents.replaced)}
    labeled.update(unescape_column_name(name) for name in contents.columns if fold_case(name) in plain)
    return {
        "classes": sorted(contents.data_classes),
        "classed": classed,
        "replaced": group_by_column(contents.replaced),
        "guessed": [name for name in list_possibly_personal_columns(asset, names) if name not in labeled],
        "columns": len(names),
    }


class DisclosureReader:
    """Reads the disclosures of stored versions. Records aren't verified again, except for approvals."""

    def __init__(self) -> None:
        self._read_decision = lru_cache(CACHED_DECISIONS_MAX)(_read_decision)
        self._compile_epoch = lru_cache(CACHED_DECISIONS_MAX)(compile_epoch)
        self._list_allowlisted_classes = cache(_list_allowlisted_classes)

    def is_first_export_record(self, core: CoalitionCore, row: RecordRow) -> bool:
        """Check whether a record is an export's version, counting it in only one coalition if several have it."""
        if not self._is_export(core, row):
            return False
        return (
            next(other for other, found in _iter_counterparts(core, row) if self._is_export(other, found))
            is core
        )

    def _is_export(self, core: CoalitionCore, row: RecordRow) -> bool:
        header = row.read_header()
        version = row.read_body(MaterializationRecord)
        if header is None or version is None or header.governance is None or header.outcome != "promoted":
            return False
        if header.realm.startswith("preview/") or is_pooled_query_pattern(version.asset):
            return False
        classes = header.governance.data_classes
        is_outgoing = any(is_class_within(name, OUTGOING) for name in classes)
        # An allowlist makes an export of an asset in any class.
        if not is_outgoing and self._list_allowlisted_classes(core).isdisjoint(classes):
            return False
        # The asset's own entry decides, because everything that is derived from an export inherits its class.
        decision = self._read_decision(core, version.permit)
        governance = self._compile_epoch(
            core, decision.permit.epoch if decision else _find_epoch_at(core, row.at)
        )
        return governance is not None and any(
            map(is_export_entry, governance.list_asset_rules(version.asset))
        )

    def read(self, core: CoalitionCore, row: RecordRow | None) -> Disclosure:
        """Describe a version. The result is empty for any record but one of this organization's versions."""
        return (
            self.read_any_version(core, row) if row and row.member == core.identity.member else Disclosure()
        )

    def read_any_version(self, core: CoalitionCore, row: RecordRow) -> Disclosure:
        """Describe a version, which may be a partner's. The result is empty for any other record."""
        if (first := row.read_body(MaterializationRecord)) is None:
            return Disclosure()
        columns = first.content.columns
        classes = set[tuple[str, str]]()
        data_classes = set[str]()
        recipients = set[str]()
        authorizations = list[Authorization]()
        permits = list[PermittedPartition]()
        for other, found in _iter_counterparts(core, row):
            header = found.read_header()
            version = found.read_body(MaterializationRecord)
            if header is None or version is None or header.governance is None:
                continue
            decision = self._read_decision(other, version.permit)
            governance = self._compile_epoch(other, decision.permit.epoch if decision else b"")
            data_classes.update(header.governance.data_classes)
            if governance is not None:
                classes |= classify_columns(
                    governance, first.asset, columns, header.governance.column_classes
                )
            if decision is None:
                authorizations.append(Authorization(other))
                continue
            authorizations.append(Authorization(other, decision.permit.epoch, decision.approved_by))
            if permitted := match_permitted_partition(version, decision.intent, decision.permit):
                permits.append(permitted)
            if governance is not None:
                recipients.update(
                    rule.declared_recipient for rule in governance.list_asset_rules(first.asset)
                )
        replaced = _find_replaced_columns(permits, first.content.media_type, columns)
        contents = Contents(
            columns,
            frozenset(classes),
            replaced,
            frozenset(data_classes),
            frozenset(recipients - {""}),
            any(permitted.intent.run.is_adoption for permitted in permits),
            is_sealed=bool(first.seal),
            unclassified_sources=_find_unclassified_sources(
                core, row, permits, {name for name, _ in replaced}
            ),
        )
        return Disclosure(first.asset, contents, tuple(authorizations))

    def read_extract(
        self, intents: Iterable[tuple[CoalitionCore, bytes]], extract: str, member: str = ""
    ) -> Disclosure:
        """Describe the columns that an agent's queries could read, given the step's intent in each coalition."""
        source, classes, data_classes = get_extract_source(extract), set[tuple[str, str]](), set[str]()
        authorizations = list[Authorization]()
        permits = list[PermittedPartition]()
        for core, intent in intents:
            started = find_output_start(core, intent, extract, member)
            decision = self._read_decision(core, started[1].permit) if started else None
            if started is None or decision is None:
                continue
            authorizations.append(Authorization(core, decision.permit.epoch, decision.approved_by))
            governance = self._compile_epoch(core, decision.permit.epoch)
            for permitted in iter_permitted_partitions(
                decision.intent, decision.permit, extract, started[1].partition
            ):
                permits.append(permitted)
                state = permitted.claim.state
                data_classes.update(state.data_classes)
                if governance is not None:
                    classes |= classify_columns(
                        governance, source, permitted.group.columns, state.column_classes
                    )
        if not permits:
            return Disclosure(source, authorizations=tuple(authorizations))
        first, *others = (permitted.list_allowed_columns() for permitted in permits)
        columns = tuple(name for name in first if all(name in allowed for allowed in others))
        names = set(map(unescape_column_name, columns))
        contents = Contents(
            columns,
            frozenset(pair for pair in classes if pair[0] in names),
            _find_replaced_columns(permits, permits[0].group.media_type, columns),
            frozenset(data_classes),
        )
        return Disclosure(source, contents, tuple(authorizations))


def inherit_replacements(contents: Contents, sources: Iterable[Disclosure]) -> Contents:
    """Mark a forwarded column as replaced if every source version with a column of that name had replaced it."""
    replaced = set[tuple[str, str]]()
    unchanged = set[str]()
    for source in sources:
        if not source.contents.columns:
            return contents
        replaced |= source.contents.replaced
        names = set(map(unescape_column_name, source.contents.columns))
        unchanged |= names - {name for name, _ in source.contents.replaced}
    inherited = set(map(unescape_column_name, contents.columns)) - unchanged
    return contents._replace(replaced=contents.replaced | {pair for pair in replaced if pair[0] in inherited})


def _find_replaced_columns(
    permits: Sequence[PermittedPartition], media_type: str, columns: Sequence[str]
) -> frozenset[tuple[str, str]]:
    masks = read_column_masks(permits, media_type, list(map(unescape_column_name, columns)))
    return frozenset((name, mask.label) for name, mask in masks.items() if mask.is_applied)


def _find_unclassified_sources(
    core: CoalitionCore, row: RecordRow, permits: Sequence[PermittedPartition], names: set[str]
) -> frozenset[str]:
    """Return those of a version's columns that inherit no class. A record doesn't show that for a replaced column."""
    if not names:
        return frozenset()
    # Collect the names that each column can have in the inputs.
    origins = {name: {name} for name in names}
    for permitted in permits:
        for note in permitted.group.column_notes:
            if (name := unescape_column_name(note.name)) in origins:
                origins[name].update(map(unescape_column_name, (*note.sources, *note.copy_of)))

    classified = set[str]()
    for coalition, found in _iter_counterparts(core, row):
        version = found.read_body(MaterializationRecord)
        governance = coalition.record_set.get_governance()
        if version is None or governance is None or len(version.inputs) > INPUTS_CHECKED_MAX:
            return frozenset()
        for input_id in version.inputs:
            source = coalition.record_set.get(input_id, MaterializationRecord)
            if source is None or source.header.governance is None:
                return frozenset()
            columns = source.body.content.columns or [
                escape_column_name(name) for name in set[str]().union(*origins.values())
            ]
            pairs = classify_columns(
                governance, source.body.asset, columns, source.header.governance.column_classes
            )
            classified.update(name.casefold() for name, _ in pairs)
    return frozenset(name for name in names if classified.isdisjoint(map(str.casefold, origins[name])))


def _find_epoch_at(core: CoalitionCore, at: int) -> bytes:
    """Return the ID of the latest epoch that is dated `at` or earlier, for a version whose permit was pruned."""
    epochs = core.record_set.epochs
    earlier = (epoch_id for epoch_id in epochs if epochs[epoch_id].body.started <= at)
    return max(earlier, key=lambda epoch_id: epochs[epoch_id].number, default=b"")


def find_record_row(core: CoalitionCore, record_id: bytes) -> RecordRow | None:
    return next((build_record_row(record, 0) for record in core.store.get([record_id])), None)


def _iter_counterparts(core: CoalitionCore, row: RecordRow) -> Iterator[tuple[CoalitionCore, RecordRow]]:
    """Yield a version's record in each of the node's coalitions that has one, including the given record."""
    for other in core.coalitions:
        if other is core:
            yield core, row
        elif (version := row.read_body(MaterializationRecord)) is not None:
            slot = (row.member, version.asset, version.partition, version.generation)
            for found in other.store.list_rows_by_subject(compute_slot_subject(other.coalition, *slot)):
                if (found.kind, found.member) == ("actuation", row.member):
                    yield other, found


def _list_allowlisted_classes(core: CoalitionCore) -> set[str]:
    """Return the data classes of the entries that have an allowlist in any current or past policy."""
    policies = core.record_set.list_by_type(Policy)
    return {
        entry.data_class for policy in policies for entry in policy.body.assets if entry.export is not None
    }


def compile_epoch(core: CoalitionCore, epoch_id: bytes) -> Governance | None:
    """Return an epoch's policies, or the current policies if the epoch is unknown."""
    epoch = core.record_set.epochs.get(epoch_id)
    if epoch is None or epoch is core.record_set.epoch:
        return core.record_set.get_governance()
    return core.record_set.compile_governance(epoch)


def _read_decision(core: CoalitionCore, permit_id: bytes) -> _Decision | None:
    permit = row.read_body(Permit) if (row := find_record_row(core, permit_id)) else None
    intent = row.read_body(Intent) if permit and (row := find_record_row(core, permit.intent)) else None
    if permit is None or intent is None:
        return None
    return _Decision(intent, permit, tuple(sorted(set(_iter_approvers(core, permit)))))


def _iter_approvers(core: CoalitionCore, permit: Permit) -> Iterator[str]:
    """Yield the people whose approvals a permit relied on, unless its voters ignored them or knew of a revocation."""
    about = core.store.find_by_subject(permit.intent, kind="observation")
    vote_request = core.record_set.get(permit.ask, VoteRequest) if about else None
    if vote_request is None:
        return
    votes = list(core.record_set.get_all(permit.votes, Vote))
    adverse = {record_id for vote in votes for record_id in vote.body.adverse}
    revoked = {subject for record in core.store.get(adverse) for subject in record.header.subject}
    relied = {record.id for record in about}.intersection(vote_request.body.relied)
    approvals = list(core.record_set.get_all(relied, Observation))
    if approvals and votes and (context := rebuild_evaluation_context(core, votes[0])):
        counted = set[bytes]().union(*(collect_counted_approver_ids(context, c.index) for c in permit.claims))
        approvals = [record for record in approvals if record.authority in counted]
    for record in approvals:
        credential = get_signing_credential(core, record)
        is_approval = (record.body.claim, record.header.outcome) == ("approval", "approved")
        is_revoked = not revoked.isdisjoint({record.id, record.header.authority, record.header.key})
        if is_approval and not is_revoked and credential is not None and "approve" in credential.actions:
            yield credential.subject
