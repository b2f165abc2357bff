"""Marks this organization's versions as out of date after a person in them has withdrawn consent.

A withdrawal appears as a change to a filter list, which now excludes the person. Versions that were filtered with the
older list remain usable for a grace period, called the withdrawal period. When that period ends, this module marks them
as out of date. `node/core/invalidation.py` then propagates that status to downstream versions.

The node never sees a person's ID. Every version of a list hashes its IDs with the same key, so the node finds changes
by comparing hashes.

The module persists no state. After a restart, it rereads the records and catches up on periods that ended in the
meantime.

Spec: docs/spec/lineage.md section 5.1.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache, partial
from itertools import product
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

import structlog

from comity.attestation.state_machines.invalidation import get_retraction_outcomes, is_version_out_of_date
from comity.node.access_checks.request import CoalitionVersion
from comity.node.client.problems import parse_hex_id
from comity.node.clock import DAY_S
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import compute_crossing_key
from comity.node.core.invalidation import sign_out_of_date_report
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.filter_lists import find_current_list_obligations
from comity.node.derived_state.list_settings import parse_list_names
from comity.node.derived_state.versions import (
    get_producing_run,
    list_intent_execution_records,
    list_records_across_coalitions,
)
from comity.node.intents.drafting.deciding_coalitions import find_latest_input_version
from comity.node.node_dir import subject_indexes
from comity.node.node_dir.list_baselines import ListHistory, read_list_histories
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.store.rows import RecordRow, iter_pages
from comity.protocol.bodies.contradictions import VersionSlot
from comity.protocol.bodies.execution import MaterializationRecord, Start
from comity.protocol.bodies.governance import OwnerPolicy, Policy
from comity.protocol.bodies.outcome import Obligation
from comity.protocol.decision_inputs.extracts import get_extract_source
from comity.protocol.decision_inputs.value_obligations import (
    GRACE_PERIOD_PARAMETER,
    LIST_FILTERS,
    WITHOUT_LISTED,
    get_grace_period_days,
)
from comity.protocol.errors import ConfigError
from comity.protocol.pooling.records import OFFER_EXTRACT_MEDIA_TYPE
from comity.protocol.serialization.verified import VerifiedRecord, filter_by_body_type

log = structlog.get_logger("comity.node")

REPORT_BATCH_SIZE: Final = 32
"""Number of versions whose reports are synced to disk together before yielding to other work."""
READ_BATCH_SIZE: Final = 200
"""Number of records to read before yielding to other work."""


@dataclass(frozen=True, slots=True)
class _ListVersion:
    """One version of a filter list. `content` is its digest, or `None` if the version isn't bound to a digest."""

    slot: VersionSlot
    at: int
    realm: str
    index: bytes
    content: bytes | None
    record: tuple[CoalitionCore, bytes] = field(compare=False)

    @property
    def asset(self) -> str:
        return self.slot[1]


@dataclass(frozen=True, slots=True)
class _FilteredOutput:
    """A version, or an agent's extract, that was filtered with a filter list.

    `days` is the grace period that the data's permit sets. If the list later excludes someone new, the data stays
    usable for this many days.
    """

    core: CoalitionCore
    id: bytes
    asset: str
    days: int | None


class _ListUse(NamedTuple):
    """One way in which a version of a filter list was applied to data.

    `code` is the obligation's code, which says whether the listed people were removed or kept. `realm` is the
    environment in which the list was applied.
    """

    list_version: _ListVersion
    code: str
    realm: str


class _ListChange(NamedTuple):
    old_index: bytes
    new_index: bytes
    code: str


