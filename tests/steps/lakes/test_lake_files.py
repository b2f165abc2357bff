"""Tests that steps and `comity node prune --snapshots` find withheld values left in Delta and Iceberg files."""

import os
import re
import shutil
from functools import partial

import deltalake
import pyarrow as pa
import pyarrow.parquet as pq
import pyiceberg.catalog
import pytest
from pyiceberg.table import StaticTable

import comity
from comity.node.cli.terminal.options import CommonOptions
from comity.steps.lakes.delta import DeltaSnapshot
from comity.steps.lakes.delta_history import DeltaHistory
from comity.steps.lakes.iceberg_history import IcebergHistory
from comity.steps.lakes.writing import LakeOutput
from file_contents import find_paths_containing
from lake_clinic import (
    LakeTable,
    build_visits_table,
    make_unique_asset_name,
    read_governed_ids,
    run_lake_clinic,
    write_governed_table,
)

pytestmark = [
    pytest.mark.slow,
    pytest.mark.xdist_group("lakes"),
    pytest.mark.filterwarnings("ignore::UserWarning:pyiceberg"),
]
MARKER = "patient1"
MAPPING = "columnMapping.mode"
VECTORS = "enableDeletionVectors"
with_formats = partial(pytest.mark.parametrize, "table_in", indirect=True)


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with run_lake_clinic(tmp_path_factory.mktemp("lists")) as member:
        yield member


@pytest.fixture(params=["delta", "iceberg"])
def table_in(request, tmp_path, monkeypatch):
    monkeypatch.setenv("PYICEBERG_CATALOG__CLINIC__URI", f"sqlite:///{tmp_path}/catalog.db")
    monkeypatch.setattr(pyiceberg.catalog, "_ENV_CONFIG", pyiceberg.catalog.Config())
    return lambda rules: LakeTable(request.param, tmp_path, make_unique_asset_name(rules))


def build_table_without_emails(*ids):
    return build_visits_table(*ids).set_column(1, "email", pa.nulls(len(ids), pa.string()))


def build_prune_arguments(stored):
    table = (stored.path,) if stored.format == "delta" else (f"lake.{stored.name}", "--catalog", "clinic")
    return "node", "prune", "--asset", stored.asset, "--snapshots", *table


def prune(node, stored, status=0):
    return node.comity(*build_prune_arguments(stored), "--yes", status=status)


def capture_refusal(node, stored):
    with pytest.raises(comity.WriteRefused, match="The current files of") as refused:
        write_governed_table(node, stored, None)
    assert MARKER not in str(refused.value)
    return str(refused.value)


# The check of a step


@pytest.mark.parametrize(
    ("rules", "change"), [("classed", {}), ("withheld", {"add_back": True}), ("classed", {"to": "contact"})]
)
def test_dropped_or_renamed_withheld_column_is_refused_until_rewrite(node, table_in, rules, change):
    stored = table_in(rules)
    stored.create(build_visits_table(1), MAPPING)
    stored.alter_column("email", **change)
    assert ["email"] in [
        finding["columns"] for finding in prune(node, stored, 1)["findings"] if finding["current"]
    ]
    problem, _, statement = capture_refusal(node, stored).partition("rewrite the files: ")
    assert "'email'" in problem
    stored.run_suggested_statement(statement)
    rows = (
        build_visits_table(2).rename_columns({"email": "contact"})
        if "to" in change
        else build_visits_table(2)
    )
    write_governed_table(node, stored, rows)
    prune(node, stored)
    assert (find_paths_containing(stored.path, MARKER), read_governed_ids(node, stored)) == ([], [1, 2])


@pytest.mark.parametrize(("rules", "to"), [("classed", ""), ("withheld", "ward")])
def test_unrestricted_column_can_be_dropped_or_renamed(node, table_in, rules, to):
    stored = table_in(rules)
    stored.create(build_table_without_emails(1).rename_columns({"ward": "care-unit"}), MAPPING)
    stored.alter_column("care-unit", to)
    assert (
        write_governed_table(
            node, stored, build_visits_table(2) if to else build_visits_table(2).drop_columns("ward")
        ).rows
        == 2
    )


def test_dropped_column_with_unmasked_values_or_nested_fields_is_refused(node, table_in):
    stored = table_in("own/several")
    stored.create(build_visits_table(10, 20).drop_columns("born"), MAPPING)
    stored.alter_column("email", add_back=True)
    assert "that have not been replaced" in capture_refusal(node, stored)
    stored = table_in("classed")
    stored.create(pa.table({"id": [1], "person": [{"email": MARKER}]}), MAPPING)
    stored.alter_column("person")
    assert "contains nested fields" in capture_refusal(node, stored)


