"""Withholds a version from partners if it contains a person who has since opted out or withdrawn their consent.

A version's filter is stale once its list excludes someone new. Only the person index can then clear the version.
The result is never signed, and a partner isn't told the reason, because either would show where a person appears.

Spec: docs/spec/clearance.md section 4.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import cache, partial
from typing import Final, NamedTuple

from comity.node.access_checks.list_changes import ListChanges
from comity.node.access_checks.request import AccessKind, AccessRequest, UnmetCondition
from comity.node.client.step_schemas import CodedReason
from comity.node.clock import DAY_S
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.applied_lists import AppliedList
from comity.node.derived_state.filter_lists import find_latest_list_records, find_withdrawal_period_days
from comity.node.derived_state.list_tracing import ListTracer
from comity.node.derived_state.record_gaps import predates_restore
from comity.node.derived_state.versions import CoalitionVersion, Version
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.person_search import compare_with_list, find_index_problem, list_indexed_columns
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.decision_inputs.value_obligations import ONLY_LISTED
from comity.protocol.errors import StoreError
from comity.protocol.pooling.records import is_site_response_asset

DEFAULT_PERIOD_DAYS: Final = 1
"""The grace period of a filter without `within_days`, which gives a daily job time to replace the version."""
CACHED_VERDICTS_MAX: Final = 100_000
"""The number of comparisons that are cached. Each can read megabytes, and every byte range of a fetch needs it."""


class _Comparison(NamedTuple):
    """A version of a list, and how it filters a table. `digest` is empty if the person index can't clear the table."""

    list_id: str
    digest: bytes
    code: str
    columns: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class StaleFilter:
    """A version's filter whose list has excluded someone new since the rows were filtered.

    Attributes:
        latest: The list's latest version.
        overdue: The list's version from one grace period ago, if that already excluded someone new.
        advice: How to replace the version, if materializing it again isn't enough.
    """

    version: Version
    latest: _Comparison
    overdue: _Comparison | None
    message: str
    advice: str


_IS_CLEAR: Final[dict[tuple[bytes, _Comparison], bool]] = {}
"""The result for each record and comparison. Neither a version's index nor a list version's index ever changes."""


