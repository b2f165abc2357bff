"""Tests case-insensitive file systems, and the metadata files that Finder and Explorer leave in directories."""

import hashlib
import os
from functools import partial
from pathlib import Path

import pandas as pd
import pytest

import comity
from comity.node.client import ReadResponse
from comity.protocol.serialization.encoding import pack
from comity.steps.project_stores.stored_content import (
    ProjectStoreInput,
    measure_declared_location,
    measure_path,
)
from comity.steps.storage.disk.asset_folder import AssetFolder
from comity.steps.storage.disk.file_names import are_aliases, parse_asset_file_path
from comity.steps.storage.exchange.location import FolderExchange, build_copy_name
from comity.steps.storage.files.storage import FilesStorage, PreparedFile
from comity.steps.storage.input_asset import InputRejectedError, find_accepted_version
from comity.steps.storage.interfaces import AssetPartition, FileError
from script_clinic import run_script_clinic, run_source_step

DS_STORE = b"\0\0\0\1Bud1\0\0"
APPLE_DOUBLE = b"\0\5\x16\7\0\2\0\0Mac OS X"


def ignore_case(monkeypatch, root):
    """Resolve paths below `root` as APFS does. Mounting a case-insensitive disk would need privileges."""
    listdir = os.listdir

    def resolve(path):
        if not isinstance(path, str | Path) or root not in Path(path).parents:
            return path
        parent = resolve(Path(path).parent)
        name = Path(path).name
        names = listdir(parent) if os.access(f"{parent}/", os.X_OK) else []
        return parent / next((other for other in names if other.lower() == name.lower()), name)

    def wrap(function):
        return lambda *arguments, **options: function(*map(resolve, arguments), **options)

    for name in (
        "stat",
        "lstat",
        "open",
        "mkdir",
        "replace",
        "link",
        "unlink",
        "listdir",
        "scandir",
        "chmod",
    ):
        monkeypatch.setattr(os, name, wrap(getattr(os, name)))


@pytest.mark.parametrize("existing", ["", "North", "north"])
@pytest.mark.parametrize("suffix", ["", "ü" * 60], ids=["short", "long"])
def test_partitions_that_differ_in_case_have_separate_files(tmp_path, monkeypatch, existing, suffix):
    storage = FilesStorage(AssetFolder(tmp_path, shared=False), "csv")
    slots = [AssetPartition(("wards",), key + suffix) for key in ("North", "north", "NORTH")]
    if existing:
        storage.asset_folder.write(tmp_path / build_copy_name(["wards"], existing + suffix, "csv"), b"old")
    with monkeypatch.context() as patch:
        ignore_case(patch, tmp_path)
        staged = [storage.stage(slot, PreparedFile(slot.partition.encode())) for slot in slots]
        if existing:
            assert (
                storage.read_current(AssetPartition(("wards",), existing + suffix), "").content.file.data
                == b"old"
            )
        for slot, file in zip(slots, staged, strict=True):
            storage.commit_version(slot, file, b"")
        for slot in slots:
            assert storage.read_current(slot, "").content.file.data == slot.partition.encode()
    # The same folder also works on a case-sensitive disk.
    for slot in slots:
        assert storage.get_path(slot).read_bytes() == slot.partition.encode()
        assert parse_asset_file_path(storage.get_path(slot).relative_to(tmp_path), ["csv"]) == (
            slot.path,
            slot.partition,
        )


def test_exchanges_keep_the_names_that_older_partners_expect():
    assert build_copy_name(["a.example", "Wards"], "North", "csv") == "a.example/Wards/partition=North.csv"
    assert are_aliases("\u00c4rzte", "a\u0308rzte")


@pytest.mark.slow
def test_asset_or_copy_cannot_overwrite_name_differing_only_in_case(tmp_path, monkeypatch):
    ignore_case(monkeypatch, tmp_path)
    with run_script_clinic() as clinic:
        options = {"home": clinic.node.home, "store": tmp_path, "purpose": "study"}
        run_source_step("own/Wards", **options)
        run_source_step("own/Wards", **options)
        before = (tmp_path / "own/Wards.parquet").read_bytes()
        with pytest.raises(comity.StepError, match="own/wards would overwrite own/Wards"):
            run_source_step("own/wards", pd.DataFrame({"n": [1]}), **options)
    assert (tmp_path / "own/Wards.parquet").read_bytes() == before
    exchange = FolderExchange(tmp_path / "exchange")
    exchange.write(
        "a.example/own/Wards.parquet", before, (tmp_path / "own/Wards.parquet.comity").read_bytes()
    )
    with pytest.raises(FileError, match="would overwrite"):
        exchange.write("a.example/own/wards.parquet", b"", b"")


@pytest.mark.parametrize(
    ("name", "content", "is_ignored"),
    [
        (".DS_Store", DS_STORE, True),
        ("._rows.csv", APPLE_DOUBLE, True),
        ("Thumbs.db", b"\xd0\xcf\x11\xe0\xa1", True),
        ("desktop.ini", "\r\n[.ShellClassInfo]".encode("utf-16"), True),
        (".DS_Store", b"email\nada@mail.example\n", False),
        (".DS_Store", DS_STORE + b"PAR1", False),
        ("._rows.csv", APPLE_DOUBLE + b"\n2\n", False),
        ("other", DS_STORE, False),
    ],
)
def test_digest_ignores_only_file_manager_metadata(tmp_path, name, content, is_ignored):
    (tmp_path / "rows.csv").write_text("n\n1\n")
    before = measure_path(tmp_path)
    (tmp_path / name).write_bytes(content)
    assert (measure_path(tmp_path) == before) == is_ignored


def test_recorded_digest_including_ds_store_is_still_accepted(tmp_path):
    files = {".DS_Store": DS_STORE, "rows.csv": b"n\n1\n"}
    for name, content in files.items():
        (tmp_path / name).write_bytes(content)
    entries = {name: [hashlib.sha256(content).digest(), len(content)] for name, content in files.items()}
    recorded = hashlib.sha256(pack(entries)).hexdigest()
    asset = ProjectStoreInput("rows", partial(measure_declared_location, tmp_path))
    read = partial(
        find_accepted_version,
        asset,
        "",
        lambda version: ReadResponse(admitted=version.digest == recorded, causes=[]),
    )
    assert read().digest == recorded
    (tmp_path / "rows.csv").write_text("n\n2\n")
    with pytest.raises(InputRejectedError):
        read()
