"""The folder of a clinic that has worked with a release opens with later code, and the work in it goes on.

`study.tar.xz` holds the homes of all members, tables, a backup, bundles and keys; `make_study.py` has made it.
For these tests it is a minute later, whatever the date is: what waits still waits, and no certificate has ended.
"""

from __future__ import annotations

import json
import os
import re
import runpy
import shutil
import sqlite3
import subprocess
import sys
import tarfile
import time
from collections.abc import AsyncGenerator, Iterator
from contextlib import asynccontextmanager, chdir, closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import pandas as pd
import pytest
import structlog
import trio

from agents import CredentialHolder
from comity import step
from comity.node.client import NodeError, OutputSpec, StepRequest
from comity.node.client.relation_schemas import RelationsRequest
from comity.node.client.stored_data_client import fetch_relations
from comity.node.client.subject_client import fetch_list_losses
from comity.node.clock import SystemClock
from comity.node.core.node_state import NodeState
from comity.node.core.own_log import list_control_records
from comity.node.maintenance.backup import unpack_backup
from comity.node.maintenance.node_database import open_node_database
from comity.node.node_dir.config import read_config
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.startup import build_core, read_node_directory
from comity.node.store.queries import Store
from comity.node.store.state_rows import NodeRow
from comity.node.store.tables import SCHEMA_VERSION
from comity.protocol.errors import ComityError, StoreError
from comity.protocol.exchange.sealing import MAGIC
from comity.steps.dbt.offline_relations import look_up_relations
from command_line import run_comity
from in_process_nodes import create_short_temp_dir, run_connected_nodes
from interrupted_migrations import iter_interrupted_migrations
from older_stores import execute_sql, find_non_feed_cursor_rows
from organizations import DIGEST
from released_pipeline import Pipeline, post
from study_coalitions import StudyMember, run_study_harness, wait_until_truthy
from waiting import PollTimer
from web_ui_actions import enable_web_ui
from web_ui_session import WebUiSession
from workload_issuer import run_workload_issuer

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
]
FIRST = "b058463"
SECOND = "9728908"
THIRD = "19b90f8f"
FOURTH = "d07f2370"
FIFTH = "8a8ae316"
SIXTH = "ff3d8104"
SEVENTH = "a5fcb494"
EIGHTH = "50a9b657"
NINTH = "fd322400"
RELEASES = (FIRST, SECOND, THIRD, FOURTH, FIFTH, SIXTH, SEVENTH, EIGHTH, NINTH)
MONTHS = ("2026-10", "2026-11")
MINUTE = 60
CENTURY = 100 * 365 * 24 * 60 * MINUTE


@dataclass
class Study:
    """A copy of the folder, in which commands are typed.

    Attributes:
        release: the folder of the release.
        manifest: what `make_study.py` has written down: when that was, ids, steps, and what commands said.
    """

    folder: Path
    release: Path
    manifest: dict[str, Any]

    def comity(self, command: str, home: str = "clinic") -> Any:
        command = re.sub("^observe ", "audit-mode ", command)
        home_option = () if command.startswith("verify ") else ("--home", home)
        arguments = command.format(**self.manifest["ids"]).split()
        # The study's only lookup is incomplete, because an agent has queried the table that it is about.
        status = 1 if arguments[:2] == ["why", "--subject"] else 0
        return run_comity(*arguments, *home_option, "--json", status=status).json

    def pipeline(self, home: str = "clinic", **variables: str) -> Pipeline:
        """The definitions of the clinic, or of its partner."""
        credential = self.manifest["ids"].get("automation", "") if home == "clinic" else ""
        return Pipeline(
            self.release / "definitions.py", self.folder, home, CREDENTIAL=credential, **variables
        )

    def read(self, home: str = "clinic") -> dict[str, Any]:
        """All tables, as their IO managers give them to a step."""
        pipeline = self.pipeline(home)
        assert pipeline.run("trend" if home == "institute" else "overview").success
        tables: dict[str, Any] = pipeline.names["READ"]
        return tables

    @asynccontextmanager
    async def running(self, *names: str) -> AsyncGenerator[None]:
        """The nodes of these homes."""
        node_dirs = {f"{name}.example": NodeDirectory(self.folder / name) for name in names}
        async with run_connected_nodes(node_dirs):
            yield


