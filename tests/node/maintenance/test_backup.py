"""Tests that backups are atomic, contain no signing keys, and are treated as untrusted input when restored."""

from __future__ import annotations

import hashlib
import io
import json
import os
import shutil
import sqlite3
import stat
import tarfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import pytest

from comity.node.maintenance import backup as backups
from comity.node.node_dir.config import format_config, read_config, write_config
from comity.node.node_dir.keystore import create_key, load_key
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.store.queries import Store
from comity.protocol.errors import ConfigError, StoreError
from command_line import run_comity
from in_process_nodes import create_coalition, create_short_temp_dir
from memory_coalition import NORTH, SOUTH
from older_stores import execute_sql


@pytest.fixture(scope="module")
def made() -> Iterator[tuple[NodeDirectory, Path]]:
    """A home, and a backup of it."""
    with create_short_temp_dir() as place:
        home = create_coalition(place, (NORTH, SOUTH))[NORTH]
        Store(home.store).close()
        run_comity("observe", "start", "released", "--home", home.path)
        run_comity("node", "backup", place / "b.backup", "--home", home.path)
        yield home, place / "b.backup"


def restored(file: Path, place: Path, home: NodeDirectory, status: int = 0) -> Any:
    key = home.get_key_path("organization")
    return run_comity(
        "node", "restore", file, place / "new", "--organization-key", key, "--json", status=status
    ).json


@pytest.mark.slow
def test_restore_creates_valid_node_directory_with_new_node_key(
    made: tuple[NodeDirectory, Path], place: Path
) -> None:
    home, file = made
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    restored(file, place, home)
    run_comity("config", "check", "--home", place / "new")
    assert (
        NodeDirectory(place / "new").get_key_path("node").read_bytes()
        != home.get_key_path("node").read_bytes()
    )
    assert (
        NodeDirectory(place / "new").get_key_path("transport").read_bytes()
        == home.get_key_path("transport").read_bytes()
    )
    assert not NodeDirectory(place / "new").get_key_path("organization").exists()
    assert NodeDirectory(place / "new").audit_mode_file.read_bytes() == home.audit_mode_file.read_bytes()
    assert [path.name for path in place.iterdir()] == ["new"]


def test_backup_contains_no_signing_keys_or_tokens(made: tuple[NodeDirectory, Path]) -> None:
    home, file = made
    data = file.read_bytes()
    secrets = [home.get_key_path("node"), home.get_key_path("organization"), *home.tokens.iterdir()]
    for secret in secrets:
        assert secret.read_bytes().strip() not in data


@dataclass(frozen=True)
class Entry:
    """One file of an archive that somebody wrote."""

    name: str
    data: bytes = b""
    kind: bytes = tarfile.REGTYPE
    link: str = ""
    pax: dict[str, str] = field(default_factory=dict[str, str])


def entries_of(file: Path) -> list[Entry]:
    with tarfile.open(file) as archive:
        held = ((member.name, archive.extractfile(member)) for member in archive)
        return [Entry(name, data.read()) for name, data in held if data is not None]


def write(file: Path, entries: list[Entry]) -> None:
    with tarfile.open(file, "w") as archive:
        for entry in entries:
            header = tarfile.TarInfo(entry.name)
            header.size, header.type, header.linkname = len(entry.data), entry.kind, entry.link
            header.pax_headers = entry.pax
            archive.addfile(header, io.BytesIO(entry.data))


def said_also(entries: list[Entry], name: str, data: bytes) -> list[Entry]:
    """The backup with one more file, which its manifest names."""
    manifest = json.loads(entries[0].data)
    digest = hashlib.sha256(data).hexdigest()
    manifest["files"][name] = {"bytes": len(data), "sha256": digest}
    return [Entry(entries[0].name, json.dumps(manifest).encode()), *entries[1:], Entry(name, data)]


HOSTILE: dict[str, Callable[[list[Entry]], list[Entry]]] = {
    "changed": lambda e: [*e[:2], Entry(e[2].name, b"x" + e[2].data[1:]), *e[3:]],
    "one more": lambda e: [*e, Entry("more", b"x")],
    "one less": lambda e: e[:-1],
    "no manifest": lambda e: e[1:],
    "upwards": lambda e: said_also(e, "../../escaped", b"x"),
    "absolute": lambda e: said_also(e, "/escaped", b"x"),
    "a key that signs": lambda e: said_also(e, "keys/node.pem", b"x"),
    "a token": lambda e: said_also(e, "tokens/operator", b"x" * 40),
    "a link": lambda e: [*e[:1], Entry(e[1].name, kind=tarfile.SYMTYPE, link="/etc/passwd"), *e[2:]],
    "twice": lambda e: [*e, e[-1]],
    "a later form": lambda e: [
        Entry(e[0].name, e[0].data.replace(b'"comity_backup": 1', b'"comity_backup": 2')),
        *e[1:],
    ],
    "a size that is no number": lambda e: [replace(e[0], pax={"GNU.sparse.map": "a,b"}), *e[1:]],
    "not JSON": lambda e: [Entry(e[0].name, b"{" * 100_000), *e[1:]],
}


