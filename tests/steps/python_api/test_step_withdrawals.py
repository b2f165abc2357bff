"""Tests deleting the files of versions that a withdrawal of consent has made out of date.

Copies for partners are deleted automatically, and the organization's own files only after confirmation.
"""

from __future__ import annotations

import json
import os
import re
from functools import partial
from pathlib import Path

import dagster as dg
import duckdb
import fsspec
import pandas as pd
import pyarrow as pa
import pytest

import comity
import command_line
from comity.dagster_bridge import partner_assets, partner_sensor
from comity.node.client import NodeError
from comity.node.client.governance_schemas import DeletionRequest, ReleaseRequest
from comity.node.clock import SystemClock
from comity.steps.storage.interfaces import AssetPartition
from comity_process import PIPE, ComityProcess
from s3_server import create_bucket, read_all_object_versions, run_s3_server, set_versioning
from script_clinic import read_all_files, run_copy_step, run_source_step
from study_coalitions import (
    INSTITUTE,
    NORTH,
    StudyMember,
    back_up_node,
    build_asset_rule,
    build_policy_toml,
    create_clinic_and_institute,
    restore_node,
    run_study_harness,
    wait_until_truthy,
)

RELEASED = f"{NORTH}/released"
WITHDRAWN_NAME = b"Bo_zq"
RULE = build_asset_rule(
    "released",
    '@mode("restrict") @reason("consent") @obliges("without_listed(column=name, list=people, within_days=0)")',
)
csv_files = partial(comity.Files, "north", format="csv")


