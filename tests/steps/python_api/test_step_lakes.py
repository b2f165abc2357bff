"""Tests `comity.step` with Delta and Iceberg tables: existing rows, the cost of appends, and recorded files."""

import json
import shutil
from functools import partial

import deltalake
import pyarrow as pa
import pytest

import comity
from comity.node.client import NodeClient
from comity.steps.lakes import load_lake_snapshot
from lake_clinic import (
    LakeTable,
    build_deletion_vector,
    build_visits_table,
    make_unique_asset_name,
    read_governed_ids,
    run_lake_clinic,
    write_governed_table,
    write_withdrawal_list,
)

pytestmark = [
    pytest.mark.slow,
    pytest.mark.xdist_group("lakes"),
    pytest.mark.filterwarnings("ignore::UserWarning:pyiceberg"),
]


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with run_lake_clinic(tmp_path_factory.mktemp("lists")) as member:
        yield member


@pytest.fixture(params=["delta", "iceberg"])
def table_factory(request, tmp_path):
    return lambda rules: LakeTable(request.param, tmp_path, make_unique_asset_name(rules))


def assert_refused_early(node, stored, message, **options):
    with pytest.raises(comity.WriteRefused, match=message):
        write_governed_table(node, stored, None, **options)


def test_append_does_not_hash_or_read_old_files(node, table_factory, monkeypatch):
    stored = table_factory("own/several")
    opened = []
    stored.write(build_visits_table())
    write_governed_table(node, stored, build_visits_table(1, 2))
    old = stored.list_data_files()[-1].name
    kind = type(load_lake_snapshot(stored.load(), {}))
    for name in ("_open_file", "iter_batches"):
        real = getattr(kind, name)
        monkeypatch.setattr(
            kind, name, lambda *args, real=real, **more: opened.append(str(args)) or real(*args, **more)
        )
    assert write_governed_table(node, stored, build_visits_table(3, 4).to_pandas()).rows == 4
    assert old not in "".join(opened)

    # A list that no record confirms is not used.
    (sidecar,) = (stored.path / "_comity").iterdir()
    sidecar.write_text(
        json.dumps({mark: ["0" * 64, size] for mark, (_, size) in json.loads(sidecar.read_text()).items()})
    )
    write_governed_table(node, stored, build_visits_table(5, 6))
    assert old in "".join(opened)
    assert read_governed_ids(node, stored) == [1, 2, 3, 4, 5, 6]


def test_replaced_old_file_is_rechecked(node, table_factory):
    stored = table_factory("withheld")
    stored.write(build_visits_table(1))
    write_governed_table(
        node,
        stored,
        build_visits_table(1),
        write_mode="overwrite",
        save=partial(stored.write, mode="overwrite"),
    )
    shutil.copy(*stored.list_data_files()[-2:])
    with pytest.raises(comity.ReadRefused, match="append an empty table"):
        read_governed_ids(node, stored)
    assert_refused_early(
        node, stored, r"still contains values in column 'email'|Cannot check the stored table"
    )


def test_withheld_values_from_another_writer_prevent_recording(node, table_factory):
    stored = table_factory("withheld")
    stored.write(build_visits_table())
    with pytest.raises(comity.WriteRefused, match="still contains values in column 'email'"):
        write_governed_table(
            node,
            stored,
            build_visits_table(1),
            save=lambda table: (stored.write(table), stored.write(build_visits_table(2))),
        )


def test_empty_append_makes_compacted_table_readable(node, table_factory):
    stored = table_factory("withheld")
    for number in (1, 2):
        write_governed_table(node, stored, build_visits_table(number))
    stored.compact()
    write_governed_table(node, stored, build_visits_table())
    assert read_governed_ids(node, stored) == [1, 2]


def test_non_nullable_withheld_column_is_refused_before_block_runs(node, table_factory):
    stored = table_factory("withheld")
    table = build_visits_table(1)
    stored.write(table.cast(pa.schema(field.with_nullable(field.name != "email") for field in table.schema)))
    assert_refused_early(node, stored, "does not allow nulls in column 'email'", write_mode="overwrite")


def test_append_requires_same_pseudonym_key_and_filter_list(node, tmp_path):
    stored = LakeTable("delta", tmp_path, make_unique_asset_name("own/pseudonyms"))
    write_governed_table(node, stored, build_visits_table(1))
    assert_refused_early(node, stored, "pseudonyms were created with a different key", purpose="care")

    stored = LakeTable("delta", tmp_path, make_unique_asset_name("own/hidden"))
    write_governed_table(node, stored, build_visits_table(1, 2))
    assert write_governed_table(node, stored, build_visits_table(2, 3)).rows == 2
    stored.compact()
    assert write_governed_table(node, stored, build_visits_table(4)).rows == 3
    write_withdrawal_list(node, tmp_path, 1, 2)
    assert_refused_early(
        node, stored, r"cannot check whether the existing rows satisfy without_listed.*To rebuild"
    )


