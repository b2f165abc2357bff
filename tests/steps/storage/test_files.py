"""Tests the paths, permissions, atomic writes, and reads of asset files."""

from __future__ import annotations

import contextlib
import os
import stat
import struct
from hashlib import sha256
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from comity.protocol.errors import ConfigError
from comity.steps.storage.disk.asset_folder import (
    AssetFolder,
    get_sidecar_path,
    list_earlier_versions,
    read_file,
)
from comity.steps.storage.disk.file_names import parse_asset_file_path
from comity.steps.storage.disk.local_paths import require_writable_path
from comity.steps.storage.interfaces import FileError
from sidecars import build_sidecar

ROOT = Path("/data")
ASSET_FOLDER = AssetFolder(ROOT, shared=False)
SHORT_KEYS = st.text(min_size=1, max_size=18)
"""A character takes up to 12 bytes of a name. A longer key may get folders of its own."""


@pytest.mark.parametrize(
    "key", [["..", "up"], ["a/b"], ["a\\b"], [".hidden"], ["line\nbreak"], [""], ["a", ".."], ["nul\0"]]
)
def test_asset_key_that_is_unsafe_as_file_name_is_rejected(key: list[str]) -> None:
    with pytest.raises(ConfigError, match="cannot be used as a file name"):
        ASSET_FOLDER.resolve_path(key, "", "csv")


def test_name_too_long_for_sidecar_suffix_is_rejected() -> None:
    longest = 255 - len(".csv.comity")
    assert len(get_sidecar_path(ASSET_FOLDER.resolve_path(["a" * longest], "", "csv")).name) == 255
    with pytest.raises(ConfigError, match="too long"):
        ASSET_FOLDER.resolve_path(["a" * (longest + 1)], "", "csv")


def test_partition_paths_are_backward_compatible() -> None:
    assert (
        ASSET_FOLDER.resolve_path(["visits"], "Москва/1", "csv").name
        == "partition=%D0%9C%D0%BE%D1%81%D0%BA%D0%B2%D0%B0%2F1.csv"
    )
    longest = "a" * (255 - len(f"partition=.csv.{16 * '0'}.comity"))
    assert (
        ASSET_FOLDER.resolve_path(["visits"], longest, "csv") == ROOT / "visits" / f"partition={longest}.csv"
    )


@pytest.mark.slow
@given(st.text(min_size=40, max_size=255))
def test_long_unicode_partition_keys_round_trip_through_paths(partition: str) -> None:
    path = ASSET_FOLDER.resolve_path(["visits"], partition, "parquet")
    assert max(len(os.fsencode(part)) for part in get_sidecar_path(path).parts) <= 255
    assert parse_asset_file_path(path.relative_to(ROOT), ["parquet", "csv"]) == (("visits",), partition)


@pytest.mark.parametrize("partition", ["東" * 85, "a" * 226], ids=["three bytes a letter", "one byte"])
def test_partition_with_long_key_keeps_versions(tmp_path: Path, partition: str) -> None:
    asset_folder = AssetFolder(tmp_path, shared=False, versions=2)
    path = asset_folder.resolve_path(["visits"], partition, "csv")
    for number in (1, 2):
        write_version(asset_folder, path, number)
    assert path.read_bytes() == b"\2"
    assert asset_folder.restore_version(path, sha256(b"\1").hexdigest())
    assert path.read_bytes() == b"\1"


def test_unwritable_directory_is_reported_before_writing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    require_writable_path(tmp_path / "new" / "a.csv")
    monkeypatch.setattr(os, "access", lambda path, _: path != tmp_path)
    with pytest.raises(ConfigError, match=rf"has no write access to {tmp_path}\. "):
        require_writable_path(tmp_path / "new" / "a.csv")


# Rights


def read_permissions(path: Path) -> tuple[int, int, int]:
    file_stat = path.stat()
    return stat.S_IMODE(file_stat.st_mode), file_stat.st_uid, file_stat.st_gid


def write_version(asset_folder: AssetFolder, path: Path, number: int) -> None:
    staged, lock = asset_folder.stage(path, bytes([number]))
    assert stat.S_IMODE(staged.stat().st_mode) & 0o007 == 0
    assert asset_folder.commit_version(path, staged, build_sidecar(number))
    lock.release()


@pytest.mark.parametrize("group", [None, False, True])
def test_new_version_preserves_file_permissions(tmp_path: Path, *, group: bool | None) -> None:
    asset_folder = AssetFolder(tmp_path, shared=False, versions=1, group=group)
    path = tmp_path / "a.csv"
    write_version(asset_folder, path, 1)
    path.chmod(0o664)
    # The user and the group of an access list, who can read.
    entries = [(1, 6, -1), (2, 4, 4321), (4, 4, -1), (8, 4, 4321), (16, 6, -1), (32, 4, -1)]
    listed = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
    with contextlib.suppress(OSError):
        os.setxattr(path, "system.posix_acl_access", listed)
    if os.geteuid() == 0:
        os.chown(path, 4321, 4322)
    original_permissions = read_permissions(path), os.listxattr(path)
    write_version(asset_folder, path, 2)
    assert (read_permissions(path), os.listxattr(path)) == original_permissions
    assert read_permissions(get_sidecar_path(path)) == original_permissions[0]
    asset_folder.write(path, b"ungoverned")
    assert (read_permissions(path), os.listxattr(path)) == original_permissions
    assert asset_folder.restore_version(path, sha256(b"\1").hexdigest())
    assert read_permissions(path) == original_permissions[0]
    # A right that was taken away stays away, unless the group is to read.
    path.chmod(0o600)
    write_version(asset_folder, path, 3)
    assert read_permissions(path)[0] == (0o640 if group else 0o600)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can replace the file of a stranger there")
