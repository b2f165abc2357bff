"""Tests that audit mode predicts the refusals of a step's start, without enforcing them."""

import re
from contextlib import closing

import dagster as dg
import duckdb
import pandas as pd
import pytest

import comity
from comity.dagster_bridge import govern
from comity.node.client.suspected_tests import ALLOW_TEST_LISTS_VARIABLE
from feed_project import PEOPLE, Project
from shifted_clock import ShiftedClock
from study_coalitions import NORTH, back_up_node, build_policy_toml, restore_node, run_study_harness
from warehouse_clinic import CODE, open_step

pytestmark = pytest.mark.slow

STALE = "input_without_lineage"
EXPORT = 'outgoing\nkeep = ["id", "plan"]'
OPT_OUTS = 'without_listed = { id = "people" }'
ENTRIES = {
    "*/feed": f"{EXPORT}\n{OPT_OUTS}",
    "*/table": f"internal\n{OPT_OUTS}",
    "*/plain": EXPORT,
    "*/people": 'internal\nmax_age = "26h"',
    "*/**": "internal",
}
ROWS = pd.DataFrame({"id": [1, 2, 3, 4], "plan": "a"})


class Shop:
    def __init__(self, harness):
        self.harness = harness
        self.node = harness.member(NORTH)

    def start(self, entries=ENTRIES):
        self.harness.create_coalition("home", [self.node], build_policy_toml(entries))
        self.write_list(1, 7, 8, 9)

    def write_list(self, *ids):
        with open_step(self.node, outputs=[comity.Asset("people", subject="id")]) as step:
            step.write("people", pd.DataFrame({"id": list(ids)}))

    def write(self, asset, *sources):
        with open_step(self.node, inputs=list(sources), outputs=[asset]) as step:
            step.write(asset, pd.concat(map(step.read, sources)) if sources else ROWS)

    def list_predicted(self):
        rows = self.node.reader().get_audit_mode_report()["observations"]
        refusals = (row for row in rows if row["outcome"] == "refuse" and row["in_newest"])
        return {row["asset"].partition("/")[2]: row["code"] for row in refusals}

    def expect_prediction(self, code, asset, *sources):
        """Check that an enforced step is refused, and that the step runs in audit mode and gets the same cause."""
        with pytest.raises(comity.StepError) as refusal:
            self.write(asset, *sources)
        assert refusal.value.codes == [code]
        self.node.comity("audit-mode", "start", asset)
        self.write(asset, *sources)
        assert self.list_predicted() == {asset: code}
        return str(refusal.value)


@pytest.fixture
def harness(tmp_path, monkeypatch):
    monkeypatch.setenv("COMITY_STORE", str(tmp_path / "data"))
    with run_study_harness() as harness:
        yield harness


@pytest.fixture
def shop(harness):
    return Shop(harness)


@pytest.mark.parametrize("fault", ["loss", "age", "restore", "failure"])
def test_untrusted_list_is_predicted_until_it_is_written_again(shop, monkeypatch, fault):
    clock = ShiftedClock(monkeypatch)
    shop.start()
    shop.write("feed")
    if fault == "loss":
        shop.write_list(1)
    elif fault == "age":
        clock.day = 2
    elif fault == "restore":
        restore_node(shop.harness, shop.node, back_up_node(shop.node))
        shop.node.comity("node", "restore", "--confirm")
    else:
        with pytest.raises(comity.StepError):
            shop.write_list(1, 1e17)
    shop.expect_prediction("list_loss_unconfirmed" if fault == "loss" else STALE, "feed")
    shop.write_list(1, 7, 8, 9)
    shop.write("feed")
    assert shop.list_predicted() == {}


@pytest.mark.parametrize(
    ("asset", "sources"),
    [("plain", ["table"]), ("receipt", ["feed"])],
    ids=["export", "upload"],
)
def test_outdated_rows_are_predicted(shop, asset, sources):
    shop.start()
    shop.write(*sources)
    shop.write_list(1, 2, 7, 8, 9)
    shop.expect_prediction(STALE, asset, *sources)
    shop.write(*sources)
    shop.write(asset, *sources)
    assert shop.list_predicted() == {}


@pytest.mark.parametrize("sources", [["raw"], ["raw", "table"]], ids=["lost", "bypassed"])
def test_missing_filter_is_predicted(shop, sources):
    shop.start()
    shop.write("raw")
    shop.write("table", "raw")
    shop.write("plain", "table")
    shop.expect_prediction(STALE, "plain", *sources)


