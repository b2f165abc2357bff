"""Tests that node-wide state keeps protecting data when a coalition or a database fails, and after its migration."""

import re
import stat
import time
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path

import pytest
import trio

import comity
from comity.node.client import MaterializationRequest, NodeError, OutputSpec, StartRequest
from comity.node.client.launch_schemas import LaunchRequest, LaunchStepSpec
from comity.node.client.relation_schemas import RelationsRequest
from comity.node.client.step_schemas import DatasetLocation, TableReadRequest
from comity.node.client.stored_data_client import fetch_relations
from comity.node.client.stored_data_schemas import InputEvidence, Protection, Relation, RelationBuild
from comity.node.core import service
from comity.node.core.core import CoalitionCore
from comity.node.core.node_state import NodeState
from comity.node.maintenance import backup
from comity.node.maintenance.state_migration import copy_node_rows, finish_migration
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.run import read_node_directory, run_node
from comity.node.store import state_rows
from comity.node.store.queries import Store
from comity.node.store.snapshot import write_store_snapshot
from comity.protocol.errors import StoreError
from command_line import run_comity
from direct_uploads import EXPORT, GOOD, DirectWrite, get_error_code, to_parquet
from interrupted_migrations import iter_interrupted_migrations
from older_stores import execute_sql
from organizations import CONTEXT, DIGEST
from shared_study import SharedStudy
from study_coalitions import (
    INSTITUTE,
    NORTH,
    back_up_node,
    build_policy_toml,
    restore_node,
    run_study_harness,
    wait_until_truthy,
)

pytestmark = pytest.mark.slow_file

OPEN_ASSETS = ("pooled", "shop_people", "shop_orders", "shop_view", "shop_file", "shop_report")
MASKED = [Protection("replaced", "masked name", "name")]
LOCATION = DatasetLocation("postgres://db:5432", "shop.main.people")
HANG_S = 30
NODE_TABLES = [row.table for row in state_rows.NodeRow.__subclasses__()]


@pytest.fixture
def study():
    """Yield a clinic whose first coalition governs nothing that the tests use."""
    with run_study_harness(expected=("coalition_out", "store_failed")) as harness:
        north = harness.member(NORTH)
        institute = harness.member(INSTITUTE)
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


def test_state_stays_in_use_while_the_first_store_is_damaged_or_replaced(study):
    north = study.north
    create_state(study)
    with damage(study, "store.sqlite3"):
        assert_state_is_enforced(study)
        build_model(north, "shop_orders", "orders")
        steps = [LaunchStepSpec(name, [OutputSpec(name)]) for name in ("one", "shop_file")]
        launch = LaunchRequest(
            "dagster", "run", "job", DIGEST, steps, purpose="study", context=CONTEXT, holds=True
        )
        north.bridge.submit_launch(launch)
        assert north.bridge.list_held_runs() == ["run"]
    assert north.bridge.list_held_runs() == ["run"]
    north.stop()
    NodeDirectory(north.home).store.unlink()
    start(study)
    assert_state_is_enforced(study, ["orders", "people"])


def test_state_stays_in_use_if_the_first_store_fails_at_runtime(study, monkeypatch):
    monkeypatch.setattr(service, "MAINTAIN_EVERY_S", 0.05)
    north = study.north
    build_model(north, "shop_people")
    failures = [NodeDirectory(north.home).store]

    def maintain(core):
        if core.identity.member == NORTH and failures:
            raise StoreError(f"{failures.pop()}: disk I/O error")

    def get_problem():
        try:
            return north.reader("study").get_status()["coalitions_out"]
        except NodeError:
            return None

    monkeypatch.setattr(CoalitionCore, "run_maintenance", maintain)
    wait_until_truthy(get_problem)
    assert list_protected_tables(north) == ["people"]


def run_node_until_error(member, ready=lambda _: None):
    """Return the error with which a node stops by itself."""

    async def run():
        with trio.fail_after(HANG_S):
            directory = read_node_directory(NodeDirectory(member.home))
            await run_node(directory, stop=trio.Event(), ready=ready)

    with pytest.raises(StoreError) as caught:
        trio.run(run)
    return str(caught.value)


def test_node_stops_if_its_node_wide_database_fails_at_runtime(study, monkeypatch):
    monkeypatch.setattr(service, "MAINTAIN_EVERY_S", 0.05)
    study.north.stop()
    failures = []

    def fail_once(_):
        failures.append(f"{NodeDirectory(study.north.home).node_database}: disk I/O error")

    def maintain(core):
        if core.identity.member == NORTH and failures:
            raise StoreError(failures.pop())

    monkeypatch.setattr(CoalitionCore, "run_maintenance", maintain)
    assert "comity node doctor" in run_node_until_error(study.north, ready=fail_once)


