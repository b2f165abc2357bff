"""Checks that sums of linearly related columns can't be combined to isolate people.

Related columns, such as those in `change = after - before`, are tested as if they were one column. A relation is
enforced only when every column in it would have a released sum. For example, if one patient has no `after` value, the
sums of `before` and `after` can both be released, but the sum of `change` is then withheld. See "Related measures" in
docs/spec/pooling.md.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

import msgspec

from comity.steps.pooling.layers import AggregateKind, AggregateLayer, Array, np, unpack_cell_labels
from comity.steps.pooling.relations import collect_columns
from comity.steps.pooling.response_history import ResponseHistory
from comity.steps.pooling.site_table import SiteTable
from comity.steps.pooling.span_cache import LedgerContext, SpanBuilder

_ACCEPTED_PRECEDENCE: Final = 2**62
"""The precedence of sums that were already accepted for this response, which ensures that they are tested first."""


class RelatedSumsChecker:
    """A check that sums of related columns, as in `change = after - before`, can't be combined to isolate people.

    An instance checks one response from a site, one column at a time. Sums from the site's earlier responses are
    considered too, unless `ignore_history` is true.
    """

    def __init__(
        self,
        table: SiteTable,
        response_history: ResponseHistory,
        context: LedgerContext,
        *,
        ignore_history: bool,
    ) -> None:
        self._table = table
        self._response_history = response_history
        self._context = context
        self._released_layers = (
            []
            if ignore_history
            else [old for old in response_history.list_layers(context.ledger) if old.has_sum.any()]
        )
        self._accepted: dict[str, list[AggregateLayer]] = {}

    def list_released(self, *names: str) -> list[AggregateLayer]:
        """Return the history records (layers) of the sums already released for these measures, oldest first."""
        kind = AggregateKind(self._table.list_sum_families(names), "values")
        return list(filter(kind.includes, self._released_layers))

    def accept_safe_sums(self, name: str, layers: Sequence[AggregateLayer]) -> list[Array]:
        """Decide which groups' sums of the column `name` can be released without isolating people.

        `layers` has one record for each new sum. For each record, the result has a mask of the accepted groups. The
        checker remembers the accepted sums, and includes them when it tests other columns for the same response.
        """
        is_refused = [np.zeros(layer.end, bool) for layer in layers]
        for refusals in self._run_differencing_tests(name, layers):
            is_refused = [old | new for old, new in zip(is_refused, refusals, strict=True)]
        admitted = [
            layer.exact & (~refused | self._flag_already_released(name, layer))
            for layer, refused in zip(layers, is_refused, strict=True)
        ]
        self._accepted[name] = [
            _strip_values(layer, cells) for layer, cells in zip(layers, admitted, strict=True) if cells.any()
        ]
        return admitted

    def _run_differencing_tests(self, name: str, layers: Sequence[AggregateLayer]) -> Iterator[list[Array]]:
        """Test whether new sums of a column, combined with sums of linearly related columns, could isolate people.

        Each test yields the groups that fail it. The tests cover these sets of rows, in order:

        1. All rows.
        2. For each linear relation, the rows for which the relation doesn't hold.
        3. The rows whose values have changed since an earlier sum was released.
        """
        table = self._table
        # Counts grouped by a key reveal the key's sum, so a requester can always use a key in a relation.
        available = [column.name for column in table.terms.columns if column.key]
        related = table.relations.find_related(name)
        available += [other for other in related if self._accepted.get(other) or self.list_released(other)]
        relations = table.relations.find_relations(name, available)
        if not relations:
            return
        names = sorted(collect_columns(relations))
        all_exact_cells = [layer.exact for layer in layers]
        yield self._test_jointly(names, layers, None) or all_exact_cells
        for rows in _drop_duplicates([table.numbers[relation.exceptions] for relation in relations]):
            yield self._test_jointly(names, layers, rows) or all_exact_cells
        for rows in _drop_duplicates(list(self._find_corrections(names))):
            # Sums that were tested together before a correction stay safe until a sum includes a corrected row.
            affected = [self._flag_groups_containing(layer, rows) for layer in layers]
            yield self._test_jointly(names, layers, rows) or (
                affected if self.list_released(name) else all_exact_cells
            )

    def _test_jointly(
        self, names: Sequence[str], layers: Sequence[AggregateLayer], rows: Array | None
    ) -> list[Array] | None:
        """Flag the groups whose new sums, combined with earlier sums of the columns `names`, could isolate people.

        The earlier sums are those already released, plus those already accepted for the current response. If the
        earlier sums fail the test on their own, the result is `None`. If `rows` is given, the test considers only those
        row numbers.
        """
        history = [_strip_values(old, old.has_sum) for old in self.list_released(*names)]
        accepted = [layer for name in names for layer in self._accepted.get(name, ())]
        accepted = list({(layer.planes, layer.shown): layer for layer in accepted}.values())
        tried = [*accepted, *(_strip_values(layer, layer.exact) for layer in layers)]
        context = self._context
        scope = "all rows"
        if rows is not None:
            context = _restrict_context_to_rows(context, [*history, *tried], rows)
            scope = hashlib.sha256(rows).hexdigest()
        kind = AggregateKind((scope, *self._table.list_sum_families(names)), "rows")
        spans = SpanBuilder(self._response_history, context, kind, b"", is_fresh=not history, history=history)
        precedence = [
            *(np.full(old.end, _ACCEPTED_PRECEDENCE) for old in accepted),
            *(new.sizes for new in layers),
        ]
        verdicts = spans.evaluate_layers(tried, precedence)
        if spans.update_span().has_failed or any(cells.any() for cells in verdicts[: len(accepted)]):
            return None
        return [cells > 0 for cells in verdicts[len(accepted) :]]

    def _find_corrections(self, names: Sequence[str]) -> Iterator[Array]:
        """Yield the numbers of the rows whose values have changed since a sum of their column was released.

        One array is yielded for each earlier version of each column in `names`.
        """
        for name in names:
            for amounts in sorted({old.amounts for old in self.list_released(name) if old.amounts}):
                old_hashes = np.frombuffer(self._context.read(amounts), "<u4")
                new_hashes = np.frombuffer(self._table.measures[name].hashes, "<u4")
                old_hashes, new_hashes = old_hashes[: len(new_hashes)], new_hashes[: len(old_hashes)]
                yield np.flatnonzero((old_hashes != new_hashes) & (old_hashes > 0) & (new_hashes > 0))

    def _flag_groups_containing(self, layer: AggregateLayer, rows: Array) -> Array:
        labels = unpack_cell_labels(self._context.read(layer.planes), layer.end, len(self._context.owners))
        return np.bincount(labels[rows], minlength=layer.end) > 0

    def _flag_already_released(self, name: str, layer: AggregateLayer) -> Array:
        """Flag each group whose sum of the column `name` was already released, over the same rows and values.

        `layer` is the record of the newly requested sum, which says which rows are in each group.
        """
        same = (old for old in self.list_released(name) if old.summed and old.amounts == layer.amounts)
        return np.isin(layer.fingerprints, [mark for old in same for mark in old.fingerprints[old.has_sum]])


def _strip_values(layer: AggregateLayer, cells: Array) -> AggregateLayer:
    """Return a copy of an aggregate's record that keeps which rows contributed, but not the hashes of their values.

    Without the hashes, a row looks the same in every column, so sums of different columns can be compared. In the copy,
    only the groups flagged in the mask `cells` are marked as released.
    """
    return msgspec.structs.replace(layer, amounts=b"", shown=cells.tobytes())


def _drop_duplicates(row_sets: Sequence[Array]) -> list[Array]:
    return list({rows.tobytes(): np.sort(rows).astype("<i8") for rows in row_sets if len(rows)}.values())


def _restrict_context_to_rows(
    context: LedgerContext, layers: Sequence[AggregateLayer], rows: Array
) -> LedgerContext:
    """Return a copy of `context` that hides all of a table's rows except the row numbers in `rows`.

    `context` is the object that reads which rows each stored aggregate covers. The copy can read the aggregates in
    `layers`.
    """
    mask = np.packbits(np.bincount(rows, minlength=len(context.owners)) > 0)
    depths = {layer.planes: (layer.end - 1).bit_length() for layer in layers}

    def read(name: bytes) -> bytes:
        planes = np.frombuffer(context.read(name), np.uint8).reshape(depths[name], -1)
        return bytes((planes & mask[: planes.shape[1]]).tobytes())

    return replace(context, read=read)
