"""Determines the SQL types of a table's columns for an agent.

Records don't contain column types, so the types are read from a version's rows.
"""

from __future__ import annotations

import importlib
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, Final

from comity.node.client import NodeClient, ReadRequest, ReadResponse
from comity.node.client.runner_pipe import TableToDescribe
from comity.protocol.serialization.identifiers import PRODUCTION
from comity.steps.agent_queries.column_types import ExtractTypeConverter
from comity.steps.agent_queries.nested_names import NestedNames
from comity.steps.agent_queries.sandbox_types import read_select_list, strip_enum_categories
from comity.steps.query_runner.sources import DataSource, PartitionLookup
from comity.steps.tables.arrow import pa
from comity.steps.tables.duckdb_types import quote_literal
from comity.steps.tables.parquet_batches import ParquetTable, to_batch_reader, write_large_parquet

SAMPLE_ROWS: Final = 1_000
"""The number of rows to sample. Some types, such as intervals, can be detected only if the column has a value."""
_TYPES_WITH_FIELD_NAMES: Final = ("STRUCT", "UNION")
"""The types that contain field names. Those names may come from the values of withheld rows."""


def infer_column_types(
    request: TableToDescribe,
    client: NodeClient,
    sources: Sequence[DataSource],
    folder: Path,
    names: NestedNames,
) -> dict[str, str]:
    """Return the SQL type of each permitted column of a table, or an empty dict if its data isn't found.

    `folder` is a scratch directory that an agent's SQL can't access. The names inside the table's columns are
    added to `names`.

    Raises:
        Exception: anything that the user's Dagster project raises while the table is read.
    """
    table = request.table
    (partition,) = request.table.partitions

    def verify_content(digest: str, size: int) -> ReadResponse:
        response = client.verify_input(
            ReadRequest("", table.asset, digest, size, partition, realm=request.realm)
        )
        return replace(response, admitted=response.admitted and response.bound)

    way = "staged" if request.realm == PRODUCTION else request.realm
    types = ExtractTypeConverter(request.permitted)
    files = [str(folder / "rows.parquet")]
    lookup = PartitionLookup(table, partition, way, verify_content, index_levels=types.index_levels)
    values = (source.read(lookup) for source in sources)
    value = next((loaded for loaded in values if loaded is not None), None)
    if value is None:
        return {}
    columns_to_search = {name.casefold() for name in request.permitted.columns}
    rows = _read_sample_rows(
        types.normalize_input(value, partial(names.add_table, columns=columns_to_search))
    )
    with Path(files[0]).open("xb") as file:
        permitted_columns = [name for name in rows.column_names if name in request.permitted.columns]
        write_large_parquet(types.convert_for_parquet(rows.select(permitted_columns)), file)
    types.write_view_casts(files)
    with importlib.import_module("duckdb").connect(config={"threads": 1}) as database:
        read = f"read_parquet({quote_literal(files[0])}, hive_partitioning = false)"
        # Interpolation is safe here, because Comity generated this SQL.
        columns = database.execute(f"DESCRIBE SELECT {read_select_list(files)} FROM {read}").fetchall()
    return {row[0]: _strip_field_names(strip_enum_categories(row[1])) for row in columns}


def _read_sample_rows(table: Any) -> Any:
    table = to_batch_reader(table) if isinstance(table, ParquetTable) else table
    if isinstance(table, pa.RecordBatchReader):
        reader: Any = table
        table = pa.Table.from_batches(list[Any](islice(reader, 1)), reader.schema)
    return table.slice(0, SAMPLE_ROWS)


def _strip_field_names(sql_type: str) -> str:
    """Reduce a SQL type that contains field names to its outermost keyword, such as `STRUCT` or `LIST`.

    Other types are returned unchanged.
    """
    if not any(f"{type_name}(" in sql_type for type_name in _TYPES_WITH_FIELD_NAMES):
        return sql_type
    return "LIST" if sql_type.endswith("]") else sql_type.partition("(")[0]