@pytest.mark.parametrize("content", [None, b"", b"damaged" * 1_000], ids=["missing", "empty", "damaged"])
def test_node_refuses_to_start_without_its_state_until_it_is_replaced(study, tmp_path, content):
    north = study.north
    path = NodeDirectory(north.home).node_database
    create_state(study)
    run_comity("node", "replace-state", "--yes", "--home", north.home, status=2)
    north.stop()
    assert "is intact" in run_comity("node", "replace-state", "--yes", "--home", north.home, status=2).errors
    if content is None:
        path.unlink()
    else:
        path.write_bytes(content)

    for _ in range(2):
        assert "comity node replace-state" in run_node_until_error(north)
    report = north.comity("node", "doctor", status=None)
    assert (report["sound"], "comity node replace-state" in str(report)) == (False, True)
    run_comity("node", "backup", tmp_path / "backup", "--home", north.home, status=2)
    assert not (tmp_path / "backup").exists()
    assert "--yes" in run_comity("node", "replace-state", "--home", north.home, status=2).errors

    north.comity("node", "replace-state", "--yes")
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    start(study)
    assert list_fetch_errors(study) == ["fetch_refused"]
    assert list_protected_tables(north) == ["people"]
    assert b'"people"' in NodeDirectory(north.home).protected_relations.read_bytes()
    DirectWrite(north.bridge).upload(to_parquet(GOOD)).record()
    assert study.read().equals(GOOD)


def test_old_copy_of_the_database_counts_as_a_reverted_disk(study, tmp_path):
    north = study.north
    path = NodeDirectory(north.home).node_database
    write_store_snapshot(path, tmp_path / "old")
    create_state(study)
    study.harness.restart(north)
    assert_state_is_enforced(study)

    north.stop()
    path.write_bytes((tmp_path / "old").read_bytes())
    for _ in range(2):
        study.harness.start(north)
        with pytest.raises(NodeError) as raised:
            build_model(north, "shop_orders", "orders")
        assert raised.value.code == "store_set_back"
        north.stop()

    assert north.comity("key", "renew")["set_back"]
    start(study)
    north.comity("node", "restore", "--confirm")
    build_model(north, "shop_orders", "orders")
    assert list_protected_tables(north) == ["orders", "people"]


def test_backup_during_a_write_does_not_count_as_a_reverted_disk(study, monkeypatch):
    def build_before_each_copy(store, target):
        build_model(study.north, "shop_people")
        write_store_snapshot(store, target)

    monkeypatch.setattr(backup, "write_store_snapshot", build_before_each_copy)
    restore_node(study.harness, study.north, back_up_node(study.north))
    build_model(study.north, "shop_orders", "orders")


def test_backup_has_the_state_as_of_its_records(study, monkeypatch):
    north = study.north
    build_model(north, "shop_people", dataset=LOCATION)
    write_snapshot = backup.write_store_snapshot

    def build_after_the_last_copy(store, target):
        write_snapshot(store, target)
        if store == NodeDirectory(north.home).list_coalitions()[-1].store:
            build_model(north, "shop_orders", "orders")

    monkeypatch.setattr(backup, "write_store_snapshot", build_after_the_last_copy)
    file = back_up_node(north)
    assert list_protected_tables(north) == ["orders", "people"]
    restore_node(study.harness, north, file)
    assert (list_protected_tables(north), check_table_read(north)) == (["people"], ["shop_people"])


def test_rows_that_protect_data_are_synced_when_they_are_saved(tmp_path):
    with closing(Store(tmp_path / "store-node.sqlite3")) as database:
        synced = []
        database.on_commit = lambda _: synced.append(database._is_full_sync)
        NodeState(database).save(state_rows.DescriptionRow("asset", 1, b"{}"))
        NodeState(database).save(state_rows.VersionFactsRow("production", "asset", "", 1, b"", 2))
    assert synced[:2] == [False, True]


def read_node_rows(path):
    return {table: execute_sql(path, f"SELECT * FROM {table}") for table in NODE_TABLES}


