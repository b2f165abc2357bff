"""Hashes a table in its database, checks it against a permit, and lists the people whose data it contains.

This includes the child tables in which the loading tool dlt stores a table's nested lists.

Spec: docs/spec/table.md section 6.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final

from comity.node.client import PermittedOutput
from comity.node.client.permit_values import PermitValues
from comity.protocol.bodies.engine_media_types import (
    build_engine_media_type,
    is_engine_table,
    is_written_externally,
)
from comity.protocol.decision_inputs.value_obligations import FIXED, PSEUDONYM, ColumnObligation
from comity.protocol.serialization.encoding import pack
from comity.steps.enforcement.checking import RowOrigin, TableToCheck
from comity.steps.enforcement.column_names import match_known_names
from comity.steps.enforcement.export_checks import (
    ContactFindings,
    filter_protected_keys,
    get_columns_to_scan,
    get_harmless_values,
)
from comity.steps.enforcement.nested_fields import NESTED_SEPARATOR, find_unrestrictable_columns
from comity.steps.enforcement.obligations import CountObligation, build_invalid_column_error
from comity.steps.engines.connections import ConnectedTable, PartitionFilter
from comity.steps.engines.engine_base import Engine
from comity.steps.engines.restricting import add_person_id_column, count_rows_below_minimum
from comity.steps.engines.table import TableName
from comity.steps.storage.interfaces import UNBOUND, FileMissingError, MeasuredVersion
from comity.steps.tables.formats import build_unwritable_error

if TYPE_CHECKING:
    from comity.libraries.data_subjects.subject_index import SubjectSet
    from comity.steps.tables.arrow import Table

_DLT_PARENT_COLUMN: Final = "_dlt_parent_id"
"""The column by which dlt links the rows of a child table to their parent rows."""


class EngineRows(TableToCheck):
    """A table or query in a database engine, wrapped so that it can be checked against a permit.

    A withheld column may still be present if it contains only nulls. Such a column merely preserves the table's schema.
    """

    def __init__(self, engine: Engine, rows: str, origin: RowOrigin, what: str = "The table") -> None:
        self.engine = engine
        self.source = rows
        self.types = engine.get_column_types(rows)
        super().__init__(list(self.types), self._iter_distinct_values, origin, engine.fold_case, what=what)

    def list_non_empty_columns(self, names: Sequence[str]) -> list[str]:
        """Return the columns in `names` that contain at least one non-null value."""
        counts = [f"count({self.engine.quote_identifier(name)})" for name in names]
        numbers = self.engine.compute_aggregates(self.source, counts) if names else []
        return [name for name, count in zip(names, numbers, strict=True) if count]

    def find_nested_columns(self, names: Iterable[str]) -> Iterator[str]:
        yield from self.list_non_empty_columns(
            [name for name in names if self.engine.get_type_family(self.types[name]) == "nested"]
        )

    def list_columns_to_clear(self, permitted: PermittedOutput) -> list[str]:
        """Return the columns that must be set to null before the rows can pass `require_within_permit`."""
        allowed = self.get_allowed_columns(permitted)
        withheld = self.list_non_empty_columns([name for name in self.names if name not in allowed])
        return [
            *withheld,
            *find_unrestrictable_columns(self.find_nested_columns(allowed), permitted),
            *self.scan_for_pii(permitted),
        ]

    def scan_for_pii(self, permitted: PermittedOutput) -> ContactFindings:
        """Scan the permitted columns for PII in SQL. Nothing is found if the adapter doesn't support scanning."""
        from comity.steps.engines.contact_search import scan_rows_for_pii

        names = get_columns_to_scan(self.get_allowed_columns(permitted), permitted)
        if not names:
            return {}
        filter_keys = partial(filter_protected_keys, permitted=permitted)
        return (
            scan_rows_for_pii(self.engine, self.source, names, get_harmless_values(permitted), filter_keys)
            or {}
        )

    def require_columns_absent(self, names: Sequence[str]) -> None:
        if non_empty := self.list_non_empty_columns(sorted(names)):
            message = f"{self.what} contains values in column {non_empty[0]!r}, which the permit withholds."
            raise build_unwritable_error("staged_column_not_permitted", message, column=non_empty[0])
        if names and (enum_columns := self.engine.get_enum_replacement_types(self.source).keys() & names):
            name = min(enum_columns)
            message = (
                f"The permit withholds column {name!r}, but the column's type in the table enumerates its"
                " values."
            )
            raise build_unwritable_error(
                "staged_column_not_permitted", f"{message} Change the column's type to text.", column=name
            )

    def satisfies_obligation(self, column_obligation: ColumnObligation, values: PermitValues) -> bool:
        engine = self.engine
        type_name = self.types[column_obligation.column]
        if column_obligation.code == FIXED and not column_obligation.option:
            return not self.list_non_empty_columns([column_obligation.column])
        if column_obligation.code == PSEUDONYM and engine.get_type_family(type_name) == "text":
            others = (
                "sum(case when not"
                f" ({engine.build_pseudonym_test_sql(engine.quote_identifier(column_obligation.column))})"
                " then 1 else 0 end)"
            )
            return not engine.compute_aggregates(self.source, [others])[0]
        if engine.build_empty_array(self.source, column_obligation.column) is None:
            raise build_invalid_column_error(column_obligation, f"its type is {type_name}")
        return super().satisfies_obligation(column_obligation, values)

    def count_rows_below_minimum(self, obligation: CountObligation) -> int:
        rows = add_person_id_column(self.engine, self.source, self.types, obligation)
        return count_rows_below_minimum(self.engine, rows, self.types, [obligation])

    def collect_subjects(self, column: str) -> SubjectSet:
        """Return the data subjects, meaning the people whose IDs appear in `column`.

        Raises:
            `UnwritableError`: if the column is missing, or its values don't identify anyone.
        """
        from comity.steps.tables.subjects import collect_subjects

        (name,) = match_known_names([column], self.names, self.fold_name)
        return replace(collect_subjects(name, self.names, self.iter_batches), column=column)

    def _iter_distinct_values(self, names: Sequence[str]) -> Iterator[Table]:
        from comity.steps.tables.arrow import pa

        (name,) = names
        return (pa.table({name: values}) for values in self.engine.iter_distinct_values(self.source, name))