@pytest.fixture(params=[FIRST])
def study(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> Iterator[Study]:
    release = Path(__file__).parent / request.param
    with create_short_temp_dir() as folder:
        with tarfile.open(release / "study.tar.xz") as archive:
            archive.extractall(folder, filter="fully_trusted")  # noqa: S202  the archive is our own
        for store in folder.glob("*/store*.sqlite3"):
            adopt_store_file(store)
        manifest = json.loads((folder / "made.json").read_text())
        monkeypatch.chdir(folder)
        set_clock(monkeypatch, manifest["at"] + MINUTE)
        # Nodes log in this process: not into the output of the commands.
        structlog.configure(
            processors=[structlog.processors.format_exc_info, structlog.processors.KeyValueRenderer()],
            logger_factory=structlog.ReturnLoggerFactory(),
        )
        yield Study(folder, release, manifest)
        structlog.reset_defaults()


def adopt_store_file(store: Path) -> None:
    """Have a store take this file for its own: a node takes up nothing from before in a copy."""
    with closing(sqlite3.connect(store)) as connection, connection:
        opened_marker = f"{store.stat().st_ino} closed"
        connection.execute("UPDATE facts SET value = ? WHERE name = 'opened'", (opened_marker,))


def set_clock(monkeypatch: pytest.MonkeyPatch, now: int) -> None:
    """Have this process take another time for the present."""
    clock = time.time_ns
    offset_ns = now * 10**9 - clock()
    monkeypatch.setattr(time, "time_ns", lambda: clock() + offset_ns)
    monkeypatch.setattr(time, "time", lambda: (clock() + offset_ns) / 10**9)


ORIGINAL_DIR = "/tmp/clinic/"  # noqa: S108  where `make_study.py` worked; paths here are relative
SENTENCES = {"advice", "deed", "how", "meaning", "message"}
"""Fields for people. Their words may change."""
SENTENCE_PATHS = re.compile(
    r"(\.tolerance|\.rules\[\]\.(needs|obliges)\[\]|\.codes\.\w+\[\]\.who|\.evidence\[\]\.lines\[\]\.text"
    r"|\.targets\[\]\.(restrictions|adopted)|\.observations\[\]\.command)$"
)
"""Human-readable strings whose keys hold machine-readable values elsewhere. Only their wording may change."""
FULLER = {"refused", "reworded", "notes"}
"""Lists that have gained entries: copies that partners do not get yet, and remarks on a report of an earlier form."""


def iter_missing_output(before: Any, now: Any, where: str = "") -> Iterator[str]:
    """What a command said and does not say any more. It may say more."""
    if isinstance(before, dict) and isinstance(now, dict):
        for key, value in before.items():
            if key in now and key in SENTENCES:
                assert isinstance(now[key], str)
            elif key in now and not (key in FULLER and value == []):
                yield from iter_missing_output(value, now[key], f"{where}.{key}")
            # The manual never showed `log.headline`, which was a copy of the top-level field.
            elif key not in now and f"{where}.{key}" != ".log.headline":
                yield f"{where}.{key} is gone"
    elif isinstance(before, list) and isinstance(now, list) and len(before) == len(now):
        for pair in zip(before, now, strict=True):
            yield from iter_missing_output(*pair, f"{where}[]")
    elif isinstance(before, str) and before and isinstance(now, str) and now and SENTENCE_PATHS.search(where):
        # `comity verify` joins all of a version's restrictions into one string.
        if where.endswith(".restrictions") and before.count("; ") != now.count("; "):
            yield f"{where}: the number of restrictions changed from {before!r} to {now!r}"
    elif before not in (now, f"{ORIGINAL_DIR}{now}") and where != ".now":
        yield f"{where}: {before!r} became {now!r}"


async def test_the_work_goes_on(study: Study) -> None:
    def run_user_actions() -> None:
        assert_outputs_unchanged(study)
        read_tables(study)
        resume_deferred_steps(study)
        make_next_versions(study)

    for home in ("clinic", "institute"):
        assert study.comity("node doctor", home)["sound"]
    async with study.running("clinic", "institute"):
        await trio.to_thread.run_sync(run_user_actions)


@pytest.mark.parametrize("study", [FIRST, SECOND, THIRD], indirect=True)
def test_stores_are_read_as_they_are_and_upgraded_by_opening(study: Study) -> None:
    stores = list(study.folder.glob("clinic/**/store*.sqlite3"))
    schema = "SELECT value FROM facts WHERE name = 'schema'"
    assert study.comity("node doctor")["sound"]
    study.comity("node backup second.backup")
    coalition = study.comity("coalition list")[0]["name"]
    study.comity(f"audit --coalition {coalition} --out second-report")
    assert [(str(SCHEMA_VERSION),)] not in [execute_sql(store, schema) for store in stores]
    for store in stores:
        records = execute_sql(store, "SELECT * FROM records")
        Store(store).close()
        assert (execute_sql(store, schema), find_non_feed_cursor_rows(store)) == (
            [(str(SCHEMA_VERSION),)],
            [],
        )
        assert execute_sql(store, "SELECT * FROM records") == records
        intents = execute_sql(store, "SELECT row FROM records WHERE kind = 'intent' ORDER BY row")
        assert execute_sql(store, "SELECT DISTINCT row FROM outputs ORDER BY row") == intents != []
        versions = "SELECT id FROM versions JOIN records USING (row)"
        assert execute_sql(store, f"SELECT actuation FROM heads EXCEPT {versions}") == []


@pytest.mark.parametrize("study", [FIRST, SECOND, THIRD], indirect=True)
def test_a_store_begins_its_log_with_its_records_also_after_an_interruption(study: Study) -> None:
    home = NodeDirectory(study.folder / "clinic")
    own_ids = [
        record_id
        for (record_id,) in execute_sql(
            home.store, "SELECT id FROM records WHERE own_index IS NOT NULL ORDER BY row"
        )
    ]
    Store(home.store).close()
    execute_sql(
        home.store, "CREATE TRIGGER full BEFORE INSERT ON leaves BEGIN SELECT raise(ABORT, 'no space'); END"
    )
    with closing(Store(home.store)) as store, pytest.raises(StoreError, match="no space"):
        build_core(read_node_directory(home), store, SystemClock())
    execute_sql(home.store, "DROP TRIGGER full")
    for _ in range(2):
        with closing(Store(home.store)) as store:
            core = build_core(read_node_directory(home), store, SystemClock())
            core.log.sign_checkpoint()
            (begins,) = list_control_records(store, "log_begins")
            assert (begins.parameters["cause"], core.is_disk_reverted) == ("upgrade", False)
            assert core.log.get_latest_checkpoint().size == store.count_leaves()
            assert [leaf for leaf in store.read_leaves(0, core.log.size) if leaf in own_ids] == own_ids != []


@pytest.mark.parametrize("study", RELEASES, indirect=True)
def test_node_wide_rows_move_to_their_own_database_also_after_a_crash(study: Study, tmp_path: Path) -> None:
    homes = [NodeDirectory(config.parent) for config in sorted(study.folder.glob("*/node.toml"))]
    homes = [home for home in homes if home.store.exists()]
    assert homes
    for home in homes:
        stores = [coalition.store for coalition in home.list_coalitions()]
        expected = collect_node_rows(stores, tmp_path / "upgraded.sqlite3")
        assert expected or study.release.name not in (EIGHTH, NINTH) or home.path.name == "institute"
        for migrated in iter_interrupted_migrations(home, tmp_path):
            stores = [coalition.store for coalition in migrated.list_coalitions()]
            # 0.8.0, the last release that would ignore the new database, opens schemas up to 13.
            for store in stores:
                assert int(execute_sql(store, "SELECT value FROM facts WHERE name = 'schema'")[0][0]) > 13
            assert collect_node_rows([migrated.node_database], tmp_path / "upgraded.sqlite3") == expected
            assert not collect_node_rows(stores, tmp_path / "upgraded.sqlite3")


@pytest.mark.parametrize("study", [each for each in RELEASES if each not in (FIFTH, SIXTH)], indirect=True)
def test_node_wide_rows_of_a_backup_are_migrated_after_its_restore(study: Study, tmp_path: Path) -> None:
    """The folders of the fifth and sixth releases have no backup."""
    backup = min(study.folder.glob("*.backup"))
    home = NodeDirectory(study.folder / "restored")
    home.create()
    unpack_backup(backup, home)
    stores = [coalition.store for coalition in home.list_coalitions()]
    expected = collect_node_rows(stores, tmp_path / "upgraded.sqlite3")
    with closing(open_node_database(Store, home, read_config(home.config).store)) as database:
        assert not NodeState(database).was_lost
    assert collect_node_rows([home.node_database], tmp_path / "upgraded.sqlite3") == expected


def collect_node_rows(stores: list[Path], copy: Path) -> set[object]:
    """Return the node-wide rows and held runs of closed stores, without upgrading the stores themselves."""
    rows = set[object]()
    for path in stores:
        shutil.copy(path, copy)
        with closing(Store(copy)) as store:
            rows.update(store.list_runs())
            for row_type in NodeRow.__subclasses__():
                rows.update(store.find_all(row_type))
    return rows


def assert_outputs_unchanged(study: Study) -> None:
    """Commands say what they said."""
    changes = [
        f"{command}: {change}"
        for command, recorded_output in study.manifest["said"].items()
        for change in iter_missing_output(recorded_output, study.comity(command))
    ]
    if study.release.name != NINTH:
        # Fields that only earlier releases printed may go. The values of the remaining fields come from stored data.
        changes = [change for change in changes if not change.endswith(" is gone")]
    assert not changes, "\n".join(changes)
    assert study.comity("node doctor")["sound"]


def read_tables(study: Study) -> None:
    """Each has the values that were written. Those of the preview are elsewhere."""
    read = study.read()
    patients = read["patients"]
    pd.testing.assert_frame_equal(patients, study.pipeline().names["register"](3))
    pd.testing.assert_frame_equal(read["released"], patients[["time", "status"]])
    grouped = patients.groupby("inst", as_index=False).agg(longest=("time", "max"), weight=("weight", "mean"))
    pd.testing.assert_frame_equal(read["by_institution"], grouped)
    for month in MONTHS:
        visits = pd.DataFrame({"month": [month] * 2, "visits": [2, 12], "note": ['first; "one"', "é"]})
        pd.testing.assert_frame_equal(read["visits"][month], visits)
        pd.testing.assert_frame_equal(read["monthly"][month], visits[["month", "visits"]])
    assert list(read["forecast"]["visits"]) == [30]
    assert study.read("institute")["enrolment"].to_dict("list") == {"patients": [6], "longest": [1022]}


def make_next_versions(study: Study) -> None:
    clinic = study.pipeline(FOLLOW_UP="1000")
    assert clinic.run("patients", "released", "by_institution").success
    assert clinic.run("visits", "monthly", partition=MONTHS[0]).success
    assert study.pipeline("institute").run("enrolment").success
    read = study.read()
    pd.testing.assert_frame_equal(read["patients"], clinic.names["register"](1000))
    assert read["by_institution"]["longest"].max() == 1306
    assert [read["monthly"][month]["visits"].max() for month in MONTHS] == [1000, 12]
    # The partner has read what the clinic has published now.
    assert study.read("institute")["enrolment"].to_dict("list") == {"patients": [6], "longest": [1306]}
    (version, *_) = study.comity("lineage show patients")["actuations"]
    assert version["generation"] == 4


def resume_deferred_steps(study: Study) -> None:
    """What waited for an approval, and for a member, is permitted under the same intent."""
    ids = study.manifest["ids"]
    steps = study.manifest["steps"]
    officer = "--key officer.pem --credential {officer} --passphrase-file passphrase --yes"
    study.comity("approve {deferred} " + officer)
    for name, intent in (("letters/second", ids["deferred"]), ("held", ids["held"])):
        response = post(study.folder / "clinic", "/v1/steps", steps[name] | {"wait_s": 20.0, "unloaded": []})
        assert (response["intent"], response["outcome"]) == (intent, "execute")


@pytest.mark.parametrize("study", [SECOND], indirect=True)
async def test_a_coalition_with_ballots_goes_on(study: Study) -> None:
    """With stores of the project, rows that are withheld, copies that were approved, and a proposal that waits."""
    names = ("clinic", "institute", "north", "south")

    def read(costs: list[int], home: str = "clinic", asset: str = "overview") -> dict[str, Any]:
        pipeline = study.pipeline(home)
        assert pipeline.run(asset).success
        values: dict[str, Any] = pipeline.names["READ"]
        grouped = values["copy" if home == "institute" else "grouped"]
        # The sixth row is a group of its own.
        assert grouped["costs"].tolist() == costs
        return values

    def run_user_actions() -> None:
        assert_outputs_unchanged(study)
        values = read([20, 40, 60, 80, 100])
        assert values["before"]["costs"].tolist() == [10, 20, 30, 40, 50, 60]
        assert values["sizes"]["Süd 2"]["code"].tolist() == ["01067", "NA", ""]
        assert values["sizes"]["Nord"]["size"][2] == 9_007_199_254_740_993
        assert values["arrow"].column("n").to_pylist() == [2, None]
        (proposal,) = study.comity("coalition proposals", "north")
        for home in ("north", "south"):
            (file,) = (study.folder / home / "proposals").glob("*.toml")
            study.comity(f"coalition sign {file} --yes", home)
        wait = PollTimer(30)
        while study.comity("coalition show")["epoch"] != proposal["epoch"]:
            wait.pause()
        assert study.pipeline(FOLLOW_UP="3").run("costs", "grouped").success
        read([30, 60, 90, 120, 150], "institute", "pooled")

    async with study.running(*names):
        await trio.to_thread.run_sync(run_user_actions)
    run_comity(
        "node", "restore", "clinic.backup", "restored", "--organization-key", "clinic/keys/organization.pem"
    )
    assert study.comity("node doctor", "restored")["sound"]


@pytest.mark.parametrize("study", [THIRD], indirect=True)
def test_a_home_with_two_coalitions_goes_on(study: Study) -> None:
    """With pseudonyms of an own and a shared key, a list, indexes of subjects, an agent, and reports."""

    def read(pipeline: Pipeline) -> dict[str, Any]:
        assert pipeline.run("overview").success
        return {name: table.to_dict("list") for name, table in pipeline.names["READ"].items()}

    with run_study_harness() as harness:
        member = StudyMember("clinic.example", study.folder / "clinic")
        harness.start(member)
        harness.start(StudyMember("institute.example", study.folder / "institute"))
        study.comity("node status --until all --coalition study")
        assert_outputs_unchanged(study)
        lookup = study.comity("why --subject Ab-12 patients --coalition clinic.example")
        assert [(gap["channel"], gap["is_personal"]) for gap in lookup["not_searched"]] == [("agent", True)]
        assert (lookup["unchecked"], lookup["unknown_periods"]) == ([], [])
        tables = study.manifest["tables"]
        assert read(study.pipeline()) == tables
        # New versions have the pseudonyms of the old ones.
        clinic = study.pipeline(WITHDRAWN="Ab-12 Ab-13")
        assert clinic.run("withdrawals", "cohort", "released").success
        first = {column: values[:1] for column, values in tables["cohort"].items()}
        assert read(clinic) == {"cohort": first, "released": tables["released"]}
        partner = study.pipeline("institute")
        assert partner.run("pooled").success
        assert partner.names["READ"]["copy"].to_dict("list") == tables["released"]
        assert CredentialHolder(member, "a1", study.folder / "agent.pem").query_rows(
            "SELECT sum(days) FROM patients"
        ) == [(971,)]
        assert len(study.comity("agent show a1")["calls"]) == 3
    run_comity(
        "node", "restore", "clinic.backup", "restored", "--organization-key", "clinic/keys/organization.pem"
    )
    assert len(study.comity("coalition list", "restored")) == 2


@pytest.mark.parametrize("study", [FOURTH], indirect=True)
def test_logs_sealed_versions_waiting_results_and_vouchers_go_on(study: Study) -> None:
    program = runpy.run_path(str(study.release / "program.py"))
    tables = study.manifest["tables"]
    clinic, institute, ministry = (study.folder / name for name in ("clinic", "institute", "ministry"))
    derive = program["derive"]
    with run_study_harness() as harness:
        for home in (clinic, institute, ministry):
            harness.start(StudyMember(f"{home.name}.example", home))
        for coalition in ("study", "alliance"):
            study.comity(f"node status --until all --coalition {coalition}")
        assert_outputs_unchanged(study)

        # The writer and its partner read the sealed version.
        assert Path("copies/clinic.example/released.parquet").read_bytes().startswith(MAGIC)
        assert derive(clinic, "pooled", "released") == tables["patients"]
        assert derive(institute, "pooled", "clinic.example/released") == tables["patients"]

        # The result waits until the officer has approved it.
        files = program["store"](clinic)
        bridge = StudyMember("clinic.example", clinic).bridge
        assert files.copy_approved(bridge) == ([], [])
        officer = "counts --key officer.pem --credential {officer}"
        parts = study.comity(f"release show {officer}")["parts"]
        assert [["north", "17"], ["south", "23"]] in [part["rows"] for part in parts]
        study.comity(f"release approve {officer} --yes")
        assert files.copy_approved(bridge) == (["counts"], [])
        assert derive(institute, "totals", "clinic.example/counts") == tables["counts"]

        # The alliance demands a voucher, and has only that of the release.
        assert derive(ministry, "national", "clinic.example/regional") == tables["enrolment"]
        assert len(StudyMember("ministry.example", ministry).list_records("alliance", "voucher")) == 1
        study.comity("lineage export national --out national.bundle", "ministry")
        verified = study.comity("verify national.bundle --roots alliance-roots.toml")
        assert (verified["level"], len(verified["vouched"][0]["signers"])) == ("re-judged", 2)

        # The logs continue those of the release, and the partners cosign them.
        for name in ("study", "alliance"):
            study.comity(f"audit --coalition {name} --out later-{name}")
            verified = study.comity(f"verify later-{name} --after {name}-report --roots {name}-roots.toml")
            assert (verified["continues"], verified["enforced"], verified["log"]["unwitnessed"]) == (
                True,
                True,
                0,
            )
            assert len(verified["log"]["logs"]) == 1
    run_comity(
        "node", "restore", "clinic.backup", "restored", "--organization-key", "clinic/keys/organization.pem"
    )
    assert study.comity("key unseal clinic-own --backup clinic.backup", "restored")["changed"]
    assert pd.read_parquet("clinic-own/patients.parquet").to_dict("list") == tables["patients"]


@pytest.mark.parametrize("study", [FIFTH], indirect=True)
@pytest.mark.parametrize("home", ["clinic", "practice"])
def test_rule_lines_and_proposed_rules_write_what_they_wrote(
    study: Study, home: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The clinic has added lines to the rules that `comity init` has proposed, and the practice has not.

    Both nodes stop a step if the project's `policy.toml` no longer compiles to the policy in force.
    """
    project = study.folder / f"{home}-project"
    tables = study.manifest["tables"][home]
    member = StudyMember(f"{home}.example", study.folder / home)
    monkeypatch.chdir(project)
    # The PII scan now covers open exports too. This setting is never published, so the policy stays in force.
    policy = project / "comity/policy.toml"
    policy.write_text(f'harmless = ["ward@example.org"]\n{policy.read_text()}')

    def export(*assets: str, **variables: str) -> dict[str, Any]:
        pipeline = Pipeline(project / "definitions.py", study.folder, home, **variables)
        assert pipeline.run(*assets, *tables).success
        return {name: pd.read_parquet(f"tables/{name}.parquet").to_dict("list") for name in tables}

    with run_study_harness() as harness:
        harness.start(member)
        # The inputs are the versions of the release.
        assert export() == tables
        assert member.get_latest_version("partner_export")["generation"] == 2
        if home == "clinic":
            first = {column: values[:1] for column, values in tables["partner_export"].items()}
            assert export("withdrawals", "patients", WITHDRAWN="p2 p3") == tables | {"partner_export": first}


def move_offered_files(folder: Path) -> None:
    """An offer names its file by an absolute path, which is another one in this copy."""
    for file in folder.glob("*/pooling/*.offer"):
        offer = msgspec.msgpack.decode(file.read_bytes())
        offer["file"] = str(folder / offer["file"].removeprefix(ORIGINAL_DIR))
        file.write_bytes(msgspec.msgpack.encode(offer))


@pytest.mark.parametrize("study", [FIFTH], indirect=True)
def test_offers_withhold_what_their_memory_withheld(study: Study) -> None:
    (total, first), (subgroup, second) = study.manifest["answers"].items()
    assert [[row["exact"] for row in response["rows"]] for response in (first, second)] == [
        [True, True],
        [False, True],
    ]
    move_offered_files(study.folder)
    members = [
        StudyMember(f"{name}.example", study.folder / name) for name in ("clinic", "practice", "institute")
    ]
    with run_study_harness() as harness:
        for member in members:
            harness.start(member)
        for member in members:
            harness.wait_until_connected(member, "study")
        assert_outputs_unchanged(study)

        def run_query(sql: str, *options: str) -> Any:
            """The rows with the columns that the release had."""
            rows = members[-1].comity("pool", sql, "--wait", 30, *options)["rows"]
            return [{name: row[name] for name in row if not name.endswith("_sites")} for row in rows]

        # This question is new, and has the rows of the second. An empty memory would let all figures go, and a lost
        # memory only ranges.
        assert run_query(subgroup.replace("age < 90", "age < 80"), "--proof", "later.proof") == second["rows"]
        assert (run_query(subgroup), run_query(total)) == (second["rows"], first["rows"])
        assert study.comity("verify later.proof --roots study-roots.toml")["level"] == "re-judged"

        study.comity("audit --coalition study --after short-report --out later-report")
        verified = study.comity("verify later-report --after short-report --roots study-roots.toml")
        assert (verified["continues"], verified["enforced"], verified["gap"]) == (True, True, None)


@pytest.mark.parametrize("study", [SIXTH], indirect=True)
def test_shares_closed_exports_data_cuts_and_renewals_survive_the_upgrade(study: Study) -> None:
    assert json.loads(Path("study-report/statement.json").read_text())["v"] == 6
    move_offered_files(study.folder)
    members = [
        StudyMember(f"{name}.example", study.folder / name) for name in ("clinic", "practice", "institute")
    ]
    with run_study_harness() as harness:
        for member in members:
            harness.start(member)
        for member in members:
            harness.wait_until_connected(member, "study")
        assert_outputs_unchanged(study)
        check_shares(study)
        check_closed_exports(study)
        check_data_cuts(study, requester=members[-1])

        study.comity("audit --coalition study --after study-report --out later-report")
        verified = study.comity("verify later-report --after study-report --roots study-roots.toml")
        assert (verified["continues"], verified["enforced"], verified["gap"]) == (True, True, None)
        check_renewed_credential(study)


def check_shares(study: Study) -> None:
    """Fetch the versions that 0.5.0 stored. `--to` still excludes the practice from one share."""
    fetched = study.manifest["tables"]["fetched"]
    institute = study.pipeline("institute")
    assert institute.run("survival", "all_days").success
    assert institute.names["READ"] == fetched
    # The practice first received one of these partitions with the institute's vote request.
    practice = study.pipeline("practice")
    assert practice.run("all_days").success
    assert practice.names["READ"] == {"all_days": fetched["all_days"]}

    asset = "clinic.example/partner_export"
    home = study.folder / "practice"
    with (
        pytest.raises(ComityError, match="share"),
        step(inputs=[asset], outputs=["survival"], home=home, store="practice-tables") as excluded,
    ):
        excluded.read(asset)


def check_closed_exports(study: Study) -> None:
    """Add a column upstream. Neither the local export nor the share gains it."""
    tables = study.manifest["tables"]
    project = study.folder / "project"
    with chdir(project):
        clinic = Pipeline(project / "definitions.py", study.folder, EXTRA_COLUMN="diagnosis")
        assert clinic.run("patients", "registry_export", "partner_export").success
    assert "diagnosis" in pd.read_parquet("clinic-tables/patients.parquet")
    assert pd.read_parquet("clinic-tables/registry_export.parquet").to_dict("list") == tables["export"]
    lineage = "lineage show clinic.example/partner_export"
    wait_until_truthy(lambda: study.comity(lineage, "institute")["actuations"][0]["generation"] == 2)
    institute = study.pipeline("institute")
    assert institute.run("survival").success
    assert institute.names["READ"]["survival"] == tables["fetched"]["survival"]


def check_data_cuts(study: Study, requester: StudyMember) -> None:
    """Each site's file has 100 patients, of whom 80 are in the cut."""
    (row,) = requester.comity("pool", "SELECT count(*) AS visits FROM visits", "--wait", 30)["rows"]
    assert (row["visits"], row["exact"]) == (160, True)
    table_one = ("--describe", "visits", "--by", "sex", "--columns", "ward,days")
    requester.comity("pool", *table_one, "--wait", 30, "--proof", "later.proof")
    before = study.manifest["said"]["verify table-one.proof --roots study-roots.toml"]
    after = study.comity("verify later.proof --roots study-roots.toml")
    assert (after["cuts"], after["pooled"]["rows"]) == (before["cuts"], before["pooled"]["rows"])


def check_renewed_credential(study: Study) -> None:
    """Revoking the renewal also revokes the original, because the two are still linked."""

    def list_statuses() -> dict[str, str]:
        rows = study.comity("credential list --coalition study --member clinic.example")
        return {row["credential"]: row["state"] for row in rows}

    original = study.manifest["ids"]["original_credential"]
    (renewal,) = list_statuses().keys() - {original}
    study.comity(f"credential revoke {renewal} --coalition study")
    assert list_statuses() == {original: "revoked", renewal: "revoked"}


@pytest.mark.parametrize("study", [SEVENTH], indirect=True)
def test_adopted_tables_opt_outs_and_trusted_workloads_survive_the_upgrade(study: Study) -> None:
    assert json.loads(Path("study-report/statement.json").read_text())["v"] == 7
    members = [StudyMember(f"{name}.example", study.folder / name) for name in ("clinic", "institute")]
    with run_study_harness() as harness, run_workload_issuer() as issuer:
        move_workload_issuer(study, issuer.url)
        for member in members:
            harness.start(member)
        for member in members:
            harness.wait_until_connected(member, "study")
        assert_outputs_unchanged(study)
        institute = study.pipeline("institute")
        assert institute.run("survival").success
        assert institute.names["READ"] == study.manifest["tables"]["fetched"]
        check_adopted_tables(study)
        check_opt_outs(study)
        check_trusted_workload(study, members[0])

        study.comity("audit --coalition study --after study-report --out later-report")
        verified = study.comity("verify later-report --after study-report --roots study-roots.toml")
        assert (verified["continues"], verified["enforced"], verified["gap"]) == (True, True, None)
    run_comity(
        "node", "restore", "clinic.backup", "restored", "--organization-key", "clinic/keys/organization.pem"
    )
    assert len(study.comity("coalition list", "restored")) == 2


def move_workload_issuer(study: Study, url: str) -> None:
    """Point the trusted workload at a running issuer, because the doctor fetches the issuer's keys."""
    (workload,) = study.manifest["said"]["worker list"]
    issuer = workload["trust"]["issuer"]
    file = study.folder / "clinic/workers/prod.json"
    file.write_text(file.read_text().replace(issuer["url"], url))
    issuer["url"] = url


def run_clinic_project(study: Study, *assets: str, **variables: str) -> dict[str, Any]:
    """Materialize assets in the clinic's Dagster project, and return the values that the steps read."""
    project = study.folder / "project"
    with chdir(project):
        clinic = Pipeline(project / "definitions.py", study.folder, **variables)
        assert clinic.run(*assets).success
    values: dict[str, Any] = clinic.names["READ"]
    return values


def check_adopted_tables(study: Study) -> None:
    """Read a derived table and a compliant export that 0.6.0 adopted, after an inspection, and then replace them."""
    assert "not_inspected" in list_warning_codes(study, "ward_export")
    project = study.folder / "project"
    with chdir(project):
        clinic = Pipeline(project / "definitions.py", study.folder)
        assert not clinic.run("overview").success
        # These definitions need COMITY_HOME, which `run_comity` unsets.
        command = [
            Path(sys.executable).with_name("comity"),
            "inspect",
            "ward_export",
            "--file",
            "definitions.py",
        ]
        subprocess.run(command, env=os.environ | clinic.environment, check=True)
    for rebuilt in ((), ("contacts", "ward_export")):
        assert run_clinic_project(study, *rebuilt, "overview") == study.manifest["tables"]["adopted"]
    assert "not_inspected" not in list_warning_codes(study, "ward_export")


def list_warning_codes(study: Study, asset: str) -> set[str]:
    return {
        warning["code"] for warning in study.comity(f"why {asset} --coalition clinic.example")["warnings"]
    }


def check_opt_outs(study: Study) -> None:
    """Filter an export with the list that 0.6.0 indexed, and then with a longer version of that list."""
    export = study.manifest["tables"]["export"]
    file = "clinic-tables/registry_export.parquet"
    run_clinic_project(study, "registry_export")
    assert pd.read_parquet(file).to_dict("list") == export
    run_clinic_project(study, "opt_outs", "registry_export", OPT_OUTS="25")
    assert pd.read_parquet(file)["patient_id"].tolist() == export["patient_id"][5:]


def check_trusted_workload(study: Study, clinic: StudyMember) -> None:
    """Check that the workload's credential is still exclusive to the workload.

    No step runs as the workload, because TLS would check the node's certificate against the real clock.
    """
    (workload,) = study.comity("worker list")
    (credential,) = {row["credential"] for row in workload["credentials"] if row["coalition"] != "study"}
    outputs = [OutputSpec("nightly_counts")]
    with pytest.raises(NodeError) as raised:
        clinic.bridge.submit_step(
            StepRequest("dagster", "run", "nightly_counts", "job", DIGEST, outputs, credential=credential)
        )
    assert raised.value.code == "outside_of_token"


@pytest.mark.parametrize("study", [EIGHTH], indirect=True)
def test_checked_shares_inspections_and_blocked_steps_survive_the_upgrade(study: Study) -> None:
    assert json.loads(Path("study-report/statement.json").read_text())["v"] == 8
    members = [StudyMember(f"{name}.example", study.folder / name) for name in ("clinic", "institute")]
    enable_web_ui(NodeDirectory(members[0].home))
    with run_study_harness() as harness:
        for member in members:
            harness.start(member)
        for member in members:
            harness.wait_until_connected(member, "study")
        assert_outputs_unchanged(study)
        # The clinic requires the full check, so it serves this file only if it remembers having checked it.
        institute = Pipeline(study.folder / "definitions.py", study.folder, "institute")
        assert institute.run("survival").success
        assert institute.names["READ"] == study.manifest["tables"]["fetched"]
        assert "not_inspected" not in list_warning_codes(study, "ward_export")
        with WebUiSession(members[0].comity("page")["link"]) as session:
            (stop,) = session.get("overview")["stopped"]
        assert (stop["status"], stop["assets"]) == ("blocked", ["clinic.example/tickets_export"])
        check_opt_outs(study)

        study.comity("audit --coalition study --after study-report --out later-report")
        verified = study.comity("verify later-report --after study-report --roots study-roots.toml")
        assert (verified["continues"], verified["enforced"], verified["gap"]) == (True, True, None)
    run_comity(
        "node", "restore", "clinic.backup", "restored", "--organization-key", "clinic/keys/organization.pem"
    )
    assert len(study.comity("coalition list", "restored")) == 2


@pytest.mark.parametrize("study", [EIGHTH], indirect=True)
def test_dbt_relations_keep_their_protections_whether_or_not_the_node_is_running(study: Study) -> None:
    shop = StudyMember("shop.example", study.folder / "shop")
    request = RelationsRequest(["renamed"])
    saved_relations = look_up_relations(lambda: shop.bridge, shop.home, request)
    with run_study_harness() as harness:
        harness.start(shop)
        stored = fetch_relations(shop.bridge, request)
    for response in (saved_relations, stored):
        (write,) = response.writes
        assert (write.asset, write.build.relation.key) == (
            "repeat_buyers",
            "duckdb://shop.duckdb shop.main.repeat_buyers",
        )
        protections = {
            protection.column: protection.kind for protection in write.build.protections if protection.column
        }
        assert protections == {"email": "replaced", "phone": "withheld"}


@pytest.mark.parametrize("study", [NINTH], indirect=True)
def test_suspect_exports_and_recipients_survive_the_upgrade(study: Study) -> None:
    assert json.loads(Path("study-report/statement.json").read_text())["v"] == 9
    members = [StudyMember(f"{name}.example", study.folder / name) for name in ("clinic", "institute")]
    with run_study_harness() as harness:
        for member in members:
            harness.start(member)
        for member in members:
            harness.wait_until_connected(member, "study")
        institute = Pipeline(study.folder / "definitions.py", study.folder, "institute")
        assert institute.run("survival").success
        assert institute.names["READ"] == study.manifest["tables"]["fetched"]
        # 0.8.0 only warned about the loss, and wrote this export with the incomplete list.
        (loss,) = fetch_list_losses(members[0].reader())
        assert (loss.lost, loss.exports) == (18, ["clinic.example/registry_export"])
        check_opt_outs(study)
        assert fetch_list_losses(members[0].reader()) == []
        assert_outputs_unchanged(study)

        study.comity("audit --coalition study --after study-report --out later-report")
        verified = study.comity("verify later-report --after study-report --roots study-roots.toml")
        assert (verified["continues"], verified["enforced"], verified["gap"]) == (True, True, None)
    run_comity(
        "node", "restore", "clinic.backup", "restored", "--organization-key", "clinic/keys/organization.pem"
    )
    assert len(study.comity("coalition list", "restored")) == 2


@pytest.mark.parametrize("study", [NINTH], indirect=True)
def test_deliveries_imported_lists_and_deleted_settings_survive_the_upgrade(study: Study) -> None:
    shop = StudyMember("shop.example", study.folder / "shop")
    assert "\nstop_on_opt_out_loss = true" in (shop.home / "node.toml").read_text()
    header, *rows = Path("vendor.csv").read_text().splitlines()
    customers = pd.read_csv("customers.csv")

    def export(opt_outs: int, status: int) -> Any:
        customers[["customer_id"]][:opt_outs].to_csv("opt_outs.csv", index=False)
        files = ("--from", "customers.csv", "--to", "vendor.csv")
        imported = ("--list", "lists/opt_outs=opt_outs.csv", "--id-column", "customer_id")
        arguments = ("export", "exports/vendor", *files, *imported, "--home", shop.home, "--json")
        return run_comity(*arguments, status=status).json

    with run_study_harness() as harness:
        harness.start(shop)
        assert len(study.comity("uses exports/vendor", "shop")["deliveries"]) == 1
        # The new list is compared with the baseline that 0.8.0 stored.
        assert [cause["code"] for cause in export(2, status=1)["causes"]] == ["list_loss_unconfirmed"]
        assert export(25, status=0)["outcome"] == "delivered"
        # The remaining customers have the same pseudonyms.
        assert Path("vendor.csv").read_text().splitlines() == [header, *rows[5:]]


async def test_a_backup_makes_a_node_that_goes_on(study: Study) -> None:
    run_comity(
        "node", "restore", "clinic.backup", "restored", "--organization-key", "clinic/keys/organization.pem"
    )
    assert study.comity("node doctor", "restored")["sound"]

    def run_user_actions() -> None:
        for follow_up in (3, 1000):
            clinic = study.pipeline("restored", FOLLOW_UP="1000")
            pd.testing.assert_frame_equal(
                study.read("restored")["patients"], clinic.names["register"](follow_up)
            )
            assert clinic.run("patients").success

    async with study.running("restored", "institute"):
        await trio.to_thread.run_sync(run_user_actions)


@pytest.mark.parametrize("study", [THIRD, FOURTH, FIFTH, SIXTH, SEVENTH, EIGHTH, NINTH], indirect=True)
def test_reports_verify_at_any_time(study: Study, monkeypatch: pytest.MonkeyPatch) -> None:
    recorded_outputs = {
        command: recorded_outputs
        for command, recorded_outputs in study.manifest["said"].items()
        if command.startswith("verify ")
    }
    assert len(recorded_outputs) >= 3
    set_clock(monkeypatch, study.manifest["at"] + CENTURY)
    assert [
        change
        for command, before in recorded_outputs.items()
        for change in iter_missing_output(before, study.comity(command))
    ] == []


def test_bundles_verify_at_any_time(study: Study, monkeypatch: pytest.MonkeyPatch) -> None:
    """At the level that they had, which is that every vote was judged again."""
    recorded_outputs = {
        command: recorded_outputs
        for command, recorded_outputs in study.manifest["said"].items()
        if command.startswith("verify ")
    }
    assert [output["level"] for output in recorded_outputs.values()] == ["re-judged"] * 2
    for now in (study.manifest["at"], study.manifest["at"] + CENTURY):
        set_clock(monkeypatch, now)
        assert [
            change
            for command, before in recorded_outputs.items()
            for change in iter_missing_output(before, study.comity(command))
        ] == []