@pytest.mark.parametrize(("rules", "why"), [("withheld", "'email'"), ("own/flagged", "without_flagged")])
def test_soft_deleted_rows_are_checked(node, table_in, rules, why):
    stored = table_in(rules)
    stored.create(
        pa.concat_tables([build_visits_table(1, flagged=1), build_table_without_emails(2)]).combine_chunks(),
        VECTORS,
    )
    stored.soft_delete_first_row()
    problem, _, statement = capture_refusal(node, stored).partition("rewrite the files: ")
    assert why in problem
    assert any(finding["remedy"].endswith(statement) for finding in prune(node, stored, 1)["findings"])
    stored.run_suggested_statement(statement)
    write_governed_table(node, stored, build_visits_table(3, 4))
    stored.soft_delete_first_row()
    assert write_governed_table(node, stored, build_visits_table(5)).rows == 3


@with_formats(["delta"])
def test_overwrite_using_deletion_vector_is_refused(node, table_in):
    stored = table_in("withheld")
    stored.create(build_visits_table(1), VECTORS)
    with pytest.raises(comity.WriteRefused, match="hidden by a deletion vector"):
        write_governed_table(
            node,
            stored,
            build_visits_table(2),
            write_mode="overwrite",
            save=lambda rows: (stored.soft_delete_first_row(), stored.write(rows)),
        )


@with_formats(["delta"])
def test_old_files_are_rechecked_when_write_renames_column(node, table_in):
    stored = table_in("classed")
    stored.create(pa.table({"id": [1], "contact": [MARKER]}), MAPPING)
    with pytest.raises(comity.WriteRefused, match="'email'"):
        write_governed_table(
            node, stored, build_visits_table(), save=lambda _: stored.alter_column("contact", "email")
        )


@with_formats(["iceberg"])
def test_iceberg_delete_files_and_file_paths_are_checked(node, table_in):
    stored = table_in("withheld")
    stored.write(build_table_without_emails(1, 2))
    stored.soft_delete_first_row(MARKER)
    assert "'email'" in capture_refusal(node, stored)

    stored = table_in("withheld")
    stored.write(build_visits_table())
    (folder := stored.path / f"email={MARKER}").mkdir()
    pq.write_table(build_table_without_emails(1), folder / "rows.parquet")
    stored.load().add_files([f"file://{folder}/rows.parquet"], check_duplicate_files=False)
    assert "'email'" in capture_refusal(node, stored)
    assert [finding["file"] for finding in prune(node, stored, 1)["findings"]] == ["email=*/rows.parquet"]


@with_formats(["iceberg"])
def test_record_from_older_release_does_not_skip_file_check(node, table_in, monkeypatch):
    stored = table_in("withheld")
    listed = table_in("own/hidden")
    stored.write(build_visits_table(1))
    stored.alter_column("email")
    with monkeypatch.context() as earlier:
        for method in ("_require_hidden_data_permitted", "_compute_file_restrictions_tag"):
            earlier.setattr(LakeOutput, method, lambda *_: "")
        write_governed_table(node, stored, build_visits_table(2))
        write_governed_table(node, listed, build_visits_table(1))
    assert "'email'" in capture_refusal(node, stored)
    assert write_governed_table(node, listed, build_visits_table(3)).rows == 2


def test_pinned_version_is_readable_until_newer_version_is_recorded(node, table_in):
    stored = table_in("own/plain")
    write_governed_table(node, stored, build_visits_table(1))
    pinned_table = LakeTable(stored.format, stored.folder, stored.asset)
    if stored.format == "delta":
        pinned_table.load = partial(deltalake.DeltaTable, stored.path, version=0)
    else:
        pinned_table.load = partial(StaticTable.from_metadata, stored.load().metadata_location)
    stored.write(build_visits_table(2))
    assert read_governed_ids(node, pinned_table) == [1]
    write_governed_table(node, stored, build_visits_table(3))
    with pytest.raises(comity.ReadRefused, match="pinned to an earlier version"):
        read_governed_ids(node, pinned_table)


def test_partition_write_with_rows_only_in_other_partitions_is_refused(node, table_in):
    stored = table_in("withheld")
    options = {"partition_column": "ward", "save": partial(stored.write, partition_by="ward")}
    for key, rows in (("B", build_visits_table(1)), ("A", build_visits_table(2, ward="C"))):
        with pytest.raises(
            comity.WriteRefused, match="1 row outside this run's partitions, based on the values of 'ward'"
        ):
            write_governed_table(node, stored, rows, partition=key, **options)
    assert write_governed_table(node, stored, build_visits_table(), partition="B", **options).rows == 0