@dataclass(slots=True)
class _ScanProgress:
    """The in-memory progress of a node's scan for versions that consent withdrawals have made out of date.

    Attributes:
        seen_rows: The database rows that have already been scanned, by coalition and filter list version.
        recovered: The versions that `_track_recovered_versions` has already read.
        filtered: The outputs that were filtered with a list and are not out of date yet.
        period_starts: Cached results of `_find_period_start`. Each is stored with a digest that identifies the list's
            newest version at the time, so that a stale result can be detected.
        excludes: For each change to a filter list, whether the change excludes anyone.
    """

    revocations: int = -1
    seen_rows: defaultdict[tuple[CoalitionCore, _ListVersion], set[int]] = field(
        default_factory=lambda: defaultdict(set)
    )
    recovered: set[tuple[str, bytes]] = field(default_factory=set[tuple[str, bytes]])
    filtered: defaultdict[_ListUse, set[_FilteredOutput]] = field(default_factory=lambda: defaultdict(set))
    period_starts: dict[_ListUse, tuple[bytes, int | None]] = field(
        default_factory=dict[_ListUse, tuple[bytes, int | None]]
    )
    excludes: dict[_ListChange, bool] = field(default_factory=dict[_ListChange, bool])


_PROGRESS: Final = WeakKeyDictionary[object, _ScanProgress]()


def list_index_salts(core: CoalitionCore, home: NodeDirectory, start: str, partition: str) -> list[str]:
    """Return the salts that a step may use to hash the person IDs in a new version.

    There is always one salt that is unique to the version. If the asset is a filter list, the salt of its previous
    version comes first in the result. Reusing that salt lets the node compare the hashed IDs of the two versions. If
    the previous version has no index, as after a restore, the salt of the version that an export used last comes first.
    """
    start_id = parse_hex_id(start, "start")
    salts = [subject_indexes.compute_index_salt(start, partition)]
    start_record = (
        None
        if partition
        else core.coalitions.find_core_with_record(start_id, core).record_set.get(start_id, Start)
    )
    if start_record is None or start_record.body.asset not in _find_referenced_lists(core, "_listed"):
        return salts
    previous = find_latest_input_version(
        core.coalitions, start_record.body.asset, "", start_record.header.realm
    )
    indexes = (version.body.subjects for version in (previous.records.values() if previous else ()))
    headings = (subject_indexes.read_index_header(home, index) for index in indexes if index is not None)
    reusable = [heading.salt for heading in headings if heading is not None]
    with suppress(ConfigError):
        history = read_list_histories(home).get(start_record.body.asset, ListHistory())
        reusable += [baseline.salt for baseline in history.baselines[-1:]]
    return [*reusable, *salts]


def _find_referenced_lists(core: CoalitionCore, substring: str) -> set[str]:
    """Return the asset IDs of the filter lists mentioned in any rule file whose text contains `substring`.

    The search covers all policies, and all rules that owners have set for their own data, even those that are not in
    force.
    """
    record_sets = [coalition.record_set for coalition in core.coalitions]
    texts = {policy.body.rules for record_set in record_sets for policy in record_set.list_by_type(Policy)}
    texts |= {
        policy.body.rules for record_set in record_sets for policy in record_set.list_by_type(OwnerPolicy)
    }
    list_ids: set[str] = set()
    for text, code in product(texts, LIST_FILTERS):
        if substring in text:
            list_ids.update(resolve_asset_id(core, name) for name in parse_list_names(text, code))
    return list_ids


def enforce_withdrawal_periods(core: CoalitionCore, home: NodeDirectory) -> Iterator[bool | None]:
    """Mark this organization's versions as out of date once the grace period for a consent withdrawal has ended.

    This applies to versions that were filtered with a filter list. A version's grace period starts when that list first
    excludes an additional person. The period is canceled if the newest list no longer excludes the person. If two
    versions of a list can't be compared, the change is assumed to exclude someone. The version's permit and the current
    rules can each set the period's length, and the shorter length applies.

    The generator yields `None` so that other work can run, and `True` when it finishes. It does nothing if the node's
    disk was reverted to an earlier state.
    """
    names = () if core.is_disk_reverted else sorted(_find_referenced_lists(core, GRACE_PERIOD_PARAMETER))
    revocations = sum(coalition.record_set.state.count("revocation") for coalition in core.coalitions)
    progress = _PROGRESS.setdefault(core.coalitions, _ScanProgress())
    if progress.revocations != revocations:
        # Rescan, because a report may have been withdrawn even though the list still excludes someone.
        progress = _PROGRESS[core.coalitions] = _ScanProgress(
            revocations, period_starts=progress.period_starts, excludes=progress.excludes
        )
    for asset in names:
        versions = yield from _load_list_versions(core, asset)
        for number, list_version in enumerate(versions, 1):
            yield from _scan_filtered_outputs(core, progress, list_version)
            if number % READ_BATCH_SIZE == 0:
                yield None
        if versions:
            _track_recovered_versions(core, progress, versions)
            yield from _enforce_periods_for_list(core, home, progress, versions)
    yield True


