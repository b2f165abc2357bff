"""Tests that invalid Delta and Iceberg writes are refused early, and that a record requires a new file."""

import subprocess
import sys
from datetime import UTC, date, datetime
from functools import partial

import pyarrow as pa
import pytest
from pyiceberg.transforms import DayTransform, IdentityTransform

import comity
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
MORNING = datetime(2024, 1, 21, 10, tzinfo=UTC)
LOCAL = MORNING.replace(tzinfo=None)
with_formats = partial(pytest.mark.parametrize, "table_in", indirect=True)


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with run_lake_clinic(tmp_path_factory.mktemp("lists")) as member:
        yield member


@pytest.fixture(params=["delta", "iceberg"])
def table_in(request, tmp_path):
    return lambda rules: LakeTable(request.param, tmp_path, make_unique_asset_name(rules))


def create_partitioned_table(stored, rows, column):
    """Make the table, without rows. Iceberg keeps times by their day."""
    stored.write(rows[:0], partition_by=column)
    if stored.format == "iceberg":
        transform = DayTransform() if pa.types.is_timestamp(rows[column].type) else IdentityTransform()
        stored.load().update_spec().add_field(column, transform).commit()
    return stored


def build_table_with_seen(value):
    return build_visits_table(1).append_column("seen", pa.array([value]))


@pytest.mark.parametrize(
    ("value", "key"),
    [
        (LOCAL, "2024-01-21"),
        (MORNING, "2024-01"),
        (date(2024, 1, 21), "2024"),
        (MORNING, "2024-01-21 11:00+01:00"),
    ],
)
def test_period_or_timestamp_partition_key_selects_matching_rows(node, table_in, value, key):
    stored = table_in("classed")
    options = {"partition": key, "partition_column": "seen"}
    create_partitioned_table(stored, build_table_with_seen(value), "seen").write(
        build_table_with_seen(value.replace(year=2023))
    )
    assert write_governed_table(node, stored, build_table_with_seen(value), **options).rows == 1
    assert read_governed_ids(node, stored, **options) == [1]


def test_mismatched_partition_key_or_rows_are_refused_before_write(node, table_in):
    stored = create_partitioned_table(table_in("classed"), build_table_with_seen(LOCAL), "seen")
    with pytest.raises(comity.WriteRefused, match="key 'week 3' is not compatible with column 'seen'"):
        write_governed_table(node, stored, None, partition="week 3", partition_column="seen")
    for rows in (build_table_with_seen(LOCAL), build_table_with_seen(LOCAL).to_pandas()):
        with pytest.raises(
            comity.WriteRefused, match=r"1 row outside this run's partitions, .* 'seen'\. Nothing was"
        ):
            write_governed_table(node, stored, rows, partition="2024-01-22", partition_column="seen")
    if stored.format == "iceberg":
        with pytest.raises(comity.WriteRefused, match="partition column 'day' is missing from the table"):
            write_governed_table(node, stored, None, partition="2024-01-21", partition_column="day")
    assert not stored.list_data_files()


@pytest.mark.parametrize(
    ("key", "why"), [("2", "outside this run's partitions"), ("north", "is not compatible")]
)
def test_partition_is_validated_on_first_write(node, table_in, key, why):
    stored = table_in("classed")
    with pytest.raises(comity.WriteRefused, match=why):
        write_governed_table(node, stored, build_visits_table(1), partition=key, partition_column="id")
    assert not stored.path.exists()


@pytest.mark.parametrize("rules", ["own/several", "own/persons"])
def test_partition_that_splits_group_is_refused_before_write(node, table_in, rules):
    stored = create_partitioned_table(table_in(rules), build_visits_table(), "id")
    options = {"partition": "1", "partition_column": "id"}
    with pytest.raises(comity.WriteRefused, match="min_group_rows"):
        write_governed_table(node, stored, build_visits_table(1, 2), **options)
    assert not stored.list_data_files()
    rows = build_visits_table(1, 2, 3).set_column(0, "id", pa.array([1, 1, 2]))
    if rules == "own/persons":
        with pytest.raises(comity.WriteRefused, match="cannot check whether the existing rows"):
            write_governed_table(node, stored, rows, **options)
        assert not stored.list_data_files()
        return
    assert [write_governed_table(node, stored, table, **options).rows for table in (rows, rows.slice(1))] == [
        2,
        3,
    ]


@with_formats(["iceberg"])
@pytest.mark.parametrize(
    ("method", "options"),
    [
        ("append", {}),
        ("append", {"partition": "A", "partition_column": "ward"}),
        ("append", {"merge_on": ["id"]}),
        ("overwrite", {"write_mode": "overwrite"}),
        ("overwrite", {"write_mode": "overwrite_schema"}),
    ],
)
def test_write_to_iceberg_branch_is_not_recorded(node, table_in, method, options):
    stored = table_in("own/plain")
    stored.write(build_visits_table(1, 2))
    table = stored.load()
    table.manage_snapshots().create_branch(table.current_snapshot().snapshot_id, "audit").commit()
    with pytest.raises(comity.WriteRefused, match="The table has no new files"):
        write_governed_table(
            node,
            stored,
            build_visits_table(3, 4, 5),
            save=partial(getattr(table, method), branch="audit"),
            **options,
        )


def test_append_to_different_table_is_not_recorded(node, table_in):
    stored = table_in("own/plain")
    other = table_in("own/plain")
    write_governed_table(node, stored, build_visits_table(1))
    assert (
        write_governed_table(node, stored, build_visits_table(1), save=lambda _: None, merge_on=["id"]).rows
        == 1
    )
    with pytest.raises(comity.WriteRefused, match="The table has no new files"):
        write_governed_table(node, stored, build_visits_table(2), save=other.write)
    assert write_governed_table(node, stored, build_visits_table(2)).rows == 2


LATE_IMPORT = """
import sys, comity, pyarrow
home, asset, loaded, saved = sys.argv[1:]

def load():
    import deltalake
    return deltalake.DeltaTable(loaded)

def save(table):
    import deltalake
    deltalake.write_deltalake(saved, table, mode="append")

with comity.step(outputs=[comity.Asset(asset, load=load, save=save)], home=home, purpose="study") as step:
    step.write(asset, pyarrow.table({"id": [2]}))
"""


@with_formats(["delta"])
def test_loader_with_lazy_import_is_called_before_write(node, table_in, tmp_path):
    def run(asset, saved):
        command = [sys.executable, program, node.home, asset, stored.path, saved]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        return result.stderr if result.returncode else ""

    stored = table_in("own/plain")
    program = tmp_path / "code/program.py"
    program.parent.mkdir()
    program.write_text(LATE_IMPORT)
    stored.write(pa.table({"id": [1]}))
    assert "The table has no new files" in run(stored.asset, tmp_path / "elsewhere")
    assert run(stored.asset, stored.path) == ""
    stored.compact()
    assert "The table has no new files" in run(stored.asset, tmp_path / "elsewhere")
    # The last record of this asset is about another kind of store.
    node.materialize(moved := make_unique_asset_name("own/plain"))
    assert "Import deltalake or pyiceberg before the step" in run(moved, tmp_path / "elsewhere")