@with_formats(["delta"])
def test_partition_that_splits_group_is_refused(node, table_in):
    stored = table_in("own/several")
    stored.write(build_visits_table(), partition_by="id")
    with pytest.raises(comity.WriteRefused, match="min_group_rows"):
        write_governed_table(node, stored, build_visits_table(1, 2), partition="1", partition_column="id")


# The command


def test_prune_removes_old_values_and_keeps_record_valid(node, table_in):
    stored = table_in("withheld")
    stored.create(build_visits_table(1), "enableChangeDataFeed")
    if stored.format == "iceberg":
        table = stored.load()
        table.manage_snapshots().create_tag(table.current_snapshot().snapshot_id, "first").commit()
    else:
        stored.load().create_checkpoint()
    stored.write(build_table_without_emails(2))
    stored.load().delete("email = 'patient1@mail.example'")
    write_governed_table(node, stored, build_visits_table(), save=lambda _: None)
    before = find_paths_containing(stored.path, MARKER)
    assert any(name.endswith((".avro", ".json")) for name in before)
    assert "add --yes" in node.run_for_output(*build_prune_arguments(stored))
    assert find_paths_containing(stored.path, MARKER) == before

    preview = node.comity(*build_prune_arguments(stored))
    report = prune(node, stored)
    assert preview["files"] == report["files"]
    assert (report["removed"], report["recorded"], report["findings"], report["not_searched"]) == (
        True,
        True,
        [],
        [],
    )
    assert report["tags"] == ["first"] * (stored.format == "iceberg")
    assert (find_paths_containing(stored.path, MARKER), read_governed_ids(node, stored)) == ([], [2])
    assert not prune(node, stored)["removed"]
    assert write_governed_table(node, stored, build_visits_table(3)).rows == 2


@with_formats(["delta"])
def test_prune_removes_partition_values_and_keeps_retention_setting(node, table_in):
    stored = table_in("withheld")
    retention = {"delta.deletedFileRetentionDuration": "interval 9 days"}
    stored.write(build_visits_table(1), partition_by="email", configuration=retention)
    stored.write(build_table_without_emails(2), "overwrite")
    assert MARKER not in str(prune(node, stored))
    assert (find_paths_containing(stored.path, MARKER), stored.load().metadata().configuration) == (
        [],
        retention,
    )


def test_prune_reports_current_files_without_rewriting_them(node, table_in):
    stored = table_in("classed")
    stored.write(build_visits_table(1))
    stored.write(build_table_without_emails(2))
    files = {file: file.read_bytes() for file in stored.list_data_files()}
    findings = prune(node, stored, 1)["findings"]
    assert sorted(finding["file"] for finding in findings) == find_paths_containing(stored.path, MARKER)
    assert files == {file: file.read_bytes() for file in files}
    (statement,) = (finding["remedy"] for finding in findings if finding["current"])
    assert statement in node.run_for_output(*build_prune_arguments(stored), status=1)
    stored.run_suggested_statement(statement)
    prune(node, stored)
    assert (find_paths_containing(stored.path, MARKER), stored.read_sorted_column("id")) == ([], [1, 2])


def test_prune_keeps_symlinks_nested_tables_and_uncommitted_files(node, table_in, tmp_path):
    stored = table_in("withheld")
    stored.write(build_visits_table(1))
    (first,) = stored.list_data_files()
    stored.write(build_table_without_emails(2), "overwrite")
    (tmp_path / "outside").mkdir()
    first.symlink_to(first.rename(tmp_path / "outside/rows.parquet"))
    (stored.path / "ward=A").symlink_to(tmp_path / "outside")
    deltalake.write_deltalake(stored.path / "ward=B", build_visits_table(1))
    (stored.path / "backup").mkdir()
    for name in ("abandoned", "backup/rows"):
        shutil.copy(first, stored.path / f"{name}.parquet")
    for file in tmp_path.rglob("*.parquet"):
        os.utime(file, (0, 0))
    shutil.copy(first, stored.path / "uncommitted.parquet")
    report = prune(node, stored, 1)
    assert [name for name in report["files"] if name.endswith(".parquet")] == ["abandoned.parquet"]
    assert [finding["file"] for finding in report["findings"]] == [
        "backup/rows.parquet",
        "uncommitted.parquet",
    ]
    assert (len(report["not_searched"]), first.exists(), stored.read_sorted_column("id")) == (3, True, [2])