def _load_list_versions(core: CoalitionCore, asset: str) -> Generator[None, None, list[_ListVersion]]:
    """Load the versions of one of this organization's filter lists from all coalitions, oldest first."""
    by_slot: dict[VersionSlot, _ListVersion] = {}
    for coalition in core.coalitions:
        for page in iter_pages(
            partial(coalition.store.list_versions, coalition.coalition, asset), READ_BATCH_SIZE
        ):
            for row in page:
                if row.member != core.identity.member:
                    continue
                version = row.read_body(MaterializationRecord)
                header = row.read_header()
                if version is None or header is None:
                    continue
                if version.subjects and not version.partition:
                    slot = (row.member, asset, "", version.generation)
                    content = None if version.content.bound_by == "nothing" else version.content.digest
                    by_slot[slot] = _ListVersion(
                        slot, row.at, header.realm, version.subjects, content, (coalition, row.id)
                    )
            yield
    return [by_slot[slot] for slot in sorted(by_slot)]


def _scan_filtered_outputs(
    core: CoalitionCore, progress: _ScanProgress, list_version: _ListVersion
) -> Iterator[None]:
    """Find newly recorded outputs that were filtered with one version of a filter list, and track them.

    The scan also finds outputs that were recorded in a different coalition than the list.
    """
    for coalition in core.coalitions:
        input_ids = (
            *coalition.record_set.get_committed_version_ids(list_version.slot),
            compute_crossing_key(coalition.coalition, list_version.slot),
        )
        seen = progress.seen_rows[coalition, list_version]
        row_ids = sorted(coalition.store.find_reader_row_numbers(input_ids) - seen)
        for first in range(0, len(row_ids), READ_BATCH_SIZE):
            for row in coalition.store.get_by_row_numbers(row_ids[first : first + READ_BATCH_SIZE]):
                _track_filtered_output(coalition, progress, list_version, row)
                seen.add(row.row_number)
            yield


def _track_filtered_output(
    core: CoalitionCore, progress: _ScanProgress, list_version: _ListVersion, row: RecordRow
) -> None:
    """Add a filtered output to those that are watched for withdrawals of consent, if one could still affect it.

    The output must belong to this organization. It must be either a query extract, or a committed version that is not
    yet out of date.
    """
    if (row.kind, row.member) != ("actuation", core.identity.member):
        return
    version = row.read_body(MaterializationRecord)
    header = row.read_header()
    if version is None or header is None or header.governance is None:
        return
    if _is_extract(version) or (header.outcome == "promoted" and not _is_out_of_date(core, row.id)):
        for obligation in _select_obligations_using_list(core, header.governance.restrictions, list_version):
            days = get_grace_period_days(obligation.code, obligation.parameters)
            use = _ListUse(list_version, obligation.code, header.realm)
            progress.filtered[use].add(_FilteredOutput(core, row.id, version.asset, days))


def _is_extract(version: MaterializationRecord) -> bool:
    return bool(get_extract_source(version.asset)) or version.content.media_type == OFFER_EXTRACT_MEDIA_TYPE


def _is_out_of_date(core: CoalitionCore, version: bytes) -> bool:
    return is_version_out_of_date(core.record_set, version, core.clock.now())


