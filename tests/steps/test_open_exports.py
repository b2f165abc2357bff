"""Tests the PII scan of exports under an open policy."""

import re

import dagster as dg
import pandas as pd
import pytest
from dagster_duckdb import DuckDBResource

import comity
from comity.node.client.export_schemas import ExportTerms
from comity.node.coalition.entry_settings import PERSONAL_RULE
from comity.node.derived_state.exports import merge_export_terms
from command_line import run_comity
from dagster_runs import get_step_failure
from study_coalitions import NORTH, build_policy_toml, run_study_harness
from warehouse_clinic import materialize_governed, open_step

ORDERS = pd.DataFrame({"id": range(60), "notes": [f"ask zorb{row}@mail.example" for row in range(60)]})


def build_policy(line=""):
    return build_policy_toml({"*/feed": f"outgoing\n{line}", "*/**": "internal"})


@pytest.fixture
def harness():
    with run_study_harness() as harness:
        harness.node = harness.member(NORTH)
        harness.create_coalition("home", [harness.node], build_policy(), PERSONAL_RULE)
        yield harness


def write(node, name):
    with open_step(node, outputs=[name], store=node.home / "data") as step:
        step.write(name, ORDERS)
    return pd.read_parquet(node.home / f"data/{name}.parquet")


@pytest.mark.parametrize(("setting", "columns"), [("drop", ["id"]), ("plain", ["id", "notes"])])
def test_open_export_with_contact_data_fails_until_the_printed_line_is_added(harness, setting, columns):
    node = harness.node
    assert write(node, "own").equals(ORDERS)
    with pytest.raises(comity.WriteRefused) as refusal:
        write(node, "feed")
    assert "zorb" not in str(refusal.value)
    assert not (node.home / "data/feed.parquet").exists()
    (line,) = re.findall(rf"`({setting} = .*?)`", str(refusal.value))
    harness.change_policy("home", [node], build_policy(line), PERSONAL_RULE)
    assert write(node, "feed").equals(ORDERS[columns])


def test_open_export_is_scanned_before_the_io_manager_stores_it(harness, tmp_path):
    resources = {"io_manager": dg.FilesystemIOManager(base_dir=str(tmp_path))}

    def materialize(value):
        return materialize_governed(harness.node, [dg.asset(name="feed")(lambda: value)], resources=resources)

    assert "60 email addresses" in str(get_step_failure(materialize(ORDERS), "feed"))
    assert not (tmp_path / "feed").exists()
    clean = ORDERS.assign(notes="paid")
    assert materialize(clean).success
    assert pd.read_pickle(tmp_path / "feed").equals(clean)  # noqa: S301  written by this test
    # Only tables are scanned.
    assert materialize(b"%PDF").success


def test_query_of_an_open_export_is_scanned_before_its_table_exists(harness, tmp_path):
    warehouse = DuckDBResource(database=str(tmp_path / "shop.duckdb"))
    feed = dg.asset(name="feed")(lambda: comity.Query("select 1 as id, 'jo@mail.example' as notes"))
    data = {"*": comity.Table("{name}", "warehouse")}
    result = materialize_governed(harness.node, [feed], resources={"warehouse": warehouse}, data=data)
    assert "1 email address" in get_step_failure(result, "feed")[0]
    with warehouse.get_connection() as connection:
        assert connection.execute("show tables").fetchall() == []


def test_command_of_an_open_export_leaves_no_file(harness, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    ORDERS.to_csv("orders.csv", index=False)
    intent = 'step = "s"\npurpose = "study"\n[outputs.o]\nasset = "feed"\nfile = "feed.csv"\nformat = "csv"'
    (tmp_path / "intent.toml").write_text(intent)
    command = ("sh", "-c", 'cp orders.csv "$COMITY_OUTPUT_O"')
    result = run_comity(
        "exec", "--home", harness.node.home, "--intent", "intent.toml", "--", *command, status=1
    )
    assert "60 email addresses" in result.errors
    assert not (tmp_path / "feed.csv").exists()


def test_audit_mode_predicts_the_scan_without_enforcing_it(harness):
    harness.node.comity("audit-mode", "start", "*/**")
    for name in ("feed", "own"):
        assert write(harness.node, name).equals(ORDERS)
    gaps = harness.node.comity("audit-mode", "report")["left_open"]
    assert [gap["asset"] for gap in gaps if "would refuse" in gap["message"]] == [f"{NORTH}/feed"]


def test_column_with_the_class_plain_is_not_scanned(harness):
    policy = build_policy('column_classes = { plain = ["notes"] }')
    harness.change_policy("home", [harness.node], policy, PERSONAL_RULE)
    assert write(harness.node, "feed").equals(ORDERS)


def test_open_policy_of_another_coalition_does_not_cancel_an_exemption():
    own = ExportTerms("listed", unsearched=["notes"])
    assert merge_export_terms([ExportTerms("open"), own]).unsearched == ["notes"]