def check_no_excluded_people(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """Yield an unmet condition for each version that may contain a person whose grace period is over."""
    if request.core.home is None:
        return
    home = NodeDirectory(request.core.home)
    overdue = [stale for stale in list_stale_filters(request.core, home, request.versions) if stale.overdue]
    for stale, is_withheld in evaluate_stale_filters(home, overdue):
        if is_withheld:
            text = f"{stale.message} {stale.advice}".rstrip(". ")
            # Without a coalition, the reason stays on this node.
            yield UnmetCondition(CodedReason("copy_outdated", message=text), None, stale.version.body.asset)


def list_stale_filters(
    core: CoalitionCore, home: NodeDirectory, versions: Iterable[CoalitionVersion]
) -> list[StaleFilter]:
    """Return the versions' stale filters, one for each version and list. Call this on the worker thread."""
    tracer = ListTracer(core)
    if not tracer.lists_in_use:
        return []
    find_period_days = cache(partial(_find_period_days, core))
    has_withdrawal_period = cache(partial(_has_withdrawal_period, core))
    find_list_versions = cache(partial(_find_list_versions, core))
    stale_filters: list[StaleFilter] = []
    for coalition, version in versions:
        table = version.body.asset
        # A response to a pooled query is checked when it is computed, and contains only aggregates.
        if is_site_response_asset(table):
            continue
        changes = ListChanges(core, home, version.header.realm)
        for applied in sorted(tracer.trace(coalition, version)):
            is_own = applied.table == table and not applied.retained_by
            # Other conditions cover the filters that the table itself lacks.
            if not applied.asset or (is_own and applied.is_missing):
                continue
            history = find_list_versions(applied.asset, version.header.realm, find_period_days(applied))
            if history is None or not changes.excludes_someone_new(applied, history[0]):
                continue

            # A restore can reuse a list's version numbers, so the numbers alone don't give the order.
            latest, earlier = history
            is_older = earlier.body.generation < applied.generation and earlier.header.at <= version.header.at
            is_overdue = not is_older and changes.excludes_someone_new(applied, earlier)

            # A step indexes only the columns that it filters itself. A period that the policy sets ends with a signed
            # mark on every version, whoever is in it.
            uses_index = is_own and not has_withdrawal_period(applied)
            stale = StaleFilter(
                version,
                _build_comparison(applied, latest, uses_index=uses_index),
                _build_comparison(applied, earlier, uses_index=uses_index) if is_overdue else None,
                changes.describe(table, applied),
                "" if is_own else changes.advise(table, applied),
            )
            stale_filters.append(stale)
    return stale_filters


def evaluate_stale_filters(
    home: NodeDirectory, stale_filters: Iterable[StaleFilter]
) -> list[tuple[StaleFilter, bool]]:
    """Return the stale filters that the person index doesn't clear, and whether each one's grace period is over.

    Any thread may call this function.
    """
    stale_filters = list(stale_filters)
    clear = _select_clear(home, [(stale.version.id, stale.latest) for stale in stale_filters])
    remaining = [stale for stale in stale_filters if (stale.version.id, stale.latest) not in clear]
    clear = _select_clear(home, [(stale.version.id, stale.overdue) for stale in remaining if stale.overdue])
    return [
        (stale, stale.overdue is not None and (stale.version.id, stale.overdue) not in clear)
        for stale in remaining
    ]


def _has_withdrawal_period(core: CoalitionCore, applied: AppliedList) -> bool:
    periods = find_withdrawal_period_days(core, applied.table, applied.asset, applied.code)
    return bool(applied.period_days) or (bool(periods) and None not in periods)


def _find_period_days(core: CoalitionCore, applied: AppliedList) -> int:
    if applied.is_missing:
        return 0
    periods = find_withdrawal_period_days(core, applied.table, applied.asset, applied.code)
    lengths = (DEFAULT_PERIOD_DAYS if days is None else days for days in periods)
    days = min(lengths, default=applied.period_days or DEFAULT_PERIOD_DAYS)
    return min(days, applied.period_days or days)


def _find_list_versions(
    core: CoalitionCore, asset: str, realm: str, days: int
) -> tuple[Version, Version] | None:
    """Return a list's latest version, and the one that was the latest some days ago.

    If pruning or a restore has left that unknown, the oldest later version stands in, so that no period starts again.
    """
    records = find_latest_list_records(core, asset, realm)
    if not records:
        return None
    coalition, latest = records[0]
    limit = core.clock.now() - days * DAY_S
    earlier = latest
    while earlier.header.at > limit and earlier.body.previous:
        previous = coalition.record_set.get(earlier.body.previous, MaterializationRecord)
        if previous is None or predates_restore(coalition, previous):
            break
        earlier = previous
    return latest, earlier


def _build_comparison(applied: AppliedList, list_version: Version, *, uses_index: bool) -> _Comparison:
    index = list_version.body.subjects if uses_index else None
    return _Comparison(applied.asset, index or b"", applied.code, applied.columns)


def _select_clear(
    home: NodeDirectory, pairs: list[tuple[bytes, _Comparison]]
) -> set[tuple[bytes, _Comparison]]:
    """Return the pairs in which the record's index shows that the list excludes none of its people."""
    if not pairs:
        return set()
    try:
        indexed = list_indexed_columns(home, {record for record, _ in pairs})
    except StoreError:
        return set()
    if len(_IS_CLEAR) > CACHED_VERDICTS_MAX:
        _IS_CLEAR.clear()

    # Reading a list is slow, so skip the versions that have no index or a cached result.
    clear: set[tuple[bytes, _Comparison]] = set()
    uncached = defaultdict[_Comparison, list[bytes]](list)
    for record, comparison in pairs:
        if not comparison.digest or find_index_problem(indexed[record], comparison.list_id):
            continue
        is_clear = _IS_CLEAR.get((record, comparison))
        if is_clear is None:
            uncached[comparison].append(record)
        elif is_clear:
            clear.add((record, comparison))

    for comparison, records in uncached.items():
        list_id, index, code, columns = comparison
        verdicts = compare_with_list(
            home, records, list_id, index, columns=columns, keeps_listed=code == ONLY_LISTED
        )
        for record, verdict in verdicts.items():
            if verdict != "unreadable":
                _IS_CLEAR[record, comparison] = verdict == "clear"
            if verdict == "clear":
                clear.add((record, comparison))
    return clear
