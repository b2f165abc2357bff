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
def stored(request, tmp_path, monkeypatch):
    table = LakeTable(request.param, tmp_path, make_unique_asset_name("withheld"))
    describe_catalog(monkeypatch, table.properties)
    return table


def describe_catalog(monkeypatch, properties):
    for name, value in properties.items():
        monkeypatch.setenv(f"PYICEBERG_CATALOG__CLINIC__{name.replace('.', '__').replace('-', '_')}", value)
    monkeypatch.setattr(pyiceberg.catalog, "_ENV_CONFIG", pyiceberg.catalog.Config())


def prune(node, stored, status=0):
    table = (stored.path,) if stored.format == "delta" else (f"lake.{stored.name}", "--catalog", "clinic")
    words = ("node", "prune", "--asset", stored.asset, "--yes", "--snapshots", *table)
    return " ".join(node.run_for_output(*words, status=status).split())


def partitioned(stored, rows, *columns):
    if stored.format == "iceberg":
        with stored.open_catalog().create_table(f"lake.{stored.name}", rows.schema).update_spec() as spec:
            for column in columns:
                spec.add_identity(column)
    stored.write(rows, partition_by=list(columns))


def blank(*ids, **options):
    return build_visits_table(*ids, **options).set_column(1, "email", pa.nulls(len(ids), pa.string()))


def contents(folder):
    return {file: file.read_bytes() for file in folder.rglob("*") if file.is_file()}


def make_old(folder):
    for file in folder.rglob("*"):
        os.utime(file, (0, 0))


