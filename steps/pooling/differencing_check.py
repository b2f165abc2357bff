"""Runs the differencing check on all aggregates in a site's response, and builds its response history entry.

The check ensures that no combination of released aggregates isolates fewer people than the minimum group size. The
specification calls it the rule against subtraction.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from msgspec.structs import replace

from comity.protocol.pooling.aggregates import InexactCause
from comity.steps.pooling.count_ranges import compute_count_ranges
from comity.steps.pooling.layers import (
    GROUPS_KIND,
    AggregateKind,
    AggregateLayer,
    Array,
    CountRange,
    GroupedRows,
    np,
    pack_cell_labels,
    unpack_cell_labels,
)
from comity.steps.pooling.levels import split_by_value
from comity.steps.pooling.measures import Measure
from comity.steps.pooling.related_sums import RelatedSumsChecker
from comity.steps.pooling.response_history import HistoryEntry, ResponseHistory, RowNumbering
from comity.steps.pooling.site_table import SiteTable
from comity.steps.pooling.span_cache import SpanBuilder
from comity.steps.pooling.spans import IsolationVerdict

_SIMILAR_SIZE_RATIO: Final = 1.5
_TOTAL_PRECEDENCE: Final = 2**62
"""The precedence of a table's total, which ensures that it is tested first."""


@dataclass(frozen=True, eq=False, slots=True)
class AggregateRows:
    """The grouped rows behind an aggregate, as input to the check that aggregates can't isolate a few people.

    Attributes:
        kind: the category of released aggregates to test against, such as all sums of one column.
        cells: the rows, split into the aggregate's groups or into subgroups of those groups.
        total: the corresponding rows of the whole table, as a single group.
        parent: if `cells` contains subgroups, the group that each subgroup belongs to. A group passes only if all of
            its subgroups do.
    """

    kind: AggregateKind
    cells: GroupedRows
    total: GroupedRows
    amounts: bytes = b""
    parent: Array = None

    @property
    def groups(self) -> Array:
        """For each cell (subgroup of rows) in `cells`, the number of the aggregate's group that contains it."""
        return np.arange(self.cells.end) if self.parent is None else self.parent


@dataclass(eq=False, slots=True)
class AggregateCandidate:
    """An aggregate that awaits the differencing check, which tests whether it could help to isolate a few people.

    Attributes:
        row_sets: the sets of rows that the aggregate reveals something about, each split into groups. Every set must
            pass the check.
        exact: a mask of the groups whose exact value hasn't been rejected so far.
        causes: for each rejected group, the reason why it was rejected.
        sum_of: for a sum, a pair of the summed column's name and the summed rows. Those rows are tested against other
            sums of the column. `None` for any other aggregate.
    """

    row_sets: list[AggregateRows]
    exact: Array
    causes: dict[int, InexactCause] = field(default_factory=dict[int, InexactCause])
    sum_of: tuple[str, AggregateRows] | None = None

    def reject_groups(self, is_refused: Array, cause: InexactCause) -> None:
        self.causes.update(dict.fromkeys(np.flatnonzero(self.exact & is_refused).tolist(), cause))
        self.exact = self.exact & ~is_refused


