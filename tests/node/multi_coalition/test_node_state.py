"""Tests that node-wide state keeps protecting data while the node's first coalition is unavailable."""

import re
import sqlite3
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

import comity
from comity.node.client import MaterializationRequest, NodeError, OutputSpec, StartRequest
from comity.node.client.launch_schemas import LaunchRequest, LaunchStepSpec
from comity.node.client.relation_schemas import RelationsRequest
from comity.node.client.share_client import list_shares
from comity.node.client.step_schemas import DatasetLocation, TableReadRequest
from comity.node.client.stored_data_client import fetch_relations
from comity.node.client.stored_data_schemas import InputEvidence, Protection, Relation, RelationBuild
from comity.node.core import service
from comity.node.core.core import CoalitionCore
from comity.node.maintenance.misplaced_state import MERGE_RULES
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.store import state_rows
from comity.node.store.queries import Store
from comity.protocol.errors import StoreError
from direct_uploads import EXPORT, GOOD, DirectWrite, get_error_code, to_parquet
from organizations import CONTEXT, DIGEST
from shared_study import SharedStudy
from study_coalitions import (
    INSTITUTE,
    NORTH,
    build_policy_toml,
    run_study_harness,
    wait_until_truthy,
)
from web_ui_actions import enable_web_ui
from web_ui_session import WebUiSession

pytestmark = pytest.mark.slow_file

OPEN_ASSETS = ("pooled", "shop_people", "shop_orders", "shop_view", "shop_file", "shop_report")
MASKED = [Protection("replaced", "masked name", "name")]
LOCATION = DatasetLocation("postgres://db:5432", "shop.main.people")
UNAVAILABLE = "governance_missing"


@pytest.fixture
def study():
    """Yield a clinic whose first coalition governs nothing that the tests use."""
    with run_study_harness(expected=("coalition_out", "store_failed")) as harness:
        north = harness.member(NORTH)
        institute = harness.member(INSTITUTE)
        enable_web_ui(NodeDirectory(north.home))
        harness.create_coalition("first", [north], build_policy_toml({"*/one": "one"}))
        policy = build_policy_toml({"*/released": EXPORT} | {f"*/{name}": "open" for name in OPEN_ASSETS})
        harness.create_coalition("study", [north, institute], policy)
        north.comity("share", "released", "--to", INSTITUTE, "--coalition", "study")
        yield SharedStudy(harness, north, institute)


def start(study):
    study.harness.start(study.north)
    study.harness.wait_until_connected(study.north, "study")
    study.harness.wait_until_connected(study.institute, "study")


@contextmanager
def damage(study, name):
    """Run the clinic's node with one of its files damaged, and then restart it with the original file."""
    path = study.north.home / name
    study.north.stop()
    original = path.read_bytes()
    path.write_bytes(b"damaged" * 1_000)
    start(study)
    yield
    study.north.stop()
    path.write_bytes(original)
    start(study)


def share_blocked_file(study):
    """Share a version whose file has columns that its stored table lacks."""
    write = DirectWrite(study.north.bridge).upload(to_parquet(GOOD))
    shared = {"shared_digest": write.fields["digest"], "shared_size": write.fields["size"]}
    assert write.record(columns=["ward"], digest="11" * 32, **shared).not_shared


def list_fetch_errors(study):
    with pytest.raises(comity.StepError) as caught:
        study.read(wait_max_s=0.5)
    return caught.value.codes


def build_model(member, asset, table="people", protections=MASKED, **fields):
    step = member.step(asset)
    started = member.bridge.start_output(StartRequest(step.intent, asset))
    build = RelationBuild(Relation("postgres://db:5432", "shop", "main", table), asset, protections)
    request = MaterializationRequest(step.intent, started.start, asset, "11" * 32, 1, "text/csv", build=build)
    member.bridge.record_materialization(replace(request, bound_by="table", **fields))


def list_protected_tables(member):
    writes = fetch_relations(member.bridge, RelationsRequest(outputs=["shop_renamed"])).writes
    return sorted(write.build.relation.identifier for write in writes)


def rewrite_source_of_view(member):
    step = member.step("shop_people", "shop_view")
    evidence = [InputEvidence("shop_view", "hashed")]
    member.bridge.start_output(StartRequest(step.intent, "shop_people", inputs=evidence))


def check_table_read(member):
    return member.bridge.find_undeclared_assets(TableReadRequest(LOCATION, [], ["shop_other"])).undeclared


def create_state(study):
    share_blocked_file(study)
    build_model(study.north, "shop_people", dataset=LOCATION)
    build_model(study.north, "shop_view", "view", [], view_sources=["shop_people"])


def assert_state_is_enforced(study, tables=("people",)):
    assert list_fetch_errors(study) == ["fetch_refused"]
    assert list_protected_tables(study.north) == list(tables)
    assert get_error_code(rewrite_source_of_view, study.north) == "content_changed"
    assert check_table_read(study.north) == ["shop_people"]
    offline_file = NodeDirectory(study.north.home).protected_relations.read_text()
    assert all(f'"identifier":"{table}"' in offline_file for table in tables)


def test_state_stays_in_use_while_only_the_coalition_file_is_damaged(study, tmp_path):
    create_state(study)
    file = tmp_path / "coalition.toml"
    file.write_bytes(NodeDirectory(study.north.home).coalition.read_bytes())
    with damage(study, "coalition.toml"):
        assert_state_is_enforced(study)
        build_model(study.north, "shop_orders", "orders")
        study.north.comity("coalition", "join", file)
        study.harness.wait_until_connected(study.north, "first")
        assert_state_is_enforced(study, ["orders", "people"])
    assert_state_is_enforced(study, ["orders", "people"])


