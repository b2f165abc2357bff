"""Detects values from classified input columns in an output's columns, regardless of the column names.

Classified columns are hashed as they are loaded. Other input columns matter only if they could explain a match, so they
are retained as they are and hashed on demand. Importing this module imports pandas and pyarrow. See section 6.1 of
docs/spec/lineage.md.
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
"""The fraction of a column's distinct values that must come from a source for the column to be a full copy.

It is below 1 because a step may fill in missing values with other values.
"""
KNOWN_COPY_SHARE: Final = 0.5
"""The threshold that replaces `FULL_COPY_SHARE` for a column that has copied the same source before.

It is lower because, in a small table, a single filled-in value is a large fraction of the column.
"""
DISTINCT_FREQUENCIES_MIN: Final = 4
"""How many different value frequencies two columns must share. Evenly distributed values share theirs by chance."""
PARTIAL_COPY_SHARE: Final = 0.3
"""The minimum fraction of a column's distinct values, or of its source's, that shared words need for a partial copy."""
RARE_SHARE_MAX: Final = 0.05
"""A value that occurs in more than this fraction of rows, and in more than two rows, doesn't identify one person."""
SAMPLE_VALUES: Final = 1_000
"""The sample size for ruling out a numeric column, and for testing whether shared values are a coincidence."""
RETAINED_CELLS_MAX: Final = 20_000_000
"""The limit on unclassified cells retained from earlier loads. A step may read partitions one by one to save memory."""
RETAINED_HASHES_MAX: Final = 10_000
"""The number of distinct hashes retained per column once `RETAINED_CELLS_MAX` is exceeded.

Values that also occur in a classified column of the same table are retained in addition.
"""


@dataclass(eq=False)
class InputColumn:
    """One column of a step's input, across all partitions that were loaded."""

    asset: str
    name: str
    is_classified: bool = False
    partition_hashes: list[Any] = field(default_factory=list[Any])
    """One array of row hashes for each partition that has been hashed."""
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
        """Return the column's distinct hashes in ascending order, and the number of rows with each hash."""
        while self.unhashed:
            self.hash_next_partition()
        self._counts = self._counts or np.unique(_concat_hashes(self.partition_hashes), return_counts=True)
        return self._counts

    @property
    def distinct_count(self) -> int:
        return len(self._get_hash_counts()[0])

    def contains_hashes(self, hashes: Any) -> Any:
        """Return a boolean mask of which `hashes` occur in the column. Sorted input is ten times faster."""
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
        """Check whether `rows` is a permutation of the column, with frequencies too varied to match by chance."""
        own_hashes, counts = self._get_hash_counts()
        if len(rows) != self.row_count or len(own_hashes) < chance_matches.SEVERAL_VALUES:
            return False
        return len(np.unique(counts)) >= DISTINCT_FREQUENCIES_MIN and np.array_equal(
            np.sort(rows), own_hashes.repeat(counts)
        )

    def is_classified_copy_of(self, source: InputColumn) -> bool:
        """Check whether this column is classified and is an exact copy of `source`, perhaps from an earlier step."""
        return self.is_classified and source.has_rows_in_order(_concat_hashes(self.partition_hashes))

    @property
    def row_count(self) -> int:
        return int(self._get_hash_counts()[1].sum())

    def get_row_shares(self, hashes: Any) -> Any:
        """Return the fraction of the column's rows that have each of `hashes`, which must occur in the column."""
        own_hashes, counts = self._get_hash_counts()
        return counts[own_hashes.searchsorted(hashes)] / self.row_count

    def has_dense_subsequence(self, rows: Any) -> bool:
        """Check whether `rows` occur in the column in the same order, and closer together than chance would explain."""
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
        """Check whether the column may contain any of a few values.

        A long unhashed column is searched directly, which is cheaper than hashing it. Other columns always return
        `True`.
        """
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
        """Add the columns of a loaded table, hashing classified columns immediately and the others on demand."""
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
        """Limit memory use by reducing the oldest unclassified columns to hashes (see `RETAINED_HASHES_MAX`)."""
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
    """An output column that was copied, or may have been copied, from an input column.

    `extent` says whether `all` or `some` of the values come from the source, or whether the match is `doubtful`.
    """

    column: str
    source: InputColumn
    extent: Literal["all", "some", "doubtful"]