def _select_obligations_using_list(
    core: CoalitionCore, obligations: Iterable[Obligation], list_version: _ListVersion
) -> list[Obligation]:
    lists = (obligation for obligation in obligations if obligation.code in LIST_FILTERS)
    return [
        obligation
        for obligation in lists
        if resolve_asset_id(core, str(obligation.parameters.get("list"))) == list_version.asset
    ]


def _find_current_list_obligations(
    core: CoalitionCore, asset: str, list_version: _ListVersion
) -> list[Obligation]:
    return _select_obligations_using_list(core, find_current_list_obligations(core, asset), list_version)


def _track_recovered_versions(
    core: CoalitionCore, progress: _ScanProgress, versions: Sequence[_ListVersion]
) -> None:
    """Include versions whose records were lost in a restore from backup in the scan for consent withdrawals.

    Partners have since sent the records back, but the node no longer knows which version of a filter list was applied
    to the data. The node assumes that it was the list as of the backup. Only assets to which a current rule can apply
    the list are included.
    """
    asset = versions[0].asset
    for restore, coalition in product(core.restore_state.read_restores(), core.coalitions):
        find = partial(
            coalition.store.find_by_kind, "actuation", member=core.identity.member, since=restore.backup
        )
        before = (restore.at + 1, b"")
        while page := find(before=before):
            before = (page[-1].header.at, page[-1].id)
            committed = (record for record in page if record.header.outcome == "promoted")
            lost = (record for record in committed if not restore.is_before_record(record))
            unread = (record.id for record in lost if (asset, record.id) not in progress.recovered)
            for version in coalition.record_set.get_all(unread, MaterializationRecord):
                progress.recovered.add((asset, version.id))
                latest = min(version.header.at, restore.backup)
                list_version = next(
                    (older for older in reversed(versions) if older.at <= latest), versions[0]
                )
                for obligation in _find_current_list_obligations(core, version.body.asset, list_version):
                    use = _ListUse(list_version, obligation.code, version.header.realm)
                    progress.filtered[use].add(
                        _FilteredOutput(coalition, version.id, version.body.asset, None)
                    )


def _enforce_periods_for_list(
    core: CoalitionCore, home: NodeDirectory, progress: _ScanProgress, versions: Sequence[_ListVersion]
) -> Iterator[None]:
    """Mark data that was filtered with a given filter list as out of date, if its grace period has ended.

    When a new version of the list excludes another person, data filtered with an older version stays usable for a grace
    period:

    - The period starts with that new version. It is canceled if the list's newest version no longer excludes the
      person.
    - If two versions of the list can't be compared, the change is assumed to exclude someone. Retracted versions of the
      list are ignored.
    - The data's permit and the current rules can each set the period's length, and the shorter length applies. If
      neither sets a length, nothing is marked.

    An agent's extract is not itself marked. Instead, the function marks the version that the agent derived from the
    extract. It waits up to a day for the agent's request to finish first.

    Args:
        versions: The versions of the filter list, oldest first.
    """

    @cache
    def get_current_period_days(asset: str, code: str) -> int | None:
        """Return the longest grace period for consent withdrawals that the current rules set for an asset, in days.

        The current rules are consulted because a period may have been added after a version was written. Several rules
        may match the asset, and the node can't tell which one applied to a given version. The result is therefore
        `None` if any matching rule sets no period.
        """
        obligations = _find_current_list_obligations(core, asset, versions[0])
        lengths = [
            get_grace_period_days(code, obligation.parameters)
            for obligation in obligations
            if obligation.code == code
        ]
        return None if None in lengths or not lengths else max(days or 0 for days in lengths)

    def iter_period_days(
        outputs: Iterable[_FilteredOutput], code: str
    ) -> Iterator[tuple[_FilteredOutput, int]]:
        for output in outputs:
            lengths = [
                days
                for days in (output.days, get_current_period_days(output.asset, code))
                if days is not None
            ]
            if lengths:
                yield output, min(lengths)

    valid_versions = [version for version in versions if not _is_retracted(*version.record)]
    now = core.clock.now()
    up_to_date: dict[tuple[str, tuple[str, str]], set[_ListVersion]] = {}
    for use, filtered in list(progress.filtered.items()):
        applied, code, realm = use
        if not filtered or applied.asset != versions[0].asset:
            continue
        realms = (realm, applied.realm)
        if (code, realms) not in up_to_date:
            visible = (version for version in valid_versions if version.realm in realms)
            up_to_date[code, realms] = yield from _find_versions_since_last_exclusion(
                home, progress, visible, code
            )
        if applied in up_to_date[code, realms]:
            continue
        periods = dict(iter_period_days(filtered, code))
        if not periods:
            continue
        later = [
            version for version in valid_versions if version.slot > applied.slot and version.realm in realms
        ]
        if not later or now < later[0].at + min(periods.values()) * DAY_S:
            continue
        if use not in progress.period_starts or progress.period_starts[use][0] != later[-1].index:
            progress.period_starts[use] = (
                later[-1].index,
                (yield from _find_period_start(home, applied, later, code)),
            )
        _, period_start = progress.period_starts[use]
        if not period_start:
            continue
        overdue = (output for output, days in periods.items() if now >= period_start + days * DAY_S)
        expired = [output for output in overdue if not _is_extract_in_use(output)]
        for first in range(0, len(expired), REPORT_BATCH_SIZE):
            _mark_out_of_date(expired[first : first + REPORT_BATCH_SIZE])
            filtered.difference_update(expired[first : first + REPORT_BATCH_SIZE])
            yield