def test_merge_keeps_withheld_column_as_nulls(node, tmp_path):
    def merge(table):
        merge_builder = stored.load().merge(table, "old.id = new.id", source_alias="new", target_alias="old")
        merge_builder.when_matched_update_all().when_not_matched_insert_all().execute()

    stored = LakeTable("delta", tmp_path, make_unique_asset_name("withheld"))
    stored.write(build_visits_table())
    write_governed_table(node, stored, build_visits_table(1, 2))
    assert (
        write_governed_table(
            node, stored, build_visits_table(2, 3, ward="B"), save=merge, merge_on=["id"]
        ).rows
        == 3
    )
    assert (stored.read_sorted_column("ward"), stored.read_sorted_column("email")) == (
        ["A", "B", "B"],
        [None] * 3,
    )
    assert_refused_early(node, stored, "the merge key", merge_on=["email"])


def test_merge_is_refused_if_flagged_key_has_existing_row(node, tmp_path):
    stored = LakeTable("delta", tmp_path, make_unique_asset_name("own/flagged"))
    write_governed_table(node, stored, build_visits_table(1, 2))
    assert write_governed_table(node, stored, build_visits_table(3, 4, flagged=4), merge_on=["id"]).rows == 3
    with pytest.raises(comity.WriteRefused, match="would keep its existing version"):
        write_governed_table(node, stored, build_visits_table(2, 5, flagged=2).to_pandas(), merge_on=["id"])
    assert sorted(stored.read_sorted_column("id")) == [1, 2, 3]


def test_partition_overwrite_can_add_column_and_replace_old_rows(node, tmp_path):
    def overwrite(ward, table):
        save = partial(stored.write, mode="overwrite", predicate=f"ward = '{ward}'", schema_mode="merge")
        write_governed_table(
            node, stored, table, save=save, write_mode="overwrite", partition=ward, **options
        )

    stored = LakeTable("delta", tmp_path, make_unique_asset_name("withheld"))
    options = {"partition_column": "ward"}
    stored.write(
        pa.concat_tables([build_visits_table(1), build_visits_table(2, ward="B")]).drop_columns("out"),
        partition_by="ward",
    )
    overwrite("A", build_visits_table(3).drop_columns("out"))
    assert_refused_early(node, stored, "would keep existing rows", partition="B", **options)
    overwrite("B", build_visits_table(4, ward="B"))
    assert [read_governed_ids(node, stored, partition=ward, **options) for ward in "AB"] == [[3], [4]]


def test_deletion_vector_changes_content_digest(node, tmp_path):
    stored = LakeTable("delta", tmp_path, make_unique_asset_name("withheld"))
    deltalake.write_deltalake(
        stored.path, build_visits_table(), configuration={"delta.enableDeletionVectors": "true"}
    )
    write_governed_table(node, stored, build_visits_table(1, 2, 3))
    assert read_governed_ids(node, stored) == [1, 2, 3]
    log = max((stored.path / "_delta_log").glob("*.json"))
    (added,) = (line["add"] for line in map(json.loads, log.read_text().splitlines()) if "add" in line)
    digests = set()
    for row in (0, 1):
        lines = [
            {"remove": {"path": added["path"], "dataChange": True}},
            {"add": added | {"deletionVector": build_deletion_vector(row)}},
        ]
        log.with_stem(f"{int(log.stem) + 1:020}").write_text("\n".join(map(json.dumps, lines)))
        snapshot = load_lake_snapshot(stored.load(), {})
        assert snapshot.read_table()["id"].to_pylist() == [2 - row, 3]
        digests.add(snapshot.measure_content().digest)
    assert len(digests) == 2


def test_all_null_column_is_omitted_from_older_columns(node, table_factory, monkeypatch):
    stored = table_factory("own/plain")
    requests = []
    stored.write(build_visits_table(1).set_column(1, "email", pa.nulls(1, pa.string())))
    original = NodeClient.record_materialization
    monkeypatch.setattr(
        NodeClient,
        "record_materialization",
        lambda self, request: requests.append(request) or original(self, request),
    )
    write_governed_table(node, stored, build_visits_table(2))
    assert requests[0].older_columns == ["id", "ward", "days", "born", "out"]