class OutputColumn:
    """The values of one output column, or of one of its nested fields, collected for comparison with inputs.

    A batch that contains no value from a classified column is only counted.
    """

    def __init__(self, name: str, sources: Sequence[InputColumn]) -> None:
        self.name, self.sources = name, sources
        self._texts: list[Any] = []
        self._hash_batches: list[Any] = []
        self._unmatched_count = 0
        self._sources_in_free_text: list[InputColumn] = []

    def add_batch(self, cells: Any) -> None:
        """Add a batch of the column's values, retaining it only if it shares values with a source column.

        A batch of numbers or times must share many values. Also record the sources whose email addresses appear inside
        longer strings.
        """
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
        """The index of the first row with each distinct value, ordered by the values' hashes.

        The masks and indexes in this class refer to the distinct values in this order.
        """
        # `np.unique` would use a stable sort, which takes three times as long.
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
        """Return a sample of the values shared with `source`, each mapped to whether it is rare in the source."""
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
        """Yield a match for each source that this column copies, unless chance or `others` explain the overlap.

        A full copy gets at least `FULL_COPY_SHARE` of its distinct values from its source. Partial copies are searched
        for only if no source reaches that threshold. A source below the threshold still matches as `some` if a string
        contains one of its email addresses.

        Args:
            others: the input columns that wouldn't give this column a new class. They may explain shared values.
            known_sources: the sources that this column has copied before, for which `KNOWN_COPY_SHARE` is enough.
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
        """Return a match for each source that supplies part of this column's values.

        If the sources together supply nearly all of the values, each match has the extent `all`.
        """
        parts = {
            source: mask for source, mask in shared.items() if self._is_partial_copy(source, mask, others)
        }
        if not parts:
            return []
        # Code may take each value from one of several columns.
        is_made_of_parts = self._compute_share(np.logical_or.reduce(list(parts.values()))) >= FULL_COPY_SHARE
        return [CopyMatch(self.name, source, "all" if is_made_of_parts else "some") for source in parts]

    def _is_still_copy(self, mask: Any, others: Sequence[InputColumn]) -> bool:
        """Check whether a column that used to copy a source still does.

        Other input columns may contain a few of the shared values by chance.
        """
        if self._compute_share(mask) < KNOWN_COPY_SHARE:
            return False
        if mask.sum() < chance_matches.SEVERAL_VALUES:
            return True
        return bool(self._find_unexplained_values(mask, others).any())

    def _classify_copy(
        self, source: InputColumn, mask: Any, others: Sequence[InputColumn]
    ) -> Literal["all", "doubtful", ""]:
        """Classify a column that shares nearly all of its values with a source as `all`, `doubtful`, or "" (no copy).

        The evidence for a copy is the values themselves, or else their order or frequencies. Evidence doesn't count if
        the columns in `others` explain it equally well. Many unexplained values without such evidence are `doubtful`.
        `mask` selects the shared values.

        Values are evidence if they are distinctive strings, or many sparse numbers or dates. They are only `doubtful`
        if they may be hard-coded labels, or if they are contact data that `others` also contain.
        """
        sample = self._sample_shared_values(source, mask)
        if self._has_distinctive_values(source, sample):
            if self._find_unexplained_values(mask, others).any():
                return "doubtful" if self._may_be_labels(source, mask) else "all"
            # The other column may contain the same contact data and simply be missing its class.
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
        """Check whether shared words may be hard-coded labels that happen to match names in the source.

        For the column to be a copy, the names of a few people would have to fill as many rows as the entire source has.
        """
        if len(self.row_hashes) < source.row_count:
            return False
        return chance_matches.may_be_labels(
            list(self._sample_shared_values(source, mask)),
            source.get_row_shares(self.distinct_hashes[mask]).sum(),
        )

    def _is_filtered_copy(self, source: InputColumn) -> bool:
        """Check whether the column starts with a source's rows in order, as a filter or a join would produce them."""
        first = np.flatnonzero(self._first_row_indexes < SAMPLE_VALUES)
        in_row_order = self._get_distinct_values(first[self._first_row_indexes[first].argsort()])
        if not chance_matches.has_irregular_order(in_row_order.to_pylist()):
            return False
        rows = self.row_hashes[:SAMPLE_VALUES]
        return source.has_dense_subsequence(rows[_flag_value_changes(rows)])

    def _has_distinctive_values(self, source: InputColumn, sample: dict[str, bool]) -> bool:
        """Check whether the shared values are evidence of a copy on their own, regardless of their order."""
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
        """Check whether the values shared with a source (`mask`) are a partial copy and not a coincidence.

        Contact data among mostly other strings counts even if `others` contain it too. Otherwise, only values that
        `others` lack count. These must include an identifier that isn't all digits, or be at least `PARTIAL_COPY_SHARE`
        of the values and be distinctive strings that aren't just labels.
        """
        sample = self._sample_shared_values(source, mask)
        if not chance_matches.are_distinctive_strings(sample):
            return False
        if any(map(classify_contact_value, sample)) and not find_majority_contact_kind(
            self._get_distinct_values(slice(SAMPLE_VALUES))
        ):
            # An email address in a free-text column is a leak, even if an input already had it there.
            return True
        unexplained = self._find_unexplained_values(mask, others)
        sample = self._sample_shared_values(source, unexplained)
        texts = {value: is_rare for value, is_rare in sample.items() if not value.isdecimal()}
        if any(chance_matches.is_identifier(value, is_rare=is_rare) for value, is_rare in texts.items()):
            return True
        if self._may_be_labels(source, unexplained):
            return False
        # Require a large overlap, because different people occasionally share a name or a number.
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
    """Return the source that contains a column's name as an email address, phone number, or IBAN, as after a pivot."""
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
    """Compare an output's columns with the loaded input columns, and return the copies that are found.

    Args:
        get_sources: returns the input columns that the output column with a given name may copy.
        get_known_sources: returns the input columns that it has copied before. These need less evidence, and none if
            the table is empty.

    Raises:
        `UnwritableError`: if a column's name is an email address, phone number, or IBAN from a classified column.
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
    """Return the first `SAMPLE_VALUES` indexes at which a mask is true.

    They are a fair sample, because the values are ordered by hash.
    """
    return np.flatnonzero(mask)[:SAMPLE_VALUES]


def _concat_hashes(hashes: Sequence[Any]) -> Any:
    return hashes[0] if len(hashes) == 1 else np.concatenate([np.zeros(0, "uint64"), *hashes])
