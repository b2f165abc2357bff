"""Detects output columns that are copies of classified input columns.

A column is classified if it has a class, such as `personal`. This module compares a step's outputs with the inputs that
Comity loaded for the step. It warns about copies, and determines which of them require the members to vote on the step
again. It also rejects columns that mix classified values with other values.

No table library is imported unless an input has a classified column. The node receives only column names, and never a
value or a hash.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache
from typing import TYPE_CHECKING

from comity.node.client import (
    CodedReason,
    NodeError,
    OutputSpec,
    PermittedOutput,
    StepResponse,
)
from comity.node.client.column_schemas import (
    ANY_INPUT,
    REPLACED,
    ColumnCopy,
    ComparedClass,
)
from comity.protocol.decision_inputs.column_classes import compute_column_key, compute_matching_keys
from comity.protocol.serialization.name_escaping import AssetName, escape_asset_name, escape_column_name
from comity.steps.enforcement.column_names import (
    find_allowed_columns,
    find_matching_columns,
    find_replaced_columns,
    fold_case,
)
from comity.steps.lifecycle.errors import StepRefused, translate_node_error
from comity.steps.node_access.retrying_client import RetryingClient
from comity.steps.tables.formats import build_unwritable_error

if TYPE_CHECKING:
    from comity.steps.enforcement.copy_matching import CopyMatch, InputColumn, LoadedColumns


class ColumnCopyDetector:
    """A detector that tracks the classified columns of a step's inputs and finds copies of them in its outputs."""

    def __init__(self, client: RetryingClient, response: StepResponse, *, are_inputs_recorded: bool) -> None:
        self._client = client
        self._are_inputs_recorded = are_inputs_recorded
        self._loaded: LoadedColumns | None = None
        self._tracked_parts: set[tuple[str, object]] = set()
        self.refresh(response)

    def refresh(self, response: StepResponse) -> None:
        """Fetch the column classes for the intent in `response` from the node.

        Raises:
            `StepError`: if the node doesn't return the classes.
        """
        self.copies = response.column_copies
        try:
            self._compared = self._client.get_compared_columns(response.intent)
        except NodeError as exc:
            raise translate_node_error(
                StepRefused, "Cannot determine the data classes of the inputs", exc, response
            ) from exc

    @property
    def has_classified_inputs(self) -> bool:
        """Whether any of the step's inputs may have a classified column."""
        return self._compared.is_in_inputs if self._are_inputs_recorded else bool(self._compared.classes)

    def track_input(self, asset: str, value: object, part: object) -> None:
        """Remember the values of a loaded input, so that outputs can later be checked for copies of them.

        `part` identifies which piece of the input was loaded. Each piece is tracked only once.
        """
        if not self.has_classified_inputs or (asset, part) in self._tracked_parts:
            return
        from comity.steps.enforcement.copy_matching import LoadedColumns
        from comity.steps.tables.arrow import redact_errors
        from comity.steps.tables.column_values import iter_in_memory_columns

        self._loaded = self._loaded or LoadedColumns()
        classes = [
            compared for output_classes in self._compared.classes.values() for compared in output_classes
        ]
        columns = redact_errors(lambda: list(iter_in_memory_columns(value, snapshot=True)))()
        if columns:
            self._tracked_parts.add((asset, part))
        redact_errors(self._loaded.add_table)(
            asset, columns, lambda name: bool(_get_input_column_classes(asset, name, classes))
        )

    def _get_classified_sources(self, asset: str) -> dict[InputColumn, list[ComparedClass]]:
        classes = self._compared.classes.get(asset, ())
        sources: dict[InputColumn, list[ComparedClass]] = {}
        for column in self._list_loaded_columns():
            if column_classes := _get_input_column_classes(column.asset, column.name, classes):
                sources[column] = column_classes
        return sources

    def _list_loaded_columns(self) -> list[InputColumn]:
        return list(self._loaded.columns.values()) if self._loaded else []

    def needs_comparison(self, asset: str) -> bool:
        """Check whether an output must be scanned for columns that were copied from the step's inputs.

        A scan is needed if a loaded input column has a class that a copy in this output would inherit.
        """
        return bool(self._get_classified_sources(asset))

    def find_new_copies(self, output: PermittedOutput, spec: OutputSpec, table: object) -> list[ColumnCopy]:
        """Find the output columns that copy protected input columns without the members having voted on the copy.

        The permit allows such a column only because the vote didn't know where its values came from, so the members
        must vote again. A warning is issued for each definite or possible copy. That includes copies that need no new
        vote because the coalition's protocol version is too old to handle them.

        Raises:
            `UnwritableError`: with the cause `column_copied`, in any of three cases: a DataFrame's unnamed index is a
                copy; a column's name is a value from a protected column; or a column mixes withheld or masked values
                with other values.
        """
        from comity.steps.tables.column_values import UNNAMED_INDEX

        copies = self._find_copies(output, spec, table)
        for copy in copies:
            if copy.column == UNNAMED_INDEX:
                text = (
                    f"The table's index contains the values of `{copy.source}`. Give the index a name, or"
                    " remove it with reset_index(drop=True)."
                )
                raise build_unwritable_error("column_copied", text, column=copy.column, source=copy.source)
        reject_mixed_columns(output, copies, by_source=True)
        for copy in (*self.copies, *copies):
            if copy.asset == output.asset:
                self._client.warn(
                    f"In {copy.asset}, {copy.describe()}, so it inherits the same data classes and masking."
                )
        return copies

    def _find_copies(self, output: PermittedOutput, spec: OutputSpec, table: object) -> list[ColumnCopy]:
        """Find the output columns that copy an input column that has a class or is masked.

        Only columns that the permit allows are searched. The result has one entry for each pair of output column name
        and input column name. It omits the following:

        - Copies that the members already took into account when they voted on the step.
        - Copies that were already found.
        - Matches that may be a coincidence.
        - Columns that the policy exempts by listing them under `plain`.
        """
        from comity.steps.enforcement.copy_matching import find_copied_columns
        from comity.steps.tables.column_values import UNNAMED_INDEX, iter_computed_columns

        classified = self._get_classified_sources(output.asset)
        loaded = self._list_loaded_columns()
        known = {(copy.column, copy.source) for copy in self.copies if copy.asset == output.asset}
        classified = {
            column: classes
            for column, classes in classified.items()
            if _is_copy_source_candidate(column, classified)
        }

        def get_declared_sources(name: str) -> list[str]:
            notes = (note for note in spec.column_notes if find_matching_columns([note.name], name))
            return [source for note in notes for source in note.sources]

        @cache
        def find_unevaluated_sources(name: str) -> dict[InputColumn, list[ComparedClass]]:
            is_withheld = name != UNNAMED_INDEX and not find_allowed_columns([name], output, fold_case)
            if is_withheld:
                return {}
            sources: dict[InputColumn, list[ComparedClass]] = {}
            for source, source_classes in classified.items():
                if (name, source.name) in known:
                    continue
                unevaluated = list(
                    _iter_unevaluated_classes(name, get_declared_sources(name), source.name, source_classes)
                )
                if unevaluated:
                    sources[source] = unevaluated
            return sources

        def find_previously_copied_sources(name: str) -> list[InputColumn]:
            """Return the input columns that recent runs copied in full into the given output column.

            Earlier runs are consulted because the current table may have too few values to reveal a copy. An input
            column is omitted if the members already accounted for the copy when they voted on this step.
            """
            whole = (copy for copy in self._compared.earlier if copy.is_whole)
            names = [copy.source for copy in whole if (copy.asset, copy.column) == (output.asset, name)]
            return [source for source in find_unevaluated_sources(name) if source.name in names]

        copies: dict[tuple[str, str], ColumnCopy] = {}
        for match in find_copied_columns(
            iter_computed_columns(table),
            loaded,
            lambda name: list(find_unevaluated_sources(name)),
            find_previously_copied_sources,
        ):
            if copy := self._build_copy_or_warn(
                output, match, find_unevaluated_sources(match.column)[match.source]
            ):
                other = copies.get((copy.column, copy.source), copy)
                classes = sorted({*copy.classes, *other.classes})
                is_whole = copy.is_whole or other.is_whole
                copies[copy.column, copy.source] = replace(copy, classes=classes, is_whole=is_whole)
        return [copies[names] for names in sorted(copies)]

    def _build_copy_or_warn(
        self, output: PermittedOutput, match: CopyMatch, classes: Sequence[ComparedClass]
    ) -> ColumnCopy | None:
        """Build a `ColumnCopy` for an output column that matches an input column, listing the classes it inherits.

        In the following cases, return `None` instead, possibly after a warning:

        - The policy exempts the column by listing it under `plain`.
        - The match may be a coincidence.
        - All of the classes belong to coalitions whose protocol version is too old to handle copied columns.

        Raises:
            `UnwritableError`: in the last case, if the permit withholds or masks the column that was copied.
        """
        asset = output.asset
        classes = [compared for compared in classes if _compute_exact_key(match.column) not in compared.plain]
        enforced_classes = sorted({compared.column_class for compared in classes if not compared.upgrade})
        copy = ColumnCopy(
            asset, match.column, match.source.name, enforced_classes, is_whole=match.extent == "all"
        )
        if not classes:
            if copy.is_whole:
                self._client.warn(
                    f"In {asset}, {copy.describe()} but is NOT masked, because the policy lists it under"
                    f" `plain`. To mask it, add `{copy.column}` to the rule."
                )
            return None
        if match.extent == "doubtful":
            fix = "add it to the masking rule" if REPLACED in enforced_classes else "declare its source"
            self._client.warn(
                f"Column `{copy.column}` in {asset} may be a copy of `{copy.source}`. Comity left it"
                " unchanged, because the matching values could be a coincidence or come from another input"
                f" column. If it is a copy, {fix}. Otherwise, list it under `plain` in the policy."
            )
            return None
        for upgrade in sorted({compared.upgrade for compared in classes if compared.upgrade}):
            text = (
                f"In {asset}, {copy.describe()}, but the coalition's rules do not apply to copied columns"
                f" yet. Declare the column's source, or upgrade the coalition {upgrade}"
            )
            # A permit that lists the output's columns says nothing about the source.
            is_withheld = not output.columns and not find_allowed_columns([copy.source], output, fold_case)
            if is_withheld or find_replaced_columns([copy.source], output):
                raise build_unwritable_error("column_copied", text, column=copy.column, source=copy.source)
            self._client.warn(text)
        return copy if enforced_classes else None


