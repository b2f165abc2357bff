"""Tests that `comity dbt` notices when the source of a list, which another step copied, excludes someone new."""

import pandas as pd
import pytest

import comity
from study_coalitions import build_policy_toml
from warehouse_clinic import open_step

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("code", "harmless", "excluding", "remaining"),
    [("without_listed", [1, 1], [1, 2, 3], []), ("only_listed", [1, 2, 3], [1, 3], [(1,), (3,)])],
)
def test_model_is_refused_until_the_list_has_the_sources_new_decision(
    shop, monkeypatch, code, harmless, excluding, remaining
):
    def write_source(ids):
        shop.query(
            f"create schema if not exists crm; create or replace table crm.people as select unnest({ids}) as id"
        )

    def record_list(ids):
        with open_step(shop.node, outputs=[comity.Asset("crm/people", subject="id")]) as step:
            step.write("crm/people", pd.DataFrame({"id": ids}))

    monkeypatch.setenv("COMITY_STORE", str(shop.folder / "data"))
    entry = f'internal\n{code} = {{ id = "crm/people" }}'
    shop.start(policy=build_policy_toml({"*/mailing": entry, "*/**": "internal"}))
    shop.write(mailing="-- depends_on: {{ source('crm', 'people') }}\nselect unnest([1, 2, 3]) as id")
    (shop.folder / "models/crm.yml").write_text("sources: [{name: crm, tables: [{name: people}]}]")
    build = ("build", "--select", "mailing")
    record_list([1, 2])

    write_source(harmless)
    shop.dbt(*build).expect(0)

    write_source(excluding)
    assert "crm/people" in shop.dbt(*build).expect(1).output

    record_list(excluding)
    shop.dbt(*build).expect(0)
    assert shop.query("select id from mailing") == remaining
