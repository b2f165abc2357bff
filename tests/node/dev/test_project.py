"""Tests that the code locations in a directory are discovered the same way that Dagster discovers them."""

from __future__ import annotations

from pathlib import Path

import pytest

from comity.node.dev.project import find_project, find_projects
from comity.protocol.errors import ConfigError


def test_finds_code_locations_listed_in_workspace_file(tmp_path: Path) -> None:
    (tmp_path / "workspace.yaml").write_text("""
load_from:
  - python_file: north.py
  - python_file: {relative_path: south/defs.py, working_directory: south}
  - python_module: {module_name: east.definitions}
  - python_package: west
""")
    assert [(project.file, project.module, project.directory) for project in find_projects(tmp_path)] == [
        (str(tmp_path / "north.py"), "", str(tmp_path)),
        (str(tmp_path / "south/defs.py"), "", str(tmp_path / "south")),
        ("", "east.definitions", str(tmp_path)),
        ("", "west", str(tmp_path)),
    ]


@pytest.mark.parametrize("text", ["load_from: 3", "- a", "load_from:\n  - [python_file]", "{"])
def test_invalid_workspace_file_raises_config_error(tmp_path: Path, text: str) -> None:
    (tmp_path / "workspace.yaml").write_text(text)
    with pytest.raises(ConfigError, match=r"workspace\.yaml is not a valid Dagster workspace file"):
        list(find_projects(tmp_path))


@pytest.mark.parametrize(
    ("file", "text", "module"),
    [
        ("pyproject.toml", "[tool.dagster]\nmodule_name = 'shop'", "shop"),
        ("dg.toml", "[project]\nroot_module = 'shop'", "shop.definitions"),
        ("dg.toml", "[project]\nroot_module = 'shop'\ncode_location_target_module = 'shop.a'", "shop.a"),
    ],
)
def test_single_and_multi_project_discovery_find_same_module(
    tmp_path: Path, file: str, text: str, module: str
) -> None:
    (tmp_path / file).write_text(text)
    assert [find_project(str(tmp_path)).module, *(project.module for project in find_projects(tmp_path))] == [
        module
    ] * 2