def test_permissions_are_not_inherited_from_file_planted_by_other_user(tmp_path: Path) -> None:
    tmp_path.chmod(0o1777)
    path = tmp_path / "a.csv"
    path.touch(0o666)
    os.chown(path, 4321, 4321)
    write_version(AssetFolder(tmp_path, shared=False, group=False), path, 1)
    assert read_permissions(path) == (0o600, 0, 0)


@pytest.mark.parametrize(("group", "umask", "mode"), [(False, 0o002, 0o600), (True, 0o077, 0o640)])
def test_new_file_mode_follows_group_setting_and_inherits_setgid_group(
    tmp_path: Path, umask: int, mode: int, *, group: bool
) -> None:
    asset_folder = AssetFolder(tmp_path, shared=False, group=group)
    before = os.umask(umask)
    try:
        write_version(asset_folder, tmp_path / "c" / "a.csv", 1)
        assert read_permissions(tmp_path / "c")[0] == (0o750 if group else 0o700)
        write_version(asset_folder, tmp_path / "a.csv", 1)
        if os.geteuid() == 0:
            os.chown(tmp_path, -1, 4322)
        tmp_path.chmod(0o2775)
        write_version(asset_folder, tmp_path / "b.csv", 1)
    finally:
        os.umask(before)
    file_permissions = [read_permissions(tmp_path / name) for name in ("a.csv", "b.csv", "b.csv.comity")]
    assert [permissions[0] for permissions in file_permissions] == [mode] * 3
    assert [permissions[2] for permissions in file_permissions[1:]] == [tmp_path.stat().st_gid] * 2


def test_new_files_are_private_by_default(tmp_path: Path) -> None:
    asset_folder = AssetFolder(tmp_path, shared=False)
    before = os.umask(0)
    try:
        asset_folder.write(tmp_path / "c" / "a.csv", b"1")
    finally:
        os.umask(before)
    assert [read_permissions(tmp_path / name)[0] for name in ("c", "c/a.csv")] == [0o700, 0o600]


@pytest.mark.slow
@given(SHORT_KEYS, SHORT_KEYS)
def test_partition_paths_are_unique_and_inside_asset_directory(left: str, right: str) -> None:
    paths = [ASSET_FOLDER.resolve_path(["visits"], partition, "csv") for partition in (left, right)]
    for path in paths:
        assert path.parent == ROOT / "visits"
        assert not path.name.startswith(".")
    assert (paths[0] == paths[1]) == (left == right)


@pytest.mark.slow
@given(st.text(min_size=1, max_size=20))
def test_partition_path_never_collides_with_nested_asset(name: str) -> None:
    path = ASSET_FOLDER.resolve_path(["visits"], name, "csv")
    with pytest.raises(ConfigError, match="asset key segment"):
        ASSET_FOLDER.resolve_path(["visits", path.stem], "", "csv")
    assert parse_asset_file_path(path.relative_to(ROOT), ["parquet", "csv"]) == (("visits",), name)


def test_asset_key_with_partition_prefix_is_rejected() -> None:
    with pytest.raises(ConfigError, match="reserved for partition files"):
        ASSET_FOLDER.resolve_path(["visits", "partition=north"], "", "csv")


def test_write_replaces_file_atomically(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    asset_folder = AssetFolder(tmp_path / "own", shared=False)
    path = asset_folder.resolve_path(["b", "a"], "", "csv")
    asset_folder.write(path, b"before")
    asset_folder.write(path, b"one")
    assert list(path.parent.iterdir()) == [path]

    def raise_disk_full(handle: int) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "fsync", raise_disk_full)
    with pytest.raises(FileError, match=r"Cannot write .*a\.csv: No space left"):
        asset_folder.write(path, b"two")
    assert path.read_bytes() == b"one"
    assert [file.name for file in path.parent.iterdir()] == ["a.csv"]


def test_read_file_enforces_size_limit_and_returns_digest(tmp_path: Path) -> None:
    path = tmp_path / "a"
    assert read_file(path) is None
    path.write_bytes(b"abc")
    content = read_file(path, bytes_max=3)
    assert content is not None
    assert content.data == b"abc"
    assert content.digest == "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"
    with pytest.raises(FileError, match="exceeds the limit of 2 bytes"):
        read_file(path, bytes_max=2)


@pytest.mark.parametrize("file_kind", ["link", "pipe", "folder"])
def test_read_file_rejects_non_regular_files(tmp_path: Path, file_kind: str) -> None:
    path = tmp_path / "planted"
    if file_kind == "link":
        (tmp_path / "secret").write_bytes(b"own")
        path.symlink_to(tmp_path / "secret")
    elif file_kind == "pipe":
        os.mkfifo(path)
    else:
        path.mkdir()
    with pytest.raises(FileError, match=r"planted.* a symbolic link" if file_kind == "link" else "planted"):
        read_file(path)


def test_write_with_zero_retention_deletes_earlier_versions(tmp_path: Path) -> None:
    retaining_folder, nonretaining_folder = (
        AssetFolder(tmp_path, shared=False, versions=count) for count in (2, 0)
    )
    path = retaining_folder.resolve_path(["visits"], "", "csv")
    for number in (1, 2, 3):
        write_version(retaining_folder, path, number)
    nonretaining_folder.commit_pending(path)
    assert len(list_earlier_versions(path)) == 2
    write_version(nonretaining_folder, path, 4)
    assert list_earlier_versions(path) == []
