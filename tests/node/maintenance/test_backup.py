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
def home_and_backup() -> Iterator[tuple[NodeDirectory, Path]]:
    """A home, and a backup of it."""
    with create_short_temp_dir() as directory:
        home = create_coalition(directory, (NORTH, SOUTH))[NORTH]
        Store(home.store).close()
        run_comity("audit-mode", "start", "released", "--home", home.path)
        run_comity("node", "backup", directory / "b.backup", "--home", home.path)
        yield home, directory / "b.backup"


def run_restore(file: Path, directory: Path, home: NodeDirectory, status: int = 0) -> Any:
    key = home.get_key_path("organization")
    return run_comity(
        "node", "restore", file, directory / "new", "--organization-key", key, "--json", status=status
    ).json


@pytest.mark.slow
def test_restore_creates_valid_node_directory_with_new_node_key(
    home_and_backup: tuple[NodeDirectory, Path], temp_dir: Path
) -> None:
    home, file = home_and_backup
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    run_restore(file, temp_dir, home)
    run_comity("config", "check", "--home", temp_dir / "new")
    assert (
        NodeDirectory(temp_dir / "new").get_key_path("node").read_bytes()
        != home.get_key_path("node").read_bytes()
    )
    assert (
        NodeDirectory(temp_dir / "new").get_key_path("transport").read_bytes()
        == home.get_key_path("transport").read_bytes()
    )
    assert not NodeDirectory(temp_dir / "new").get_key_path("organization").exists()
    assert NodeDirectory(temp_dir / "new").audit_mode_file.read_bytes() == home.audit_mode_file.read_bytes()
    assert [path.name for path in temp_dir.iterdir()] == ["new"]


def test_backup_contains_no_signing_keys_or_tokens(home_and_backup: tuple[NodeDirectory, Path]) -> None:
    home, file = home_and_backup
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


def read_entries(file: Path) -> list[Entry]:
    with tarfile.open(file) as archive:
        members = ((member.name, archive.extractfile(member)) for member in archive)
        return [Entry(name, data.read()) for name, data in members if data is not None]


def write_archive(file: Path, entries: list[Entry]) -> None:
    with tarfile.open(file, "w") as archive:
        for entry in entries:
            header = tarfile.TarInfo(entry.name)
            header.size, header.type, header.linkname = len(entry.data), entry.kind, entry.link
            header.pax_headers = entry.pax
            archive.addfile(header, io.BytesIO(entry.data))


def add_manifest_entry(entries: list[Entry], name: str, data: bytes) -> list[Entry]:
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
    "upwards": lambda e: add_manifest_entry(e, "../../escaped", b"x"),
    "absolute": lambda e: add_manifest_entry(e, "/escaped", b"x"),
    "a key that signs": lambda e: add_manifest_entry(e, "keys/node.pem", b"x"),
    "a token": lambda e: add_manifest_entry(e, "tokens/operator", b"x" * 40),
    "a link": lambda e: [*e[:1], Entry(e[1].name, kind=tarfile.SYMTYPE, link="/etc/passwd"), *e[2:]],
    "twice": lambda e: [*e, e[-1]],
    "a later form": lambda e: [
        Entry(e[0].name, e[0].data.replace(b'"comity_backup": 1', b'"comity_backup": 2')),
        *e[1:],
    ],
    "a size that is no number": lambda e: [replace(e[0], pax={"GNU.sparse.map": "a,b"}), *e[1:]],
    "not JSON": lambda e: [Entry(e[0].name, b"{" * 100_000), *e[1:]],
}


@pytest.mark.parametrize("attack", HOSTILE)
def test_malicious_archive_is_rejected_and_leaves_no_files(
    home_and_backup: tuple[NodeDirectory, Path], temp_dir: Path, attack: str
) -> None:
    home, file = home_and_backup
    write_archive(temp_dir / "hostile", HOSTILE[attack](read_entries(file)))
    result = run_restore(temp_dir / "hostile", temp_dir, home, status=2)
    assert str(temp_dir / "hostile") in result["error"]["message"]
    assert [path.name for path in temp_dir.iterdir()] == ["hostile"]


