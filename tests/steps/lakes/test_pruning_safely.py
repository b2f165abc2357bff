"""Tests that `comity node prune --snapshots` keeps every current row and reports locations it did not scan."""

import os
import random
import re
import sys
from datetime import UTC, datetime
from pathlib import Path

import deltalake
import pyarrow as pa
import pyiceberg.catalog
import pytest

import comity
from comity.steps.lakes.delta_history import DeltaHistory
from comity.steps.lakes.iceberg_history import IcebergHistory
from lake_clinic import (
    LakeTable,
    build_visits_table,
    make_unique_asset_name,
    run_lake_clinic,
    write_governed_table,
)
from s3_server import create_bucket, create_s3_client, run_s3_subprocess, set_versioning

pytestmark = [
    pytest.mark.slow,
    pytest.mark.xdist_group("lakes"),
    pytest.mark.filterwarnings("ignore::UserWarning:pyiceberg"),
]
PIECES = (
    "a",
    "A",
    " ",
    "ö",
    "o\u0308",
    "10:30",
    "%",
    "%20",
    "%2F",
    "/",
    "..",
    "+",
    "=",
    "#",
    "?",
    "\\",
    "x://",
)
ALL_CLEAR = "No withheld data was found in those files."


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with run_lake_clinic(tmp_path_factory.mktemp("lists")) as member:
        yield member


@pytest.fixture(params=["delta", "iceberg"])
def stored_table(request, tmp_path, monkeypatch):
    table = LakeTable(request.param, tmp_path, make_unique_asset_name("withheld"))
    describe_catalog(monkeypatch, table.properties)
    return table


def describe_catalog(monkeypatch, properties):
    for name, value in properties.items():
        monkeypatch.setenv(f"PYICEBERG_CATALOG__CLINIC__{name.replace('.', '__').replace('-', '_')}", value)
    monkeypatch.setattr(pyiceberg.catalog, "_ENV_CONFIG", pyiceberg.catalog.Config())


def prune(node, stored_table, status=0):
    table = (
        (stored_table.path,)
        if stored_table.format == "delta"
        else (f"lake.{stored_table.name}", "--catalog", "clinic")
    )
    arguments = ("node", "prune", "--asset", stored_table.asset, "--yes", "--snapshots", *table)
    return " ".join(node.run_for_output(*arguments, status=status).split())


def write_partitioned(stored_table, build_rows, *columns):
    if stored_table.format == "iceberg":
        with (
            stored_table.open_catalog()
            .create_table(f"lake.{stored_table.name}", build_rows.schema)
            .update_spec() as spec
        ):
            for column in columns:
                spec.add_identity(column)
    stored_table.write(build_rows, partition_by=list(columns))


def build_table_without_emails(*ids, **options):
    return build_visits_table(*ids, **options).set_column(1, "email", pa.nulls(len(ids), pa.string()))


def read_contents(folder):
    return {file: file.read_bytes() for file in folder.rglob("*") if file.is_file()}


def make_old(folder):
    for file in folder.rglob("*"):
        os.utime(file, (0, 0))