class DifferencingChecker:
    """The differencing check for one response, which rejects aggregates that could be combined to isolate people.

    Normally, the response's aggregates are tested together with the site's earlier responses and the total for the
    whole table. With `ignore_history`, they are tested only against each other.
    """

    def __init__(
        self,
        table: SiteTable,
        numbering: RowNumbering,
        history: ResponseHistory,
        min_group_size: int,
        *,
        ignore_history: bool,
    ) -> None:
        self._table = table
        self._history = history
        self._ignore_history = ignore_history
        self._entry = HistoryEntry(
            history.name,
            numbering.ledger,
            numbering.person,
            min_group_size,
            history.latest_layer_id,
            ignore_history,
            [],
            {},
            True,
        )
        self._context = history.build_ledger_context(self._entry)
        history.drafted_spans.clear()
        self._planes: dict[GroupedRows, AggregateLayer] = {}
        self._amounts: dict[bytes, bytes] = {b"": b""}
        self._solvable_rows: dict[Measure, Array] = {}

    def encode_history_entry(self) -> bytes:
        return self._history.encode_entry(self._entry)

    def check_candidates(self, candidates: Sequence[AggregateCandidate]) -> None:
        """Test the aggregates in `candidates`, and reject each group whose value could help to isolate people.

        The first test looks only at which rows are in which group. Each aggregate is then tested within every other
        category that it relates to, such as all sums of one column.

        Values that pass every test are recorded for the site's history of released aggregates, under each of their
        categories. A value that fails any test isn't recorded under any category. The exception is the total for the
        whole table, which is recorded or omitted separately for each category.
        """
        kinds = dict.fromkeys(row_set.kind for candidate in candidates for row_set in candidate.row_sets)
        totals = {
            GROUPS_KIND: self._test_aggregate_kind(
                GROUPS_KIND, candidates, with_total=not self._ignore_history
            )
        }
        # The total of any other kind has the whole table as its group, so the total row count must have passed.
        totals |= {
            kind: self._test_aggregate_kind(kind, candidates, with_total=bool(totals[GROUPS_KIND]))
            for kind in kinds
            if kind != GROUPS_KIND
        }
        self._test_related_sums(candidates)
        for kind, total in totals.items():
            self._entry.layers.extend([*total, *self._build_exact_layers(kind, candidates).values()])

    def compute_fallback_ranges(self, candidate: AggregateCandidate) -> dict[int, CountRange]:
        """Return a range to report for each group of an aggregate whose exact count can't be released.

        The ranges are also recorded for the site's history of released aggregates.
        """
        if not candidate.causes:
            return {}
        layer = self._build_layer(candidate.row_sets[-1], np.zeros_like(candidate.exact))
        earlier = [] if self._ignore_history else self._history.list_layers(self._entry.ledger)
        ranges = compute_count_ranges(
            layer, candidate.causes, candidate.exact, [*earlier, *self._entry.layers], self._context
        )
        self._entry.layers.append(replace(layer, ranges=ranges))
        return ranges

    def flag_code_revealing_groups(self, category: Measure, groups: GroupedRows) -> Array:
        """Flag the new groups whose counts could reveal how many people have a rare code in a category column.

        This risk exists only if a Comity version before 0.6.0 released a sum of the column's numeric codes. A requester
        could combine that sum with the new counts.
        """
        earlier = [] if self._ignore_history else self._history.list_layers(self._entry.ledger)
        if category not in self._solvable_rows:
            table = self._table
            is_solvable = np.zeros(self._table.rows, bool)
            for old in (
                old for old in filter(category.get_aggregate_kind("sum").includes, earlier) if not old.summed
            ):
                labels = unpack_cell_labels(
                    self._context.read(old.planes), old.end, len(self._context.owners)
                )
                labels = labels[table.numbers]
                rows = np.flatnonzero(old.exact[labels] & table.filled[category.column.name])
                cells = GroupedRows.from_unsorted(rows, labels[rows], table.person[rows], old.end)
                is_solvable |= split_by_value(category, cells).flag_rare(self._context.min_group_size)[labels]
            self._solvable_rows[category] = is_solvable
        overlaps = groups.reduce_by_cell(self._solvable_rows[category][groups.rows], np.logical_or)
        if not overlaps.any():
            return overlaps
        released = [
            checksum for old in filter(GROUPS_KIND.includes, earlier) for checksum in old.checksums[old.exact]
        ]
        return overlaps & ~np.isin(
            groups.reduce_by_cell(self._table.hashed_row_numbers[groups.rows]), released
        )

    def _test_related_sums(self, candidates: Sequence[AggregateCandidate]) -> None:
        sums: dict[str, dict[AggregateCandidate, AggregateLayer]] = {}
        related: set[str] = set()
        for candidate in candidates:
            if candidate.sum_of and candidate.exact.any():
                name, row_set = candidate.sum_of
                if columns := self._table.relations.find_related(name):
                    sums.setdefault(name, {})[candidate] = self._build_layer(row_set, candidate.exact)
                    related |= columns
        if not sums:
            return
        self._entry = replace(self._entry, related=self._table.list_sum_families(related))
        related_checker = RelatedSumsChecker(
            self._table, self._history, self._context, ignore_history=self._ignore_history
        )
        # Measures with released sums go first, so that a site keeps withholding the same measure.
        for name in sorted(sums, key=lambda name: not related_checker.list_released(name)):
            for candidate, admitted in zip(
                sums[name], related_checker.accept_safe_sums(name, list(sums[name].values())), strict=True
            ):
                candidate.reject_groups(~admitted, "values")

    def _test_aggregate_kind(
        self, kind: AggregateKind, candidates: Sequence[AggregateCandidate], *, with_total: bool
    ) -> list[AggregateLayer]:
        """Test one category of aggregates, such as sums of one column, and reject groups that could isolate people.

        The largest groups are tested first. If `with_total` is true, the total for the whole table is tested too.

        Returns:
            A list with one record of that total if it passed, for the site's history of released aggregates. Otherwise,
                an empty list.
        """
        layers = self._build_exact_layers(kind, candidates)
        if not layers:
            return []
        row_set = next(
            row_set for candidate in candidates for row_set in candidate.row_sets if row_set.kind == kind
        )
        total = self._build_layer(
            AggregateRows(kind, row_set.total, row_set.total, row_set.amounts), np.array([False, with_total])
        )
        # If the query itself requests the total, test it only once.
        tried = {row_set.total: total} | layers
        precedence = [
            np.full(2, _TOTAL_PRECEDENCE),
            *(_compute_precedence(cells, candidates) for cells in list(tried)[1:]),
        ]

        def create_span_builder(*, is_fresh: bool) -> SpanBuilder:
            return SpanBuilder(self._history, self._context, kind, total.amounts, is_fresh=is_fresh)

        earlier = create_span_builder(is_fresh=self._ignore_history)
        verdicts = verdicts_without_history = earlier.evaluate_layers(list(tried.values()), precedence)
        indexes = {cells: index for index, cells in enumerate(tried) if cells in layers}
        is_refused = any((verdicts[index] == IsolationVerdict.ISOLATES).any() for index in indexes.values())
        if is_refused and not earlier.is_empty:
            verdicts_without_history = create_span_builder(is_fresh=True).evaluate_layers(
                list(tried.values()), precedence
            )
        for candidate in (candidate for candidate in candidates if candidate.exact.any()):
            for row_set in (row_set for row_set in candidate.row_sets if row_set.kind == kind):
                index, groups = indexes[row_set.cells], row_set.groups
                for cell in np.flatnonzero(candidate.exact[groups] & (verdicts[index] > 0)).tolist():
                    candidate.exact[groups[cell]] = False
                    candidate.causes[int(groups[cell])] = _get_withholding_cause(
                        verdicts[index][cell], verdicts_without_history[index][cell]
                    )
        return [total] if total.exact[1] and verdicts[0][1] == IsolationVerdict.PASSES else []

    def _build_exact_layers(
        self, kind: AggregateKind, candidates: Sequence[AggregateCandidate]
    ) -> dict[GroupedRows, AggregateLayer]:
        exact: dict[GroupedRows, tuple[AggregateRows, Array, Array]] = {}
        for candidate in (candidate for candidate in candidates if candidate.exact.any()):
            for row_set in (row_set for row_set in candidate.row_sets if row_set.kind == kind):
                _, shown, summed = exact.get(row_set.cells, (row_set, False, False))
                passed = candidate.exact[row_set.groups]
                exact[row_set.cells] = row_set, passed | shown, (passed & bool(candidate.sum_of)) | summed
        return {cells: self._build_layer(*parts) for cells, parts in exact.items()}

    def _build_layer(self, row_set: AggregateRows, exact: Array, summed: Array = None) -> AggregateLayer:
        summed = np.zeros_like(exact) if summed is None else summed
        cells = row_set.cells
        table = self._table
        if cells not in self._planes:
            labels = np.zeros(len(self._context.owners), cells.cell.dtype)
            labels[table.numbers[cells.rows]] = cells.cell
            totals = np.array(
                [cells.sizes, cells.sizes, cells.reduce_by_cell(table.hashed_row_numbers[cells.rows])], "<i8"
            )
            planes = self._store_array(pack_cell_labels(labels, cells.end))
            self._planes[cells] = AggregateLayer(
                (), "rows", planes, b"", totals.tobytes(), b"", bytes(cells.end), {}
            )
        if row_set.amounts not in self._amounts:
            self._amounts[row_set.amounts] = self._store_array(row_set.amounts)
        base_layer = self._planes[cells]
        counts = cells.person_counts if row_set.kind.unit == "persons" else base_layer.sizes
        return replace(
            base_layer,
            families=row_set.kind.families,
            unit=row_set.kind.unit,
            amounts=self._amounts[row_set.amounts],
            totals=np.array([base_layer.sizes, counts, base_layer.checksums], "<i8").tobytes(),
            shown=exact.tobytes(),
            summed=summed.tobytes() if row_set.kind.unit == "values" else b"",
        )

    def _store_array(self, array: bytes) -> bytes:
        name = hashlib.sha256(array).digest()
        self._entry.arrays[name] = array
        return name


def _compute_precedence(cells: GroupedRows, candidates: Sequence[AggregateCandidate]) -> Array:
    """Return each group's priority, which determines the order in which groups are tested for safe release.

    The priority is normally the group's number of people, so larger groups are tested first. For an aggregate of a
    numeric column, the smallest group and those close to it in size all get the same priority. Sites with slightly
    different group sizes then test these groups in the same order, and so withhold the same group.
    """
    persons = cells.person_counts
    if not any(
        candidate.row_sets[0].cells is cells
        for candidate in candidates
        if candidate.row_sets and candidate.row_sets[-1].amounts
    ):
        return persons
    is_similar = persons <= _SIMILAR_SIZE_RATIO * persons[persons > 0].min()
    return np.where(is_similar, persons[is_similar].max(), persons)


def _get_withholding_cause(verdict: int, verdict_without_history: int) -> InexactCause:
    if verdict == IsolationVerdict.FULL:
        return "full"
    return "remainder" if verdict_without_history == IsolationVerdict.ISOLATES else "earlier"
