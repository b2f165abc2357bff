"""Find the values of classed input columns in the columns of an output, whatever their names.

Classed columns are hashed when they are loaded. The other columns of the inputs only matter if they could explain a
match, so they are kept as they were, and hashed then. Importing this module imports pandas and pyarrow.

Spec: docs/spec/lineage.md section 6.1.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, Final, Literal

import numpy as np

from comity.steps.enforcement import chance_matches
from comity.steps.tables.arrow import pa, redact_errors
from comity.steps.tables.column_values import (
    LazyColumn,
    deduplicate_if_repetitive,
    hash_strings,
    is_number_or_time,
    iter_leaf_arrays,
    may_contain_any,
    normalize_to_strings,
    sample_non_null,
)
from comity.steps.tables.contact_values import (
    classify_contact_value,
    extract_embedded_addresses,
    find_majority_contact_kind,
)
from comity.steps.tables.formats import build_unwritable_error

FULL_COPY_SHARE: Final = 0.9
"""The share of a column's distinct values that a copy has from its source. Code may fill gaps with other values."""
KNOWN_COPY_SHARE: Final = 0.5
"""The same share for a column that was a copy before. In a small table, one filled gap is a large share."""
DISTINCT_FREQUENCIES_MIN: Final = 4
"""Different numbers of rows per value that two columns must share. Evenly spread values share theirs by chance."""
PARTIAL_COPY_SHARE: Final = 0.3
"""The share of its distinct values, or of those of the source, from which on a column holds some of its words."""
RARE_SHARE_MAX: Final = 0.05
"""A value that more than this share of the rows has, and more than two rows, is no single person's."""
SAMPLE_VALUES: Final = 1_000
"""Values by which a column of numbers is ruled out, and shared values that are tested for chance."""
RETAINED_CELLS_MAX: Final = 20_000_000
"""Cells without a class that are kept of earlier loads. A step may read its partitions one by one to save memory."""
RETAINED_HASHES_MAX: Final = 10_000
"""Distinct values that are remembered of a column beyond that, beside those that its table has in a classed column."""


@dataclass(eq=False)
class InputColumn:
    """A column of an input, with all of its partitions that were loaded."""

    asset: str
    name: str
    is_classified: bool = False
    partition_hashes: list[Any] = field(default_factory=list[Any])
    """The hashes of the rows of each partition."""
    unhashed: deque[LazyColumn] = field(default_factory=deque[LazyColumn])
    _counts: tuple[Any, Any] | None = None

    def hash_next_partition(self) -> None:
        self.partition_hashes.append(
            _concat_hashes(
                [
                    hash_strings(normalize_to_strings(leaf))
                    for leaf in iter_leaf_arrays(self.unhashed.popleft().read())
                ]
            )
        )
        self._counts = None

    def _get_hash_counts(self) -> tuple[Any, Any]:
        """The distinct hashes in ascending order, and the number of rows of each."""
        while self.unhashed:
            self.hash_next_partition()
        self._counts = self._counts or np.unique(_concat_hashes(self.partition_hashes), return_counts=True)
        return self._counts

    @property
    def distinct_count(self) -> int:
        return len(self._get_hash_counts()[0])

    def contains_hashes(self, hashes: Any) -> Any:
        """A mask of the hashes that the column has. It is ten times as fast if they ascend."""
        own_hashes, _ = self._get_hash_counts()
        if not len(own_hashes):
            return np.zeros(len(hashes), bool)
        return own_hashes.take(own_hashes.searchsorted(hashes), mode="clip") == hashes

    def are_rare(self, hashes: Any) -> Any:
        own_hashes, counts = self._get_hash_counts()
        return counts[own_hashes.searchsorted(hashes)] <= max(2, RARE_SHARE_MAX * counts.sum())

    def has_rows_in_order(self, rows: Any) -> bool:
        return self.contains_hashes(rows[:1]).all() and any(
            np.array_equal(part, rows)
            for part in (*self.partition_hashes, _concat_hashes(self.partition_hashes))
        )

    def has_rows_in_any_order(self, rows: Any) -> bool:
        """Whether the column has each value exactly as often as some rows do, which chance would not explain."""
        own_hashes, counts = self._get_hash_counts()
        if len(rows) != self.row_count or len(own_hashes) < chance_matches.SEVERAL_VALUES:
            return False
        return len(np.unique(counts)) >= DISTINCT_FREQUENCIES_MIN and np.array_equal(
            np.sort(rows), own_hashes.repeat(counts)
        )

    def is_classified_copy_of(self, source: InputColumn) -> bool:
        """Whether this is a classed copy of a source. An earlier step may have made it."""
        return self.is_classified and source.has_rows_in_order(_concat_hashes(self.partition_hashes))

    @property
    def row_count(self) -> int:
        return int(self._get_hash_counts()[1].sum())

    def get_row_shares(self, hashes: Any) -> Any:
        """The share of the rows that has each of some of the column's hashes."""
        own_hashes, counts = self._get_hash_counts()
        return counts[own_hashes.searchsorted(hashes)] / self.row_count

    def has_dense_subsequence(self, rows: Any) -> bool:
        """Whether the column has some rows in their order, and closer together than chance would put them."""
        if not self.contains_hashes(rows).all():
            return False
        own_hashes, indexes = _concat_hashes(self.partition_hashes).tobytes(), [0]
        for row in rows:
            indexes.append(own_hashes.find(row.tobytes(), indexes[-1]))
            if indexes[-1] < 0:
                return False
        gaps = np.diff(indexes[1:]) / rows.itemsize * self.get_row_shares(rows[1:])
        return bool(gaps.mean() <= chance_matches.GAP_MAX)

    def may_contain_any(self, texts: Any) -> bool:
        """Whether the column may have one of a few values. A search in a long column costs less than hashes."""
        if self.partition_hashes or sum(column.rows for column in self.unhashed) <= RETAINED_HASHES_MAX:
            return True
        return any(
            may_contain_any(leaf, texts)
            for column in self.unhashed
            for leaf in iter_leaf_arrays(column.read())
        )


