"""Hashes a table in its engine, with dlt's child tables; checks it against a permit, and lists its subjects.

Spec: docs/spec/table.md section 6.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from comity.node.client import PermittedOutput
from comity.node.client.permit_values import PermitValues
from comity.protocol.bodies.engine_media_types import engine_type, is_in_engine, is_only_checked
from comity.protocol.decision_inputs.value_obligations import FIXED, PSEUDONYM, ColumnObligation
from comity.protocol.serialization.encoding import pack
from comity.steps.enforcement.checking import RowOrigin, TableToCheck
from comity.steps.enforcement.column_names import as_permitted
from comity.steps.enforcement.export_checks import ContactFindings, columns_to_search, harmless_in
from comity.steps.enforcement.nested_fields import NESTED, unrestrictable
from comity.steps.enforcement.obligations import CountObligation, unfit
from comity.steps.engines.connections import ConnectedTable, PartitionFilter
from comity.steps.engines.contact_search import contacts_in
from comity.steps.engines.engine_base import Engine
from comity.steps.engines.restricting import too_few, with_persons
from comity.steps.engines.table import TableName
from comity.steps.storage.interfaces import UNBOUND, FileMissingError, MeasuredVersion
from comity.steps.tables.formats import unwritable

if TYPE_CHECKING:
    from comity.node.data_subjects.subject_index import SubjectSet
    from comity.steps.tables.arrow import Table

_PARENT: Final = "_dlt_parent_id"
"""The column by which dlt ties the rows of a child table to their parents."""


class EngineRows(TableToCheck):
    """Rows in an engine, as a result. A column without values only keeps the shape of its table."""

    def __init__(self, engine: Engine, rows: str, origin: RowOrigin, what: str = "The table") -> None:
        self.engine, self.source, self.types = engine, rows, engine.columns(rows)
        super().__init__(list(self.types), self._distinct, origin, engine.folded, what=what)

    def filled(self, names: Sequence[str]) -> list[str]:
        """Those of some columns that have a value."""
        counts = [f"count({self.engine.quote(name)})" for name in names]
        numbers = self.engine.numbers(self.source, counts) if names else []
        return [name for name, count in zip(names, numbers, strict=True) if count]

    def nested_among(self, names: Iterable[str]) -> Iterator[str]:
        yield from self.filled([name for name in names if self.engine.kind(self.types[name]) == "nested"])

    def to_empty(self, permitted: PermittedOutput) -> list[str]:
        """The columns that have to lose their values before `require_within` passes."""
        allowed = self.allowed_columns(permitted)
        withheld = self.filled([name for name in self.names if name not in allowed])
        return [*withheld, *unrestrictable(self.nested_among(allowed), permitted), *self.findings(permitted)]

    def findings(self, permitted: PermittedOutput) -> ContactFindings:
        """As `Result.findings`, in SQL. Nothing is found if the adapter cannot search."""
        names = columns_to_search(self.allowed_columns(permitted), permitted)
        return (contacts_in(self.engine, self.source, names, harmless_in(permitted)) or {}) if names else {}

    def require_without(self, names: Sequence[str]) -> None:
        if filled := self.filled(sorted(names)):
            why = f"{self.what} contains values in column {filled[0]!r}, which the permit withholds."
            raise unwritable("staged_column_not_permitted", why, column=filled[0])
        if names and (labelled := self.engine.without_labels(self.source).keys() & names):
            name = min(labelled)
            why = (
                f"The permit withholds column {name!r}, but the column's type in the table enumerates its"
                " values."
            )
            raise unwritable(
                "staged_column_not_permitted", f"{why} Change the column's type to text.", column=name
            )

    def meets(self, change: ColumnObligation, values: PermitValues) -> bool:
        engine, kind = self.engine, self.types[change.column]
        if change.code == FIXED and not change.how:
            return not self.filled([change.column])
        if change.code == PSEUDONYM and engine.kind(kind) == "text":
            others = (
                f"sum(case when not ({engine.is_pseudonym(engine.quote(change.column))}) then 1 else 0 end)"
            )
            return not engine.numbers(self.source, [others])[0]
        if engine.example(self.source, change.column) is None:
            raise unfit(change, f"its type is {kind}")
        return super().meets(change, values)

    def too_few(self, obliged: CountObligation) -> int:
        rows = with_persons(self.engine, self.source, self.types, obliged)
        return too_few(self.engine, rows, self.types, [obliged])

    def subjects(self, column: str) -> SubjectSet:
        """Raises: UnwritableError: the column is missing, or its values name nobody."""
        from comity.steps.tables.subjects import subjects_in

        (name,) = as_permitted([column], self.names, self.folded)
        return replace(subjects_in(name, self.names, self.parts_of), column=column)

    def _distinct(self, names: Sequence[str]) -> Iterator[Table]:
        from comity.steps.tables.arrow import pa

        (name,) = names
        return (pa.table({name: values}) for values in self.engine.distinct(self.source, name))


def children_of(engine: Engine, name: TableName) -> dict[str, str]:
    """The quoted names of the tables that hold the nested lists of a table, by the path of each list.

    A name alone does not make a child: readers have to find the same tables, whatever else has appeared in the schema.
    """
    begins = name[-1] + NESTED
    paths = sorted(table.removeprefix(begins) for table in engine.beside(name) if table.startswith(begins))
    tables = {path: engine.named((*name[:-1], begins + path)) for path in paths}
    roots = tuple(
        path + NESTED for path in paths if _PARENT not in map(str.lower, engine.columns(tables[path]))
    )
    return {path: table for path, table in tables.items() if not (path + NESTED).startswith(roots)}


def measured(
    engine: Engine,
    rows: str,
    *,
    is_applied: bool,
    hashes: bool = True,
    children: Mapping[str, str] | None = None,
) -> MeasuredVersion:
    """The digest, the number of rows and the columns of some rows. The digest also covers their child tables.

    Args:
        is_applied: whether Comity has applied the permit to them.
        hashes: whether a digest is wanted. Without one, no more than the rows are counted.
    """
    media_type, types = engine_type(engine.dialect, is_applied=is_applied), engine.columns(rows)
    if not (hashes and engine.can_restrict):
        return replace(UNBOUND, media_type=media_type, rows=engine.count(rows), columns=tuple(types))
    tables = {"": (rows, types)} | {
        path: (child, engine.columns(child)) for path, child in (children or {}).items()
    }
    groups = {path: sorted(engine.group_hashes(*table)) for path, table in tables.items()}
    described = [
        [path, list(map(list, tables[path][1].items())), list(map(list, groups[path]))] for path in tables
    ]
    hashed = pack([engine.dialect, described])
    count = sum(rows for _, rows in groups[""])
    return MeasuredVersion(
        hashlib.sha256(hashed).hexdigest(), len(hashed), media_type, count, tuple(types), "table"
    )


def content_as(target: ConnectedTable, belongs: PartitionFilter, media_type: str) -> MeasuredVersion:
    """The content of one partition, in the way of the record that it is compared with. Call it in a transaction.

    Raises:
        FileMissingError: there is no such table.
    """
    engine = target.engine
    if (name := engine.find_table(target.name)) is None:
        raise FileMissingError(f"Cannot find {target}.")
    rows = target.rows(belongs)
    if not is_in_engine(media_type):
        # An IO manager has stored a data frame there, or dbt has built a small model.
        from comity.steps.storage.content_digest import content_digest

        return content_digest(engine.loaded(rows))
    is_checked = is_only_checked(media_type)
    children = children_of(engine, name) if is_checked and not belongs else {}
    return measured(engine, rows, is_applied=not is_checked, children=children)


def recorded_content(target: ConnectedTable, belongs: PartitionFilter, media_type: str) -> MeasuredVersion:
    """As `content_as`, for a reader. If the record names no content, there is no media type, and nothing is read.

    Raises:
        FileError: there is no such table, or the engine fails.
    """
    if not media_type:
        return UNBOUND
    with target.engine.reading(f"Cannot read {target}"):
        return content_as(target, belongs, media_type)


def require_hashable(target: ConnectedTable, permitted: PermittedOutput) -> None:
    """Check that policy allows a table that is to go without a digest. Raises: UnwritableError: it does not."""
    if not target.table.digest and not permitted.unbound:
        why = (
            f"digest=False is set for {target}, which the policy must allow explicitly. Set `unbound = true`"
            " in the asset's policy entry."
        )
        raise unwritable("output_not_bound", why, asset=permitted.asset)
