"""Generates the models and the allowlists of the `personal` project in `scripts/bench dbt`.

One raw table feeds three equally large layers: staging models, intermediate models that join two staging models, and
marts. A few exports each select everything from a mart. Every model has twenty documented columns, one of which is
derived from `email`. That column is renamed on the way, so only its lineage shows that it is personal.
"""

# ruff: noqa: S608  # the SQL is generated from constants
from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Final

EXPORTS: Final = ("partner_export_0", "partner_export_1", "partner_export_2")
DERIVED_COLUMN: Final = "lookup"
"""The name of the personal column in the marts."""
MODELS_MIN: Final = 1 + 4 * len(EXPORTS)
_PLAIN_COLUMNS: Final = {
    "id": "range",
    **{f"amount_{number}": f"range * {number}" for number in range(8)},
    **{f"score_{number}": f"range / {number + 2}" for number in range(3)},
    **{f"status_{number}": f"'status ' || range % {number + 2}" for number in range(5)},
    **{f"day_{number}": f"date '202{number}-01-01' + range::int" for number in range(2)},
}


def iter_layered_models(models: int, rows: int) -> Iterator[tuple[str, str, list[str]]]:
    """Yield the name, SQL, and columns of each model. No two models have the same SQL."""
    plain = list(_PLAIN_COLUMNS)
    values = ", ".join(f"{value} as {name}" for name, value in _PLAIN_COLUMNS.items())
    email = "'person' || range || '@example.org' as email"
    yield "raw", f"select {values}, {email} from range({rows})", [*plain, "email"]
    width, remainder = divmod(models - 1 - len(EXPORTS), 3)
    others = ", ".join(plain[2:])
    for number in range(width + remainder):
        columns = f"id, amount_0 + {number} as amount_0, {others}, lower(email) as email"
        yield f"staging_{number}", f"select {columns} from {_ref('raw')}", [*plain, "email"]
    joined = ", ".join(f"{'ab'[index % 2]}.{name}" for index, name in enumerate(plain))
    for number in range(width):
        left = _ref(f"staging_{number}")
        right = _ref(f"staging_{(number + 1) % width}")
        sql = f"select {joined}, trim(a.email) as label from {left} a join {right} b on a.id = b.id"
        yield f"intermediate_{number}", sql, [*plain, "label"]
        sql = (
            f"with source as (select * from {_ref(f'intermediate_{number}')})"
            f" select id, amount_0 + amount_1 as amount_0, {others}, upper(label) as {DERIVED_COLUMN} from source"
        )
        yield f"mart_{number}", sql, [*plain, DERIVED_COLUMN]
    for number, name in enumerate(EXPORTS):
        yield name, f"select * from {_ref(f'mart_{number}')}", [*plain, DERIVED_COLUMN]


def add_allowlists(policy: Path) -> None:
    """Allow every column except the personal one in the entries that `comity init` proposed for the exports."""
    text = policy.read_text()
    for name in EXPORTS:
        entry = f'\npattern = "*/{name}"\n'
        if entry not in text:
            raise SystemExit(f"`comity init --closed` proposed no policy entry for {name}.")
        text = text.replace(entry, f"{entry}keep = {json.dumps(list(_PLAIN_COLUMNS))}\n")
    policy.write_text(text)


def _ref(model: str) -> str:
    return f"{{{{ ref('{model}') }}}}"
