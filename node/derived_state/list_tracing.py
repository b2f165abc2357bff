"""Traces a version's lineage to find the versions of the filter lists that its rows were filtered with.

Rows are only as current as the last list that was applied to them. A table that applies a list itself replaces what
its inputs say about that list. Any other table inherits the lists of its inputs and, if it retains rows from earlier
runs, those of its previous version. A dbt model reads and retains whole tables, whichever partitions it cites.

A mask or flag filter that the current rules require, but that a version was written without, is traced in the same way.
So is a flag filter whose rows another table retains, because a flag that is set later never reaches those rows.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from itertools import chain, islice, product
from typing import Final
from weakref import WeakKeyDictionary

from comity.attestation.evaluation.claims import find_permitted_partition
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import iter_cross_coalition_inputs
from comity.node.derived_state.applied_lists import (
    LISTLESS_OBLIGATIONS,
    AppliedList,
    drop_reapplied,
    find_own_lists,
    normalize_names,
)
from comity.node.derived_state.exports import is_export
from comity.node.derived_state.filter_lists import (
    find_current_list_obligations,
    list_lists_in_use,
    list_patterns_with_obligations,
)
from comity.node.derived_state.renamed_tables import RenamedTables
from comity.node.derived_state.stricter_rules import list_added_obligations
from comity.node.derived_state.unobserved_rows import (
    PossibleCopies,
    adopts_new_rows,
    list_adopted_sources,
    list_upstream_assets,
    retains_unobserved_rows,
)
from comity.node.derived_state.versions import (
    CoalitionVersion,
    Version,
    is_adopted,
    list_records_across_coalitions,
)
from comity.node.derived_state.whole_tables import (
    NOW,
    Moment,
    PartitionWrite,
    find_last_writes,
    is_dbt_build,
    is_dbt_model,
    is_in_same_table,
    iter_partitioned_tables,
    list_partition_writes,
    list_step_moments,
)
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.decision_inputs.masked_columns import OLDER_ROWS_SUFFIX
from comity.protocol.decision_inputs.value_obligations import (
    FIXED,
    LIST_FILTERS,
    WITHOUT_FLAGGED,
)
from comity.protocol.serialization.identifiers import matches_pattern

CACHED_VERSIONS_MAX: Final = 100_000
"""The number of versions whose results are cached. An incremental model's lineage grows with every build."""
RETAINED_LISTS_MAX: Final = 128
"""How many of the oldest list versions are tracked for a table's retained rows. Later ones count as unknown."""


@dataclass(slots=True)
class _Sources:
    """Where a version's rows came from.

    Attributes:
        unknown: The filters that are missing, or whose records the node lacks.
        unobserved: The masks and filters upstream that rows from outside Comity may have missed.
        partitions: The lists of all partitions of the tables that dbt has read but didn't build, by asset ID.
    """

    own: set[AppliedList] = field(default_factory=set[AppliedList])
    inputs: list[CoalitionVersion] = field(default_factory=list[CoalitionVersion])
    retained: list[CoalitionVersion] = field(default_factory=list[CoalitionVersion])
    unknown: set[AppliedList] = field(default_factory=set[AppliedList])
    unobserved: set[AppliedList] = field(default_factory=set[AppliedList])
    partitions: dict[str, set[AppliedList]] = field(default_factory=dict[str, set[AppliedList]])


_CACHE: Final = WeakKeyDictionary[object, tuple[set[bytes], dict[bytes, frozenset[AppliedList]]]]()
"""For each node, the epochs under which the results were computed, and the result for each version."""