def _find_versions_since_last_exclusion(
    home: NodeDirectory, progress: _ScanProgress, versions: Iterable[_ListVersion], code: str
) -> Generator[None, None, set[_ListVersion]]:
    """Return the versions of a filter list that are still up to date, because no later change excluded anyone.

    A change excludes someone if it adds a person to a denylist or removes one from an allowlist. If two versions can't
    be compared, the change is assumed to exclude someone. Comparisons are cached.
    """
    history = list(versions)
    for position in range(len(history) - 1, 0, -1):
        old = history[position - 1]
        new = history[position]
        change = _ListChange(old.index, new.index, code)
        if change not in progress.excludes:
            excluded = yield from _compute_newly_excluded(home, old, new, code, is_one_enough=True)
            progress.excludes[change] = excluded != set()
        if progress.excludes[change]:
            return set(history[position:])
    return set(history)


def _is_retracted(core: CoalitionCore, version_id: bytes) -> bool:
    version = core.record_set.get(version_id) if core.record_set.list_adverse_records({version_id}) else None
    return version is not None and bool(get_retraction_outcomes(core.record_set, version))


def _find_period_start(
    home: NodeDirectory, list_version: _ListVersion, later: Sequence[_ListVersion], code: str
) -> Generator[None, None, int | None]:
    """Return when the grace period began for data that was filtered with an older version of a filter list.

    A list excludes a person by adding them (a denylist) or by removing them (an allowlist). The period begins with the
    first later version that excludes someone whom the older version (`list_version`) allowed. People whom the newest
    version allows again are ignored. Return `None` if no period has begun.

    Sometimes a version can't be compared with `list_version`. Such a version is assumed to exclude someone. If the
    newest version can't be compared, nobody is treated as being allowed again.
    """
    excluded_now = yield from _compute_newly_excluded(home, list_version, later[-1], code)
    if excluded_now is not None and not excluded_now:
        return None
    for version in later:
        excluded = yield from _compute_newly_excluded(
            home, list_version, version, code, among=excluded_now, is_one_enough=True
        )
        if excluded is None:
            log.warning("lists_not_compared", asset=list_version.asset, generation=list_version.slot[3])
            return version.at
        if excluded:
            return version.at
    return None


