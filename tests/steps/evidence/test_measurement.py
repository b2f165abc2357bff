"""Tests how a process measures its code and packages, against values computed from the specification."""

from __future__ import annotations

import hashlib
import importlib
import os
import re
import sys
from pathlib import Path
from types import ModuleType

import msgpack
import pytest

from comity.protocol.errors import ConfigError
from comity.steps.evidence import measurement
from comity.steps.evidence.measurement import (
    find_code_root,
    measure_code,
    measure_context,
    measure_distributions,
)


def write(root: Path, files: dict[str, str]) -> Path:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    return root


def create_project(folder: Path) -> Path:
    """A package with what is code and what is not."""
    files = {
        "__init__.py": "",
        "assets/__init__.py": "a = 1\n",
        "assets/b.py": "b = 2\n",
        "readme.md": "no code",
        "__pycache__/b.py": "left over",
        ".git/hook.py": "hidden",
        "env/pyvenv.cfg": "",
        "env/lib/x.py": "an environment",
    }
    return write(folder / "pipeline", files)


def test_code_digest_hashes_python_file_names_and_digests(tmp_path: Path) -> None:
    root = create_project(tmp_path)
    measurement = measure_code(root)
    files = [["__init__.py", b""], ["assets/__init__.py", b"a = 1\n"], ["assets/b.py", b"b = 2\n"]]
    listed = [[name, hashlib.sha256(data).digest()] for name, data in files]
    expected = hashlib.sha256(msgpack.packb({"domain": "comity code v1", "files": listed})).hexdigest()
    assert (measurement.digest, measurement.files) == (expected, 3)


def test_code_digest_matches_spec_example(tmp_path: Path) -> None:
    text = (Path(__file__).parents[3] / "docs" / "spec" / "evidence.md").read_text(encoding="utf-8")
    code = {"__init__.py": "", "assets/patients.py": "a = 1\n"}
    root = write(tmp_path / "location", code | {"env/pyvenv.cfg": "", "env/other.py": "x = 1\n"})
    measurement = measure_code(root)
    assert f"    {measurement.digest}\n" in text
    encoded_hex = "".join(re.findall(r"^    ([0-9a-f]+)$", text, re.MULTILINE)[:-1])
    assert hashlib.sha256(bytes.fromhex(encoded_hex)).hexdigest() == measurement.digest


@pytest.mark.slow
@pytest.mark.parametrize("change", ["content", "name", "more", "less"])
def test_any_code_change_changes_digest(tmp_path: Path, change: str) -> None:
    root = create_project(tmp_path)
    before = measure_code(root)
    file = root / "assets" / "b.py"
    if change == "content":
        file.write_text("b = 3\n")
    elif change == "name":
        file.rename(root / "assets" / "c.py")
    elif change == "more":
        (root / "c.py").write_text("")
    else:
        file.unlink()
    assert measure_code(root).digest != before.digest


