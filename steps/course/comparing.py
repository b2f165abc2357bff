"""Compares the outputs of a step with the inputs that Comity has loaded for it, and says which copies need a decision.

No table library is imported unless an input has a classed column. The node gets names, and never a value or a hash.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache
from typing import TYPE_CHECKING

from comity.node.client import (
    NodeClient,
    NodeError,
    NotFoundError,
    OutputForm,
    PermittedOutput,
    StepAnswer,
    TermForm,
)
from comity.node.client.column_forms import (
    ANY_INPUT,
    REPLACED,
    ColumnCopy,
    ComparedClass,
    ComparedColumns,
    ContactColumns,
)
from comity.protocol.column_classes import column_key, keys_of
from comity.protocol.spelling import asset_spelled, column_spelled
from comity.steps.course.errors import StepRefused, unanswered
from comity.steps.node_access.patient_client import PatientClient
from comity.steps.permits.names import allowed_names, any_case, named, replaced_names
from comity.steps.tables.formats import unwritable

if TYPE_CHECKING:
    from comity.steps.permits.column_copies import InputColumn, LoadedColumns, Match


class Comparison:
    """The classed columns of a permitted step's inputs, and their values."""

    def __init__(self, client: PatientClient, answer: StepAnswer, *, are_inputs_recorded: bool) -> None:
        self._client, self._are_inputs_recorded = client, are_inputs_recorded
        self._loaded: LoadedColumns | None = None
        self._read: set[tuple[str, object]] = set()
        self.refresh(answer)

    def refresh(self, answer: StepAnswer) -> None:
        """Take the classes from the intent of an answer. Raises: StepError: the node does not give them."""
        self.copies = answer.column_copies
        try:
            self._compared = self._client.compared_columns(answer.intent)
        except NotFoundError:
            # A node of an earlier release knows no copies.
            self._compared = ComparedColumns()
        except NodeError as exc:
            raise unanswered(StepRefused, "the classes of the inputs are not known", exc, answer) from exc

    @property
    def has_classes(self) -> bool:
        """Whether an input may have a classed column."""
        return self._compared.is_in_inputs if self._are_inputs_recorded else bool(self._compared.classes)

    def note(self, asset: str, value: object, part: object) -> None:
        """Remember the values of a loaded input, unless this `part` of it was loaded before."""
        if not self.has_classes or (asset, part) in self._read:
            return
        from comity.steps.permits.column_copies import LoadedColumns
        from comity.steps.tables.arrow import shows_no_value
        from comity.steps.tables.column_values import columns_in_memory

        self._loaded = self._loaded or LoadedColumns()
        classes = [compared for of_output in self._compared.classes.values() for compared in of_output]
        columns = shows_no_value(lambda: list(columns_in_memory(value, unchanging=True)))()
        if columns:
            self._read.add((asset, part))
        shows_no_value(self._loaded.add)(asset, columns, lambda name: bool(_classes_of(asset, name, classes)))

    def _classed(self, asset: str) -> dict[InputColumn, list[ComparedClass]]:
        """The loaded columns from which an output could get classes, with these classes."""
        loaded, classes = (
            self._loaded.columns.values() if self._loaded else (),
            self._compared.classes.get(asset, ()),
        )
        return {column: own for column in loaded if (own := _classes_of(column.asset, column.name, classes))}

    def compares(self, asset: str) -> bool:
        return bool(self._classed(asset))

    def new_copies(self, output: PermittedOutput, form: OutputForm, table: object) -> list[ColumnCopy]:
        """The permitted columns of a table that have values of a class which the permit does not know in them.

        It warns of columns that may be copies, and of copies that an edition does not count.
        """
        from comity.steps.permits.column_copies import matches
        from comity.steps.tables.column_values import UNNAMED_INDEX, columns_computed

        classed, loaded = (
            self._classed(output.asset),
            list(self._loaded.columns.values() if self._loaded else ()),
        )
        known = {(copy.column, copy.source) for copy in self.copies if copy.asset == output.asset}
        classed = {column: classes for column, classes in classed.items() if _is_meant(column, classed)}

        def declared(name: str) -> list[str]:
            return [
                source for note in form.column_notes if named([note.name], name) for source in note.sources
            ]

        def earlier(name: str) -> list[InputColumn]:
            whole = (copy for copy in self._compared.earlier if copy.is_whole)
            names = [copy.source for copy in whole if (copy.asset, copy.column) == (output.asset, name)]
            return [source for source in lacking(name) if source.name in names]

        @cache
        def lacking(name: str) -> dict[InputColumn, list[ComparedClass]]:
            if name != UNNAMED_INDEX and not allowed_names([name], output, any_case):
                return {}
            return {
                source: classes
                for source in classed
                if (name, source.name) not in known
                if (classes := list(_lacking(name, declared(name), source.name, classed[source])))
            }

        copies: dict[tuple[str, str], ColumnCopy] = {}
        for match in matches(columns_computed(table), loaded, lambda name: list(lacking(name)), earlier):
            if copy := self._counted(output.asset, match, lacking(match.column)[match.source]):
                other = copies.get((copy.column, copy.source), copy)
                classes, is_whole = sorted({*copy.classes, *other.classes}), copy.is_whole or other.is_whole
                copies[copy.column, copy.source] = replace(copy, classes=classes, is_whole=is_whole)
        new = [copies[names] for names in sorted(copies)]
        for copy in (copy for copy in new if copy.column == UNNAMED_INDEX):
            text = f"the index holds the values of `{copy.source}`. Name it, or remove it with reset_index(drop=True)"
            raise unwritable("column_copied", text, column=copy.column, source=copy.source)
        require_apart(output, new, by_source=True)
        for copy in (copy for copy in (*self.copies, *new) if copy.asset == output.asset):
            self._client.warn(f"{copy.in_words()} in {copy.asset}, so it gets the same classes and masks.")
        return new

    def _counted(self, asset: str, match: Match, classes: Sequence[ComparedClass]) -> ColumnCopy | None:
        """The copy that a match stands for; None if it only gives a warning."""
        classes = [compared for compared in classes if _key(match.column) not in compared.plain]
        counted = sorted({compared.column_class for compared in classes if not compared.upgrade})
        copy = ColumnCopy(asset, match.column, match.source.name, counted, is_whole=match.extent == "all")
        if not classes:
            if copy.is_whole:
                self._client.warn(
                    f"{copy.in_words()} in {asset}, and is NOT masked, because the policy lists it as plain. To mask"
                    f" it, name `{copy.column}` in the rule."
                )
            return None
        if match.extent == "doubtful":
            cure = "name it in the masking rule" if REPLACED in counted else "declare its source"
            self._client.warn(
                f"`{copy.column}` of {asset} may be a copy of `{copy.source}`, and stays as it is: chance or another"
                f" input column could explain its values. If it is a copy, {cure}. If not, list it as plain in the"
                " policy."
            )
            return None
        for upgrade in sorted({compared.upgrade for compared in classes if compared.upgrade}):
            self._client.warn(
                f"{copy.in_words()} in {asset}, and the coalition's rules do not apply to such a copy yet. Declare its"
                f" source, or upgrade the coalition {upgrade}"
            )
        return copy if counted else None