def _is_copy_source_candidate(
    column: InputColumn, classified: Mapping[InputColumn, Sequence[ComparedClass]]
) -> bool:
    """Check whether outputs should be searched for copies of an input column that has a class or is masked.

    The result is `False` only if this column has no class, and another input has a column with the same name that does.
    A mask applies by column name and so matches both columns, but only the one with a class is searched for.
    """
    same_name = [other for other in classified if fold_case(other.name) == fold_case(column.name)]
    with_class = [
        other for other in same_name if any(compared.column_class for compared in classified[other])
    ]
    return column in (with_class or same_name)


def _compute_matching_keys(name: str) -> set[str]:
    """Return the hashes under which a class could list a column with this name.

    A class lists its columns as short hex hashes of their names. The result has the hashes of the name itself, of the
    name without a join suffix such as `_x`, and of each wildcard pattern that matches the name.
    """
    return {key.hex() for key in compute_matching_keys(escape_column_name(name))}


def _compute_exact_key(name: str) -> str:
    return compute_column_key(escape_column_name(name)).hex()


def _get_input_column_classes(asset: str, name: str, classes: Iterable[ComparedClass]) -> list[ComparedClass]:
    """Return the classes that apply to a column of an input asset.

    The name of one of this organization's own assets can omit the member prefix.
    """
    asset = escape_asset_name(asset)
    column_classes: list[ComparedClass] = []
    for compared in classes:
        for input_id, keys in compared.read.items():
            is_this_input = input_id == ANY_INPUT or asset in (input_id, AssetName.from_id(input_id).path)
            if is_this_input and not _compute_matching_keys(name).isdisjoint(keys):
                column_classes.append(compared)
    return column_classes


