"""Tests that maintenance operations treat each file and table of a node directory as the retention rules declare.

The operations are backup, restore, pruning, key renewal, and a person's withdrawal. The rules are in
`comity.node.retention_rules`.
"""

from __future__ import annotations

import re
import shutil
import tarfile
from array import array
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import pandas as pd
import pytest

import comity
import command_line
import warehouse_clinic
from agents import create_agent, create_query_member
from comity.node.clock import SystemClock
from comity.node.maintenance.pruning_plan import execute_pruning_plan, open_store, plan_pruning
from comity.node.node_dir.node_directory import NodeDirectory, SubPath
from comity.node.node_dir.person_index import IndexedColumn, VersionToIndex, save_version
from comity.node.offline_signing import open_stopped_node
from comity.node.retention_rules import FILES, TABLES, find_file_retention_rule
from comity.node.store.queries import Store
from node_directory_inventory import find_items_without_retention_rule, iter_node_tables, list_node_files
from older_stores import execute_sql
from script_clinic import run_copy_step, run_source_step
from study_coalitions import (
    INSTITUTE,
    NORTH,
    STUDY_POLICY,
    back_up_node,
    build_asset_rule,
    build_policy_toml,
    restore_node,
    run_study_harness,
    wait_until_truthy,
)
from warehouses import create_warehouse, parametrize_engines

pytestmark = pytest.mark.xdist_group("fates")
PERSON = "Bo_zq"
RULES = build_asset_rule(
    "cohort",
    '@mode("restrict") @reason("consent") @obliges("without_listed(column=name, list=people, within_days=0)")',
) + build_asset_rule(
    "groups", '@mode("restrict") @reason("small") @obliges("min_group_rows(column=name, rows=2)")'
)
RUNTIME_FILE_SUFFIXES = ("-wal", "-shm", ".lock", ".sock")


@dataclass
class Contents:
    """The bytes of a home's files, and the rows of its tables by database and table."""

    files: dict[str, bytes]
    tables: dict[tuple[str, str], set[tuple]]

    @classmethod
    def of(cls, home: Path) -> Contents:
        rows = {
            (database, table): set(connection.execute(f"SELECT * FROM {table}"))
            for database, table, connection in iter_node_tables(home)
        }
        paths = {
            name: path
            for name, path in list_node_files(home).items()
            if not name.endswith(RUNTIME_FILE_SUFFIXES)
        }
        return cls({name: path.read_bytes() for name, path in paths.items()}, rows)

    def changed(self, later: Contents) -> tuple[set[str], set[str]]:
        """The files that differ later, and the tables that have lost or changed a row."""
        names = self.files.keys() | later.files.keys()
        return (
            {name for name in names if self.files.get(name) != later.files.get(name)},
            {
                table
                for (database, table), rows in self.tables.items()
                if rows - later.tables[database, table]
            },
        )

    def check(self, later: Contents, event: str) -> set[str]:
        """Fail if something has changed that stays. Returns the names of all that has changed."""
        files, tables = self.changed(later)
        assert [name for name in files if getattr(find_file_retention_rule(name), event) == "stays"] == []
        assert [name for name in tables if getattr(TABLES[name], event) == "stays"] == []
        return files | tables


@dataclass
class UsedNode:
    """A stopped node with two coalitions, before and after a withdrawal."""

    home: Path
    before: Contents
    after: Contents
    holders: tuple[set[str], set[str]]

    def copy(self, directory: Path) -> Path:
        """A home whose stores take their files for their own."""
        home = Path(shutil.copytree(self.home, directory / "home", ignore=shutil.ignore_patterns("*.sock")))
        for store in home.glob("store*.sqlite3"):
            execute_sql(
                store, "UPDATE facts SET value = ? WHERE name = 'opened'", f"{store.stat().st_ino} closed"
            )
        return home


def find_files_with_person(home: Path) -> set[str]:
    """The files in which a stranger finds the person."""
    paths = {name: path for name, path in list_node_files(home).items() if path.is_file()}
    return {
        name
        for name, path in paths.items()
        if PERSON.encode() in path.read_bytes()
        or (path.suffix == ".parquet" and PERSON in pd.read_parquet(path).to_csv())
    }


