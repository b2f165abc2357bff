"""Programs that were written against a release find every command, route and documented name that they use."""

from __future__ import annotations

import pkgutil
import re
import subprocess
from pathlib import Path

import pytest

from comity import __version__
from in_process_nodes import create_short_temp_dir
from surface import (
    Surface,
    build_command_surface,
    build_json_surface,
    build_python_surface,
    build_route_surface,
    fetch_openapi_document,
    find_breaking_changes,
    find_documented_names,
    parse_surface,
)

ROOT = Path(__file__).parents[2]
RELEASES = sorted(Path(__file__).parent.glob("*/surface.txt"))


async def test_what_programs_call_is_still_there_and_asks_for_nothing_new() -> None:
    with create_short_temp_dir() as directory:
        now = (
            build_command_surface()
            | build_json_surface()
            | build_route_surface(await fetch_openapi_document(directory))
        )
    assert RELEASES
    for release in RELEASES:
        old = parse_surface(release.read_text(encoding="utf-8"))
        names = [name for name in old if name.startswith("comity.")]
        # Each part of the surface was measured.
        assert {"comity exec", "comity exec --json", "POST /v1/steps", "request StepForm"} < old.keys()
        assert "comity.dagster_bridge.govern" in names
        assert "comity.dagster_bridge.GovernedFilesIOManager().before_work" in names
        problems = find_breaking_changes(old, now | build_python_surface(names, old))
        assert not problems, "\n".join([f"programs written against {release.parent.name}:", *problems])


def test_the_manual_shows_the_python_names_that_the_next_release_has_to_keep() -> None:
    pages = [page for page in (ROOT / "docs").rglob("*.md") if "adr" not in page.parts]
    documented_names = find_documented_names("\n".join(page.read_text(encoding="utf-8") for page in pages))
    assert {
        "comity.step",
        "comity.Asset",
        "comity.Step().write",
        "comity.Version().record",
    } < documented_names
    assert find_documented_names("the table `comity.versions`") == set()
    released_names = parse_surface((ROOT / "tests/released/19b90f8f/surface.txt").read_text(encoding="utf-8"))
    # Members are left out: any attribute in the code of any page counts as one.
    released_names, documented_names = (
        {name for name in names if "()" not in name} for names in (released_names, documented_names)
    )
    # The manual shows a renamed object only under its current name.
    objects = [pkgutil.resolve_name(name) for name in documented_names]
    missing = (name for name in released_names - documented_names if name.startswith("comity."))
    assert [name for name in missing if pkgutil.resolve_name(name) not in objects] == []


@pytest.mark.parametrize("release", RELEASES, ids=lambda release: release.parent.name)
def test_a_version_names_one_release(release: Path) -> None:
    git_command = ["git", "show", f"{release.parent.name}:src/comity/__init__.py"]
    result = subprocess.run(git_command, cwd=ROOT, capture_output=True, text=True, check=False)
    if result.returncode:
        pytest.skip(f"the history has no {release.parent.name}")
    assert f'__version__ = "{__version__}"' not in result.stdout
    assert re.findall(r"^## (\S+)", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)[0] == __version__
    assert f"\nversion: {__version__}\n" in (ROOT / "deploy/helm/comity/Chart.yaml").read_text()


OLD = """\
call
  --out text
  --kind 'agent' 'person'
  --days <=90 >=1 integer
  --asset many text
  first place-0 required
  -> all []object
  -> name text
"""


@pytest.mark.parametrize(
    ("line", "replacement"),
    [
        ("call", "called"),
        ("  --out text", ""),
        ("  --out text", "  --out flag"),
        ("  --out text", "  --out integer"),
        ("  --out text", "  --out required text"),
        ("  --out text", "  --out text\n  --new required text"),
        ("  --kind 'agent' 'person'", "  --kind 'agent'"),
        ("  --days <=90 >=1 integer", "  --days <=89 >=1 integer"),
        ("  --days <=90 >=1 integer", "  --days <=90 >=2 integer"),
        ("  --asset many text", "  --asset text"),
        ("  first place-0 required", "  first place-1 required"),
        ("  -> name text", ""),
        ("  -> name text", "  -> name null text"),
        ("  -> name text", "  -> name Form"),
        ("  -> all []object", "  -> all Form"),
    ],
)
def test_a_break_is_found(line: str, replacement: str) -> None:
    assert len(find_breaking_changes(parse_surface(OLD), _build_changed_surface(line, replacement))) == 1


@pytest.mark.parametrize(
    ("line", "replacement"),
    [
        ("  --out text", "  --out many text\n  --new text"),
        ("  --kind 'agent' 'person'", "  --kind text"),
        ("  --days <=90 >=1 integer", "  --days <=91 >=0 number"),
        ("  --days <=90 >=1 integer", "  --days integer"),
        ("  first place-0 required", "  first place-0"),
        ("  -> name text", "  -> name text\n  -> more text"),
        ("  -> all []object", "  -> all []Form"),
    ],
)
def test_what_only_adds_is_no_break(line: str, replacement: str) -> None:
    assert find_breaking_changes(parse_surface(OLD), _build_changed_surface(line, replacement)) == []


def test_a_quoted_value_with_a_blank_is_one_word() -> None:
    assert parse_surface("call\n  kind {}'a b' 'c'\n") == {"call": {"kind": {"{}'a b'", "'c'"}}}


def _build_changed_surface(line: str, replacement: str) -> Surface:
    assert f"{line}\n" in OLD
    return parse_surface(
        "\n".join(entry for entry in OLD.replace(f"{line}\n", f"{replacement}\n").splitlines() if entry)
    )
