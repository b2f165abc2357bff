"""Generates an episode's rows, and converts them to the result that its step returns. It doesn't use Comity."""

from __future__ import annotations

import csv
import json
from collections.abc import Iterable
from datetime import date
from pathlib import Path

import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from data_flow.exploration.combinations import Combination
from data_flow.oracle import PEOPLE, build_person_row

REGIONS = ("north", "south", "west")
WARDS = ("east", "east", "east", "east", "lone", "east")
FLAGGED_PERSON = 3
PERSON_WITHOUT_ID = 5
BLANK_ID = ""
FIRST_IDS = {"integer": 4_711, "padded": 4_711, "rounded_float32": 20_000_001}
FIRST_LARGE_ID = 123_456_789_012_345_678
FLOAT_TYPES = {"rounded_float64": pa.float64(), "rounded_float32": pa.float32()}
REMARKS = {
    "plain": "no complaints",
    "leading_quote": '"Fine" today',
    "stray_quote": 'a 5" nail',
    "separators": "tired, pale; thirsty",
    "line_break": "first line\nsecond line",
}
OPTIONAL_COLUMNS = {
    "mask": "surname",
    "class_rule": "diagnosis",
    "generalize": "born",
    "min_group": "ward",
    "flag": "refused",
}
CSV_DIALECTS = {
    "csv_file": {},
    "quoted_csv_file": {"quoting": csv.QUOTE_ALL},
    "semicolon_file": {"delimiter": ";"},
}


def get_person_id(combination: Combination, person: int) -> str | int:
    if combination.ids == "text":
        return build_person_row(person)["pid"]
    number = FIRST_IDS.get(combination.ids, FIRST_LARGE_ID) + 1_002 * person
    return f"{number:08d}" if combination.ids == "padded" else number


def list_ids(combination: Combination, people: Iterable[int]) -> list[str | int]:
    return [get_person_id(combination, person) for person in people]


def build_list_table(ids: list) -> pd.DataFrame:
    """Build a list. A `BLANK_ID` becomes a row that has no ID, but has a value in another column."""
    if BLANK_ID in ids:
        return pd.DataFrame({"pid": pd.array([entry or None for entry in ids]), "channel": "phone"})
    return pd.DataFrame({"pid": ids or pd.Series(dtype="string")})


def build_source_row(combination: Combination, person: int, region: str) -> dict:
    """Build one visit. Each value that a restriction protects is a marker that occurs nowhere else."""
    has_id = person != PERSON_WITHOUT_ID or combination.ids in ("text", "integer", "padded", "large")
    row = build_person_row(person) | {
        "pid": get_person_id(combination, person) if has_id else None,
        # The PII scan doesn't recognize this address, so it can't hide a restriction that fails.
        "email": f"mail{person}zq@example",
        "surname": f"surname{person}zq",
        "diagnosis": f"diagnosis{person}zq",
        "born": date(1961 + person, 3, 12),
        "ward": WARDS[person],
        "refused": "yes" if person == FLAGGED_PERSON else "no",
        "remark": REMARKS[combination.text if person == 2 else "plain"],
        "region": region,
    }
    for restriction, column in OPTIONAL_COLUMNS.items():
        if combination.width == "narrow" and restriction not in combination.restrictions:
            del row[column]
    if combination.nested != "none":
        row["details"] = _build_nested_value(combination, person)
    return row


def _build_nested_value(combination: Combination, person: int) -> object:
    detail = f"detail{person}zq"
    if combination.nested == "list":
        return [detail] * (1 + person % 2)
    if combination.nested == "json":
        return json.dumps({"detail": detail, "visits": [person, None]})
    # An allowlist also withholds a field that isn't on the list.
    email = {"email": build_person_row(person)["email"]} if "allowlist" in combination.restrictions else {}
    return {"detail": detail, "visits": person, **email}


def list_regions(combination: Combination) -> tuple[str, ...]:
    return REGIONS[:1] if combination.partitions == "none" else REGIONS


def build_source_table(combination: Combination) -> pa.Table:
    rows = []
    for region in list_regions(combination):
        rows += [build_source_row(combination, person, region) for person in PEOPLE]
    return pa.Table.from_pylist(rows)


def transform(combination: Combination, source: pa.Table, batch: str, partitions: list[str]) -> pa.Table:
    """Select the step's partitions, and label each row with `batch`, which identifies the write."""
    table = source.filter(pc.field("region").isin(partitions)) if any(partitions) else source
    if combination.ids in FLOAT_TYPES:
        table = table.set_column(0, "pid", table["pid"].cast(FLOAT_TYPES[combination.ids], safe=False))
    return table.append_column("batch", pa.array([batch] * len(table)))


def list_expressions(combination: Combination) -> list[str]:
    """Return the SQL with which a step selects each column of the source."""
    columns = build_source_table(combination).column_names
    if combination.ids in FLOAT_TYPES:
        columns[0] = f"CAST(pid AS {'float8' if combination.ids == 'rounded_float64' else 'float4'}) AS pid"
    return columns


def build_query(combination: Combination, source: str, batch: str, partitions: list[str]) -> str:
    """Return the SQL equivalent of `transform`."""
    columns = list_expressions(combination)
    keys = ", ".join(f"'{partition}'" for partition in partitions)
    condition = f" WHERE region IN ({keys})" if any(partitions) else ""
    return f"SELECT {', '.join(columns)}, CAST('{batch}' AS text) AS batch FROM {source}{condition}"


def convert_result(combination: Combination, table: pa.Table, folder: Path) -> object:
    """Convert `table` to the step's kind of result. For a file, write it to `folder` and return its path."""
    if combination.result == "pandas":
        return to_pandas(table)
    if combination.result == "polars":
        return pl.from_arrow(table)
    if combination.result == "arrow":
        return table
    return write_file(table, folder, combination.result)


def write_file(table: pa.Table, folder: Path, file_format: str) -> Path:
    stem = folder / f"{table['batch'][0]}-{table['region'][0]}"
    if file_format == "parquet_file":
        pq.write_table(table, stem.with_suffix(".parquet"))
        return stem.with_suffix(".parquet")
    write_text_file(table, stem.with_suffix(".csv"), file_format)
    return stem.with_suffix(".csv")


def to_pandas(table: pa.Table) -> pd.DataFrame:
    """Convert a table without turning integers that have nulls into floats."""
    return table.to_pandas(types_mapper={pa.int64(): pd.Int64Dtype()}.get)


def _format_cells(row: dict) -> list[str]:
    return ["" if value is None else str(value) for value in row.values()]


def write_text_file(table: pa.Table, path: Path, dialect: str) -> None:
    lines = [table.column_names, *map(_format_cells, table.to_pylist())]
    with path.open("w", newline="") as file:
        if dialect == "unquoted_tsv_file":
            file.writelines("\t".join(line) + "\n" for line in lines)
        else:
            csv.writer(file, **CSV_DIALECTS[dialect]).writerows(lines)