@pytest.fixture
def loaded_project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A project whose definitions this process has loaded. They import another file only when a step runs."""
    files = {
        "definitions_of_it.py": "import cleaning_of_it\n\ndef step():\n    from steps import fitting\n",
        "cleaning_of_it.py": "",
        "steps/__init__.py": "",
        "steps/fitting.py": "import curves\n",
        "steps/curves.py": "",
        "steps/scratch.py": "",
        "tests/test_it.py": "import curves\n",
    }
    monkeypatch.syspath_prepend(write(tmp_path, files))
    monkeypatch.delitem(sys.modules, "cleaning_of_it", raising=False)
    importlib.import_module("cleaning_of_it")
    return tmp_path


@pytest.mark.slow
def test_only_reachable_files_count_as_code(loaded_project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    main = loaded_project / "definitions_of_it.py"
    measurement = measure_code(loaded_project, main=main)
    assert measurement.files == 5
    (loaded_project / "notes.py").write_text("import curves\n")
    (loaded_project / "steps" / "scratch.py").unlink()
    (loaded_project / "tests" / "test_it.py").write_text("x = 1\n")
    second_measurement = measure_code(loaded_project, main=main)
    assert (second_measurement, measurement.find_changed_file()) == (measurement, "")
    # Evidence names all files, as the spec says.
    assert (measure_context(measurement).code_files, measure_context(second_measurement).code_files) == (7, 7)
    assert measure_context(measurement).code != measure_context(second_measurement).code
    # The process does not read these again, but the next one does.
    main.write_text("import cleaning_of_it, notes\n")
    assert measurement.find_changed_file() == ""
    assert measure_code(loaded_project, main=main) != measurement
    (loaded_project / "steps" / "curves.py").write_text("x = 1\n")
    assert (measurement.find_changed_file(), measurement.find_changed_file(after_run=True)) == (
        "steps/curves.py",
        "",
    )
    monkeypatch.setitem(sys.modules, "steps.curves", ModuleType("steps.curves"))
    sys.modules["steps.curves"].__file__ = str(loaded_project / "steps" / "curves.py")
    assert measurement.find_changed_file(after_run=True) == "steps/curves.py"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("message", "counts"),
    [
        ("import importlib; importlib.import_module(NAME)", "steps/scratch.py"),
        ("from subprocess import run; run(['python', 'steps/scratch.py'])", "steps/scratch.py"),
        ("import subprocess", "definitions_of_it.py"),
    ],
)
def test_dynamically_loaded_files_count_as_code(loaded_project: Path, message: str, counts: str) -> None:
    main = loaded_project / "definitions_of_it.py"
    main.write_text(message)
    measurement = measure_code(loaded_project, main=main)
    (loaded_project / counts).write_text("changed = 1\n")
    assert measurement.find_changed_file() == measurement.find_changed_file(after_run=True) == counts
    assert measure_code(loaded_project, main=main) != measurement


def test_notebook_cell_imports_determine_measured_files(loaded_project: Path) -> None:
    measurement = measure_code(loaded_project, ["from steps import fitting"])
    (loaded_project / "steps" / "scratch.py").write_text("x = 1\n")
    assert measure_code(loaded_project, ["from steps import fitting"]) == measurement
    (loaded_project / "steps" / "curves.py").write_text("x = 1\n")
    assert measure_code(loaded_project, ["from steps import fitting"]) != measurement


def test_non_code_files_do_not_affect_measurement(tmp_path: Path) -> None:
    root = create_project(tmp_path)
    before = measure_code(root)
    write(root, {"readme.md": "other", "env/lib/x.py": "other"})
    # Emacs makes such a link beside a file that somebody edits.
    (root / ".#b.py").symlink_to("somebody@machine.123:456")
    os.mkfifo(root / "pipe.py")
    assert measure_code(root) == before


def test_dbt_models_are_measured_but_target_directory_is_not(tmp_path: Path) -> None:
    dbt_files = ("dbt_project.yml", "models/a.sql", "target/manifest.json", "target/a.sql")
    write(tmp_path / "dbt", {name: f"dbt/{name}" for name in dbt_files})
    write(tmp_path / "other", dict.fromkeys(("b.sql", "manifest.json", "c.py"), "c = 1"))
    assert measure_code(tmp_path).files == 3
    before = measure_code(tmp_path).digest
    (tmp_path / "dbt/target/a.sql").write_text("compiled again")
    assert measure_code(tmp_path).digest == before
    (tmp_path / "dbt/models/a.sql").write_text("select 1")
    assert measure_code(tmp_path).digest != before


def test_code_root_is_topmost_package(tmp_path: Path) -> None:
    root = create_project(tmp_path)
    assert find_code_root(root / "assets" / "b.py") == root
    assert find_code_root(root / "__init__.py") == root
    standalone_file = tmp_path / "definitions.py"
    assert find_code_root(standalone_file) == tmp_path


def test_rejects_root_that_is_a_file_or_has_too_many_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    root = create_project(tmp_path)
    with pytest.raises(ConfigError, match="not a directory"):
        measure_code(root / "readme.md")
    monkeypatch.setattr(measurement, "FILES_MAX", 2)
    with pytest.raises(ConfigError, match="code_root="):
        measure_code(root)


def test_huge_file_is_rejected_without_reading_it_fully(tmp_path: Path) -> None:
    with (tmp_path / "data.py").open("wb") as file:
        file.truncate(2**42)
    with pytest.raises(ConfigError, match="code_root="):
        measure_code(tmp_path)


def install_distribution(folder: Path, name: str, record: str | None) -> None:
    info = folder / f"{name}.dist-info"
    info.mkdir(parents=True)
    if record is not None:
        (info / "RECORD").write_text(record)


RECORD = """\
tool/__init__.py,sha256=AAA,3
tool/__pycache__/__init__.cpython-311.pyc,,
Some_Tool-1.0.dist-info/METADATA,sha256=BBB,5
Some_Tool-1.0.dist-info/RECORD,,
Some_Tool-1.0.dist-info/INSTALLER,sha256=CCC,4
../../../bin/tool,sha256=DDD,200
"""


def test_distributions_digest_covers_names_versions_and_record_files(tmp_path: Path) -> None:
    install_distribution(tmp_path, "Some_Tool-1.0", RECORD)
    install_distribution(tmp_path, "bare-2.0", None)
    rows = "Some_Tool-1.0.dist-info/METADATA,sha256=BBB\ntool/__init__.py,sha256=AAA\n"
    listed = [["bare", "2.0", b""], ["some-tool", "1.0", hashlib.sha256(rows.encode()).digest()]]
    encoding = msgpack.packb({"distributions": listed, "domain": "comity distributions v1"})
    measurement = measure_distributions([str(tmp_path), str(tmp_path), str(tmp_path / "absent.zip")])
    assert (measurement.digest, measurement.count) == (hashlib.sha256(encoding).hexdigest(), 2)


@pytest.mark.parametrize("old", ["AAA", "BBB", "CCC", "DDD"])
def test_distributions_digest_ignores_installer_and_location(tmp_path: Path, old: str) -> None:
    install_distribution(tmp_path / "one", "Some_Tool-1.0", RECORD)
    install_distribution(tmp_path / "two", "Some_Tool-1.0", RECORD.replace(old, "ZZZ"))
    first, second = (measure_distributions([str(tmp_path / name)]) for name in ("one", "two"))
    assert (first != second) == (old in ("AAA", "BBB"))


def test_measured_context_describes_current_process(tmp_path: Path) -> None:
    context = measure_context(measure_code(create_project(tmp_path)))
    assert context.python == f"CPython {sys.version.split()[0]}"
    assert context.distributions_count > 10
    assert context.code_files == 3
    assert context.platform.startswith(os.uname().sysname.lower())
