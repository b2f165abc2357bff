"""A clinic's real node and policy, for tests of governed tables in a SQL engine.

Each asset prefix, such as `out/` or `own/`, is subject to a different kind of rule.
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import dagster as dg

import comity
from comity.dagster_bridge import govern
from study_coalitions import NORTH, StudyMember, build_asset_rule, build_policy_toml, run_study_harness

CODE = Path(__file__).parent / "warehouses"
"""A small code root, so that measuring a step's code is fast."""
PATIENTS = (
    "create table {s}.patients as select * from (values (1, 'ada@mail.example', 'A', 3),"
    " (2, 'bo@mail.example', 'A', 0), (3, 'cy@mail.example', 'B', 8)) as given (id, email, ward, days)"
)
POLICY = build_policy_toml(
    {
        "*/patients": 'health\ncolumns = { id = "plain", email = "identifier", ward = "plain", days = "plain" }',
        "*/listed/**": 'released\ncolumns = { id = "plain", email = "identifier", ward = "plain", days = "plain" }',
        "*/out/**": "released",
        "*/large/**": "released\nunbound = true",
        "*/own/**": "internal",
    }
)
RULES = (
    """
@id("no-addresses") @mode("restrict") @reason("addresses_stay")
forbid(principal, action == Action::"include", resource in DataClass::"released")
when { resource.column_class == "identifier" };
"""
    + build_asset_rule(
        "own/pseudonyms", '@mode("restrict") @reason("personal") @obliges("pseudonym(columns=id|email)")'
    )
    + build_asset_rule(
        "own/groups", '@mode("restrict") @reason("small") @obliges("min_group_rows(column=ward, rows=2)")'
    )
)
"""These rules withhold `email` from `listed/*`, and from `out/*` and `large/*` if those are derived from `patients`."""


@contextmanager
def run_warehouse_clinic(text: str = POLICY, rules: str = RULES) -> Generator[StudyMember]:
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        harness.create_coalition("home", [north], text, rules)
        yield north


def open_step(node: StudyMember, **options: Any):
    return comity.step(home=node.home, code_root=CODE, purpose="study", **options)


def materialize_governed(
    node: StudyMember, assets, *, select=None, partition=None, resources=None, **options: Any
):
    """Put Dagster assets under the governance of `node`, and materialize them in this process."""
    govern_options = {"home": node.home, "code_root": CODE, "purpose": "study", **options}
    govern(dg.Definitions(assets=assets, resources=resources), **govern_options)
    return dg.materialize(
        assets, selection=select, partition_key=partition, resources=resources, raise_on_error=False
    )