def _compute_newly_excluded(
    home: NodeDirectory,
    old: _ListVersion,
    new: _ListVersion,
    code: str,
    *,
    among: set[bytes] | None = None,
    is_one_enough: bool = False,
) -> Generator[None, None, set[bytes] | None]:
    """Return the hashed IDs that `new` adds to a denylist or removes from an allowlist, or `None` if unknown.

    Args:
        among: The only IDs to consider.
        is_one_enough: Whether to stop as soon as the result isn't empty.
    """
    excluded = set[bytes]()
    yield
    if old.index == new.index:
        return excluded
    candidates, others = (new.index, old.index) if code == WITHOUT_LISTED else (old.index, new.index)
    # Anyone who is newly excluded must be among the candidates, even if the two indexes can't be compared.
    if subject_indexes.count_index_entries(home, candidates) == 0:
        return excluded
    yield
    if not subject_indexes.can_compare_indexes(home, candidates, others):
        return excluded if old.content is not None and old.content == new.content else None
    try:
        for group in subject_indexes.iter_index_difference(home, candidates, others):
            excluded.update(group if among is None else among.intersection(group))
            if excluded and is_one_enough:
                break
            yield
    except (OSError, ValueError):
        return None
    return excluded


def _mark_out_of_date(expired: Iterable[_FilteredOutput]) -> None:
    """Mark versions as out of date because their grace period for a consent withdrawal has ended.

    `expired` lists the filtered outputs whose period has ended. For each version that they affect, the node signs a
    verification record with a failed outcome. The record is published in every coalition that has a record of the
    version.
    """
    due: defaultdict[CoalitionCore, dict[bytes, VerifiedRecord[MaterializationRecord]]] = defaultdict(dict)
    for filtered in expired:
        for owning_coalition, version in _iter_affected_versions(filtered):
            for coalition, counterpart in list_records_across_coalitions(owning_coalition, version):
                if not _is_out_of_date(coalition, counterpart.id):
                    due[coalition][counterpart.id] = counterpart
    for coalition, versions in due.items():
        coalition.publish([sign_out_of_date_report(coalition, version) for version in versions.values()])
        for version in versions.values():
            log.warning("version_out_of_date", asset=version.body.asset, actuation=version.id.hex())


def _is_extract_in_use(filtered: _FilteredOutput) -> bool:
    """Check whether an agent may still derive a version from an extract.

    This is the case while the agent's request is open and less than a day old.
    """
    core = filtered.core
    requests = filtered.core.coalitions.agent_requests
    extract = (
        core.record_set.get(filtered.id, MaterializationRecord)
        if get_extract_source(filtered.asset)
        else None
    )
    request = requests.get(get_producing_run(core, extract.body).run) if extract and requests else None
    return request is not None and request.outcome == "begun" and core.clock.now() < request.at + DAY_S


def _iter_affected_versions(filtered: _FilteredOutput) -> Iterator[CoalitionVersion]:
    """Yield the versions to mark as out of date when an output's grace period for a consent withdrawal has ended.

    If the output is an ordinary version, only that version is yielded. If it is a query extract, the function yields
    the versions that an agent or a site derived from the extract.
    """
    core = filtered.core
    version = filtered.core.record_set.get(filtered.id, MaterializationRecord)
    if version is None:
        return
    if not _is_extract(version.body):
        yield core, version
        return
    run = get_producing_run(core, version.body).run
    if not run:
        return
    # Requests are pruned before records are. After that, the intent's run ID is the only link to the results.
    requests = core.coalitions.agent_requests
    request = requests.get(run) if requests is not None else None
    for coalition in core.coalitions:
        if request is None:
            intents = coalition.store.find_intent_ids(coalition.coalition, run=run, member=version.member)
            results = filter_by_body_type(
                MaterializationRecord,
                (record for intent in intents for record in list_intent_execution_records(coalition, intent)),
            )
        else:
            results = coalition.record_set.get_all([bytes.fromhex(request.version)], MaterializationRecord)
        yield from ((coalition, result) for result in results if result.header.outcome == "promoted")