def _is_meant(column: InputColumn, classed: Mapping[InputColumn, Sequence[ComparedClass]]) -> bool:
    """Whether a column counts as classed. If one input has a classed `name`, a replacement means no other `name`."""
    alike = [other for other in classed if any_case(other.name) == any_case(column.name)]
    with_class = [other for other in alike if any(compared.column_class for compared in classed[other])]
    return column in (with_class or alike)


def _keys(name: str) -> set[str]:
    return {key.hex() for key in keys_of(column_spelled(name))}


def _key(name: str) -> str:
    return column_key(column_spelled(name)).hex()


def _classes_of(asset: str, name: str, classes: Iterable[ComparedClass]) -> list[ComparedClass]:
    """The classes that a column of an input has. An own input is named without its member."""
    asset = asset_spelled(asset)
    return [
        compared
        for compared in classes
        for read, keys in compared.read.items()
        if read == ANY_INPUT or asset in (read, read.partition("/")[2])
        if not _keys(name).isdisjoint(keys)
    ]


def _lacking(
    name: str, declared: Sequence[str], source: str, classes: Iterable[ComparedClass]
) -> Iterator[ComparedClass]:
    """The classes of a source that the voters have not considered for a column with this name and declared sources."""
    is_judged = any(_key(source) in _keys(origin) for origin in (name, *declared))
    for compared in classes:
        if _key(name) in compared.settled:
            continue
        # A replacement follows neither a declared source nor the ending that a join adds.
        if compared.column_class == REPLACED:
            if _key(source) in compared.read[ANY_INPUT] and _key(source) != _key(name):
                yield compared
        elif not is_judged and _keys(name).isdisjoint(compared.settled):
            yield compared


def require_apart(output: PermittedOutput, copies: Iterable[ColumnCopy], *, by_source: bool = False) -> None:
    """Refuse a column with some classed values among others, if a permit withholds or replaces such values.

    Args:
        by_source: whether the permit knows only the source's name, and not the column's.

    Raises:
        UnwritableError: `column_copied`.
    """
    for copy in (copy for copy in copies if copy.asset == output.asset and not copy.is_whole):
        name = copy.source if by_source else copy.column
        # A list of columns says nothing of the classes of other names.
        is_withheld = not allowed_names([name], output, any_case) and not (by_source and output.columns)
        if is_withheld or replaced_names([name], output):
            text = (
                f"{copy.in_words()}, which the permit {'withholds' if is_withheld else 'replaces'}. Remove these"
                " values or the column. If they may stay, list the column as plain in the policy"
            )
            raise unwritable("column_copied", text, column=copy.column, source=copy.source)


def copy_causes(copies: Iterable[ColumnCopy]) -> list[TermForm]:
    return [
        TermForm("column_copied", {"column": copy.column, "source": copy.source}, message=copy.in_words())
        for copy in copies
    ]


def advise(client: NodeClient, asset: str, table: Callable[[], object]) -> None:
    """Tell the node which columns of an output in audit mode look personal. Nothing here stops the step."""
    with contextlib.suppress(Exception):
        from comity.steps.tables.contact_values import contact_columns

        if columns := contact_columns(table()):
            PatientClient(client, 0.0).contact_columns(ContactColumns(asset_spelled(asset), columns))