def _iter_unevaluated_classes(
    name: str, declared: Sequence[str], source: str, classes: Iterable[ComparedClass]
) -> Iterator[ComparedClass]:
    """Yield the classes that an output column would inherit by copying an input column.

    Classes that the members already took into account when they voted on the step are skipped.

    Args:
        name: The output column.
        declared: The input columns that the step declared as the output column's sources.
        source: The input column that may have been copied.
    """
    voters_know_source = any(
        _compute_exact_key(source) in _compute_matching_keys(origin) for origin in (name, *declared)
    )
    for compared in classes:
        if _compute_exact_key(name) in compared.settled:  # Already has the class, or is listed as `plain`.
            continue
        # Masking doesn't carry over to a column through a declared source or through the suffix that a join adds.
        if compared.column_class == REPLACED:
            is_source_replaced = _compute_exact_key(source) in compared.read[ANY_INPUT]
            if is_source_replaced and _compute_exact_key(source) != _compute_exact_key(name):
                yield compared
        elif not voters_know_source and _compute_matching_keys(name).isdisjoint(compared.settled):
            yield compared


def reject_mixed_columns(
    output: PermittedOutput, copies: Iterable[ColumnCopy], *, by_source: bool = False
) -> None:
    """Reject an output column that mixes other values with values copied from a withheld or masked column.

    Args:
        by_source: Whether to ask the permit about the input column that was copied. By default, the permit is asked
            whether it withholds or masks the output column.

    Raises:
        `UnwritableError`: with the cause `column_copied`.
    """
    for copy in copies:
        is_partial_copy = copy.asset == output.asset and not copy.is_whole
        if not is_partial_copy:
            continue
        name = copy.source if by_source else copy.column
        # A permit's allowlist contains only output columns, so a source that is missing from it may still be allowed.
        can_tell_by_name = not (by_source and output.columns)
        is_withheld = not find_allowed_columns([name], output, fold_case) and can_tell_by_name
        if is_withheld or find_replaced_columns([name], output):
            text = (
                f"Column {copy.describe()}, which the permit {'withholds' if is_withheld else 'masks'}."
                " Remove those values or drop the column. If the values are safe to keep, list the column"
                " under `plain` in the policy."
            )
            raise build_unwritable_error("column_copied", text, column=copy.column, source=copy.source)


def build_column_copy_causes(copies: Iterable[ColumnCopy]) -> list[CodedReason]:
    return [
        CodedReason("column_copied", {"column": copy.column, "source": copy.source}, message=copy.describe())
        for copy in copies
    ]