class ListTracer:
    """Traces versions during one call on the worker thread. A list that no current rule uses is left out.

    Args:
        existing: The IDs of filtered assets that are known not to have been renamed.
    """

    def __init__(self, core: CoalitionCore, existing: Collection[str] = ()) -> None:
        self._existing = existing
        self.lists_in_use = list_lists_in_use(core)
        self._masked_patterns = list_patterns_with_obligations(core, LISTLESS_OBLIGATIONS)
        self._flagged_patterns = list_patterns_with_obligations(core, (WITHOUT_FLAGGED,))
        self.is_needed = bool(self.lists_in_use or self._masked_patterns)
        self._core = core
        self._may_be_filtered: dict[str, bool] = {}
        self._histories: dict[tuple[str, str], list[tuple[PartitionWrite, frozenset[AppliedList]]]] = {}
        self._copies = PossibleCopies(core)
        self.find_current_lists = cache(self._search_current_lists)
        self._list_earlier_names = cache(RenamedTables().list_earlier_names)
        epochs = {coalition.record_set.epoch.id for coalition in core.coalitions}
        if core.coalitions not in _CACHE or _CACHE[core.coalitions][0] != epochs:
            _CACHE[core.coalitions] = epochs, {}
        self._cache = _CACHE[core.coalitions][1]
        # Versions are cached after their ancestors, so the ones that later builds need are evicted last.
        for version_id in list(islice(self._cache, max(len(self._cache) - CACHED_VERSIONS_MAX, 0))):
            del self._cache[version_id]

    def trace(self, core: CoalitionCore, version: Version, *, is_retained: bool = False) -> set[AppliedList]:
        """Return this organization's list versions that a version's rows were last filtered with.

        With `is_retained`, the result describes those rows in a later version that retains them.
        """
        if not self.is_needed:
            return set()
        lists = self._trace_all(core, version)
        if is_retained:
            lists = frozenset(replace(each, retained_by=version.body.asset) for each in lists)
        return set(filter(self._is_relevant, lists))

    def trace_inputs(self, inputs: Sequence[CoalitionVersion], *, by_dbt: bool) -> set[AppliedList]:
        """Return the lists of the rows that a step, or a dbt model, can now read from its inputs."""
        if not self.is_needed:
            return set()
        sources = _Sources(inputs=list(inputs))
        self._add_whole_tables(sources, iter_partitioned_tables(inputs), [NOW], by_dbt=by_dbt)
        for pair in sources.inputs:
            self._trace_all(*pair)
        return set(filter(self._is_relevant, _combine_inputs(sources, self._cache)))

    def trace_retained_table(self, asset: str, realm: str) -> set[AppliedList]:
        """Return the lists of the rows that a dbt model would retain if it added to its table now."""
        lists = set[AppliedList]()
        if self.is_needed:
            sources = _Sources()
            self._add_retained_table(sources, find_last_writes(self._core, asset, realm, NOW))
            for pair in sources.retained:
                lists |= self.trace(*pair, is_retained=True)
        return lists

    def list_missed(
        self, table: str, columns: Iterable[str], upstream: Mapping[str, set[str]], *, is_retained: bool
    ) -> set[AppliedList]:
        """Return the masks and filters upstream of a table, as missing from its rows.

        Args:
            upstream: The IDs of the assets upstream of the table, and of any others whose records don't show that yet.
        """
        names = normalize_names(columns)
        missed = set[AppliedList]()
        for applied in chain.from_iterable(map(self.find_current_lists, upstream[table])):
            missing = replace(applied, is_missing=True, retained_by=table if is_retained else "")
            # A class follows the values by itself, so only a mask of named columns is traced.
            if applied.code != FIXED or (applied.columns and not names):
                missed.add(missing)
            elif applied.columns:
                copies = self._copies.select(names, applied.table, applied.columns, upstream)
                if copies:
                    others = tuple(sorted(names - copies))
                    missed.add(replace(missing, columns=tuple(sorted(copies)), other_columns=others))
        return missed

    def _search_current_lists(self, table: str) -> set[AppliedList]:
        obligations = find_current_list_obligations(self._core, table, (*LIST_FILTERS, *LISTLESS_OBLIGATIONS))
        return find_own_lists(self._core, table, obligations, ())

    def _trace_all(self, core: CoalitionCore, version: Version) -> frozenset[AppliedList]:
        """Trace a version, including the lists that aren't relevant to this request."""
        # Iterate, because a table that is derived from its own earlier versions has a lineage too deep for recursion.
        pending = [(core, version)]
        visited: dict[bytes, _Sources] = {}
        while pending:
            coalition, current = pending[-1]
            if current.id in self._cache:
                pending.pop()
            elif current.id in visited:
                lists = _combine_sources(current, visited.pop(current.id), self._cache)
                if lists and is_export(coalition, current.body.asset):
                    lists = frozenset(replace(each, is_exported=True) for each in lists)
                self._cache[current.id] = lists
            else:
                sources = self._find_sources(coalition, current)
                visited[current.id] = sources
                # Writes that different coalitions recorded in the same second each count as the earlier one.
                pending += [
                    pair for pair in (*sources.inputs, *sources.retained) if pair[1].id not in visited
                ]
        return self._cache[version.id]

    def _is_relevant(self, applied: AppliedList) -> bool:
        if applied.renamed_from in self._existing:
            return False
        if applied.renamed_from:
            cores = self._core.coalitions.list_active_cores()
            return any(
                applied.renamed_from in self._list_earlier_names(core, applied.table) for core in cores
            )
        if applied.is_applied_flag:
            is_current = any(matches_pattern(pattern, applied.table) for pattern in self._flagged_patterns)
            return is_current and applied.retained_by not in ("", applied.table)
        return not applied.asset or applied.asset in self.lists_in_use

    def _find_sources(self, core: CoalitionCore, version: Version) -> _Sources:
        sources = _Sources()
        slot = (version.body.asset, version.body.partition)
        for coalition, record in list_records_across_coalitions(core, version):
            own_inputs = coalition.record_set.get_all(record.body.inputs, MaterializationRecord)
            inputs = [(coalition, each) for each in own_inputs]
            is_complete = len(inputs) == len(record.body.inputs)
            for _, crossed in iter_cross_coalition_inputs(coalition, record):
                inputs += coalition.coalitions.find_versions_in_slot(crossed)[:1]
            # A list among the inputs only filters the table, or orders the steps.
            for pair in inputs:
                if pair[1].body.asset in self.lists_in_use:
                    continue
                # An adoption replaces its input, whereas a step that reads its own output retains those rows.
                is_itself = (pair[1].body.asset, pair[1].body.partition) == slot
                is_retained = is_itself and not is_adopted(coalition, record.body)
                (sources.retained if is_retained else sources.inputs).append(pair)
            if record.member == core.identity.member:
                self._add_own_lists(sources, coalition, record, inputs, is_complete=is_complete)
        if version.member == core.identity.member:
            inputs = [pair for pair in sources.inputs if pair[1].body.asset != version.body.asset]
            if tables := list(iter_partitioned_tables(inputs)):
                moments = list_step_moments(core, version)
                self._add_whole_tables(sources, tables, moments, by_dbt=is_dbt_model(core, version))
            self._add_earlier_writes(sources, core, version, inputs)
            upstream = list_adopted_sources(core, version.body.asset)
            if upstream and adopts_new_rows(core, version):
                sources.unobserved |= self.list_missed(
                    slot[0], version.body.content.columns, {slot[0]: upstream}, is_retained=False
                )
        return sources

    def _add_whole_tables(
        self,
        sources: _Sources,
        tables: Iterable[CoalitionVersion],
        moments: Iterable[Moment],
        *,
        by_dbt: bool,
    ) -> None:
        """Add the other partitions of the tables that dbt reads or builds, as they were at each moment."""
        last_writes = defaultdict[str, list[CoalitionVersion]](list)
        for (core, cited), moment in product(tables, moments):
            asset = cited.body.asset
            realm = cited.header.realm
            # A step that builds its own input doesn't read what the table contained at its start.
            if not moment.is_after(core, cited.header.at, core.store.get_row_number(cited.id)):
                continue
            if is_dbt_build(core, cited):
                last_writes[asset] += find_last_writes(core, asset, realm, moment)
            elif by_dbt:
                sources.partitions.setdefault(asset, set()).update(
                    self._trace_partitions(asset, realm, moment)
                )

        # The last build accounts for the cited ones, or has replaced their rows.
        sources.inputs = [
            pair
            for pair in sources.inputs
            if not is_in_same_table(pair, last_writes.get(pair[1].body.asset, ()))
        ]
        sources.inputs += chain.from_iterable(last_writes.values())

    def _trace_partitions(self, asset: str, realm: str, moment: Moment) -> frozenset[AppliedList]:
        """Return the lists of a table's partitions at a moment, given that a write replaces only its own partition."""
        if (asset, realm) not in self._histories:
            # A version that is derived from the table's earlier partitions uses the history that precedes it.
            history = self._histories[asset, realm] = []
            latest: dict[str, frozenset[AppliedList]] = {}
            counts = Counter[AppliedList]()
            for write in list_partition_writes(self._core, asset, realm):
                if write.row.id not in self._cache:
                    self._trace_all(*write.load())
                lists = self._cache[write.row.id]
                counts.subtract(latest.get(write.body.partition, ()))
                counts.update(lists)
                latest[write.body.partition] = lists
                history.append((write, frozenset(+counts)))
        history = self._histories[asset, realm]
        for index in reversed(range(bisect_right(history, moment.at, key=lambda entry: entry[0].row.at))):
            write, lists = history[index]
            if moment.is_after(write.core, write.row.at, write.row.row_number):
                return lists
        return frozenset()

    def _add_earlier_writes(
        self, sources: _Sources, core: CoalitionCore, version: Version, inputs: Sequence[CoalitionVersion]
    ) -> None:
        """Add the earlier writes to a version's table whose rows the table still contains."""
        body = version.body
        if not body.partition and not _has_older_rows(version):
            return
        records = list_records_across_coalitions(core, version)
        is_built = is_dbt_build(core, version)
        writes: list[CoalitionVersion] = []
        # The first write of a partition reports older rows even if they all belong to other partitions.
        if is_built or (_has_older_rows(version) and body.partition and not body.previous):
            writes = find_last_writes(core, body.asset, version.header.realm, Moment.from_records(records))
        has_partitions = body.partition or any(each.body.partition for _, each in writes)
        if not (is_built and writes and has_partitions):
            previous = core.record_set.get(body.previous, MaterializationRecord)
            if previous is not None and _has_older_rows(version):
                writes = [(core, previous)]
                sources.retained += writes
        # Earlier releases gave partitions no media type.
        elif _has_older_rows(version) or not body.content.media_type:
            self._add_retained_table(sources, writes)
        else:
            # One statement builds all partitions of a step, and an adoption leaves the other partitions as they are.
            intents = {record.body.intent for _, record in records}
            sources.inputs += (
                pair for pair in writes if pair[1].body.intent in intents or is_adopted(core, body)
            )
        if _has_older_rows(version) and retains_unobserved_rows(version, writes):
            upstream = {body.asset: list_upstream_assets(inputs)}
            sources.unobserved |= self.list_missed(
                body.asset, body.content.columns, upstream, is_retained=True
            )

    def _add_retained_table(self, sources: _Sources, writes: Sequence[CoalitionVersion]) -> None:
        """Add the rows of a whole table after its last write. Only a dbt build accounts for the other partitions."""
        sources.retained += writes
        for core, last in writes:
            if last.body.partition and not is_dbt_build(core, last):
                earlier = list_partition_writes(core, last.body.asset, last.header.realm)
                latest = {write.body.partition: write for write in earlier if write.row.at <= last.header.at}
                sources.retained += (write.load() for write in latest.values())

    def _add_own_lists(
        self,
        sources: _Sources,
        core: CoalitionCore,
        version: Version,
        inputs: Sequence[CoalitionVersion],
        *,
        is_complete: bool,
    ) -> None:
        """Add what one of this organization's own records says, or leaves unknown, about the lists of its rows."""
        table = version.body.asset
        if table not in self._may_be_filtered:
            is_masked = any(matches_pattern(pattern, table) for pattern in self._masked_patterns)
            self._may_be_filtered[table] = is_masked or bool(find_current_list_obligations(core, table))
        if self._may_be_filtered[table]:
            missing = find_own_lists(core, table, list_added_obligations(core, version), ())
            if core.record_set.get(version.body.permit) is None:
                missing = _find_later_lists(core, version)
            for each in missing:
                masked = _add_other_columns(each, version) if each.code == FIXED else each
                sources.unknown.add(replace(masked, is_missing=True))
        for earlier in self._list_earlier_names(core, table):
            lost = find_own_lists(core, table, find_current_list_obligations(core, earlier), ())
            sources.unknown.update(replace(each, is_missing=True, renamed_from=earlier) for each in lost)

        # A record's restrictions include those of all its ancestors.
        restrictions = version.header.governance.restrictions if version.header.governance else ()
        unknown = find_own_lists(core, table, restrictions, ())
        permitted = find_permitted_partition(version.body, core.record_set.get) if unknown else None
        if permitted is not None:
            for each in find_own_lists(core, table, permitted.claim.obligations, inputs):
                sources.own.add(_add_other_columns(each, version))
        unknown = {each for each in unknown if each.asset}
        if permitted is None or not is_complete:
            sources.unknown.update(unknown)

        previous_id = version.body.previous
        if _has_older_rows(version) and previous_id and core.record_set.get(previous_id) is None:
            sources.unknown.update(replace(each, retained_by=table) for each in unknown)