@pytest.mark.parametrize("how", HOSTILE)
def test_malicious_archive_is_rejected_and_leaves_no_files(
    made: tuple[NodeDirectory, Path], place: Path, how: str
) -> None:
    home, file = made
    write(place / "hostile", HOSTILE[how](entries_of(file)))
    said = restored(place / "hostile", place, home, status=2)
    assert str(place / "hostile") in said["error"]["message"]
    assert [path.name for path in place.iterdir()] == ["hostile"]


@pytest.mark.parametrize("where", ["{}/elsewhere", "../elsewhere", "tokens/operator", "keys/node.next.pem"])
def test_backup_settings_cannot_write_files_to_arbitrary_paths(
    made: tuple[NodeDirectory, Path], place: Path, where: str
) -> None:
    """A key or a token that somebody knows already would be certified, or let in."""
    home, file = made
    known = create_key(place / "known.pem").public_key
    settings = replace(read_config(home.config), notify_secret_file=where.format(place))
    data = (place / "known.pem").read_bytes()
    entries = [e for e in entries_of(file) if e.name != "node.toml"]
    entries = said_also(
        said_also(entries, "node.toml", format_config(settings).encode()), "notify-secret", data
    )
    write(place / "hostile", entries)
    restored(place / "hostile", place, home)
    new = NodeDirectory(place / "new")
    assert {path.name for path in place.iterdir()} == {"hostile", "known.pem", "known.pub.json", "new"}
    assert load_key(new.get_key_path("node")).public_key != known
    assert new.get_token_path("operator").read_bytes() != data
    assert (new.path / read_config(new.config).notify_secret_file).read_bytes() == data


def test_external_store_is_restored_into_node_directory(place: Path) -> None:
    home = create_coalition(place, (NORTH, SOUTH))[NORTH]
    kept = replace(read_config(home.config), store=place / "disk/store")
    write_config(home.config, kept, replace=True)
    Store(kept.store).close()
    backups.write_backup(home, place / "b")
    # The first call lacks the key, and must not stand in the way of the second.
    run_comity("node", "restore", place / "b", place / "new", status=2)
    restored(place / "b", place, home)
    assert copied_at(NodeDirectory(place / "new"))