def spread_state_as_in_0_7(study, newer_store):
    """Stop the node, and put the current rows in one store and outdated rows with the same keys in the other."""
    north = study.north
    home = NodeDirectory(north.home)
    build_model(north, "shop_view", "view", [], view_sources=[])
    outdated = [Protection("replaced", "masked ward", "ward")]
    build_model(north, "shop_people", protections=outdated, dataset=replace(LOCATION, name="shop.main.old"))
    old_rows = read_node_rows(home.node_database)
    # Records have whole seconds, and the later build needs a later time.
    built_at = int(time.time())
    wait_until_truthy(lambda: int(time.time()) > built_at)
    create_state(study)
    north.stop()
    new_rows = read_node_rows(home.node_database)
    home.node_database.unlink()
    for index, coalition in enumerate(home.list_coalitions()):
        execute_sql(coalition.store, "DELETE FROM facts WHERE name = ?", state_rows.MIGRATED_FACT.name)
        execute_sql(coalition.store, "UPDATE facts SET value = '13' WHERE name = 'schema'")
        for table in (
            *("signed_details", "recipients", "attempts", "erasure_notices", "erasure_backlogs"),
            *("untraced_builds", "hook_targets", "audited_classes", "adopted_sources"),
        ):
            execute_sql(coalition.store, f"DROP TABLE {table}")
        for table, rows in (new_rows if index == newer_store else old_rows).items():
            for row in rows:
                execute_sql(coalition.store, f"INSERT INTO {table} VALUES ({','.join('?' * len(row))})", *row)
    return new_rows


@pytest.mark.parametrize("newer_store", [0, 1])
def test_migration_keeps_the_newer_rows_of_either_store_after_a_crash_at_any_commit(
    study, tmp_path, newer_store
):
    new_rows = spread_state_as_in_0_7(study, newer_store)
    old_location = (*new_rows["datasets"][0][1:4], "shop.main.old")
    for home in iter_interrupted_migrations(NodeDirectory(study.north.home), tmp_path):
        rows = read_node_rows(home.node_database)
        assert {row[1:] for row in rows.pop("datasets")} == {new_rows["datasets"][0][1:], old_location}
        for table in ("file_checks", "relations", "version_relations", "version_facts"):
            assert sorted(rows[table]) == sorted(new_rows[table]) != []
        for coalition in home.list_coalitions():
            assert not any(read_node_rows(coalition.store).values())
    start(study)
    assert_state_is_enforced(study)


@pytest.mark.parametrize(
    ("index", "content"),
    [(0, None), (0, b""), (0, b"damaged" * 999), (1, b"damaged" * 999)],
    ids=["missing", "empty", "damaged", "second damaged"],
)
def test_migration_waits_for_a_store_that_it_cannot_read(study, index, content):
    spread_state_as_in_0_7(study, index)
    home = NodeDirectory(study.north.home)
    store = home.list_coalitions()[index].store
    original = store.read_bytes()
    if content is None:
        store.unlink()
    else:
        store.write_bytes(content)
    for _ in range(2):
        assert str(store) in run_node_until_error(study.north)
    assert not home.node_database.exists()
    store.write_bytes(original)
    store.chmod(0o600)
    start(study)
    assert_state_is_enforced(study)


def test_rows_of_a_store_that_is_repaired_after_the_migration_are_copied(study):
    spread_state_as_in_0_7(study, 1)
    home = NodeDirectory(study.north.home)
    store = home.list_coalitions()[1].store
    original = store.read_bytes()
    store.write_bytes(b"damaged" * 1_000)
    study.north.comity("node", "replace-state", "--yes")
    store.write_bytes(original)
    start(study)
    assert_state_is_enforced(study)


def test_rows_that_were_copied_before_a_crash_do_not_replace_later_ones(tmp_path):
    home = NodeDirectory(tmp_path)
    old, new = (state_rows.DatasetRow("production", "asset", "", "file", name) for name in ("old", "new"))
    with closing(Store(home.node_database)) as database, closing(Store(home.store)) as store:
        store.save(old)
        copy_node_rows(database, {home: store})
        database.save(new)
        finish_migration(database, home, store)
        assert (database.find_all(state_rows.DatasetRow), store.find_all(state_rows.DatasetRow)) == (
            [new],
            [],
        )


def test_node_rows_are_accessed_only_through_their_owner():
    names = "|".join(row.__name__ for row in state_rows.NodeRow.__subclasses__())
    direct_access = re.compile(rf"store\.(find|find_all|save|delete)\(\s*({names})\b")
    sources = Path(state_rows.__file__).parents[1].rglob("*.py")
    assert [path.name for path in sources if direct_access.search(path.read_text())] == []
