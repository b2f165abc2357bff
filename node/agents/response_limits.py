"""Shortens the lists in a response to an agent, so that the response stays within its size limit."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import replace

import msgspec

from comity.node.client.agent_schemas import BYTES_DEFAULT, AgentTable, Cell, QueryToolResponse
from comity.node.client.descriptions import TRUNCATION_MARKER


def measure_json(value: object) -> int:
    """Return the most that a value can add to a list in the text that a language model receives."""
    return len(json.dumps(msgspec.to_builtins(value))) + len(", ")


def take_fitting[T](items: Sequence[T], bytes_max: int) -> list[T]:
    """Return the leading items that fit into `bytes_max`, but at least one."""
    for count, item in enumerate(items):
        bytes_max -= measure_json(item)
        if bytes_max < 0 and count:
            return list(items[:count])
    return list(items)


def fit_columns(table: AgentTable, bytes_max: int) -> AgentTable:
    """Keep the columns that fit. The table's description is dropped if it would leave them too little room."""
    if measure_json(table) <= bytes_max:
        return table
    if table.description and measure_json(table.description) > bytes_max * 3 // 4:
        table = replace(table, description=Cell(TRUNCATION_MARKER.strip()))
    columns = take_fitting(table.columns, bytes_max - measure_json(replace(table, columns=[])))
    return replace(table, columns=columns, more_columns=len(table.columns) - len(columns))


def fit_all_tables(tables: Sequence[AgentTable]) -> list[AgentTable]:
    """Keep every table, and share the limit among their columns. A narrow table leaves its share to the others."""
    fitted = dict[str, AgentTable]()
    remaining = BYTES_DEFAULT
    for table in sorted(tables, key=measure_json):
        fitted[table.asset] = fit_columns(table, remaining // (len(tables) - len(fitted)))
        remaining -= measure_json(fitted[table.asset])
    return [fitted[table.asset] for table in tables]


def fit_query_response(response: QueryToolResponse, bytes_max: int) -> QueryToolResponse:
    """Drop the rows that don't fit beside the column list, and also columns if that list leaves too little room."""
    if measure_json(response.columns) + measure_json(response.rows) <= bytes_max:
        return response
    columns = take_fitting(response.columns, bytes_max * 3 // 4)
    rows = take_fitting([row[: len(columns)] for row in response.rows], bytes_max - measure_json(columns))
    if (len(columns), len(rows)) == (len(response.columns), len(response.rows)):
        return response
    note = (
        f"To stay within {bytes_max} bytes, this response has only the first {len(columns)} of"
        f" {len(response.columns)} columns and the first {len(rows)} rows. Select fewer columns or rows."
    )
    return replace(
        response, columns=columns, rows=rows, cut=True, message=f"{response.message} {note}".strip()
    )