class LoadedColumns:
    """The columns of all inputs that Comity has loaded for a step."""

    def __init__(self) -> None:
        self.columns: dict[tuple[str, str], InputColumn] = {}
        self._retained = deque[tuple[InputColumn, LazyColumn, list[Any]]]()
        self._retained_cells = 0

    def add_table(
        self, asset: str, columns: Iterable[LazyColumn], is_classified: Callable[[str], bool]
    ) -> None:
        """Remember one loaded table. Classed columns are hashed now, and the others only when they are needed."""
        self._enforce_memory_limit()
        classified_hashes: list[Any] = []
        for column in columns:
            loaded = self.columns.setdefault(
                (asset, column.name), InputColumn(asset, column.name, is_classified(column.name))
            )
            loaded.unhashed.append(column)
            if loaded.is_classified:
                loaded.hash_next_partition()
                classified_hashes.append(loaded.partition_hashes[-1])
            else:
                self._retained.append((loaded, column, classified_hashes))
                self._retained_cells += column.rows

    def _enforce_memory_limit(self) -> None:
        """Bound the memory: reduce the oldest columns without a class to hashes, as `RETAINED_HASHES_MAX` describes."""
        while self._retained_cells > RETAINED_CELLS_MAX:
            loaded, column, classified_hashes = self._retained.popleft()
            self._retained_cells -= column.rows
            if loaded.unhashed and loaded.unhashed[0] is column:
                loaded.hash_next_partition()
                distinct = np.unique(loaded.partition_hashes.pop())
                loaded.partition_hashes.append(
                    _concat_hashes(
                        [
                            distinct[:RETAINED_HASHES_MAX],
                            distinct[np.isin(distinct, _concat_hashes(classified_hashes))],
                        ]
                    )
                )


@dataclass(frozen=True, slots=True)
class CopyMatch:
    """A column of an output that has `all` or `some` of its values from a source, or of which nobody can tell."""

    column: str
    source: InputColumn
    extent: Literal["all", "some", "doubtful"]