def test_unwritten_filtered_table_is_predicted_unless_it_is_in_audit_mode(shop):
    shop.start({name: entry for name, entry in ENTRIES.items() if name != "*/feed"})
    shop.write("raw")
    shop.write("renamed", "raw")
    shop.expect_prediction(STALE, "plain", "renamed")
    shop.node.comity("audit-mode", "start", "table")
    shop.write("plain", "renamed")
    assert shop.list_predicted() == {}


def test_inputs_and_lists_in_audit_mode_are_assumed_to_be_enforced_first(shop):
    shop.start()
    shop.write("table")
    shop.write("plain", "table")
    shop.node.comity("audit-mode", "start", "table", "plain", "people")
    shop.write_list(1, 7, 8, 9)
    shop.write("table")
    shop.write("plain", "table")
    assert shop.list_predicted() == {}


def test_list_without_an_entry_is_refused_until_it_has_the_printed_entry(shop):
    entries = {"*/feed": ENTRIES["*/feed"]}
    shop.start(entries)
    message = shop.expect_prediction("list_unusable", "feed")
    pattern, data_class = re.search(r'pattern = "(.*?)" and data_class = "(.*?)"', message).groups()
    shop.harness.change_policy("home", [shop.node], build_policy_toml(entries | {pattern: data_class}))
    shop.write_list(1, 7, 8, 9)
    shop.node.comity("audit-mode", "end", "feed")
    shop.write("feed")


def test_list_from_a_test_is_predicted(shop, monkeypatch):
    shop.start()
    shop.node.comity("audit-mode", "start", "people")
    monkeypatch.delenv(ALLOW_TEST_LISTS_VARIABLE)
    shop.write_list(1, 7, 8, 9)
    assert shop.list_predicted() == {"people": "list_unusable"}


def test_dagster_predicts_a_rename_but_not_a_similar_asset(shop, tmp_path):
    def run(sources, *selection):
        def define(name, source):
            return dg.asset(name=name, ins={"rows": dg.AssetIn(source)} if source else {})(
                lambda **inputs: inputs.get("rows", ROWS)
            )

        resources = {"io_manager": dg.FilesystemIOManager(base_dir=str(tmp_path))}
        definitions = dg.Definitions([define(*pair) for pair in sources.items()], resources=resources)
        governed = govern(definitions, home=shop.node.home, code_root=CODE, purpose="study")
        job = governed.resolve_implicit_global_asset_job_def()
        job.execute_in_process(asset_selection=list(map(dg.AssetKey, selection)))

    shop.start()
    run({"raw": None, "feed": "raw"}, "raw", "feed")
    shop.node.comity("audit-mode", "start", "plain")
    run({"raw": None, "feed": "raw", "plain": "raw"}, "plain")
    assert shop.list_predicted() == {}
    run({"raw": None, "plain": "raw"}, "plain")
    assert shop.list_predicted() == {"plain": STALE}


@pytest.mark.parametrize(("deps", "predicted"), [([], {"feed": STALE}), (["people"], {})])
def test_dagster_predicts_a_missing_dependency_on_the_list(shop, deps, predicted):
    shop.start()
    shop.node.comity("audit-mode", "start", "feed", "people")
    assets = [dg.asset(name="people")(lambda: ROWS[["id"]]), dg.asset(name="feed", deps=deps)(lambda: ROWS)]
    governed = govern(dg.Definitions(assets), home=shop.node.home, code_root=CODE, purpose="study")
    governed.resolve_implicit_global_asset_job_def().execute_in_process()
    assert shop.list_predicted() == predicted


def test_pii_in_a_query_is_predicted(shop, tmp_path):
    shop.start()
    shop.node.comity("audit-mode", "start", "plain")
    table = comity.Table("plain", lambda: closing(duckdb.connect(tmp_path / "tables.duckdb")))
    for text, predicted in (("gold", {}), ("zorb@mail.example.org", {"plain": "personal_kept"})):
        with open_step(shop.node, outputs=[comity.Asset("plain", table=table)]) as step:
            step.write("plain", comity.Query(f"select 1 as id, '{text}' as plan, 'a@example.org' as other"))
        assert shop.list_predicted() == predicted
    with duckdb.connect(tmp_path / "tables.duckdb") as database:
        assert database.execute("from plain").fetchall() == [(1, text, "a@example.org")]


def test_unpublished_protection_is_predicted(harness, tmp_path):
    project = Project(harness, tmp_path)
    project.node.comity("audit-mode", "start", "feed")
    project.policy.write_text(
        project.policy.read_text().replace('["ward"]', '["ward"]\nmask = { ward = "-" }')
    )
    with project.open_step(outputs=["feed"]) as step:
        step.write("feed", PEOPLE)
    assert "rules_not_published" in project.list_predicted()["feed"]
