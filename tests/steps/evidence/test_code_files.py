"""Tests that source file discovery finds all code without slowing down as nearby data grows."""

from __future__ import annotations

import os
import sys
import uuid
from collections.abc import Callable, Iterable
from datetime import date, timedelta
from pathlib import Path
from types import ModuleType

import pytest

from comity.steps.evidence import code_files as walk
from comity.steps.evidence.code_files import find_code_files
from comity.steps.evidence.measurement import measure_code

pytestmark = pytest.mark.slow_file

CODE = (
    "definitions.py",
    "01_ingest/load.py",
    "data/download.py",
    "e2e/run.py",
    "my-scripts/v2/clean.py",
    "src/study/__init__.py",
    "step2/fit.py",
    "zoo/a/b/c.py",
)
LAYOUTS: dict[str, Callable[[int], str]] = {
    "home beside": lambda n: f"dagster_home/storage/{uuid.UUID(int=n)}/compute_logs",
    "home is the project": lambda n: f"storage/{uuid.UUID(int=n)}/compute_logs",
    "temporary home": lambda n: f".tmp_dagster_home_x/storage/{uuid.UUID(int=n)}",
    "runs in the root": lambda n: str(uuid.UUID(int=n)),
    "numbered in the root": lambda n: f"run_{n:05}",
    "days": lambda n: f"data/{date(2020, 1, 1) + timedelta(n):year=%Y/month=%m/day=%d}",
    "names": lambda n: "data/by_customer/" + "".join(chr(ord("k") + int(digit)) for digit in f"{n:04}"),
}


def write(root: Path, names: Iterable[str], text: str = "") -> None:
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


def add_data(root: Path, layout: str, numbers: range) -> None:
    for number in numbers:
        (root / LAYOUTS[layout](number)).mkdir(parents=True)


@pytest.fixture
def listed_folders(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """The folders that are listed."""
    listed: list[object] = []
    scandir = os.scandir
    monkeypatch.setattr(os, "scandir", lambda path: (listed.append(path), scandir(path))[1])
    return listed


@pytest.mark.parametrize("layout", LAYOUTS)
def test_more_data_adds_no_directory_reads_and_hides_no_code(
    tmp_path: Path, listed_folders: list[object], layout: str
) -> None:
    write(tmp_path, CODE)
    counts = []
    for numbers in (range(600), range(600, 1_200)):
        add_data(tmp_path, layout, numbers)
        listed_folders.clear()
        assert sorted(find_code_files(tmp_path, ())) == sorted(CODE)
        counts.append(len(listed_folders))
    assert counts[1] <= counts[0] < (25 if "home" in layout else 150)


@pytest.mark.quick
def test_directory_listing_is_cached_until_directory_changes(
    tmp_path: Path, listed_folders: list[object], monkeypatch: pytest.MonkeyPatch
) -> None:
    write(tmp_path, CODE)
    find_code_files(tmp_path, ())
    listed_folders.clear()
    find_code_files(tmp_path, ())
    assert str(tmp_path) in listed_folders, "a change within the same tick of the clock would not show"
    monkeypatch.setattr(walk, "_CACHEABLE_AGE_NS", -1)
    find_code_files(tmp_path, ())
    before = (tmp_path / "e2e").stat().st_ctime_ns
    while (tmp_path / "e2e").stat().st_ctime_ns == before:
        (tmp_path / "e2e" / "more.py").unlink(missing_ok=True)
        write(tmp_path, ["e2e/more.py"])
    listed_folders.clear()
    assert "e2e/more.py" in find_code_files(tmp_path, ())
    assert listed_folders == [str(tmp_path / "e2e")]


def test_finds_code_in_hundreds_of_directories(tmp_path: Path) -> None:
    names = [f"pipelines/{number}/assets.py" for number in range(300)]
    write(tmp_path, names)
    assert sorted(find_code_files(tmp_path, ())) == sorted(names)


@pytest.mark.parametrize("change", ["edited", "added", "removed"])
def test_detects_code_change_next_to_data(tmp_path: Path, change: str) -> None:
    write(tmp_path, CODE)
    add_data(tmp_path, "runs in the root", range(600))
    code = measure_code(tmp_path)
    add_data(tmp_path, "runs in the root", range(600, 610))
    assert code.find_changed_file() == ""
    name = "new/more.py" if change == "added" else "step2/fit.py"
    write(tmp_path, [name], "a = 2\n")
    if change == "removed":
        (tmp_path / name).unlink()
    assert code.find_changed_file() == name


@pytest.mark.parametrize("layout", ["home is the project", "names"])
def test_imported_module_in_data_directory_is_measured(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, layout: str
) -> None:
    write(tmp_path, CODE)
    add_data(tmp_path, layout, range(600))
    name = f"{LAYOUTS[layout](599)}/hidden.py"
    write(tmp_path, [name])
    code = measure_code(tmp_path)
    assert code.files == len(CODE)
    monkeypatch.setitem(sys.modules, "hidden", ModuleType("hidden"))
    sys.modules["hidden"].__file__ = str(tmp_path / name)
    assert code.find_changed_file(after_run=True) == name
    assert measure_code(tmp_path).all_files_summary[1] == len(CODE) + 1