@pytest.fixture(scope="module")
def used_node() -> Iterator[UsedNode]:
    with run_study_harness() as harness, pytest.MonkeyPatch.context() as patch:
        patch.setattr("comity.node.periodic_tasks.REFRESH_INTERVAL_S", 0.5)
        north = create_query_member(harness, NORTH)
        institute = harness.member(INSTITUTE)
        harness.create_coalition("home", [north], build_policy_toml({"*/**": "internal"}), RULES)
        harness.create_coalition("study", [north, institute], STUDY_POLICY)
        store = comity.Files(north.home / "data", exchange=harness.directory / "shared", publish=["*"])
        step_options = {"home": north.home, "store": store}
        own_store_options = step_options | {"store": comity.Files(north.home / "data")}

        def withdraw(*names: str) -> None:
            run_source_step(
                comity.Asset("people", subject="name"),
                pd.DataFrame({"name": ["nobody", *names]}),
                **own_store_options,
            )

        back_up_node(north)
        north.comity(
            "key", "share", "study", "--coalition", "study", "--out", harness.directory / "study.key"
        )
        north.comity("audit-mode", "start", "watched")
        north.bridge.list_partner_assets()
        withdraw()
        run_source_step("cohort", pd.DataFrame({"name": ["Ada", "Ada", PERSON]}), **own_store_options)
        run_copy_step("cohort", "groups", **own_store_options)
        for _ in range(4):
            run_source_step("released", pd.DataFrame({"count": [1]}), **step_options)
        assert (PERSON,) in create_agent(north, "--read", "**", "--coalition", "home").query_rows(
            "SELECT name FROM cohort"
        )
        sent = VersionToIndex([b"record"], f"{NORTH}/released", "", SystemClock().now())
        save_version(NodeDirectory(north.home), sent, [(IndexedColumn("id", "id", "", ""), array("Q", [1]))])
        before = Contents.of(north.home)
        holders = find_files_with_person(north.home)

        withdraw(PERSON)
        wait_until_truthy(lambda: len(north.bridge.list_out_of_date_versions("store")) == 2)
        north.comity("node", "prune", "--out-of-date", north.home / "data", "--yes")
        wait_until_truthy(
            lambda: PERSON not in north.run_for_output("withheld", "groups", "--coalition", "home")
        )
        after = Contents.of(north.home)
        left = find_files_with_person(north.home)
        north.stop()
        institute.stop()
        yield UsedNode(north.home, before, after, (holders, left))


def test_every_table_and_file_has_exactly_one_retention_rule(used_node: UsedNode, temp_dir: Path) -> None:
    assert {table for _, table, _ in iter_node_tables(used_node.home)} == TABLES.keys()
    folders = (
        "coalitions_dir",
        "keys",
        "tokens",
        "invitations",
        "wildcard_copies",
        "workers",
        "extracts",
        "pooling",
        "shared_files",
        "logs",
        "proposals",
    )
    declared_names = [
        name
        for name, value in vars(NodeDirectory).items()
        if isinstance(value, SubPath) and name not in folders
    ]
    names = {
        getattr(home, name).as_posix()
        for name in declared_names
        for home in (NodeDirectory(Path()), NodeDirectory(Path(), "0" * 32))
    }
    for name in names | list_node_files(used_node.home).keys():
        matching_rules = [
            file for file in FILES if any(re.fullmatch(pattern, name) for pattern in file.path_patterns)
        ]
        assert (name, len(matching_rules)) == (name, 1)

    home = used_node.copy(temp_dir)
    (home / "keys/notes.json").touch()
    execute_sql(home / "agents.sqlite3", "CREATE TABLE answers (text)")
    assert find_items_without_retention_rule(home) == ["answers in agents.sqlite3", "keys/notes.json"]


def test_withdrawal_erases_all_of_the_persons_data(used_node: UsedNode) -> None:
    holders, left = used_node.holders
    assert ({name.partition("/")[0].partition(".")[0] for name in holders}, left) == (
        {"store", "extracts"},
        set(),
    )
    files, tables = used_node.before.changed(used_node.after)
    # The new version of the list has an index.
    changed_files = {name for name in files if name in used_node.before.files}
    assert {find_file_retention_rule(name).withdrawal for name in changed_files} == {"changes", "erased"}
    # A running node goes on with its logs, and reads its partner's feed.
    runtime_tables = {
        "facts",
        "checkpoints",
        "witnessed",
        "cosigned",
        "cursors",
        "verified_marks",
        "observations",
    }
    assert tables - runtime_tables == {name for name, table in TABLES.items() if table.withdrawal != "stays"}