class OutputColumn:
    """The values of an output's column, or of one of its fields. A batch without a classed value is only counted."""

    def __init__(self, name: str, sources: Sequence[InputColumn]) -> None:
        self.name, self.sources = name, sources
        self._texts: list[Any] = []
        self._hash_batches: list[Any] = []
        self._unmatched_count = 0
        self._sources_in_free_text: list[InputColumn] = []

    def add_batch(self, cells: Any) -> None:
        """Keep a batch that shares values with a source (many, if numbers or times). Note addresses within texts."""
        if is_number_or_time(cells):
            sample = np.unique(hash_strings(normalize_to_strings(sample_non_null(cells, SAMPLE_VALUES))))
            if self._is_in_any_source(sample).sum() <= PARTIAL_COPY_SHARE * len(sample):
                self._unmatched_count += len(sample)
                return
        deduplicated = deduplicate_if_repetitive(cells)
        texts = normalize_to_strings(deduplicated)
        rows = hash_strings(texts)
        if any(self._is_in_any_source(np.sort(part)).any() for part in (rows[:SAMPLE_VALUES], rows)):
            self._texts.append(texts if deduplicated is cells else normalize_to_strings(cells))
            self._hash_batches.append(rows if deduplicated is cells else hash_strings(self._texts[-1]))
        else:
            self._unmatched_count += len(np.unique(rows[:RETAINED_HASHES_MAX]))
        if not is_number_or_time(cells):
            addresses = np.sort(hash_strings(extract_embedded_addresses(texts)))
            self._sources_in_free_text += (
                source for source in self.sources if source.contains_hashes(addresses).any()
            )

    def _is_in_any_source(self, hashes: Any) -> Any:
        return np.logical_or.reduce([source.contains_hashes(hashes) for source in self.sources])

    @cached_property
    def row_hashes(self) -> Any:
        return _concat_hashes(self._hash_batches)

    @cached_property
    def _first_row_indexes(self) -> Any:
        """The row in which each distinct value is first, by ascending hash. Masks and places refer to it."""
        # `np.unique` would sort stably, which takes three times as long.
        order = self.row_hashes.argsort()
        if not len(order):
            return order
        return np.minimum.reduceat(order, np.flatnonzero(_flag_value_changes(self.row_hashes[order])))

    @cached_property
    def distinct_hashes(self) -> Any:
        return self.row_hashes[self._first_row_indexes]

    @cached_property
    def _all_texts(self) -> Any:
        return pa.concat_arrays(self._texts)

    def _get_distinct_values(self, indexes: Any) -> Any:
        return self._all_texts.take(self._first_row_indexes[indexes])

    def _compute_share(self, mask: Any) -> float:
        return float(mask.sum()) / (len(mask) + self._unmatched_count)

    def _sample_shared_values(self, source: InputColumn, mask: Any) -> dict[str, bool]:
        """Some of the values that the source has, each with whether it is rare there."""
        indexes = _sample_indexes(mask)
        return dict(
            zip(
                self._get_distinct_values(indexes).to_pylist(),
                source.are_rare(self.distinct_hashes[indexes]),
                strict=True,
            )
        )

    def iter_matches(
        self, others: Sequence[InputColumn], known_sources: Sequence[InputColumn]
    ) -> Iterator[CopyMatch]:
        """Yield the sources of the column's values, unless chance or `others` explain the shared values.

        A whole copy has `FULL_COPY_SHARE` distinct values from its source. Partial copies are searched for only if no source
        has enough for a whole copy. A source with less still counts as `some` if a text contains one of its addresses.

        Args:
            others: the input columns from which it would get no new class. They may explain shared values.
            earlier: the sources that it has copied before. The share `KNOWN_COPY_SHARE` is enough for these.
        """
        masks = ((source, source.contains_hashes(self.distinct_hashes)) for source in self.sources)
        shared = {source: mask for source, mask in masks if mask.any()}
        full_copies = {
            source: mask for source, mask in shared.items() if self._compute_share(mask) >= FULL_COPY_SHARE
        }
        has_no_values = len(self.row_hashes) + self._unmatched_count == 0
        if has_no_values:
            yield from (
                CopyMatch(self.name, source, "all") for source in known_sources if not source.distinct_count
            )
        for source, mask in shared.items():
            other_explanations = [other for other in others if not other.is_classified_copy_of(source)]
            if source in known_sources and self._is_still_copy(mask, other_explanations):
                full_copies[source] = mask
                yield CopyMatch(self.name, source, "all")
            elif source in full_copies:
                extent = self._classify_copy(source, mask, other_explanations)
                if extent:
                    yield CopyMatch(self.name, source, extent)
        if not full_copies:
            yield from self._find_partial_matches(shared, others)
        for source in dict.fromkeys(self._sources_in_free_text):
            if source not in full_copies:
                yield CopyMatch(self.name, source, "some")

    def _find_partial_matches(
        self, shared: dict[InputColumn, Any], others: Sequence[InputColumn]
    ) -> list[CopyMatch]:
        """The sources of a part of the values. If together they give nearly all values, each counts as `all`."""
        parts = {
            source: mask for source, mask in shared.items() if self._is_partial_copy(source, mask, others)
        }
        if not parts:
            return []
        # Code may take each value from one of several columns.
        is_made_of_parts = self._compute_share(np.logical_or.reduce(list(parts.values()))) >= FULL_COPY_SHARE
        return [CopyMatch(self.name, source, "all" if is_made_of_parts else "some") for source in parts]

    def _is_still_copy(self, mask: Any, others: Sequence[InputColumn]) -> bool:
        """Whether an earlier copy is still a copy. Other columns may have a few of its values by chance."""
        if self._compute_share(mask) < KNOWN_COPY_SHARE:
            return False
        if mask.sum() < chance_matches.SEVERAL_VALUES:
            return True
        return bool(self._find_unexplained_values(mask, others).any())

    def _classify_copy(
        self, source: InputColumn, mask: Any, others: Sequence[InputColumn]
    ) -> Literal["all", "doubtful", ""]:
        """Judge a column that has nearly all of its values in common with a source. Empty means that it is no copy.

        The evidence is the values themselves, or else their order or frequency. It does not count if `others` explain
        it as well. Many unexplained values without such evidence are `doubtful`. `mask` marks the shared values.
        Values are evidence if they are distinctive texts, or many sparse numbers or dates. They are only `doubtful` if
        they may be the code's own labels, or if they are contact data that `others` also have.
        """
        sample = self._sample_shared_values(source, mask)
        if self._has_distinctive_values(source, sample):
            if self._find_unexplained_values(mask, others).any():
                return "doubtful" if self._may_be_labels(source, mask) else "all"
            # The other column may only lack its class.
            return "doubtful" if any(map(classify_contact_value, sample)) else ""
        for is_copy_of in (self._is_ordered_copy, self._is_filtered_copy, self._is_reordered_copy):
            if is_copy_of(source):
                similar_columns = (
                    other for other in others if other.may_contain_any(self._get_distinct_values(slice(1)))
                )
                return "" if any(map(is_copy_of, similar_columns)) else "all"
        shares_few_values = len(sample) < min(chance_matches.MANY_VALUES, max(3, source.distinct_count))
        if shares_few_values:
            return ""
        return "doubtful" if self._find_unexplained_values(mask, others).any() else ""

    def _may_be_labels(self, source: InputColumn, mask: Any) -> bool:
        """Whether shared words may be the code's own labels, which only happen to be names in the source.

        In a copy, the names of a few people would have to fill as many rows as the whole source has.
        """
        if len(self.row_hashes) < source.row_count:
            return False
        return chance_matches.may_be_labels(
            list(self._sample_shared_values(source, mask)),
            source.get_row_shares(self.distinct_hashes[mask]).sum(),
        )

    def _is_filtered_copy(self, source: InputColumn) -> bool:
        """Whether the column begins with rows of a source, as a filter leaves them or a join repeats them."""
        first = np.flatnonzero(self._first_row_indexes < SAMPLE_VALUES)
        in_row_order = self._get_distinct_values(first[self._first_row_indexes[first].argsort()])
        if not chance_matches.has_irregular_order(in_row_order.to_pylist()):
            return False
        rows = self.row_hashes[:SAMPLE_VALUES]
        return source.has_dense_subsequence(rows[_flag_value_changes(rows)])

    def _has_distinctive_values(self, source: InputColumn, sample: dict[str, bool]) -> bool:
        """Whether the shared values are evidence of a copy by themselves, in any order."""
        if chance_matches.are_distinctive_strings(sample):
            return True
        return chance_matches.are_sparse_in_input(
            list(sample),
            source.distinct_count,
            lambda neighbors: source.contains_hashes(hash_strings(neighbors)).mean(),
        )

    def _is_reordered_copy(self, source: InputColumn) -> bool:
        return source.has_rows_in_any_order(self.row_hashes)

    def _is_ordered_copy(self, source: InputColumn) -> bool:
        if not source.has_rows_in_order(self.row_hashes):
            return False
        changes = int(np.count_nonzero(self.row_hashes[1:] != self.row_hashes[:-1]))
        return chance_matches.is_distinctive_order(
            self._get_distinct_values(self._first_row_indexes.argsort()[:SAMPLE_VALUES]).to_pylist(),
            changes,
            len(self.distinct_hashes),
        )

    def _is_partial_copy(self, source: InputColumn, mask: Any, others: Sequence[InputColumn]) -> bool:
        """Whether the values that the column shares with a source (`mask`) are a partial copy, and not chance.

        Contact data among mostly other texts count even if `others` have them. Otherwise only values that `others` lack
        count: one identifier that is not all digits, or a `PARTIAL_COPY_SHARE` of distinctive texts that are not just labels.
        """
        sample = self._sample_shared_values(source, mask)
        if not chance_matches.are_distinctive_strings(sample):
            return False
        if any(map(classify_contact_value, sample)) and not find_majority_contact_kind(
            self._get_distinct_values(slice(SAMPLE_VALUES))
        ):
            # An address among remarks is a leak, also if an input had it there already.
            return True
        unexplained = self._find_unexplained_values(mask, others)
        sample = self._sample_shared_values(source, unexplained)
        texts = {value: is_rare for value, is_rare in sample.items() if not value.isdecimal()}
        if any(chance_matches.is_identifier(value, is_rare=is_rare) for value, is_rare in texts.items()):
            return True
        if self._may_be_labels(source, unexplained):
            return False
        # Other people have the same names, and other numbers are equal, now and then.
        is_large = unexplained.sum() >= PARTIAL_COPY_SHARE * min(
            len(unexplained) + self._unmatched_count, max(chance_matches.MANY_VALUES, source.distinct_count)
        )
        return bool(is_large) and chance_matches.are_distinctive_strings(sample)

    def _find_unexplained_values(self, mask: Any, others: Sequence[InputColumn]) -> Any:
        unexplained = mask.copy()
        for other in sorted(others, key=lambda other: other.name != self.name):
            if unexplained.any() and other.may_contain_any(
                self._get_distinct_values(_sample_indexes(unexplained))
            ):
                unexplained &= ~other.contains_hashes(self.distinct_hashes)
        return unexplained