def _find_later_lists(core: CoalitionCore, version: Version) -> set[AppliedList]:
    """Return the masks and filters that a table has gained since a version whose permit was pruned."""
    applied = defaultdict[tuple[str, str], set[str]](set)
    for each in _find_recorded_lists(list_records_across_coalitions(core, version)):
        applied[each.asset, each.code].update(each.columns)
    later = set[AppliedList]()
    for each in _find_recorded_lists(find_last_writes(core, version.body.asset, version.header.realm, NOW)):
        columns = applied.get((each.asset, each.code))
        if columns is None or not columns.issuperset(each.columns):
            later.add(replace(each, columns=tuple(sorted(set(each.columns).difference(columns or ())))))
    return later


def _find_recorded_lists(records: Iterable[CoalitionVersion]) -> Iterator[AppliedList]:
    for core, record in records:
        state = record.header.governance
        yield from find_own_lists(core, record.body.asset, state.restrictions if state else (), ())


def _add_other_columns(applied: AppliedList, version: Version) -> AppliedList:
    names = normalize_names(version.body.content.columns)
    return replace(applied, other_columns=tuple(sorted(names.difference(applied.columns))))


def _has_older_rows(version: Version) -> bool:
    return version.body.content.media_type.endswith(OLDER_ROWS_SUFFIX)


