"""Tests unpacking reports that were zipped by any program, and rejecting ambiguous zip files.

A zip file is ambiguous if different programs could unpack it differently.
"""

from __future__ import annotations

import io
import os
import shutil
import stat
import struct
import tempfile
import zlib
from pathlib import Path
from random import Random
from types import SimpleNamespace
from zipfile import ZIP_BZIP2, ZIP_DEFLATED, ZipFile, ZipInfo

import pytest

from comity.node.audit import zip_extraction
from comity.node.audit.zip_extraction import OUTSIDE_FOLDER, extract_if_zipped, is_zip
from comity.protocol.errors import ConfigError, DecodeError

pytestmark = pytest.mark.filterwarnings("ignore:Duplicate name")
REPORT = {"statement.json": b"{}\n", "report.html": b"<p>\r\n" * 50, "log/1.ids": bytes(range(64))}


class UnseekableStream(io.BytesIO):
    """Makes `ZipFile` write the sizes after the data, as Finder does."""

    def seek(self, *_):
        raise OSError


def build_zip(*others, prefix="may/", separator="/", buffer=io.BytesIO, listed=None) -> bytes:
    with ZipFile(data := buffer(), "w", ZIP_DEFLATED) as archive:
        for name, content in REPORT.items():
            archive.writestr(ZipInfo((prefix + name).replace("/", separator)), content, ZIP_DEFLATED)
        for other in others:
            archive.writestr(ZipInfo(other), b"")
        if listed:
            listed(archive.filelist)
    return data.getvalue()


def build_zip_with_entry_fields(**fields) -> bytes:
    def edit_entries(entries):
        for name, value in fields.items():
            setattr(entries[-1], name, value)

    return build_zip("may/ü", listed=edit_entries)


def build_zip_with_unicode_name(name: str) -> bytes:
    field = struct.pack("<BL", 1, zlib.crc32("may/ü".encode())) + name.encode()
    return build_zip_with_entry_fields(extra=struct.pack("<HH", 0x7075, len(field)) + field)


