"""Tests that a project's first-party modules are measured as its code, wherever they are located."""

import importlib
import os
import shutil
import subprocess
import sys
import zipfile

import pytest

from comity import ConfigError
from comity.steps.evidence.caller import measure_caller
from comity.steps.evidence.sources import ProjectCode

FILES = {
    "plugins/zq_shaping.py": "from zq_space.inner import deep\n",
    "plugins/zq_space/inner/__init__.py": "",
    "plugins/zq_space/inner/deep.py": "def f():\n    from ..last import x\n",
    "plugins/zq_space/last.py": "x = 1\n",
    "plugins/zq_unused.py": "",
    "plugins/zq_target.py": "",
    "plugins/zq_target-1.dist-info/RECORD": "zq_target.py,,\n",
    "lib/zq_added.py": "",
}
SHAPING = set(list(FILES)[:4])


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


@pytest.fixture
def measure(tmp_path, monkeypatch):
    write(tmp_path, FILES)
    monkeypatch.syspath_prepend(tmp_path / "plugins")

    def measure(text):
        write(tmp_path, {"dags/main.py": text})
        return measure_caller({"__file__": str(tmp_path / "dags/main.py")}, None)

    return measure


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "counted"),
    [
        ("import json, pandas, comity, zq_target, zq_absent", set()),
        ("def task():\n    from zq_shaping import deep", SHAPING),
        ("name = 'zq_shaping'\nimport_module(name)", SHAPING),
        (
            "def task():\n    sys.path.insert(0, here.parent / 'lib')\n    import zq_added",
            {"lib/zq_added.py"},
        ),
        ("runpy.run_path('../lib/zq_added.py')", {"lib/zq_added.py"}),
    ],
)
def test_edit_changes_digest_only_if_file_is_imported(measure, tmp_path, text, counted):
    before = measure(text)
    for name, content in FILES.items():
        write(tmp_path, {name: content + "\n"})
        after = measure(text)
        assert (after.digest != before.digest) == bool(before.find_changed_file()) == (name in counted), name
        before = after


def test_zip_archive_imported_by_notebook_cell_is_measured(measure, tmp_path, monkeypatch):
    with zipfile.ZipFile(tmp_path / "packed.zip", "w") as archive:
        archive.writestr("zq_packed.py", "")
    monkeypatch.syspath_prepend(tmp_path / "packed.zip")
    code = measure_caller({"In": ["import zq_packed"]}, tmp_path / "lib")
    assert list(code.external_digests) == [str(tmp_path / "packed.zip")]


def test_dag_review_covers_imported_plugins(measure, tmp_path):
    measure("import zq_shaping")
    assert {str(tmp_path / name) for name in SHAPING} < ProjectCode(tmp_path / "dags/main.py").shared_files


OPERATOR = """
import sys
from comity.steps.evidence.caller import measure_running_code
def run(work):
    print(measure_running_code(sys._getframe(), None).digest)
    work()
"""
DAG = """
import pathlib, zq_operator
def work():
    import zq_shaping
zq_operator.run(work)
zq_operator.run(work)
pathlib.Path(__file__).write_text(pathlib.Path(__file__).read_text() + "#")
zq_operator.run(work)
"""


@pytest.mark.slow
def test_digest_is_stable_across_retries_and_paths_until_caller_is_edited(tmp_path):
    def compute_digest(folder):
        path = f"{folder}/plugins:{folder}/operators:{os.environ.get('PYTHONPATH', '')}"
        command = [sys.executable, folder / "dags/main.py"]
        variables = os.environ | {"PYTHONPATH": path}
        result = subprocess.run(command, env=variables, capture_output=True, text=True, check=False)
        assert "main.py was modified after this process loaded it" in result.stderr
        first, second = result.stdout.split()
        assert first == second
        return first

    write(tmp_path / "a", FILES | {"operators/zq_operator.py": OPERATOR, "dags/main.py": DAG})
    shutil.copytree(tmp_path / "a", tmp_path / "b")
    assert compute_digest(tmp_path / "a") == compute_digest(tmp_path / "b") != compute_digest(tmp_path / "a")


PLUGIN = """
import functools
COLUMNS = ["ward"]
LIMIT = int("5")
TRIES = 0
TRIES += 1
PLACES = {"a": [1]}
PLACES["a"].append(2)
@functools.cache
def shape():
    return "decorated"
class Operator:
    @staticmethod
    def run():
        return "method"
def removed():
    pass
"""


@pytest.mark.mostly_slow(4)
@pytest.mark.parametrize(
    ("old", "new", "has_cache"),
    [("ward", "email", False), ("decorated", "x", False), ('"method"', "1", False), ("5", "10", True)],
)
def test_module_edited_after_import_is_refused_until_reloaded(
    measure, tmp_path, monkeypatch, request, old, new, has_cache
):
    monkeypatch.setattr(sys, "dont_write_bytecode", not has_cache)
    write(tmp_path, {"plugins/zq_plugin.py": PLUGIN})
    importlib.invalidate_caches()
    plugin = importlib.import_module("zq_plugin")
    request.addfinalizer(lambda: sys.modules.pop("zq_plugin"))
    before = measure("import zq_plugin")
    write(tmp_path, {"plugins/zq_plugin.py": PLUGIN.replace(old, new).partition("def removed")[0]})
    with pytest.raises(ConfigError, match=r"zq_plugin\.py was modified after this process loaded it"):
        measure("import zq_plugin")
    importlib.reload(plugin)
    assert measure("import zq_plugin").digest != before.digest


SCHEDULER = """
import os, pathlib, select, zq_plugin
plugin = pathlib.Path(zq_plugin.__file__)
plugin.write_text(plugin.read_text().replace("ward", "email"))
select.select([], [], [], 0.1)
if not os.fork():
    import zq_operator
    zq_operator.run(print)
else:
    os.wait()
"""


@pytest.mark.slow
def test_detects_stale_module_in_worker_forked_after_edit(tmp_path):
    write(tmp_path, {"zq_operator.py": OPERATOR, "zq_plugin.py": PLUGIN, "main.py": SCHEDULER})
    result = subprocess.run(
        [sys.executable, tmp_path / "main.py"], capture_output=True, text=True, check=True
    )
    assert "zq_plugin.py was modified after this process loaded it" in result.stderr