def _combine_inputs(sources: _Sources, known: Mapping[bytes, frozenset[AppliedList]]) -> set[AppliedList]:
    inherited = sources.unobserved | {each for each in sources.unknown if not each.is_missing}
    for _, source in sources.inputs:
        inherited |= known.get(source.id, frozenset())
    for asset, lists in sources.partitions.items():
        inherited.update([replace(each, read_in_full=asset) for each in lists - inherited])
    return inherited


def _combine_sources(
    version: Version, sources: _Sources, known: Mapping[bytes, frozenset[AppliedList]]
) -> frozenset[AppliedList]:
    inherited = _combine_inputs(sources, known)

    retained: set[AppliedList] = set()
    for _, previous in sources.retained:
        for each in known.get(previous.id, ()):
            retained.add(each if each.retained_by else replace(each, retained_by=version.body.asset))
    if _has_older_rows(version):
        # The previous version may have been pruned.
        flags = (each for each in inherited if each.is_applied_flag)
        retained.update(replace(each, retained_by=version.body.asset) for each in flags)
    if len(retained) > RETAINED_LISTS_MAX:
        by_age = sorted(retained, key=lambda each: each.generation)
        later = (replace(each, generation=0, index=b"") for each in by_age[RETAINED_LISTS_MAX:])
        retained = {*by_age[:RETAINED_LISTS_MAX], *later}

    remaining = drop_reapplied(inherited | retained, sources.own, version.body.content.columns)
    lists = remaining | {each for each in sources.own if each.asset or each.is_applied_flag}
    # A table that is filtered in some way isn't the unfiltered successor of another one.
    filtered = {each.asset for each in lists if not each.renamed_from}
    missing = (each for each in sources.unknown if each.is_missing)
    return frozenset(
        lists.union(each for each in missing if not each.renamed_from or each.asset not in filtered)
    )
