"""Tests the Why tab's path of a column, on a clinic that has its own policy and shares a table with an institute."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

import dagster as dg
import httpx
import pandas as pd
import pytest
from playwright.sync_api import Page, expect

from accessibility import find_accessibility_violations
from comity.node.client import (
    ColumnAnnotationSpec,
    MaterializationRequest,
    NodeClient,
    OutputSpec,
    StartRequest,
)
from comity.node.client.column_schemas import ColumnCopy
from comity.node.core.intent_state import IntentState
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.store.record_removal import StorePruner
from comity.node.views import column_paths
from comity.protocol.bodies.engine_media_types import build_engine_media_type
from in_process_nodes import DEADLINE_S
from organizations import DIGEST
from stored_projects import open_project
from study_coalitions import (
    INSTITUTE,
    NORTH,
    NOTHING_PERSONAL,
    STUDY_POLICY,
    StudyHarness,
    StudyMember,
    build_asset_rule,
    build_policy_toml,
    run_study_harness,
    wait_until_truthy,
)
from web_ui_actions import enable_web_ui

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("browser")]
ODD = "<img src=x> a.b@c/d\n%"
COLUMNS = ["email", "phone", "days", ODD]
POLICY = build_policy_toml(
    {"*/patients": 'health\ncolumn_classes = { personal = ["email", "phone"] }', "*/**": "internal"}
)
MASK = '@mode("restrict") @reason("too_exact") @obliges("coarser(columns=days, step=10)")'
RULES = build_asset_rule("released", MASK) + build_asset_rule("rough", MASK)


def write(
    member: StudyMember,
    outputs: str | Sequence[OutputSpec],
    columns: list[str],
    *inputs: str,
    record: dict[str, Any] | None = None,
    **changes: Any,
) -> str:
    """Run a step whose outputs all have `columns`, and return the ID of the last record."""
    step = member.step(outputs, *inputs, **changes)
    ids = []
    assert step.outputs, step
    for output in step.outputs:
        start = member.bridge.start_output(
            StartRequest(step.intent, output.asset, output.partition, copies=True)
        )
        request = MaterializationRequest(
            step.intent, start.start, output.asset, DIGEST, 1, "text/csv", output.partition
        )
        request = replace(request, columns=columns, salted=output.asset in step.salted, **(record or {}))
        ids.append(member.bridge.record_materialization(request).actuation)
    return ids[-1]


def get_explanation(member: StudyMember, name: str) -> Any:
    url, _, code = member.reader().create_web_ui_link()["link"].partition("/#code=")
    with httpx.Client(base_url=url, headers={"origin": url}, trust_env=False, timeout=DEADLINE_S) as client:
        client.headers["x-comity-page-key"] = client.post("/api/login", json={"code": code}).json()["key"]
        return client.get("/api/why", params={"name": name}).raise_for_status().json()


def trace(member: StudyMember, name: str) -> dict[str, list[str]]:
    """Return the edges and stop codes of each column on a path."""
    columns = get_explanation(member, name)["columns"]
    names = [f"{entry['asset'].partition('/')[2]}.{entry['column']}" for entry in columns]
    return {
        name: sorted(f"{source['kind']} {names[source['index']]}" for source in entry["sources"])
        + [stop["code"] for stop in entry["stops"]]
        for name, entry in zip(names, columns, strict=True)
    }


@pytest.fixture(scope="module")
def study() -> Iterator[tuple[StudyHarness, StudyMember, StudyMember]]:
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        institute = harness.member(INSTITUTE)
        for member in (north, institute):
            enable_web_ui(NodeDirectory(member.home))
        harness.create_coalition("home", [north], POLICY, RULES)
        harness.create_coalition("study", [north, institute], STUDY_POLICY, NOTHING_PERSONAL)
        write(north, "patients", COLUMNS)
        cleaned = OutputSpec("cleaned", column_notes=[ColumnAnnotationSpec("contact", [], ["email"])])
        copies = [ColumnCopy(f"{NORTH}/cleaned", "contact", "phone", ["personal"], is_whole=False)]
        write(north, [cleaned], ["contact", "DAYS_x", "days", "score", ODD], "patients", column_copies=copies)
        write(north, "released", ["days", ODD], "cleaned", record={"columns_withheld": ["contact"]})
        write(institute, "pooled", ["days"], f"{NORTH}/released")
        yield harness, north, institute


@pytest.fixture
def silent_log() -> None:
    """Leave logging to the harness, whose nodes keep running between tests."""


@pytest.fixture
def north(study) -> StudyMember:
    return study[1]


def test_withheld_column_is_traced_through_rename(north):
    assert trace(north, "released.contact") == {
        "released.contact": ["name cleaned.contact"],
        "cleaned.contact": ["declared patients.email", "detected patients.phone"],
        "patients.email": ["no_inputs"],
        "patients.phone": ["no_inputs"],
    }
    columns = get_explanation(north, "released.CONTACT")["columns"]
    assert [entry["status"] for entry in columns] == ["withheld", "stored", "stored", "stored"]
    assert [entry["classes"] for entry in columns] == [["personal"]] * 4


def test_unclassified_column_is_matched_only_by_name(north):
    assert trace(north, "cleaned.days_x")["cleaned.DAYS_x"] == ["name patients.days"]
    assert trace(north, "cleaned.score") == {"cleaned.score": ["no_source"]}
    assert get_explanation(north, "cleaned.score")["columns"][0]["classes"] == []
    (absent,) = get_explanation(north, "cleaned.email")["columns"]
    assert (absent["status"], absent["classes"]) == ("absent", None)


def test_only_the_writer_follows_a_path_into_its_other_coalition(study):
    _, north, institute = study
    wait_until_truthy(lambda: get_explanation(north, f"{INSTITUTE}/pooled.days").get("columns"))
    assert trace(north, f"{INSTITUTE}/pooled.days")["cleaned.days"] == ["name patients.days"]
    assert trace(institute, "pooled.days") == {
        "pooled.days": ["name released.days"],
        "released.days": ["partner_private"],
    }
    columns = get_explanation(north, f"{NORTH}/released.days")["columns"]
    assert [entry["mask"] and entry["mask"]["label"] for entry in columns] == ["generalized", None, None]


def test_mask_and_drop_are_claimed_only_if_recorded(north):
    checked = {"media_type": build_engine_media_type("duckdb", is_applied=False), "bound_by": "table"}
    for columns, record, is_applied in ((["days"], {}, True), (["days"], checked, False), ([], {}, False)):
        write(north, "rough", columns, record=record)
        assert get_explanation(north, "rough.days")["columns"][0]["mask"]["is_applied"] is is_applied
    write(north, "pooled", ["days"], "patients")
    assert get_explanation(north, "pooled.email")["columns"][0]["status"] == "not_allowed"


def test_records_decide_where_a_name_is_split(north):
    write(north, "v1", ["b.c"])
    write(north, "v1.b", ["d"])
    assert [get_explanation(north, name)["column"] for name in ("v1.b.c", "v1.b.d")] == ["b.c", "d"]
    assert get_explanation(north, f"{NORTH}/v1.b")["what"] == "asset"
    north.step("unwritten")
    assert get_explanation(north, "unwritten.a")["columns"] == []


def test_path_stops_at_version_without_columns(north):
    write(north, "blob", [], "patients")
    write(north, "parsed", ["days"], "blob")
    assert trace(north, "blob.days") == {"blob.days": ["no_columns"]}
    assert trace(north, "parsed.days") == {"parsed.days": ["input_without_columns"]}


def test_output_of_multi_asset_step_has_only_its_own_inputs(north):
    outputs = [OutputSpec("staging", reads=["patients"]), OutputSpec("mart", reads=["staging"])]
    write(north, outputs, ["days"], "patients")
    path = trace(north, "mart.days")
    assert (path["mart.days"], path["staging.days"]) == (["name staging.days"], ["name patients.days"])


def test_partitions_share_an_entry_and_each_limit_is_reported(north, monkeypatch):
    write(north, [OutputSpec("daily", "b.1")], ["days"], "patients")
    write(north, [OutputSpec("daily", "a.2")], ["days"], "daily@b.1")
    latest = get_explanation(north, "daily.days")
    assert (latest["partition"], latest["partitions"], latest["columns"][0]["versions"]) == ("a.2", 2, 2)
    assert trace(north, "daily.days")["daily.days"] == ["name daily.days", "name patients.days"]
    assert trace(north, "daily.days@b.1")["daily.days"] == ["name patients.days"]
    assert get_explanation(north, "daily.days@c")["columns"] == []
    for limit, value in (("EXTRA_VERSIONS_MAX", 0), ("COLUMN_VERSIONS_MAX", 1), ("INPUTS_MAX", 0)):
        with monkeypatch.context() as patch:
            patch.setattr(column_paths, limit, value)
            assert trace(north, "daily.days") == {"daily.days": ["limit"]}
    monkeypatch.setattr(column_paths, "PATH_COLUMNS_MAX", 1)
    assert trace(north, "daily.days") == {"daily.days": ["name daily.days", "limit"]}


def test_later_mask_is_a_warning_until_the_asset_is_rewritten(study):
    harness, north, _ = study
    write(north, "late", ["days"])
    write(north, "later", ["days"], "late")
    harness.change_policy("home", [north], POLICY, RULES + build_asset_rule("late", MASK))
    source = get_explanation(north, "later.days")["columns"][1]
    assert (source["mask"], [warning["code"] for warning in source["warnings"]]) == (None, ["stricter_rules"])
    write(north, "late", ["days"])
    assert get_explanation(north, "late.days")["columns"][0]["mask"]["is_applied"]
    source = get_explanation(north, "later.days")["columns"][1]
    assert (source["generation"], source["mask"], source["warnings"]) == (1, None, [])


def test_missing_record_is_reported_and_fetched_from_partner(study):
    harness, north, institute = study

    def remove_record(member: StudyMember, record_id: str) -> None:
        for coalition in NodeDirectory(member.home).list_coalitions():
            with StorePruner(coalition.store) as store:
                store.remove([row for row, record in store.iter_records() if record.id.hex() == record_id])

    lost = write(north, "lost", ["days"])
    write(north, "orphan", ["days"], "lost")
    released_version = get_explanation(institute, "pooled.days")["columns"][1]["actuation"]
    for member, record_id in ((north, lost), (institute, released_version)):
        member.stop()
        remove_record(member, record_id)
    harness.start(institute)
    offline_trace = trace(institute, "pooled.days")
    harness.start(north)
    for member in (north, institute):
        harness.wait_until_connected(member, "study")
    assert offline_trace == {"pooled.days": ["partner_missing"]}
    assert trace(institute, "pooled.days")["pooled.days"] == ["name released.days"]
    assert trace(north, "orphan.days") == {"orphan.days": ["removed"]}


async def test_why_tab_draws_and_lists_the_path(north, browser_session):
    def browse(page: Page) -> None:
        page.goto(north.reader().create_web_ui_link()["link"])
        page.locator("nav a[aria-current]").wait_for()
        page.locator("nav a", has_text="Why").click()
        page.fill("#why-name", "released.contact")
        page.click("#why-go")
        expect(page.locator(".edge")).to_have_text(["matched by name", "declared", "detected"])
        expect(page.locator(".box .badge")).to_have_text(["withheld"])
        expect(page.locator("#column-path > li").nth(1)).to_contain_text(
            "From phone in patients (item 4): detected"
        )
        page.set_viewport_size({"width": 360, "height": 740})
        page.evaluate(
            "async (names) => { location.hash = (await import('/files/column_path.js')).columnPathOf(...names) }",
            [f"{NORTH}/released", ODD],
        )
        expect(page.locator(".box")).to_have_count(3)
        expect(page.locator(".box").first).to_be_in_viewport()
        assert page.locator("main img").count() == 0
        assert page.evaluate("document.documentElement.scrollWidth") <= 360
        assert find_accessibility_violations(page) == []

    await browser_session.run_in_first_tab(browse)
    assert browser_session.errors == []


def test_filter_list_is_a_source_only_if_the_step_loads_it(tmp_path, monkeypatch):
    def define_readers():
        @dg.asset
        def added(customers: pd.DataFrame) -> pd.DataFrame:
            return customers

        @dg.asset
        def loaded(customers: pd.DataFrame, optouts: pd.DataFrame) -> pd.DataFrame:
            return pd.concat([customers, optouts])

        return added, loaded

    with open_project(tmp_path) as project:
        enable_web_ui(NodeDirectory(project.node.home))
        project.add("optouts", pd.DataFrame({"id": [1]}), metadata={"comity/subject": "id"})
        project.add("customers", pd.DataFrame({"id": [1, 2, 3]}))
        project.add("ordered", pd.DataFrame({"id": [1, 2, 3]}), deps=["optouts"])
        project.extra += [lambda asset=asset: asset for asset in define_readers()]
        entry = 'outgoing\nwithout_listed = { id = "optouts" }'
        project.set_policy(dict.fromkeys(("added", "loaded", "ordered"), entry))
        assert project.run("optouts", "customers").success
        assert project.run("added", "loaded", "ordered").success
        assert trace(project.node, "added.id")["added.id"] == ["name customers.id"]
        assert trace(project.node, "ordered.id") == {"ordered.id": ["no_inputs"]}
        assert trace(project.node, "loaded.id")["loaded.id"] == ["name customers.id", "name optouts.id"]
        # The launch gate submits an intent without knowing what the step loads, and the step resumes that intent.
        submit_step = NodeClient.submit_step

        def submit_like_the_gate_first(client, request, *arguments, **options):
            submit_step(client, replace(request, unloaded=[]), *arguments, **options)
            return submit_step(client, request, *arguments, **options)

        monkeypatch.setattr(NodeClient, "submit_step", submit_like_the_gate_first)
        assert project.run("ordered").success
        assert trace(project.node, "ordered.id") == {"ordered.id": ["no_inputs"]}
        # A partner's node has only the signed records.
        monkeypatch.setattr(column_paths, "load_intent_state", lambda *_: IntentState())
        assert trace(project.node, "added.id")["added.id"] == ["name customers.id"]
