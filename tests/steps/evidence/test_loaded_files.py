"""Tests that the files a process has loaded are checked for changes after the step runs."""

from __future__ import annotations

import base64
import hashlib
import importlib
import os
import shutil
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import dagster as dg
import pandas as pd
import pytest
import trio

from api_calls import run_solo_node
from comity.dagster_bridge import govern
from comity.protocol.errors import ConfigError
from comity.steps.evidence import measurement
from comity.steps.evidence.loaded_files import LoadedFileMonitor
from comity.steps.evidence.measurement import CodeMeasurement, DistributionsMeasurement, measure_context
from dagster_runs import get_step_failure
from study_coalitions import wait_until_truthy

pytestmark = pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning")


def install(site: Path, name: str, text: str) -> Path:
    digest = base64.urlsafe_b64encode(hashlib.sha256(text.encode()).digest()).decode().rstrip("=")
    (site / f"{name}-1.dist-info").mkdir(parents=True, exist_ok=True)
    (site / f"{name}-1.dist-info" / "RECORD").write_text(f"{name}.py,sha256={digest},{len(text)}\n")
    (site / f"{name}.py").write_text(text)
    return site / f"{name}.py"


def wait_past(written_ns: int) -> None:
    """A file that was written a moment before the work counts as touched."""
    wait_until_truthy(lambda: time.time_ns() - written_ns > measurement.FILE_CLOCK_LAG_NS)


@pytest.fixture
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[str, Path]]:
    """A package and a library that are loaded, and a package that is not."""
    paths = {name: install(tmp_path / "site-packages", name, "a = 1\n") for name in ("a_package", "a_later")}
    paths["a_library"] = tmp_path / "a_library.py"
    paths["a_library"].write_text("a = 1\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.syspath_prepend(tmp_path / "site-packages")
    for name in ("a_package", "a_library"):
        importlib.import_module(name)
    measurement.get_process_distributions.cache_clear()
    measurement.get_process_distributions()
    wait_past(time.time_ns())
    yield paths
    measurement.get_process_distributions.cache_clear()
    for name in paths:
        sys.modules.pop(name, None)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["a_package", "a_library"])
@pytest.mark.parametrize("change", ["edited", "backdated", "removed", "touched", "linked"])
def test_only_modified_or_removed_content_counts_as_change(
    files: dict[str, Path], name: str, change: str
) -> None:
    loaded = LoadedFileMonitor()
    path = files[name]
    before = path.stat()
    if change in ("edited", "backdated"):
        path.write_text("a = 2\n")
    if change == "backdated":
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    {"removed": path.unlink, "touched": path.touch, "linked": lambda: os.link(path, f"{path}.2")}.get(
        change, str
    )()
    assert loaded.find_changed_file() == ("" if change in ("touched", "linked") else str(path))


@pytest.mark.slow
def test_detects_same_size_edit_with_older_mtime(files: dict[str, Path]) -> None:
    loaded = LoadedFileMonitor()
    files["a_package"].write_text("a = 2\n")
    os.utime(files["a_package"], (0, 0))
    assert loaded.find_changed_file() == str(files["a_package"])


@pytest.mark.slow
def test_reinstalled_package_counts_as_changed_only_once_imported(
    files: dict[str, Path],
) -> None:
    unused = LoadedFileMonitor()
    used = LoadedFileMonitor()
    install(files["a_later"].parent, "a_later", "a = 2\n")
    assert unused.find_changed_file() == ""
    importlib.import_module("a_later")
    assert used.find_changed_file() == str(files["a_later"])


@pytest.mark.slow
async def test_step_result_is_discarded_if_loaded_package_changes(
    files: dict[str, Path], temp_dir: Path
) -> None:
    def run(home: Path, text: str) -> dg.ExecuteInProcessResult:
        @dg.asset(key=["plain", "table"])
        def table() -> pd.DataFrame:
            files["a_package"].write_text(text)
            return pd.DataFrame({"n": [1]})

        govern(dg.Definitions([table]), home=home, purpose="survival_study", code_root=Path(__file__).parent)
        store = dg.FilesystemIOManager(base_dir=str(temp_dir / "tables"))
        return dg.materialize([table], resources={"io_manager": store}, raise_on_error=False)

    async with run_solo_node(temp_dir) as node:
        changed = await trio.to_thread.run_sync(run, node.home.path, "a = 2\n")
        assert "a_package.py, which this process had loaded, was modified" in str(
            get_step_failure(changed, "plain__table")
        )
        assert not (temp_dir / "tables" / "plain" / "table").exists()
        assert (await trio.to_thread.run_sync(run, node.home.path, "a = 1\n")).success


def measure_lock(root: Path) -> str:
    root.mkdir(parents=True, exist_ok=True)
    measurement._hash_lock_file.cache_clear()
    return measure_context(CodeMeasurement(root, "00" * 32, 0)).lock