@pytest.mark.parametrize("where", ["{}/elsewhere", "../elsewhere", "tokens/operator", "keys/node.next.pem"])
def test_backup_settings_cannot_write_files_to_arbitrary_paths(
    home_and_backup: tuple[NodeDirectory, Path], temp_dir: Path, where: str
) -> None:
    """A key or a token that somebody knows already would be certified, or let in."""
    home, file = home_and_backup
    known = create_key(temp_dir / "known.pem").public_key
    settings = replace(read_config(home.config), notify_secret_file=where.format(temp_dir))
    data = (temp_dir / "known.pem").read_bytes()
    entries = [e for e in read_entries(file) if e.name != "node.toml"]
    entries = add_manifest_entry(
        add_manifest_entry(entries, "node.toml", format_config(settings).encode()), "notify-secret", data
    )
    write_archive(temp_dir / "hostile", entries)
    run_restore(temp_dir / "hostile", temp_dir, home)
    new = NodeDirectory(temp_dir / "new")
    assert {path.name for path in temp_dir.iterdir()} == {"hostile", "known.pem", "known.pub.json", "new"}
    assert load_key(new.get_key_path("node")).public_key != known
    assert new.get_token_path("operator").read_bytes() != data
    assert (new.path / read_config(new.config).notify_secret_file).read_bytes() == data


def test_external_store_is_restored_into_node_directory(temp_dir: Path) -> None:
    home = create_coalition(temp_dir, (NORTH, SOUTH))[NORTH]
    config = replace(read_config(home.config), store=temp_dir / "disk/store")
    write_config(home.config, config, replace=True)
    Store(config.store).close()
    backups.write_backup(home, temp_dir / "b")
    # The first call lacks the key, and must not stand in the way of the second.
    run_comity("node", "restore", temp_dir / "b", temp_dir / "new", status=2)
    run_restore(temp_dir / "b", temp_dir, home)
    assert read_copy_time(NodeDirectory(temp_dir / "new"))


