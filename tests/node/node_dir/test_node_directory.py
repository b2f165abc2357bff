"""Tests the node directory's layout, permissions, and lookup."""

from __future__ import annotations

import stat
import subprocess
from pathlib import Path

import pytest

from comity.node.maintenance.backup import stage_restore
from comity.node.node_dir.node_directory import (
    NODE_KEY,
    ORGANIZATION_KEY,
    SOCKET_BYTES_MAX,
    NodeDirectory,
    find_node_directory,
)
from comity.protocol.errors import ConfigError


def get_mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def test_node_directory_is_accessible_only_to_owner(tmp_path: Path) -> None:
    home = NodeDirectory(tmp_path / "deep" / "home")
    home.create()
    home.create()
    for folder in (home.path, home.keys, home.tokens, home.logs):
        assert get_mode(folder) == 0o700


def test_git_ignores_node_directory_but_not_surrounding_project(tmp_path: Path) -> None:
    def list_git_status() -> list[str]:
        arguments = ["git", "-C", str(tmp_path), "status", "--porcelain", "--untracked-files=all"]
        return subprocess.run(arguments, capture_output=True, text=True, check=True).stdout.splitlines()

    subprocess.run(["git", "init", "--quiet", str(tmp_path)], check=True)
    (tmp_path / "definitions.py").touch()
    for home in (NodeDirectory(tmp_path / "node"), NodeDirectory(tmp_path)):
        home.create()
        home.get_key_path(ORGANIZATION_KEY).touch()
        assert list_git_status() == ["?? definitions.py"]


def test_directory_with_only_leftover_gitignore_counts_as_empty(tmp_path: Path) -> None:
    home = NodeDirectory(tmp_path / "node")
    home.create()
    assert not home.is_unused()
    for folder in (home.keys, home.tokens, home.logs):
        folder.rmdir()
    assert home.is_unused()
    with stage_restore(home) as restored:
        restored.config.touch()
    assert sorted(path.name for path in home.path.iterdir()) == [
        ".gitignore",
        "keys",
        "logs",
        "node.toml",
        "tokens",
    ]


def test_node_directory_has_expected_layout() -> None:
    home = NodeDirectory(Path("/h"))
    files = [home.config, home.store, home.socket, home.coalition, home.roots, home.governed, home.logs]
    files += [home.get_key_path(NODE_KEY), home.get_token_path("bridge")]
    assert [str(file) for file in files] == [
        "/h/node.toml",
        "/h/store.sqlite3",
        "/h/node.sock",
        "/h/coalition.toml",
        "/h/roots.toml",
        "/h/governed.json",
        "/h/logs",
        "/h/keys/node.pem",
        "/h/tokens/bridge",
    ]


@pytest.mark.parametrize("folder", ["", "keys", "tokens"])
def test_rejects_node_directory_readable_by_others(tmp_path: Path, folder: str) -> None:
    home = NodeDirectory(tmp_path / "home")
    home.create()
    open_folder = home.path / folder
    open_folder.chmod(0o750)
    for check in (home.create, home.require_private):
        with pytest.raises(ConfigError, match=f"chmod 700 {open_folder}"):
            check()


def test_missing_node_directory_error_suggests_node_init(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="node init"):
        NodeDirectory(tmp_path / "absent").require_private()


def test_path_too_long_for_socket_is_rejected_before_creation(tmp_path: Path) -> None:
    length = SOCKET_BYTES_MAX - len(str(tmp_path)) - len("//node.sock")
    longest_home = NodeDirectory(tmp_path / ("x" * length))
    longest_home.create()
    assert len(str(longest_home.socket)) == SOCKET_BYTES_MAX
    with pytest.raises(ConfigError, match="Choose a shorter path"):
        NodeDirectory(tmp_path / ("x" * (length + 1))).create()
    assert [path.name for path in tmp_path.iterdir()] == [longest_home.path.name]


def test_failure_to_create_node_directory_raises_config_error(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(ConfigError, match="Can't create the node directory"):
        NodeDirectory(tmp_path / "file" / "home").create()


def test_lookup_prefers_argument_then_environment_then_user_default(tmp_path: Path) -> None:
    environment = {"COMITY_HOME": str(tmp_path / "env")}
    assert find_node_directory(tmp_path / "given", environment).path == tmp_path / "given"
    assert find_node_directory(None, environment).path == tmp_path / "env"
    assert find_node_directory(None, {}).path == Path.home() / ".comity"
