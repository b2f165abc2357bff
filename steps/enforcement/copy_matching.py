"""Detects output columns that copy values from classified input columns, even under a different name.

A classified column is one that has a class, such as `personal`. Its values are hashed when it is loaded. Other input
columns are needed only to test whether a matching value could have come from them instead, so they are kept as they are
and hashed on demand.

Importing this module imports pandas and pyarrow. See section 6.1 of docs/spec/lineage.md.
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
                    for leaf in iter_leaf_arrays(self.unhashed.popleft().read(), parse_json=True)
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
        """Check whether an output column is a reordered copy of this input column.

        `rows` contains the hash of each of the output column's values. To rule out a chance match, this column must
        have several distinct values that occur with varied frequencies.
        """
        own_hashes, counts = self._get_hash_counts()
        if len(rows) != self.row_count or len(own_hashes) < chance_matches.SEVERAL_VALUES:
            return False
        return len(np.unique(counts)) >= DISTINCT_FREQUENCIES_MIN and np.array_equal(
            np.sort(rows), own_hashes.repeat(counts)
        )

    def is_classified_copy_of(self, source: InputColumn) -> bool:
        """Check whether this column has a class and is an exact copy of another input column, `source`.

        An earlier step may have made the copy.
        """
        return self.is_classified and source.has_rows_in_order(_concat_hashes(self.partition_hashes))

    @property
    def row_count(self) -> int:
        return int(self._get_hash_counts()[1].sum())

    def get_row_shares(self, hashes: Any) -> Any:
        """Return the fraction of the column's rows that have each of `hashes`, which must occur in the column."""
        own_hashes, counts = self._get_hash_counts()
        return counts[own_hashes.searchsorted(hashes)] / self.row_count

    def has_dense_subsequence(self, rows: Any) -> bool:
        """Check whether an output column's values occur in this input column in the same order, close together.

        `rows` contains the hashes of those values. Other rows may lie between the matches, but the gaps must be smaller
        than chance would produce.
        """
        if not self.contains_hashes(rows).all():
            return False
        own_hashes = _concat_hashes(self.partition_hashes).tobytes()
        indexes = [0]
        for row in rows:
            indexes.append(own_hashes.find(row.tobytes(), indexes[-1]))
            if indexes[-1] < 0:
                return False
        gaps = np.diff(indexes[1:]) / rows.itemsize * self.get_row_shares(rows[1:])
        return bool(gaps.mean() <= chance_matches.GAP_MAX)

    def may_contain_any(self, texts: Any) -> bool:
        """Return `False` if a quick search shows that the column contains none of a few given values.

        Only a long column that hasn't been hashed yet is searched, because searching it is cheaper than hashing it. For
        any other column, the result is always `True`.
        """
        if self.partition_hashes or sum(column.rows for column in self.unhashed) <= RETAINED_HASHES_MAX:
            return True
        for column in self.unhashed:
            for leaf in iter_leaf_arrays(column.read(), parse_json=True):
                if may_contain_any(leaf, texts):
                    return True
        return False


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
        """Limit memory use by keeping only value hashes for the earliest loaded input columns that have no class.

        The number of hashes is limited too (see `RETAINED_HASHES_MAX`).
        """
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
    """The values of one output column, or of one of its nested fields, collected to detect copies of inputs.

    Values are added in batches. If a batch shares no value with a classified input column, its values are counted but
    not kept.
    """

    def __init__(self, name: str, sources: Sequence[InputColumn]) -> None:
        self.name = name
        self.sources = sources
        self._texts: list[Any] = []
        self._hash_batches: list[Any] = []
        self._unmatched_count = 0
        self._sources_in_free_text: list[InputColumn] = []

    def add_batch(self, cells: Any) -> None:
        """Add a batch of this output column's values, keeping the batch only if it may be copied from an input.

        A batch is kept if it shares a value with one of the input columns that are being searched for. A batch of
        numbers or times must share many values.

        The batch's strings are also searched for embedded email addresses. Any input column that contains such an
        address is remembered as a match.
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
        """For each distinct value, the index of the first row that contains it.

        The entries are sorted by the hash of the value. Every boolean mask and index array in this class lists the
        distinct values in that same order.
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
        """Yield a match for each input column that this output column copies, ignoring overlaps due to chance.

        There are three kinds of match:

        - A full copy: the input column supplies at least the fraction `FULL_COPY_SHARE` of the output's distinct
          values.
        - A partial copy: the input column supplies a smaller fraction. These are searched for only if there is no full
          copy.
        - An embedded address: an output string contains an email address from the input column. This is reported as a
          copy of `some` values, unless the column is also a full copy.

        Args:
            others: the input columns that the output could copy without inheriting a new class. If one of them also
                contains the shared values, that can rule out a match.
            known_sources: the input columns that the output has copied before. For these, a full copy requires only the
                fraction `KNOWN_COPY_SHARE`.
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
        """Return a match for each input column that supplies part of this output column's values.

        The matches are marked `all` if those input columns together supply nearly all of the values, and `some`
        otherwise.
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
        """Check whether an output column that previously copied an input column is still a copy of it.

        The two columns must still share enough values. If they share more than a few, at least one of those values must
        be absent from the step's other input columns.
        """
        if self._compute_share(mask) < KNOWN_COPY_SHARE:
            return False
        if mask.sum() < chance_matches.SEVERAL_VALUES:
            return True
        return bool(self._find_unexplained_values(mask, others).any())

    def _classify_copy(
        self, source: InputColumn, mask: Any, others: Sequence[InputColumn]
    ) -> Literal["all", "doubtful", ""]:
        """Decide whether this output column copies an input column that contains nearly all of the output's values.

        Return `all` for a copy, `doubtful` if unsure, or an empty string for no copy. The first case that applies
        decides:

        1. The shared values are unlikely to match by chance, because they are distinctive strings or many scattered
           numbers or dates.
            - If only this input can explain some of them, the result is `all`. It is `doubtful` instead if they could
              be labels that are hard-coded in the step.
            - If other inputs contain them all, there is no copy. Contact data, such as an email address, is still
              `doubtful`.
        2. The values have the same order or frequencies as in the input column. The result is `all`, unless another
           input column matches in the same way.
        3. Many values are shared, and only this input can explain some of them. The result is `doubtful`.

        Args:
            mask: selects the output's distinct values that the input column also contains.
            others: the step's other input columns, which the values may have come from instead.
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
        """Check whether the words that this output shares with an input column may just be hard-coded labels.

        For example, a label that the step's code writes may happen to be a person's name in the input. Labels are the
        likelier explanation if all of these are true:

        - The output has at least as many rows as the input.
        - Only a few words are shared.
        - Those words are rare in the input.
        """
        if len(self.row_hashes) < source.row_count:
            return False
        return chance_matches.may_be_labels(
            list(self._sample_shared_values(source, mask)),
            source.get_row_shares(self.distinct_hashes[mask]).sum(),
        )

    def _is_filtered_copy(self, source: InputColumn) -> bool:
        """Check whether this output column looks like an input column after a filter or a join.

        That is the case if the output's first rows have an irregular order, and occur close together in the input
        column in that same order.
        """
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
        """Check whether this output column copies some of its values from an input column.

        The values that the two columns share must be distinctive strings. They always count as a copy if they put
        contact data, such as an email address, into a column of mostly other text.

        Otherwise, values that also occur in the step's other input columns (`others`) are ignored. The remaining shared
        values are a copy in either of these cases:

        - One of them is an identifier, such as a UUID, that isn't all digits.
        - They are distinctive, aren't likely to be hard-coded labels, and make up at least the fraction
          `PARTIAL_COPY_SHARE` of the values.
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
    """Return the input column from which an output column's name was taken, or `None` if there is none.

    A pivot can turn values into column names. Only names that are email addresses, phone numbers, or IBANs are looked
    up.
    """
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
        get_sources: takes an output column's name, and returns the input columns to compare it with.
        get_known_sources: takes an output column's name, and returns the input columns that it has copied before. Less
            evidence is needed to match those columns. If the output has no rows, they match without any evidence.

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
        for index, leaf in enumerate(iter_leaf_arrays(column.read(), parse_json=True)):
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