@pytest.mark.slow
def test_backup_includes_subject_indexes_and_fails_if_not_restorable(
    made: tuple[NodeDirectory, Path], place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home = NodeDirectory(shutil.copytree(made[0].path, place / "home"))
    index = home.get_subject_index_path(bytes(32))
    data = bytes(backups.FILE_BYTES_MAX + 1)
    index.parent.mkdir()
    for path in (index.with_suffix(".part"), index.with_stem("a copy")):
        path.touch()
    index.write_bytes(data)
    backups.write_backup(home, place / "b")
    restored(place / "b", place, home)
    assert [path.read_bytes() == data for path in (place / "new/subjects").iterdir()] == [True]
    monkeypatch.setattr(backups, "MANIFEST_BYTES_MAX", 100)
    with pytest.raises(ConfigError, match="Too many"):
        backups.write_backup(home, place / "b", force=True)


def test_truncated_backup_is_rejected_at_any_length(made: tuple[NodeDirectory, Path], place: Path) -> None:
    home, file = made
    data = file.read_bytes()
    for size in (0, 100, 512, 4_096, len(data) // 2, len(data) - 12_000):
        (place / "cut").write_bytes(data[:size])
        restored(place / "cut", place, home, status=2)
        assert not (place / "new").exists(), size


def test_backup_of_corrupt_store_fails(made: tuple[NodeDirectory, Path], place: Path) -> None:
    home, _ = made
    copy = NodeDirectory(place / "copy")
    shutil.copytree(home.path, copy.path, copy_function=shutil.copy2)
    data = bytearray(copy.store.read_bytes())
    data[4_096:12_288] = b"\xff" * 8_192
    copy.store.write_bytes(data)
    with pytest.raises(StoreError):
        backups.write_backup(copy, place / "b")
    assert [path.name for path in place.iterdir()] == ["copy"]


def test_backup_and_restore_do_not_overwrite_existing_files(
    made: tuple[NodeDirectory, Path], place: Path
) -> None:
    home, file = made
    with pytest.raises(ConfigError, match="--force"):
        backups.write_backup(home, file)
    (place / "new").mkdir()
    (place / "new/mine").touch()
    assert "not empty" in restored(file, place, home, status=2)["error"]["message"]
    (place / "new/mine").unlink()
    restored(file, place, home)


def test_restore_into_empty_directory_does_not_write_to_parent(
    made: tuple[NodeDirectory, Path], place: Path
) -> None:
    """The user of the service owns /var/lib/comity, and cannot write in /var/lib."""
    home, file = made
    (place / "new").mkdir(0o755)
    (place / "cut").write_bytes(file.read_bytes()[:4_096])
    os.utime(place, (0, 0))
    restored(place / "cut", place, home, status=2)
    assert list((place / "new").iterdir()) == []
    restored(file, place, home)
    assert place.stat().st_mtime == 0
    assert [path.name for path in (place / "new").glob(".*")] == [".gitignore"]
    run_comity("config", "check", "--home", place / "new")


def copied_at(home: NodeDirectory) -> int:
    with closing(Store(home.store)) as store:
        return store.copied_at


@pytest.mark.slow
def test_restored_store_is_flagged_as_copy(made: tuple[NodeDirectory, Path], place: Path) -> None:
    home, file = made
    before = int(time.time())
    restored(file, place, home)
    # It stays one, and remembers since when.
    assert (
        before
        <= copied_at(NodeDirectory(place / "new"))
        == copied_at(NodeDirectory(place / "new"))
        <= time.time()
    )
    assert copied_at(home) == 0


def test_backup_is_consistent_during_concurrent_write(made: tuple[NodeDirectory, Path], place: Path) -> None:
    """A snapshot is of one moment, and holds up nobody: a writer is in the middle of something."""
    home, _ = made
    writer = sqlite3.connect(home.store, isolation_level=None)
    writer.execute("BEGIN IMMEDIATE")
    writer.execute("INSERT INTO facts VALUES ('half', 'done')")
    try:
        backups.write_backup(home, place / "b")
    finally:
        writer.execute("ROLLBACK")
        writer.close()
    backups.unpack_backup(place / "b", prepared(place / "new"))
    assert execute_sql(place / "new/store.sqlite3", "SELECT count(*) FROM facts WHERE name = 'half'") == [
        (0,)
    ]


def prepared(path: Path) -> NodeDirectory:
    home = NodeDirectory(path)
    home.create()
    return home


def test_backup_refuses_to_replace_fifo(made: tuple[NodeDirectory, Path], place: Path) -> None:
    """As `/dev/stdout` is, where somebody sends it to another machine."""
    pipe = place / "pipe"
    os.mkfifo(pipe)
    with pytest.raises(ConfigError, match="pipe, or socket, not a regular file"):
        backups.write_backup(made[0], pipe, force=True)
    assert pipe.is_fifo()


def test_error_names_unreadable_or_unwritable_file(made: tuple[NodeDirectory, Path], place: Path) -> None:
    """Not the backup, if a file of the home cannot be read, or a file of the new home cannot be written."""
    home = NodeDirectory(place / "home")
    shutil.copytree(made[0].path, home.path)
    write_config(home.config, replace(read_config(home.config), notify_secret_file="gone"), replace=True)
    said = run_comity("node", "backup", place / "b", "--home", home.path, status=2).errors
    assert f"{home.path / 'gone'} could not be read: No such file" in said
    assert not (place / "b").exists()
    new = prepared(place / "new")
    new.card.mkdir()
    with pytest.raises(ConfigError, match=r"card\.toml could not be written"):
        backups.unpack_backup(made[1], new)


@pytest.mark.slow
def test_backup_includes_agent_requests(made: tuple[NodeDirectory, Path], place: Path) -> None:
    home = NodeDirectory(shutil.copytree(made[0].path, place / "home"))
    execute_sql(home.agent_requests, "CREATE TABLE requests AS SELECT 'asked'")
    backups.write_backup(home, place / "b")
    restored(place / "b", place, home)
    assert execute_sql(NodeDirectory(place / "new").agent_requests, "SELECT * FROM requests") == [("asked",)]
