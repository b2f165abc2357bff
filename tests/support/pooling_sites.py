"""Sites that respond to pooled queries without a node, and synthetic patient visits for them to query."""

from __future__ import annotations

import contextlib
from collections.abc import Generator, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from comity.protocol.pooling.aggregates import Bins, Cell, Count, SiteResponse, Sum
from comity.protocol.pooling.response_validation import decode_site_response, require_poolable_response
from comity.protocol.pooling.terms import Column, TableTerms
from comity.steps.pooling.compiler import compile_pooled_query
from comity.steps.pooling.disclosure_checks import ResponseDraft, draft_response
from comity.steps.pooling.response_history import ResponseHistory
from comity.steps.pooling.site_table import DataCut, SiteTable
from comity.steps.tables.pandas_types import pa

KEY = bytes(range(32))
VISITS = TableTerms(
    least_group=5,
    questions_per_day=500,
    name="visits",
    person="patient_id",
    columns=(
        *(Column(name=name, type="text", key=True) for name in ("ward", "sex", "smoker", "diagnosis")),
        Column(name="admitted", type="date", key=True),
        Column(name="died", type="boolean", key=True),
        Column(name="age", type="integer", key=True, measure=True, edges=tuple(map(str, range(10, 100, 10)))),
        Column(name="days", type="integer", measure=True, edges=tuple(map(str, range(1, 60)))),
        Column(name="bmi", type="float", measure=True, edges=tuple(map(str, range(15, 45)))),
        Column(name="cost", type="decimal", places=2, measure=True),
    ),
)


def generate_visits(seed: int, patients: int, rows: int) -> Any:
    """Generate synthetic visits from 2020 to January 2025, including rare diagnoses and missing values."""
    rng = np.random.default_rng(seed)
    patient = np.concatenate([np.arange(patients), rng.integers(patients, size=rows - patients)])

    def sample_skewed_labels(prefix: str, kinds: int) -> Any:
        weights = 1 / np.arange(1, kinds + 1) ** 1.2
        names = pa.array([f"{prefix}{kind + 1:02}" for kind in range(kinds)])
        return names.take(rng.choice(kinds, rows, p=weights / weights.sum()))

    def expand_to_visits(values: Any, missing: float) -> Any:
        return pa.array(values, mask=rng.random(patients) < missing).take(patient)

    return pa.table(
        {
            "patient_id": patient,
            "ward": sample_skewed_labels("W", 8),
            "sex": expand_to_visits(rng.choice(["female", "male"], patients), 0.0004),
            "smoker": expand_to_visits(rng.choice(["never", "former", "current"], patients), 0.1),
            "diagnosis": sample_skewed_labels("D", 40),
            "admitted": np.datetime64("2020-01-01") + rng.integers(1858, size=rows),
            "died": rng.random(rows) < 0.03,
            "age": expand_to_visits(rng.normal(58, 17, patients).clip(0, 104).astype(int), 0.002),
            "days": rng.geometric(0.18, rows),
            "bmi": pa.array(rng.normal(27, 4, rows).round(1), mask=rng.random(rows) < 0.15),
            "cost": pa.array(rng.lognormal(7, 1, rows).round(2), mask=rng.random(rows) < 0.01),
        }
    )


class Site:
    """A pooled-query site without a node: its history of past responses and its most recently offered table."""

    table: SiteTable

    def __init__(self, path: Path) -> None:
        ResponseHistory.create(path)
        history = ResponseHistory.open(path, KEY)
        assert history
        self.path = path
        self.history = history
        self.query_count = 0

    def offer(
        self,
        source: Any,
        terms: TableTerms = VISITS,
        *,
        kept_positions: Sequence[int] | None = None,
        values: Mapping[str, Mapping[str, str]] | None = None,
        zone: str = "",
        cut: DataCut | None = None,
        **columns: str,
    ) -> None:
        positions = pa.array(np.arange(len(source)) if kept_positions is None else kept_positions, pa.int64())
        permitted = source.drop_columns([columns.get(terms.person, terms.person)] if terms.person else [])
        permitted = permitted if kept_positions is None else permitted.take(positions)
        self.table = SiteTable(
            source, permitted, positions, terms, columns, values or {}, self.history, zone=zone, cut=cut
        )

    def draft_response(self, sql: str, *, let_go: bool = False, lost: bool = False) -> ResponseDraft:
        terms = self.table.terms
        plan = compile_pooled_query(sql, [terms]).plan
        draft = draft_response(
            self.table, plan, terms.least_group, None if lost else self.history, let_go=let_go
        )
        require_poolable_response(terms, plan, decode_site_response(msgspec.json.encode(draft.response)))
        return draft

    def respond_to_query(self, sql: str, **options: bool) -> SiteResponse:
        draft = self.draft_response(sql, **options)
        self.query_count += 1
        self.history.save_draft(str(self.query_count), draft.entry)
        assert self.history.commit_draft(str(self.query_count))
        return draft.response

    def query_cells(self, aggregates: str, where: str = "", group_by: str = "", **options: bool) -> list[str]:
        """Run a pooled query that selects `aggregates`, and return its cells as strings, row by row."""
        clauses = f"{where and 'WHERE'} {where} {group_by and 'GROUP BY'} {group_by}"
        response = self.respond_to_query(
            f"SELECT {group_by and f'{group_by},'} {aggregates} FROM {self.table.terms.name} {clauses}",
            **options,
        )
        return [format_cell(cell) for row in response.rows for cell in row.cells]


@contextlib.contextmanager
def open_site(path: Path) -> Generator[Site]:
    site = Site(path)
    try:
        yield site
    finally:
        site.history.close()


def format_cell(cell: Cell) -> str:
    if isinstance(cell, Count):
        return cell.low if cell.low == cell.high else f"{cell.low} to {cell.high}"
    if isinstance(cell, Bins):
        return " ".join(f"{last}:{format_cell(count)}" for last, count in cell.runs)
    return f"{cell.total}/{cell.values}" if isinstance(cell, Sum) else cell.cause