@pytest.mark.slow
def test_backup_includes_subject_indexes_and_fails_if_not_restorable(
    home_and_backup: tuple[NodeDirectory, Path], temp_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home = NodeDirectory(shutil.copytree(home_and_backup[0].path, temp_dir / "home"))
    index = home.get_subject_index_path(bytes(32))
    data = bytes(backups.FILE_BYTES_MAX + 1)
    index.parent.mkdir()
    for path in (index.with_suffix(".part"), index.with_stem("a copy")):
        path.touch()
    index.write_bytes(data)
    backups.write_backup(home, temp_dir / "b")
    run_restore(temp_dir / "b", temp_dir, home)
    assert [path.read_bytes() == data for path in (temp_dir / "new/subjects").iterdir()] == [True]
    monkeypatch.setattr(backups, "MANIFEST_BYTES_MAX", 100)
    with pytest.raises(ConfigError, match="Too many"):
        backups.write_backup(home, temp_dir / "b", force=True)


def test_truncated_backup_is_rejected_at_any_length(
    home_and_backup: tuple[NodeDirectory, Path], temp_dir: Path
) -> None:
    home, file = home_and_backup
    data = file.read_bytes()
    for size in (0, 100, 512, 4_096, len(data) // 2, len(data) - 12_000):
        (temp_dir / "cut").write_bytes(data[:size])
        run_restore(temp_dir / "cut", temp_dir, home, status=2)
        assert not (temp_dir / "new").exists(), size


def test_backup_of_corrupt_store_fails(home_and_backup: tuple[NodeDirectory, Path], temp_dir: Path) -> None:
    home, _ = home_and_backup
    copy = NodeDirectory(temp_dir / "copy")
    shutil.copytree(home.path, copy.path, copy_function=shutil.copy2)
    data = bytearray(copy.store.read_bytes())
    data[4_096:12_288] = b"\xff" * 8_192
    copy.store.write_bytes(data)
    with pytest.raises(StoreError):
        backups.write_backup(copy, temp_dir / "b")
    assert [path.name for path in temp_dir.iterdir()] == ["copy"]


def test_backup_and_restore_do_not_overwrite_existing_files(
    home_and_backup: tuple[NodeDirectory, Path], temp_dir: Path
) -> None:
    home, file = home_and_backup
    with pytest.raises(ConfigError, match="--force"):
        backups.write_backup(home, file)
    (temp_dir / "new").mkdir()
    (temp_dir / "new/mine").touch()
    assert "not empty" in run_restore(file, temp_dir, home, status=2)["error"]["message"]
    (temp_dir / "new/mine").unlink()
    run_restore(file, temp_dir, home)


def test_restore_into_empty_directory_does_not_write_to_parent(
    home_and_backup: tuple[NodeDirectory, Path], temp_dir: Path
) -> None:
    """The user of the service owns /var/lib/comity, and cannot write in /var/lib."""
    home, file = home_and_backup
    (temp_dir / "new").mkdir(0o755)
    (temp_dir / "cut").write_bytes(file.read_bytes()[:4_096])
    os.utime(temp_dir, (0, 0))
    run_restore(temp_dir / "cut", temp_dir, home, status=2)
    assert list((temp_dir / "new").iterdir()) == []
    run_restore(file, temp_dir, home)
    assert temp_dir.stat().st_mtime == 0
    assert [path.name for path in (temp_dir / "new").glob(".*")] == [".gitignore"]
    run_comity("config", "check", "--home", temp_dir / "new")


def read_copy_time(home: NodeDirectory) -> int:
    with closing(Store(home.store)) as store:
        return store.copied_at


@pytest.mark.slow
def test_restored_store_is_flagged_as_copy(
    home_and_backup: tuple[NodeDirectory, Path], temp_dir: Path
) -> None:
    home, file = home_and_backup
    before = int(time.time())
    run_restore(file, temp_dir, home)
    # It stays one, and remembers since when.
    assert (
        before
        <= read_copy_time(NodeDirectory(temp_dir / "new"))
        == read_copy_time(NodeDirectory(temp_dir / "new"))
        <= time.time()
    )
    assert read_copy_time(home) == 0


def test_backup_is_consistent_during_concurrent_write(
    home_and_backup: tuple[NodeDirectory, Path], temp_dir: Path
) -> None:
    """A snapshot is of one moment, and holds up nobody: a writer is in the middle of something."""
    home, _ = home_and_backup
    writer = sqlite3.connect(home.store, isolation_level=None)
    writer.execute("BEGIN IMMEDIATE")
    writer.execute("INSERT INTO facts VALUES ('half', 'done')")
    try:
        backups.write_backup(home, temp_dir / "b")
    finally:
        writer.execute("ROLLBACK")
        writer.close()
    backups.unpack_backup(temp_dir / "b", prepare_home(temp_dir / "new"))
    assert execute_sql(temp_dir / "new/store.sqlite3", "SELECT count(*) FROM facts WHERE name = 'half'") == [
        (0,)
    ]


def prepare_home(path: Path) -> NodeDirectory:
    home = NodeDirectory(path)
    home.create()
    return home


def test_backup_refuses_to_replace_fifo(home_and_backup: tuple[NodeDirectory, Path], temp_dir: Path) -> None:
    """As `/dev/stdout` is, where somebody sends it to another machine."""
    pipe = temp_dir / "pipe"
    os.mkfifo(pipe)
    with pytest.raises(ConfigError, match="pipe, or socket, not a regular file"):
        backups.write_backup(home_and_backup[0], pipe, force=True)
    assert pipe.is_fifo()


def test_error_names_unreadable_or_unwritable_file(
    home_and_backup: tuple[NodeDirectory, Path], temp_dir: Path
) -> None:
    """Not the backup, if a file of the home cannot be read, or a file of the new home cannot be written."""
    home = NodeDirectory(temp_dir / "home")
    shutil.copytree(home_and_backup[0].path, home.path)
    write_config(home.config, replace(read_config(home.config), notify_secret_file="gone"), replace=True)
    error_output = run_comity("node", "backup", temp_dir / "b", "--home", home.path, status=2).errors
    assert f"{home.path / 'gone'} could not be read: No such file" in error_output
    assert not (temp_dir / "b").exists()
    new = prepare_home(temp_dir / "new")
    new.card.mkdir()
    with pytest.raises(ConfigError, match=r"card\.toml could not be written"):
        backups.unpack_backup(home_and_backup[1], new)


@pytest.mark.slow
def test_backup_includes_agent_requests(home_and_backup: tuple[NodeDirectory, Path], temp_dir: Path) -> None:
    home = NodeDirectory(shutil.copytree(home_and_backup[0].path, temp_dir / "home"))
    execute_sql(home.agent_requests, "CREATE TABLE requests AS SELECT 'asked'")
    backups.write_backup(home, temp_dir / "b")
    run_restore(temp_dir / "b", temp_dir, home)
    assert execute_sql(NodeDirectory(temp_dir / "new").agent_requests, "SELECT * FROM requests") == [
        ("asked",)
    ]