def test_prune_keeps_files_referenced_by_another_table(node, table_in):
    stored = table_in("withheld")
    clone = table_in("own/plain")
    stored.write(build_visits_table(1))
    clone.write(build_visits_table())
    (file,) = stored.list_data_files()
    if stored.format == "iceberg":
        (task,) = stored.load().scan().plan_files()
        with clone.load().transaction() as change:
            change.update_snapshot().fast_append().append_data_file(task.file).commit()
    else:
        clone.commit_delta_actions({"add": stored.read_last_delta_action("add") | {"path": f"file:{file}"}})
    stored.write(build_table_without_emails(2), "overwrite")
    (finding,) = prune(node, stored, 1)["findings"]
    assert (clone.name in finding["remedy"], find_paths_containing(stored.path, MARKER)) == (
        True,
        [finding["file"]],
    )


@with_formats(["iceberg"])
def test_prune_keeps_branches_and_removes_files_of_expired_snapshots(node, table_in):
    stored = table_in("withheld")
    stored.write(build_visits_table(1))
    first = stored.load().current_snapshot().snapshot_id
    stored.load().manage_snapshots().create_branch(first, "audit").commit()
    stored.write(build_table_without_emails(2), "overwrite")
    assert "the branch audit" in node.run_for_output(*build_prune_arguments(stored), "--yes", status=1)
    assert stored.load().scan(snapshot_id=first).to_arrow()["id"].to_pylist() == [1]
    stored.load().manage_snapshots().remove_branch("audit").commit()
    stored.load().maintenance.expire_snapshots().by_id(first).commit()
    prune(node, stored)
    assert find_paths_containing(stored.path, MARKER) == []


def test_prune_aborts_on_record_mismatch_or_concurrent_change(node, table_in):
    stored = table_in("withheld")
    write_governed_table(node, stored, build_visits_table(1))
    is_delta = stored.format == "delta"
    history = DeltaHistory(str(stored.path)) if is_delta else IcebergHistory("clinic", f"lake.{stored.name}")
    stored.write(stored.read_table(), "overwrite")
    with pytest.raises(comity.ConfigError, match="changed while the command was running"):
        history.prune_snapshots(print)
    assert "does not match the recorded version" in node.run_for_output(
        *build_prune_arguments(stored), "--yes", status=1
    )
    assert len(stored.list_data_files()) == 2


@with_formats(["delta"])
def test_prune_prompts_for_confirmation_and_uses_declared_classes(node, table_in, monkeypatch):
    stored = table_in("classed")
    stored.write(build_table_without_emails(1))
    shutil.copy(stored.list_data_files()[0], stored.path / "copy.parquet")
    write_governed_table(
        node,
        stored,
        build_visits_table(2),
        write_mode="overwrite",
        save=partial(stored.write, mode="overwrite"),
        classes={"ward": "identifier"},
    )
    monkeypatch.setattr(CommonOptions, "is_interactive", True)
    assert (
        "Delete them?" in node.run_for_output(*build_prune_arguments(stored), status=None),
        len(stored.list_data_files()),
    ) == (
        True,
        3,
    )
    assert [finding["columns"] for finding in prune(node, stored, 1)["findings"]] == [["ward"]]


def test_prune_explains_invalid_table_catalog_or_asset(node, table_in):
    stored = table_in("withheld")
    assert "NAMESPACE.TABLE" in node.run_for_output(*build_prune_arguments(stored), status=2)
    assert not stored.path.exists()
    assert ".pyiceberg.yaml" in node.run_for_output(
        *build_prune_arguments(stored), "--catalog", "other", status=2
    )
    assert "not permitted by any policy" in node.run_for_output(
        *build_prune_arguments(stored), "--asset", "unknown", status=2
    )
    assert "requires --asset" in node.run_for_output("node", "prune", "--snapshots", "lake", status=2)


def test_spark_int96_timestamps_preserve_year_9999(tmp_path):
    rows = pa.table({"valid_to": pa.array([253_402_214_400_000_000], pa.timestamp("us", "UTC"))})
    deltalake.write_deltalake(tmp_path, rows)
    (file,) = tmp_path.glob("*.parquet")
    pq.write_table(rows, file, use_deprecated_int96_timestamps=True, store_schema=False)
    (log := tmp_path / f"_delta_log/{0:020}.json").write_text(
        re.sub(r'"size":\d+', f'"size":{file.stat().st_size}', log.read_text())
    )
    lake = DeltaSnapshot(deltalake.DeltaTable(tmp_path), None, {})
    assert lake.read_table().equals(rows)
    assert next(iter(lake.as_table_view_with_deleted_rows().read_columns(["valid_to"]))).equals(rows)