def test_measures_nearest_lock_file_within_project(tmp_path: Path) -> None:
    root = tmp_path / "repository" / "pipelines" / "src" / "study"
    (tmp_path / "uv.lock").write_text("of another project\n")
    (tmp_path / "repository" / ".git").mkdir(parents=True)
    assert measure_lock(root) == ""
    (tmp_path / "repository" / "requirements.txt").write_bytes(b"a==1\r\n")
    assert measure_lock(root) == hashlib.sha256(b"a==1\n").hexdigest()
    for name in ("requirements.txt", "uv.lock"):
        (tmp_path / "repository" / "pipelines" / name).write_text(name)
        assert measure_lock(root) == hashlib.sha256(name.encode()).hexdigest()


def test_container_image_must_be_specified_by_digest(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    code = CodeMeasurement(tmp_path, "00" * 32, 0)
    monkeypatch.setenv("DAGSTER_CURRENT_IMAGE", "study:latest")
    assert measure_context(code).image == ""
    monkeypatch.setenv("COMITY_IMAGE", f"study@sha256:{'ab' * 32}")
    assert measure_context(code).image == "ab" * 32
    monkeypatch.setenv("COMITY_IMAGE", "study:latest")
    with pytest.raises(ConfigError, match="A tag is not enough"):
        measure_context(code)


def test_editing_package_in_place_changes_measurement(tmp_path: Path) -> None:
    def measure_installed() -> tuple[str, int]:
        result = measurement.measure_distributions([str(tmp_path)])
        return result.digest, result.count

    def write(text: str, later_s: int) -> None:
        path.write_text(text)
        os.utime(path, (0, (tmp_path / "tool-1.dist-info" / "RECORD").stat().st_mtime + later_s))

    path = install(tmp_path, "tool", "a = 1\n")
    initial_measurement = measure_installed()
    write("a = 1\n", 5)
    assert measure_installed() == initial_measurement, "it was only copied or touched"
    seen = {initial_measurement}
    for text, later_s in (("a = 2\n", 5), ("a = 3\n", 5), ("a = 10\n", -5)):
        write(text, later_s)
        seen.add(measure_installed())
    assert (len(seen), {count for _, count in seen}) == (4, {1})
    # A second distribution owns the file, too, as in dbt.
    install(tmp_path, "other", "a = 4\n")
    record = tmp_path / "other-1.dist-info" / "RECORD"
    record.write_text(record.read_text().replace("other.py", "tool.py"))
    write("a = 1\n", 5)
    combined_measurement = measure_installed()
    write("a = 4\n", 5)
    assert measure_installed() == combined_measurement


@pytest.fixture
def run_measurement(files: dict[str, Path], monkeypatch: pytest.MonkeyPatch) -> DistributionsMeasurement:
    """The measurement of a run's process. This process is then like a new one, which has its environment."""
    monkeypatch.setenv(measurement.MEASUREMENT_VARIABLE, "")
    monkeypatch.setattr(measurement, "_inherited_measurement", [])
    # Only the files of this test: other processes may touch those of the environment, by linking to them.
    site = files["a_package"].parent
    monkeypatch.setattr(measurement, "get_loaded_module_files", lambda: frozenset({str(files["a_package"])}))
    monkeypatch.setattr(measurement, "sys", SimpleNamespace(path=[str(site)], modules=sys.modules))
    wait_past(max(path.stat().st_ctime_ns for path in site.rglob("*")))
    measurement.get_process_distributions.cache_clear()
    measurement.export_distributions_to_env()
    run_distributions = measurement.get_process_distributions()
    measurement.get_process_distributions.cache_clear()
    return run_distributions


@pytest.mark.mostly_slow(6)
@pytest.mark.parametrize("change", ["none", "edited", "installed", "removed", "old", "damaged"])
def test_step_reuses_run_measurement_only_if_nothing_changed(
    files: dict[str, Path],
    run_measurement: DistributionsMeasurement,
    monkeypatch: pytest.MonkeyPatch,
    change: str,
) -> None:
    site = files["a_package"].parent
    {
        "none": str,
        "edited": lambda: files["a_package"].write_text("a = 22\n"),
        "installed": lambda: install(site, "a_later", "a = 2\n"),
        "removed": lambda: shutil.rmtree(site / "a_later-1.dist-info"),
        "old": lambda: monkeypatch.setattr(measurement, "MEASUREMENT_AGE_NS_MAX", 0),
        "damaged": lambda: monkeypatch.setenv(measurement.MEASUREMENT_VARIABLE, "a b c d"),
    }[change]()
    measurement.inherit_distributions_from_env()
    step_distributions = measurement.get_process_distributions()
    assert (step_distributions.parent_measured_at_ns is not None) == (change == "none")
    assert (step_distributions == run_measurement) == (change in ("none", "old", "damaged"))


@pytest.mark.slow
@pytest.mark.usefixtures("run_measurement")
def test_detects_package_edited_since_run_start_when_imported(
    files: dict[str, Path],
) -> None:
    files["a_later"].write_text("a = 22\n")
    measurement.inherit_distributions_from_env()
    wait_past(files["a_later"].stat().st_ctime_ns)
    loaded = LoadedFileMonitor()
    importlib.import_module("a_later")
    assert loaded.find_changed_file() == str(files["a_later"])
