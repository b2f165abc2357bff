"""Tests that an offer from before 0.9.0 is migrated to the encoding in which its file was read."""

from pathlib import Path

import msgspec
import pytest

from comity.node.client.pool_schemas import OfferRequest
from comity.node.node_dir import pool_files
from comity.node.node_dir.node_directory import NodeDirectory
from comity.steps.pooling.offered_files import read_offered_file

OFFER = bytes(32)
TEXT = "id,town\n" + "1,Ulm\n" * 20_000 + "2,Köln\n"


def store_old_offer(folder: Path, option: str = "") -> NodeDirectory:
    home = NodeDirectory(folder)
    home.pooling.mkdir(0o700)
    request = OfferRequest("visits", file=str(folder / "visits.csv"), encoding=option)
    (home.pooling / f"{OFFER.hex()}.offer").write_bytes(msgspec.msgpack.encode(request))
    return home


@pytest.mark.parametrize(
    ("encoding", "option", "recorded"),
    [
        ("cp1252", "", "cp1252"),
        ("cp850", "cp850", "cp850"),
        ("utf-8", "", ""),
        ("utf-8", "cp1250", ""),
        ("utf-16", "", ""),
        ("utf-16-le", "", "utf-16-le"),
        ("utf-32", "", "utf-32"),
    ],
)
def test_old_offer_reads_the_same_text(tmp_path: Path, encoding: str, option: str, recorded: str) -> None:
    home = store_old_offer(tmp_path, option)
    file = tmp_path / "visits.csv"
    file.write_text(TEXT, encoding)
    request = pool_files.load_offer_details(home, OFFER)
    assert request.encoding == recorded
    assert read_offered_file(file, request.encoding)["town"][-1].as_py() == "Köln"

    file.write_bytes(b"id\n\xff\n" if encoding == "utf-8" else b"id\n1\n")
    assert pool_files.load_offer_details(home, OFFER) == request


def test_migration_waits_for_a_missing_file(tmp_path: Path) -> None:
    home = store_old_offer(tmp_path)
    assert pool_files.load_offer_details(home, OFFER).encoding == ""
    (tmp_path / "visits.csv").write_text(TEXT, "cp1252")
    assert pool_files.load_offer_details(home, OFFER).encoding == "cp1252"


def test_new_offer_is_not_migrated(tmp_path: Path) -> None:
    home = NodeDirectory(tmp_path)
    (file := tmp_path / "visits.csv").write_text(TEXT, "cp1252")
    request = OfferRequest("visits", file=str(file))
    pool_files.save_offer_details(home, OFFER, request)
    assert pool_files.load_offer_details(home, OFFER) == request