def test_backup_and_restore_follow_retention_rules(used_node: UsedNode, temp_dir: Path) -> None:
    home = used_node.copy(temp_dir)
    file = temp_dir / "backup"
    restored = temp_dir / "restored"
    command_line.run_comity("node", "backup", file, "--home", home)
    before = Contents.of(home)
    with tarfile.open(file) as archive:
        archived_names = set(archive.getnames()) - {"backup.json"}
    assert archived_names == {
        name for name in before.files if find_file_retention_rule(name).backup != "left out"
    }
    assert {"given-away", "subjects", "agents.sqlite3"} < {name.partition("/")[0] for name in archived_names}

    command_line.run_comity(
        "node", "restore", file, restored, "--organization-key", home / "keys/organization.pem"
    )
    after = Contents.of(restored)
    files, tables = before.changed(after)
    for name in before.files:
        rule = find_file_retention_rule(name)
        if rule.restore == "returns" and rule.backup != "database":
            assert name not in files
        if rule.restore in ("lost", "changes"):
            assert (name, name in after.files) == (name, rule.restore == "changes")
    assert not any(after.files.get(name) == data for name, data in before.files.items() if "tokens/r" in name)
    assert [name for name in tables if TABLES[name].restore == "returns"] == []
    with closing(Store(NodeDirectory(restored).store)) as store:
        assert store.copied_at


def test_pruning_follows_retention_rules(used_node: UsedNode, temp_dir: Path) -> None:
    home = used_node.copy(temp_dir)
    before = Contents.of(home)
    for coalition in NodeDirectory(home).list_coalitions():
        with open_store(coalition.store) as store:
            execute_pruning_plan(store, plan_pruning(store, SystemClock().now() + 60), bool)
    changed = before.check(Contents.of(home), "pruning")
    assert {"records", "subjects", "once", "outputs", "intents"} < changed


def test_key_renewal_follows_retention_rules(used_node: UsedNode, temp_dir: Path) -> None:
    home = used_node.copy(temp_dir)
    before = Contents.of(home)
    command_line.run_comity("key", "renew", "--home", home)
    with open_stopped_node(NodeDirectory(home)):
        pass
    changed = before.check(Contents.of(home), "new_key")
    assert {"keys/node.pem", "card.toml", "coalition.toml"} < changed


def test_backup_fails_if_coalition_file_is_missing(used_node: UsedNode, temp_dir: Path) -> None:
    home = used_node.copy(temp_dir)
    NodeDirectory(home).list_coalitions()[1].coalition.unlink()
    refused = command_line.run_comity("node", "backup", temp_dir / "backup", "--home", home, status=2)
    assert ("would lose that coalition's rules" in refused.errors, (temp_dir / "backup").exists()) == (
        True,
        False,
    )


def test_corrupt_coalition_file_does_not_overwrite_earlier_backup(used_node, temp_dir: Path) -> None:
    home = used_node.copy(temp_dir)
    earlier = temp_dir / "backup"
    earlier.write_text("sound")
    NodeDirectory(home).coalition.write_text("[")
    refused = command_line.run_comity("node", "backup", earlier, "--force", "--home", home, status=2)
    assert ("is corrupted" in refused.errors, earlier.read_text()) == (True, "sound")


@pytest.mark.slow
@pytest.mark.parametrize("dialect", parametrize_engines("duckdb", "postgresql"))
def test_database_tables_written_after_backup_are_unreadable_after_restore(dialect: str) -> None:
    """A table that is as in the backup is read on. One of the lost time has no record, until it is written again."""
    engine = create_warehouse(dialect)
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        harness.create_coalition("home", [north], build_policy_toml({"*/**": "internal"}))

        def write(name: str, query: str, *sources: str) -> None:
            *inputs, output = (comity.Asset(asset, table=engine.table(asset)) for asset in (*sources, name))
            with warehouse_clinic.open_step(north, inputs=inputs, outputs=[output]) as step:
                step.write(name, engine.query(query))

        write("kept", "select 1 as n")
        write("replaced", "select 2 as n")
        file = back_up_node(north)
        write("replaced", "select 3 as n")
        write("added", "select 4 as n")
        restore_node(harness, north, file)

        write("result", "select n from {s}.kept", "kept")
        for name in ("replaced", "added"):
            with pytest.raises(comity.StepError):
                write("result", f"select n from {{s}}.{name}", name)
            assert engine.rows("result") == [(1,)]
        for name, number in (("replaced", 5), ("added", 6)):
            write(name, f"select {number} as n")
            write("result", f"select n from {{s}}.{name}", name)
            assert engine.rows("result") == [(number,)]