@pytest.fixture
def harness(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with run_study_harness() as deployment:
        yield deployment


def withdraw(options: dict, *names: str) -> None:
    table = pd.DataFrame({"name": pd.Series(names, dtype="string")})
    run_source_step(comity.Asset("people", subject="name"), table, **options)


def list_files_with_withdrawn_name(folder: str | Path) -> list[str]:
    return sorted(path for path, data in read_all_files(folder).items() if WITHDRAWN_NAME in data)


def run_and_decline(*arguments: object) -> str:
    """The output of a command whose question a person at a terminal answers with no."""
    keyboard, terminal = os.openpty()
    with os.fdopen(keyboard, "wb", buffering=0) as keys, os.fdopen(terminal) as stdin:
        keys.write(b"n\n")
        process = ComityProcess(
            list(map(str, arguments)), os.environ, stdin=stdin.fileno(), stdout=PIPE, stderr=PIPE
        )
        return process.communicate(timeout=60)[0]


def get_outdated_versions(member: StudyMember, asset: str, *more: str) -> dict[str, tuple]:
    report = member.comity("uses", asset, "--downstream", "--coalition", "study", *more)
    fields = ("versions", "had", "copied", "copies_deleted", "deleted")
    return {entry["asset"]: tuple(map(entry.get, fields)) for entry in report.get("out_of_date", ())}


@pytest.mark.slow
def test_copies_are_deleted_automatically_and_originals_need_confirmation(harness):
    north, institute = create_clinic_and_institute(harness, RULE)
    store = csv_files(exchange="shared", publish=["released"])
    institute_store = comity.Files("institute", format="csv", exchange="shared", publish=["pooled"])
    north_options = {"home": north.home, "store": store}
    institute_options = {"home": institute.home, "store": institute_store}
    sensor = partner_sensor(
        "again", watch=[RELEASED], target=[dg.asset(name="a")(lambda: 1)], home=institute.home
    )
    withdraw(north_options)
    run_source_step("released", **north_options)
    run_source_step("released", **north_options)
    run_copy_step(RELEASED, "pooled", **institute_options)
    cursor = sensor.evaluate_tick(dg.build_sensor_context()).cursor
    with pytest.raises(NodeError, match="must be an out-of-date version written by your organization"):
        north.bridge.record_deletion(
            DeletionRequest(north.get_latest_version("released", "study")["actuation"], "store", 1)
        )

    withdraw(north_options, WITHDRAWN_NAME.decode())
    wait_until_truthy(lambda: institute.bridge.list_out_of_date_versions("exchange"))
    assert store.copy_approved(north.bridge) == institute_store.copy_approved(institute.bridge) == ([], [])
    assert (list_files_with_withdrawn_name("shared"), north.bridge.list_out_of_date_versions("exchange")) == (
        [],
        [],
    )
    assert not sensor.evaluate_tick(dg.build_sensor_context()).run_requests
    assert [asset.key.path[-1] for asset in partner_assets(institute.home, exchange="shared")] == ["released"]
    retained_files = list_files_with_withdrawn_name("north")
    assert len(retained_files) == 3
    listed = north.comity("node", "prune", "--out-of-date", "north")
    assert (listed["removed"], list_files_with_withdrawn_name("north")) == (False, retained_files)
    assert [len(version["files"]) for version in listed["versions"]] == [1, 1]
    Path("empty").mkdir()
    assert north.comity("node", "prune", "--out-of-date", "empty", "--yes")["elsewhere"] == [RELEASED]

    run_source_step("released", **north_options)
    wait_until_truthy(lambda: sensor.evaluate_tick(dg.build_sensor_context(cursor=cursor)).run_requests)
    assert "Deleted 2 files" in north.run_for_output("node", "prune", "--out-of-date", "north", "--yes")
    assert list_files_with_withdrawn_name("north") == ["north/people.csv"]
    assert north.comity("node", "prune", "--out-of-date", "north", "--yes")["versions"] == []
    # The clinic learns of this deletion although it was down.
    north.stop()
    institute.comity("node", "prune", "--out-of-date", "institute", "--yes")
    harness.start(north)
    assert list_files_with_withdrawn_name("institute") == []
    assert run_copy_step(RELEASED, "pooled", **institute_options).versions[0].rows == 2

    holders = [INSTITUTE, NORTH]
    assert get_outdated_versions(north, RELEASED)[RELEASED] == (2, ["*", *holders], 2, 2, 2)
    # The partner knows only of the copy that was there to delete.
    expected = {RELEASED: (2, holders, 1, 1, 2), f"{INSTITUTE}/pooled": (1, ["*", INSTITUTE], 1, 1, 1)}
    wait_until_truthy(lambda: get_outdated_versions(institute, RELEASED) == expected)
    wait_until_truthy(lambda: get_outdated_versions(north, RELEASED).get(f"{INSTITUTE}/pooled", [0])[-1])
    assert "backups, or copies saved by readers" in north.run_for_output("uses", "released", "--downstream")

    north.comity("audit", "--out", "report", "--coalition", "study")
    command_line.run_comity("verify", "report", "--roots", "report/roots.toml", status=0)
    page = re.sub(r"<[^>]+>", " ", Path("report/report.html").read_text())
    assert re.search(rf"{RELEASED} +2 +every member, .* +2 of 2 +2 of 2, according to {NORTH}", page)
    rows = [json.loads(line) for line in Path("report/decisions.jsonl").read_text().splitlines()]
    assert sum(row["outcome"] == "deleted" for row in rows) == 6
    assert list_files_with_withdrawn_name("report") == list_files_with_withdrawn_name(north.home) == []


@pytest.mark.slow
def test_bucket_cleanup_deletes_old_partitions_but_keeps_reused_objects(harness):
    with run_s3_server() as options:
        north = harness.member(NORTH)
        shared = create_bucket(options, "old")
        set_versioning(options, "old")
        harness.create_coalition("home", [north], build_policy_toml({"*/**": "internal"}), RULE)
        store = csv_files(exchange=shared.address, exchange_options=options, publish=["released"])
        north_options = {"home": north.home, "store": store}
        filesystem = fsspec.filesystem("s3", use_listings_cache=False, **options)
        rows = {"same": ["Ada_zq"], "again": ["Ada_zq", "Bo_zq"], "left": ["Bo_zq"]}

        def release(*partitions: str) -> dict[str, list[bytes]]:
            for key in partitions:
                run_source_step(
                    comity.Asset("released", partition=key),
                    pd.DataFrame({"name": rows[key]}),
                    **north_options,
                )
            paths = {
                key: filesystem.glob(f"old/study/*/released/partition={key}.*versions/*") for key in rows
            }
            return {
                key: [WITHDRAWN_NAME in filesystem.cat(path) for path in object_paths]
                for key, object_paths in paths.items()
            }

        withdraw(north_options)
        release(*rows)
        withdraw(north_options, WITHDRAWN_NAME.decode())
        assert release("same", "again") == {"same": [False], "again": [False], "left": [True]}
        store.copy_approved(north.bridge)
        assert release() == {"same": [False], "again": [False], "left": []}
        assert len(filesystem.glob("old/**/*.comity")) == 2
        assert WITHDRAWN_NAME not in b"".join(read_all_object_versions(options, "old"))


def test_pending_release_is_deleted_and_unrecorded_file_is_kept(harness):
    north = harness.member(NORTH)
    release_rule = '[[releases]]\ndata_class = "internal"\nrecipients = ["*"]\napprovals = ["officer"]\n'
    release_rule += "each_version = true\n"
    harness.create_coalition(
        "home",
        [north],
        build_policy_toml({"*/released": "internal", "*/people": "list"}, more=release_rule),
        RULE,
    )
    store = csv_files(exchange="shared", publish=["released"], versions=0)
    north_options = {"home": north.home, "store": store}
    withdraw(north_options)
    run_source_step("released", **north_options)
    assert len(list_files_with_withdrawn_name("north/.results")) == 1
    withdraw(north_options, WITHDRAWN_NAME.decode())
    store.copy_approved(north.bridge)
    assert list_files_with_withdrawn_name("north/.results") == north.reader().list_waiting_intents() == []

    north.comity("audit-mode", "start", "released")
    run_source_step("released", **north_options)
    report = north.comity("node", "prune", "--out-of-date", "north", "--yes", status=1)
    assert "without a record" in report["left"][0]
    assert Path("north/released.csv").exists()


def test_deletion_is_not_recorded_while_recipient_location_is_missing(harness):
    north, _ = create_clinic_and_institute(harness, RULE)
    before = {"format": "csv", "exchange": {INSTITUTE: "theirs"}}
    north_options = {"home": north.home, "store": comity.Files("north", **before, publish=["released"])}
    withdraw(north_options)
    run_source_step("released", **north_options)
    withdraw(north_options, WITHDRAWN_NAME.decode())
    Path("shared").mkdir()
    _, (problem,) = csv_files(exchange="shared").copy_approved(north.bridge)
    assert f"for {INSTITUTE}, because its location is no longer in `exchange`" in problem
    assert (
        len(list_files_with_withdrawn_name("theirs")),
        get_outdated_versions(north, RELEASED)[RELEASED][2:4],
    ) == (1, (1, 0))
    assert comity.Files("north", **before).copy_approved(north.bridge) == ([], [])
    assert (
        list_files_with_withdrawn_name("theirs"),
        get_outdated_versions(north, RELEASED)[RELEASED][2:4],
    ) == ([], (1, 1))


def test_copy_is_deleted_without_record_if_object_versions_may_remain(harness, tmp_path, monkeypatch):
    monkeypatch.setattr(
        "fsspec.url_to_fs", lambda *_, **__: (fsspec.filesystem("file", auto_mkdir=True), tmp_path / "gs")
    )
    north, _ = create_clinic_and_institute(harness, RULE)
    store = csv_files(exchange={INSTITUTE: "gs://made-up", "*": "shared"}, publish=["released"])
    north_options = {"home": north.home, "store": store}
    withdraw(north_options)
    run_source_step("released", **north_options)
    assert len(list_files_with_withdrawn_name("gs")) == len(list_files_with_withdrawn_name("shared")) == 1
    withdraw(north_options, WITHDRAWN_NAME.decode())
    (problem,) = store.copy_approved(north.bridge)[1]
    assert "deletion was not recorded, because gs://made-up may still retain object versions" in problem
    assert (
        read_all_files("gs") | read_all_files("shared"),
        get_outdated_versions(north, RELEASED)[RELEASED][2:4],
    ) == (
        {},
        (1, 0),
    )


def test_only_actual_copies_are_counted_after_restore(harness):
    north, _ = create_clinic_and_institute(harness, RULE)
    store = csv_files(exchange="shared")
    north_options = {"home": north.home, "store": store}
    withdraw(north_options)
    run_source_step("released", **north_options)
    copied = run_source_step("released", **north_options).versions[0].record
    file = back_up_node(north)
    release = ReleaseRequest(copied, INSTITUTE, copying=True)
    lost = north.bridge.check_release(release).record
    (record,) = (
        observation
        for observation in north.list_records("study", "observation")
        if observation.id.hex() == lost
    )
    wait_until_truthy(lambda: SystemClock().now() > record.header.at)
    restore_node(harness, north, file)
    north.comity("node", "restore", "--confirm")
    # The node records the same copy again, and then gets its first record back.
    assert north.bridge.check_release(release).record != lost
    north.reader("study").submit_record(record.to_bytes())
    assert len(north.comity("uses", "released", "--coalition", "study")["copies"]) == 1

    withdraw(north_options, WITHDRAWN_NAME.decode())
    Path("shared").mkdir()
    store = csv_files(exchange={INSTITUTE: "shared"})
    assert "Check that it is mounted" in store.copy_approved(north.bridge)[1][0]
    assert north.bridge.list_out_of_date_versions("exchange")
    Path("shared", NORTH).mkdir()
    assert store.copy_approved(north.bridge) == ([], [])
    assert north.bridge.list_out_of_date_versions("exchange") == []
    assert get_outdated_versions(north, RELEASED)[RELEASED][:4] == (2, [INSTITUTE, NORTH], 1, 1)
    north.comity("audit", "--out", "report", "--coalition", "study")
    page = re.sub(r"<[^>]+>", " ", Path("report/report.html").read_text())
    assert re.search(rf"{RELEASED} +2 .* 1 of 1 +0 of 2", page)


@pytest.mark.slow
def test_database_is_rewritten_before_deletion_is_recorded(harness):
    north = harness.member(NORTH)
    database = Path("own/tables.duckdb")
    harness.create_coalition("study", [north], build_policy_toml({"*/**": "internal"}), RULE)
    north_options = {"home": north.home, "store": comity.DuckDB(database, versions=1, group_readable=True)}
    lists = {"home": north.home, "store": "lists"}
    arguments = ("node", "prune", "--out-of-date", database)
    withdraw(lists)
    # The first version is in a file. The second has no table any more, but its rows are in the database's file.
    run_source_step("released", **lists)
    for _ in range(3):
        run_source_step("released", **north_options)
    for month in ("jan", "feb"):
        run_copy_step("released", comity.Asset("months/naïve", partition=month), **north_options)
    run_source_step("other", pd.DataFrame({"kind": pd.Categorical(["b", "a"])}), **north_options)
    with duckdb.connect(database) as connection:
        connection.execute("CREATE TABLE notes AS SELECT 'mine' AS text")
    withdraw(lists, WITHDRAWN_NAME.decode())
    run_source_step(
        comity.Asset("months/naïve", partition="feb"), pd.DataFrame({"name": ["Ada"]}), **north_options
    )
    wait_until_truthy(lambda: len(north.bridge.list_out_of_date_versions("store")) == 6)

    def count_deleted_versions() -> int:
        return sum(version.is_deleted for version in north.bridge.list_out_of_date_versions("store"))

    listed = north.comity(*arguments)
    assert [len(version["files"]) for version in listed["versions"]] == [1, 1, 0, 1, 1]
    assert (listed["removed"], listed["elsewhere"]) == (False, [RELEASED])
    assert "Delete these tables and notify your partners?" in run_and_decline(
        *arguments, "--home", north.home
    )
    Path("link").hardlink_to(database)
    assert "hard link" in north.run_for_output(*arguments, "--yes", status=1)
    Path("link").unlink()
    # The tables are dropped, and then the new file cannot be made.
    Path(f"{database}.tmp").touch()
    assert "Cannot rewrite" in north.run_for_output(*arguments, "--yes", status=1)
    Path(f"{database}.tmp").unlink()
    assert (list_files_with_withdrawn_name("own"), count_deleted_versions()) == ([str(database)], 0)

    north.comity(*arguments, "--yes")
    assert (list_files_with_withdrawn_name("own"), count_deleted_versions()) == ([], 5)
    assert (list(read_all_files("own")), database.stat().st_mode & 0o777) == ([str(database)], 0o640)
    assert north.comity(*arguments, "--yes")["versions"] == []
    with duckdb.connect(database) as connection:
        assert connection.sql('FROM months."naïve", notes').fetchall() == [("feb", "Ada", "mine")]
        with pytest.raises(duckdb.Error, match="Materialize the asset again"):
            connection.sql("FROM released").fetchall()
    with comity.step(inputs=["other"], outputs=["unused"], **north_options) as step:
        assert list(step.read("other")["kind"].cat.codes) == [1, 0]
    assert run_source_step("released", **north_options).versions[0].rows == 2

    # A killed step has left a table, which may have the rows of a version.
    withdraw(lists, WITHDRAWN_NAME.decode(), "Cy_zq")
    wait_until_truthy(lambda: len(north.bridge.list_out_of_date_versions("store")) == 7)
    storage = north_options["store"].primary_storage
    storage.stage(AssetPartition(("released",), ""), storage.prepare(pa.table({"name": ["Cy_zq"]})))
    assert "staged table" in north.comity(*arguments, "--yes", status=1)["left"][0]
    assert count_deleted_versions() == 5