def test_only_work_that_needs_the_state_is_refused_while_its_store_is_damaged(study):
    north = study.north
    create_state(study)
    offline_file = NodeDirectory(north.home).protected_relations
    before = offline_file.read_bytes()
    with damage(study, "store.sqlite3"):
        assert list_fetch_errors(study) == ["fetch_refused"]
        for request in (list_protected_tables, rewrite_source_of_view, check_table_read):
            assert get_error_code(request, north) == UNAVAILABLE, request
        assert get_error_code(north.step, "released") == UNAVAILABLE
        assert offline_file.read_bytes() == before

        study.release(GOOD, "shop_file")
        with comity.step(
            inputs=["shop_file"], outputs=["shop_report"], **study.build_step_options(north)
        ) as step:
            step.write("shop_report", step.read("shop_file"))
        # A dbt step that was already running can still record its result.
        build_model(north, "shop_orders", "orders")

        steps = [LaunchStepSpec(name, [OutputSpec(name)]) for name in ("one", "shop_file")]
        launch = LaunchRequest(
            "dagster", "run", "job", DIGEST, steps, purpose="study", context=CONTEXT, holds=True
        )
        north.bridge.submit_launch(launch)
        assert north.bridge.list_held_runs() == ["run"]

        with WebUiSession(north.comity("page")["link"]) as session:
            for route in ("overview", "waiting", "decided"):
                session.get(route)
            for name in ("shop_view", "released"):
                for route in ("why", "lineage", "uses"):
                    session.get(route, name=name)
        assert north.comity("why", "shop_view", status=None)["gaps"]
        assert north.comity("why", "released", status=None)["generation"] == 1
        assert list_shares(north.reader("study"))[0].missing
        assert "can't share files" in north.comity("node", "status")["unavailable"]["first"]
        assert "can't share files" in str(north.comity("node", "doctor", status=None))
    assert_state_is_enforced(study, ["orders", "people"])
    assert north.bridge.list_held_runs() == ["run"]


@pytest.mark.parametrize("name", ["coalition.toml", "reach.json"])
def test_state_becomes_unavailable_if_its_store_fails_at_runtime(study, monkeypatch, name):
    monkeypatch.setattr(service, "MAINTAIN_EVERY_S", 0.05)
    north = study.north
    build_model(north, "shop_people")
    failures = []

    def maintain(core):
        if core.identity.member == NORTH and failures:
            raise StoreError(f"{north.home / failures.pop()}: disk I/O error")

    def get_problem():
        try:
            return str(north.reader("study").get_status()["coalitions_out"] or "")
        except NodeError:
            return ""

    monkeypatch.setattr(CoalitionCore, "run_maintenance", maintain)
    if name == "coalition.toml":
        north.stop()
        (north.home / name).write_text("damaged")
        start(study)
    else:
        failures.append(name)
        wait_until_truthy(get_problem)
    assert list_protected_tables(north) == ["people"]
    failures.append("store.sqlite3")
    wait_until_truthy(lambda: "can't share files" in get_problem())
    assert get_error_code(list_protected_tables, north) == UNAVAILABLE


def test_rows_that_an_earlier_release_saved_in_another_store_are_moved(study):
    north = study.north
    main_store, other = (home.store for home in NodeDirectory(north.home).list_coalitions())
    build_model(north, "shop_view", "view", [], view_sources=[])
    build_model(north, "shop_people", protections=[], dataset=replace(LOCATION, name="shop.main.old"))
    north.stop()
    tables = [row.table for row in state_rows.NodeRow.__subclasses__()]
    with closing(sqlite3.connect(main_store)) as connection:
        old_rows = {table: connection.execute(f"SELECT * FROM {table}").fetchall() for table in tables}
    start(study)
    create_state(study)
    north.stop()
    with closing(sqlite3.connect(main_store)) as connection, connection:
        connection.execute("ATTACH ? AS other", [str(other)])
        for table in tables:
            connection.execute(f"INSERT INTO other.{table} SELECT * FROM main.{table}")
            connection.execute(f"DELETE FROM main.{table}")
            for row in old_rows[table]:
                connection.execute(f"INSERT INTO main.{table} VALUES ({','.join('?' * len(row))})", row)
    start(study)
    assert_state_is_enforced(study)
    north.stop()
    with closing(Store(other)) as store:
        assert not any(store.find_all(row) for row in state_rows.NodeRow.__subclasses__())


def test_replacing_the_main_store_removes_no_protection(study):
    north = study.north
    create_state(study)
    north.stop()
    NodeDirectory(north.home).store.unlink()
    start(study)
    assert list_fetch_errors(study) == ["fetch_refused"]
    assert list_protected_tables(north) == ["people"]
    assert b'"people"' in NodeDirectory(north.home).protected_relations.read_bytes()
    DirectWrite(north.bridge).upload(to_parquet(GOOD)).record()
    assert study.read().equals(GOOD)


def test_node_rows_are_accessed_only_through_their_owner():
    assert set(MERGE_RULES) == set(state_rows.NodeRow.__subclasses__())
    names = "|".join(row.__name__ for row in MERGE_RULES)
    direct_access = re.compile(rf"store\.(find|find_all|save|delete)\(\s*({names})\b")
    sources = Path(state_rows.__file__).parents[1].rglob("*.py")
    assert [path.name for path in sources if direct_access.search(path.read_text())] == []