@pytest.mark.parametrize("seed", range(int(os.environ.get("COMITY_SEEDS", "200")) // 100))
def test_keeps_current_rows_with_special_characters_in_partition_values(stored_table, seed):
    rng = random.Random(seed)
    wards = [None, "a b", "a%20b", "Köln", "köln", "a/b"]
    wards += ["".join(rng.choices(PIECES, k=rng.randint(1, 4))) for _ in range(6)]
    times = [datetime(2024, 1, 21, rng.randrange(24), 30, 0, microsecond, UTC) for microsecond in (0, 500)]

    def build_rows(first, chosen):
        numbers = range(first, first + len(chosen))
        seen = rng.choices(times, k=len(chosen))
        return pa.table({"id": numbers, "ward": pa.array(chosen, pa.string()), "seen": seen})

    write_partitioned(stored_table, build_rows(0, wards), "ward", "seen")
    stored_table.write(build_rows(100, wards), "overwrite")
    stored_table.write(build_rows(200, rng.sample(wards, 4)))
    stored_table.load().delete(f"id = {rng.randrange(200, 204)}")
    current = stored_table.read_table().sort_by("id")
    make_old(stored_table.path)
    is_delta = stored_table.format == "delta"
    history = (
        DeltaHistory(str(stored_table.path))
        if is_delta
        else IcebergHistory("clinic", f"lake.{stored_table.name}")
    )
    history.prune_snapshots(lambda *_: None)
    assert stored_table.read_table().sort_by("id") == current
    assert (
        len([file for file in stored_table.list_data_files() if "_delta_log" not in file.parts])
        == len(current)
        == 15
    )


def test_deletes_nothing_if_listed_path_differs_in_case(node, stored_table, monkeypatch):
    """As on a disk that ignores letter case, where two partitions share the folder of the first."""
    write_partitioned(stored_table, build_table_without_emails(1, ward="Paris"), "ward")
    stored_table.write(build_table_without_emails(2, ward="paris"), "overwrite")
    make_old(stored_table.path)
    before = read_contents(stored_table.path)
    with monkeypatch.context() as patch:
        for kind in (DeltaHistory, IcebergHistory):
            listing = kind._iter_modified_times
            patch.setattr(
                kind,
                "_iter_modified_times",
                lambda self, listing=listing: (
                    (n.replace("=paris", "=Paris"), timestamp) for n, timestamp in listing(self)
                ),
            )
        output = prune(node, stored_table, 2)
    assert "under a different name in the directory listing" in output
    assert ("paris" in output, read_contents(stored_table.path)) == (False, before)


def test_reports_missing_current_file(node, stored_table):
    write_governed_table(node, stored_table, build_visits_table(1))
    write_governed_table(node, stored_table, build_visits_table(2))
    stored_table.list_data_files()[0].unlink()
    before = read_contents(stored_table.path)
    assert "are missing:" in prune(node, stored_table, 2)
    assert read_contents(stored_table.path) == before


@pytest.mark.parametrize("stored_table", ["iceberg"], indirect=True)
@pytest.mark.parametrize("setting", ["write.data.path", "write.metadata.path"])
def test_table_with_external_files_is_not_reported_clean(node, stored_table, tmp_path, setting):
    stored_table.write(build_visits_table())
    stored_table.load().transaction().set_properties(
        {setting: f"file://{tmp_path}/other"}
    ).commit_transaction()
    stored_table.write(build_visits_table(1))
    assert "are outside its directory" in prune(node, stored_table, 2)

    stored_table.load().transaction().remove_properties(setting).commit_transaction()
    stored_table.write(build_table_without_emails(2), "overwrite")
    stored_table.write(build_table_without_emails(3), "overwrite")
    before = read_contents(stored_table.path)
    output = prune(node, stored_table, 1)
    assert (ALL_CLEAR in output, read_contents(stored_table.path)) == (False, before)
    for file in (tmp_path / "other").iterdir():
        assert file.name in output.replace(" ", "")
        file.unlink()
    assert ALL_CLEAR in prune(node, stored_table)
    assert (stored_table.read_sorted_column("id"), len(stored_table.list_data_files())) == ([3], 1)

    if setting == "write.data.path":
        stored_table.load().transaction().set_properties({setting: f"{tmp_path}/other"}).commit_transaction()
        assert "Not scanned: the directory" in prune(node, stored_table, 1)


@pytest.mark.parametrize("stored_table", ["delta"], indirect=True)
def test_keeps_file_that_clone_references_in_different_case(node, stored_table, tmp_path):
    clone = LakeTable("delta", tmp_path, make_unique_asset_name("own/plain"))
    write_partitioned(stored_table, build_table_without_emails(1, ward="Paris"), "ward")
    write_partitioned(clone, build_table_without_emails(), "ward")
    (file,) = stored_table.list_data_files()
    clone.commit_delta_actions(
        {
            "add": stored_table.read_last_delta_action("add")
            | {"path": f"file:{file}".replace("Paris", "paris")}
        }
    )
    stored_table.write(build_table_without_emails(2), "overwrite")
    prune(node, stored_table)
    assert file.exists()


class InBucket(LakeTable):
    address = ""

    @property
    def path(self):
        return f"{self.address}/{self.name}"

    @property
    def properties(self):
        settings = {"endpoint": "ENDPOINT_URL", "region": "REGION", "access-key-id": "ACCESS_KEY_ID"}
        settings["secret-access-key"] = "SECRET_ACCESS_KEY"
        s3_properties = {f"s3.{name}": os.environ[f"AWS_{variable}"] for name, variable in settings.items()}
        return super().properties | s3_properties | {"warehouse": self.address}


@pytest.mark.parametrize("table_format", ["delta", "iceberg"])
def test_table_with_noncurrent_object_versions_is_not_reported_clean(
    node, table_format, tmp_path, monkeypatch
):
    with run_s3_subprocess(tmp_path) as server:
        variables = {"ENDPOINT_URL": server["endpoint_url"], "REGION": "eu-west-1", "ALLOW_HTTP": "true"}
        variables |= {"ACCESS_KEY_ID": server["key"], "SECRET_ACCESS_KEY": server["secret"]}
        for name, value in (variables | {"EC2_METADATA_DISABLED": "true"}).items():
            monkeypatch.setenv(f"AWS_{name}", value)
        stored_table = InBucket(table_format, tmp_path, make_unique_asset_name("withheld"))
        stored_table.address = create_bucket(server, "lake").address
        describe_catalog(monkeypatch, stored_table.properties)
        write_partitioned(stored_table, build_visits_table(1, ward="a b%/ö"), "ward")
        stored_table.write(build_table_without_emails(2, ward="a b%/ö"), "overwrite")
        assert ALL_CLEAR in prune(node, stored_table)

        set_versioning(server, "lake")
        stored_table.write(build_table_without_emails(3, ward="a b%/ö"), "overwrite")
        output = prune(node, stored_table, 1)
        assert (
            ALL_CLEAR in output,
            bool(re.search(r"Not scanned: \d+ noncurrent object version", output)),
        ) == (False, True)
        for version in create_s3_client(server).call_s3("list_object_versions", Bucket="lake")["Versions"]:
            if not version["IsLatest"]:
                version_key = {name: version[name] for name in ("Key", "VersionId")}
                create_s3_client(server).call_s3("delete_object", Bucket="lake", **version_key)
        assert (ALL_CLEAR in prune(node, stored_table), stored_table.read_sorted_column("id")) == (True, [3])

        monkeypatch.setitem(sys.modules, "s3fs", None)
        assert "Not scanned: any noncurrent object versions" in prune(node, stored_table, 1)


@pytest.mark.parametrize("stored_table", ["delta"], indirect=True)
def test_outdated_deltalake_is_rejected_before_any_change(node, stored_table, monkeypatch):
    monkeypatch.setattr(deltalake, "__version__", "1.6.6")
    for _ in ("without a table", "with a table"):
        with pytest.raises(comity.WriteRefused, match=r"pip install 'deltalake>=1\.7'"):
            write_governed_table(node, stored_table, None)
        stored_table.write(build_visits_table(1), "overwrite")
    assert (
        "but 1.6.6 is installed" in prune(node, stored_table, 2),
        len(stored_table.list_data_files()),
    ) == (True, 2)
    assert '"deltalake>=1.7,' in Path(__file__).parents[3].joinpath("pyproject.toml").read_text()