def _find_source_of_column_name(name: str, sources: Iterable[InputColumn]) -> InputColumn | None:
    """The source whose address, telephone number or IBAN a column has as its name, as after a pivot."""
    for source in sources:
        text = name.removeprefix(f"{source.name}_").strip().lower()
        contacts = [word for word in (text, *text.split("'")) if classify_contact_value(word)]
        if contacts and source.contains_hashes(hash_strings(contacts)).any():
            return source
    return None


@redact_errors
def find_copied_columns(
    columns: Iterable[LazyColumn],
    loaded: Sequence[InputColumn],
    get_sources: Callable[[str], Sequence[InputColumn]],
    get_known_sources: Callable[[str], Sequence[InputColumn]] = lambda _: (),
) -> list[CopyMatch]:
    """Compare the columns of an output with the loaded ones.

    Args:
        sources_of: gives the columns that a name may copy.
        earlier_of: gives those of them that it has copied before. They need less evidence, and none in an empty table.

    Raises:
        UnwritableError: the name of a column is an e-mail address, a telephone number or an IBAN of a classed column.
    """
    compared: dict[tuple[str, int], OutputColumn] = {}
    is_empty = True
    for column in columns:
        is_empty = is_empty and not column.rows
        if name_source := _find_source_of_column_name(
            column.name, (source for source in loaded if source.is_classified)
        ):
            text = (
                f"Some column names are values from `{name_source.name}`, and column names are stored in Comity's"
                " records. Rename those columns."
            )
            raise build_unwritable_error("column_copied", text, column="(names)", source=name_source.name)
        sources = get_sources(column.name)
        if not sources:
            continue
        for index, leaf in enumerate(iter_leaf_arrays(column.read())):
            compared.setdefault((column.name, index), OutputColumn(column.name, sources)).add_batch(leaf)
    if is_empty:
        return [CopyMatch(name, source, "all") for name, _ in compared for source in get_known_sources(name)]
    copies: list[CopyMatch] = []
    for output in compared.values():
        others = [other for other in loaded if other not in output.sources]
        copies.extend(output.iter_matches(others, get_known_sources(output.name)))
    return copies


def _flag_value_changes(rows: Any) -> Any:
    return np.append(arr=True, values=rows[1:] != rows[:-1])


def _sample_indexes(mask: Any) -> Any:
    """The first places that a mask marks. They are a fair sample, because hashes do not keep the order of values."""
    return np.flatnonzero(mask)[:SAMPLE_VALUES]


def _concat_hashes(hashes: Sequence[Any]) -> Any:
    return hashes[0] if len(hashes) == 1 else np.concatenate([np.zeros(0, "uint64"), *hashes])