@pytest.fixture
def unpack(tmp_path, monkeypatch):
    """Returns the files of a zip file. Nothing may stay behind."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))

    def read_contents(data: bytes) -> dict[str, bytes]:
        (tmp_path / "sent").write_bytes(data)
        with extract_if_zipped(tmp_path / "sent") as folder:
            files = filter(Path.is_file, folder.rglob("*"))
            return {file.relative_to(folder).as_posix(): file.read_bytes() for file in files}

    yield read_contents
    assert list(tmp_path.iterdir()) == [tmp_path / "sent"]


def test_non_zip_paths_are_passed_through(tmp_path):
    (tmp_path / "bundle.zip").write_bytes(b"\x85" + build_zip())
    os.mkfifo(tmp_path / "pipe")
    for path in (tmp_path, tmp_path / "bundle.zip", tmp_path / "missing", tmp_path / "pipe"):
        with extract_if_zipped(path) as same:
            assert (same, is_zip(path)) == (path, False)


def test_caller_exception_propagates_and_folder_is_removed(tmp_path):
    (tmp_path / "sent").write_bytes(build_zip())
    with pytest.raises(EOFError), extract_if_zipped(tmp_path / "sent") as folder:
        raise EOFError
    assert not folder.exists()


SENT = {
    "top": build_zip("/", prefix=""),
    "dot": build_zip("./", prefix="./"),
    "nested": build_zip("home/", prefix="home/Prüfung 10:30/may/"),
    "PowerShell": build_zip("may\\log\\", separator="\\"),
    "Finder": build_zip(
        "may/.DS_Store", "__MACOSX/._may", "__MACOSX/may/._report.html", buffer=UnseekableStream
    ),
}


@pytest.mark.parametrize("program", SENT)
def test_unpacks_report_from_each_zip_program(unpack, program):
    assert unpack(SENT[program]) == REPORT


def test_extra_files_are_kept_when_unpacking(unpack):
    data = build_zip("read me.html", "__MACOSX/a.html", "may/a/b/XX").replace(b"XX", "é".encode())
    assert unpack(data).keys() - REPORT == {
        f"{OUTSIDE_FOLDER}/read me.html",
        f"{OUTSIDE_FOLDER}/__MACOSX/a.html",
        "a/b/é",
    }
    assert "ü" in unpack(build_zip_with_unicode_name("may/ü"))


@pytest.mark.parametrize(
    ("problem", "names"),
    [
        ("points outside", ["../x", "may/../x", "may\\..\\x", "C:x", "c:\\x", "may/.. /x"]),
        ("device", ["may/NUL", "may/com1.txt", "aux/x"]),
        (
            "collides",
            ["may/report.html", "may/Report.HTML", "may/report.html. ", "may\\report.html", "MAY/x"],
        ),
        ("collides", ["may/log", "may/report.html/x", "may/./report.html", "may/re\u200cport.html", "."]),
        ("Windows would reject", ["may/report.html::$DATA", "may/REPORT~1.HTM", "may/x.", "may/a\nb"]),
        ("report page", ["report.html", "june/REPORT.html", "__MACOSX/report.html", "may/log/report.html"]),
        ("directories deep", ["a/" * 2_000 + "x"]),
    ],
)
def test_rejects_unsafe_entry_names(unpack, problem, names):
    for name in names:
        with pytest.raises(DecodeError, match=f"sent: The entry .*{problem}"):
            unpack(build_zip(name))


def test_rejects_absolute_entry_path(unpack, tmp_path):
    with pytest.raises(DecodeError, match="points outside"):
        unpack(build_zip(str(tmp_path / "x")))


@pytest.mark.parametrize(
    ("data", "error", "problem"),
    [
        (b"PK\5\6" + bytes(18), ConfigError, "not contain statement.json"),
        (build_zip("june/statement.json"), ConfigError, "multiple reports, including june/ and may/"),
        (build_zip_with_entry_fields(flag_bits=0x801), ConfigError, "encrypted"),
        (build_zip_with_entry_fields(compress_type=ZIP_BZIP2), ConfigError, "compression method"),
        (build_zip_with_entry_fields(file_size=2**40), ConfigError, "more than 68,719,476,736 bytes"),
        (build_zip_with_entry_fields(file_size=2**30), ConfigError, "200 times"),
        (build_zip_with_entry_fields(external_attr=stat.S_IFLNK << 16), DecodeError, "a link"),
        (build_zip_with_unicode_name("may/report.html"), DecodeError, "alternate name"),
        (build_zip_with_entry_fields(CRC=1), DecodeError, "corrupt"),
        (build_zip_with_entry_fields(filename="may/.DS_Store"), DecodeError, "corrupt"),
        (build_zip("may/x", listed=list.pop), DecodeError, "corrupt"),
        (build_zip("may/x", listed=lambda entries: entries.pop(1)), DecodeError, "corrupt"),
        (build_zip()[:-30], DecodeError, "truncated"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_invalid_zip_error_describes_problem(unpack, data, error, problem):
    with pytest.raises(error, match=problem):
        unpack(data)


@pytest.mark.parametrize("limit", ["ENTRIES_MAX", "DIRECTORY_BYTES_MAX"])
def test_entry_count_and_directory_size_are_limited(unpack, monkeypatch, limit):
    monkeypatch.setattr(zip_extraction, limit, 100)
    with pytest.raises(ConfigError, match="than 100 "):
        unpack(build_zip(*map(str, range(98))))


def test_reports_insufficient_disk_space_before_writing(unpack, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=10))
    with pytest.raises(ConfigError, match="Set TMPDIR"):
        unpack(build_zip())


def test_small_report_is_exempt_from_compression_ratio_limit(unpack, monkeypatch):
    monkeypatch.setitem(REPORT, "decisions.csv", b"," * 2**21)
    assert unpack(build_zip()) == REPORT


@pytest.mark.slow
def test_corrupted_zip_raises_error_or_yields_identical_report(unpack):
    rng = Random(63)
    intact_count = 0
    for _ in range(400):
        data = bytearray(rng.choice(list(SENT.values())))
        for _ in range(rng.randint(1, 3)):
            offset = rng.randrange(4, len(data))
            data[offset : offset + rng.choice((0, 1, 1, 1, 4))] = rng.randbytes(rng.choice((1, 1, 4)))
        try:
            contents = unpack(bytes(data))
        except (ConfigError, DecodeError):
            continue
        assert contents == REPORT
        intact_count += 1
    assert intact_count