def find_child_tables(engine: Engine, name: TableName) -> dict[str, str]:
    """Find the child tables in which the loading tool dlt stores a table's nested lists.

    Return their quoted names, keyed by the path of the nested field. A child table is recognized by two signs: its name
    starts with the parent's name, and it has dlt's column that links to the parent row. The name alone isn't enough,
    because an unrelated table could have a similar name.
    """
    prefix = name[-1] + NESTED_SEPARATOR
    paths = sorted(
        table.removeprefix(prefix) for table in engine.list_sibling_tables(name) if table.startswith(prefix)
    )
    tables = {path: engine.quote_table_name((*name[:-1], prefix + path)) for path in paths}
    roots = tuple(
        path + NESTED_SEPARATOR
        for path in paths
        if _DLT_PARENT_COLUMN not in map(str.lower, engine.get_column_types(tables[path]))
    )
    return {path: table for path, table in tables.items() if not (path + NESTED_SEPARATOR).startswith(roots)}


def measure_rows(
    engine: Engine,
    rows: str,
    *,
    is_applied: bool,
    should_hash: bool = True,
    children: Mapping[str, str] | None = None,
) -> MeasuredVersion:
    """Return the digest, row count, and columns of a table or query.

    Args:
        is_applied: Whether Comity applied the permit to the rows, as opposed to only checking them.
        should_hash: Whether to compute a digest. If not, the rows are only counted.
        children: The separate tables in which the loading tool dlt stores this table's nested lists. The digest covers
            them too.
    """
    media_type = build_engine_media_type(engine.dialect, is_applied=is_applied)
    types = engine.get_column_types(rows)
    if not (should_hash and engine.can_restrict):
        return replace(UNBOUND, media_type=media_type, rows=engine.count_rows(rows), columns=tuple(types))
    tables = {"": (rows, types)} | {
        path: (child, engine.get_column_types(child)) for path, child in (children or {}).items()
    }
    groups = {path: sorted(engine.compute_group_hashes(*table)) for path, table in tables.items()}
    described = [
        [path, _list_hashed_columns(engine, tables[path][1]), list(map(list, groups[path]))]
        for path in tables
    ]
    hashed = pack([engine.dialect, described])
    count = sum(rows for _, rows in groups[""])
    return MeasuredVersion(
        hashlib.sha256(hashed).hexdigest(), len(hashed), media_type, count, tuple(types), "table"
    )


def _list_hashed_columns(engine: Engine, types: Mapping[str, str]) -> list[list[str]]:
    """Return each column's name and type as they appear in a digest.

    Snowflake's vectors and structured types appear without their parameters, because existing records depend on that.
    """
    prefixes = ("vector(", "map(", "array(", "object(") if engine.dialect == "snowflake" else ()
    return [
        [name, kind.partition("(")[0] if kind.startswith(prefixes) else kind] for name, kind in types.items()
    ]


def measure_partition_as(
    target: ConnectedTable, partition_filter: PartitionFilter, media_type: str
) -> MeasuredVersion:
    """Hash one partition of a table, so that the digest can be compared with its materialization record.

    `media_type` comes from that record, and determines the hashing method. Call this function inside a transaction.

    Raises:
        `FileMissingError`: if the table doesn't exist.
    """
    engine = target.engine
    if (name := engine.find_table(target.name)) is None:
        raise FileMissingError(f"Cannot find {target}.")
    rows = target.build_partition_subquery(partition_filter)
    if not is_engine_table(media_type):
        # The version is a data frame that an IO manager stored, or a small model that dbt built.
        from comity.steps.storage.content_digest import compute_content_digest

        return compute_content_digest(engine.load_rows_for_hashing(rows))
    is_checked = is_written_externally(media_type)
    children = find_child_tables(engine, name) if is_checked and not partition_filter else {}
    return measure_rows(engine, rows, is_applied=not is_checked, children=children)


def measure_for_verification(
    target: ConnectedTable, partition_filter: PartitionFilter, media_type: str
) -> MeasuredVersion:
    """Hash one partition in its own read-only transaction, so that a reader can compare it with its record.

    An empty `media_type` means that the record has no content hash, in which case nothing is read.

    Raises:
        `FileError`: if the table doesn't exist, or the engine fails.
    """
    if not media_type:
        return UNBOUND
    with target.open_snapshot():
        return measure_partition_as(target, partition_filter, media_type)


def require_digest_setting_allowed(target: ConnectedTable, permitted: PermittedOutput) -> None:
    """Raise `UnwritableError` if a table has `digest=False` and the policy doesn't allow versions without a digest."""
    if not target.table.digest and not permitted.unbound:
        message = (
            f"digest=False is set for {target}, which the policy must allow explicitly. Set `unbound = true`"
            " in the asset's policy entry."
        )
        raise build_unwritable_error("output_not_bound", message, asset=permitted.asset)