@pytest.mark.parametrize("seed", range(int(os.environ.get("COMITY_SEEDS", "200")) // 100))
def test_keeps_current_rows_with_special_characters_in_partition_values(stored, seed):
    chance = random.Random(seed)
    wards = [None, "a b", "a%20b", "Köln", "köln", "a/b"]
    wards += ["".join(chance.choices(PIECES, k=chance.randint(1, 4))) for _ in range(6)]
    times = [datetime(2024, 1, 21, chance.randrange(24), 30, 0, micro, UTC) for micro in (0, 500)]

    def rows(first, chosen):
        numbers = range(first, first + len(chosen))
        seen = chance.choices(times, k=len(chosen))
        return pa.table({"id": numbers, "ward": pa.array(chosen, pa.string()), "seen": seen})

    partitioned(stored, rows(0, wards), "ward", "seen")
    stored.write(rows(100, wards), "overwrite")
    stored.write(rows(200, chance.sample(wards, 4)))
    stored.load().delete(f"id = {chance.randrange(200, 204)}")
    current = stored.read_table().sort_by("id")
    make_old(stored.path)
    is_delta = stored.format == "delta"
    history = DeltaHistory(str(stored.path)) if is_delta else IcebergHistory("clinic", f"lake.{stored.name}")
    history.prune_snapshots(lambda *_: None)
    assert stored.read_table().sort_by("id") == current
    assert (
        len([file for file in stored.list_data_files() if "_delta_log" not in file.parts])
        == len(current)
        == 15
    )


def test_deletes_nothing_if_listed_path_differs_in_case(node, stored, monkeypatch):
    """As on a disk that ignores letter case, where two partitions share the folder of the first."""
    partitioned(stored, blank(1, ward="Paris"), "ward")
    stored.write(blank(2, ward="paris"), "overwrite")
    make_old(stored.path)
    before = contents(stored.path)
    with monkeypatch.context() as patched:
        for kind in (DeltaHistory, IcebergHistory):
            listing = kind._iter_modified_times
            patched.setattr(
                kind,
                "_iter_modified_times",
                lambda self, listing=listing: (
                    (n.replace("=paris", "=Paris"), at) for n, at in listing(self)
                ),
            )
        answer = prune(node, stored, 2)
    assert "under a different name in the directory listing" in answer
    assert ("paris" in answer, contents(stored.path)) == (False, before)


def test_reports_missing_current_file(node, stored):
    write_governed_table(node, stored, build_visits_table(1))
    write_governed_table(node, stored, build_visits_table(2))
    stored.list_data_files()[0].unlink()
    before = contents(stored.path)
    assert "are missing:" in prune(node, stored, 2)
    assert contents(stored.path) == before


@pytest.mark.parametrize("stored", ["iceberg"], indirect=True)
@pytest.mark.parametrize("setting", ["write.data.path", "write.metadata.path"])
def test_table_with_external_files_is_not_reported_clean(node, stored, tmp_path, setting):
    stored.write(build_visits_table())
    stored.load().transaction().set_properties({setting: f"file://{tmp_path}/other"}).commit_transaction()
    stored.write(build_visits_table(1))
    assert "are outside its directory" in prune(node, stored, 2)

    stored.load().transaction().remove_properties(setting).commit_transaction()
    stored.write(blank(2), "overwrite")
    stored.write(blank(3), "overwrite")
    before = contents(stored.path)
    answer = prune(node, stored, 1)
    assert (ALL_CLEAR in answer, contents(stored.path)) == (False, before)
    for file in (tmp_path / "other").iterdir():
        assert file.name in answer.replace(" ", "")
        file.unlink()
    assert ALL_CLEAR in prune(node, stored)
    assert (stored.read_sorted_column("id"), len(stored.list_data_files())) == ([3], 1)

    if setting == "write.data.path":
        stored.load().transaction().set_properties({setting: f"{tmp_path}/other"}).commit_transaction()
        assert "Not scanned: the directory" in prune(node, stored, 1)


@pytest.mark.parametrize("stored", ["delta"], indirect=True)
def test_keeps_file_that_clone_references_in_different_case(node, stored, tmp_path):
    clone = LakeTable("delta", tmp_path, make_unique_asset_name("own/plain"))
    partitioned(stored, blank(1, ward="Paris"), "ward")
    partitioned(clone, blank(), "ward")
    (file,) = stored.list_data_files()
    clone.commit_delta_actions(
        {"add": stored.read_last_delta_action("add") | {"path": f"file:{file}".replace("Paris", "paris")}}
    )
    stored.write(blank(2), "overwrite")
    prune(node, stored)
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
        reach = {f"s3.{name}": os.environ[f"AWS_{variable}"] for name, variable in settings.items()}
        return super().properties | reach | {"warehouse": self.address}


@pytest.mark.parametrize("form", ["delta", "iceberg"])
def test_table_with_noncurrent_object_versions_is_not_reported_clean(node, form, tmp_path, monkeypatch):
    with run_s3_subprocess(tmp_path) as server:
        variables = {"ENDPOINT_URL": server["endpoint_url"], "REGION": "eu-west-1", "ALLOW_HTTP": "true"}
        variables |= {"ACCESS_KEY_ID": server["key"], "SECRET_ACCESS_KEY": server["secret"]}
        for name, value in (variables | {"EC2_METADATA_DISABLED": "true"}).items():
            monkeypatch.setenv(f"AWS_{name}", value)
        stored = InBucket(form, tmp_path, make_unique_asset_name("withheld"))
        stored.address = create_bucket(server, "lake").address
        describe_catalog(monkeypatch, stored.properties)
        partitioned(stored, build_visits_table(1, ward="a b%/ö"), "ward")
        stored.write(blank(2, ward="a b%/ö"), "overwrite")
        assert ALL_CLEAR in prune(node, stored)

        set_versioning(server, "lake")
        stored.write(blank(3, ward="a b%/ö"), "overwrite")
        answer = prune(node, stored, 1)
        assert (
            ALL_CLEAR in answer,
            bool(re.search(r"Not scanned: \d+ noncurrent object version", answer)),
        ) == (False, True)
        for version in create_s3_client(server).call_s3("list_object_versions", Bucket="lake")["Versions"]:
            if not version["IsLatest"]:
                named = {name: version[name] for name in ("Key", "VersionId")}
                create_s3_client(server).call_s3("delete_object", Bucket="lake", **named)
        assert (ALL_CLEAR in prune(node, stored), stored.read_sorted_column("id")) == (True, [3])

        monkeypatch.setitem(sys.modules, "s3fs", None)
        assert "Not scanned: any noncurrent object versions" in prune(node, stored, 1)


@pytest.mark.parametrize("stored", ["delta"], indirect=True)
def test_outdated_deltalake_is_rejected_before_any_change(node, stored, monkeypatch):
    monkeypatch.setattr(deltalake, "__version__", "1.6.6")
    for _ in ("without a table", "with a table"):
        with pytest.raises(comity.WriteRefused, match=r"pip install 'deltalake>=1\.7'"):
            write_governed_table(node, stored, None)
        stored.write(build_visits_table(1), "overwrite")
    assert ("but 1.6.6 is installed" in prune(node, stored, 2), len(stored.list_data_files())) == (True, 2)
    assert '"deltalake>=1.7,' in Path(__file__).parents[3].joinpath("pyproject.toml").read_text()
