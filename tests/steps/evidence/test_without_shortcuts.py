"""Tests, in subprocesses, the real code that `tests/support/shortcuts.py` replaces in the test process."""

import subprocess
import sys

import pytest

from comity.node.coalition import coalition_file
from in_process_nodes import create_member, draft_test_coalition

pytestmark = pytest.mark.slow
LOADED_MODULES = """
import importlib.util, sys
from comity.steps.evidence.caller import measure_running_code
from comity.steps.evidence.measurement import get_loaded_module_files

def loaded():
    return {file.rpartition("/")[2] for file in get_loaded_module_files() if file.startswith(sys.path[0])}

assert loaded() == set()
import first
assert loaded() == {"first.py"}
del sys.modules["first"]
import second
assert loaded() == {"second.py"}

spec = importlib.util.find_spec("lazy")
spec.loader = importlib.util.LazyLoader(spec.loader)
sys.modules["lazy"] = importlib.util.module_from_spec(spec)
spec.loader.exec_module(sys.modules["lazy"])
assert loaded() == {"second.py", "lazy.py"}
measure_running_code(sys._getframe(), None)
"""
NEW_FILES = """
import pathlib, sys
from comity.node.client import OutputSpec, StepRequest
from comity.steps.evidence.caller import measure_caller, attach_step_source

entry = pathlib.Path(sys.argv[1])
sys.path.append(str(entry.parents[1] / "plugins"))

def measured():
    names = {"__file__": str(entry), "sys": sys}
    exec("frame = sys._getframe()", names)
    code = measure_caller(names, None)
    form = StepRequest("script", "run", "step", "job", "00" * 32, [OutputSpec("made")], [])
    lists = attach_step_source(form, code, names["frame"])[0].sources.lists
    return {path for files in lists for path in files}, {pathlib.Path(path).name for path in code.external_digests}

assert measured() == ({"job.py", "sql/first.sql"}, {"plugin.py"})
entry.with_name("sql").joinpath("second.sql").touch()
entry.with_name("macros").mkdir()
entry.with_name("macros").joinpath("third.sql").touch()
(entry.parents[1] / "plugins/plugin.py").write_text("import helper")
assert measured() == ({"job.py", "sql/first.sql", "sql/second.sql", "macros/third.sql"}, {"plugin.py", "helper.py"})
"""
REPLACED_FILE = """
import pathlib, sys
from comity.node.coalition.coalition_file import read_coalition_file

file, other = map(pathlib.Path, sys.argv[1:])
before, expected = read_coalition_file(file), read_coalition_file(other)
other.replace(file)
assert before != read_coalition_file(file) == expected
"""


def run(folder, program, files, *arguments):
    for name, text in {"main.py": program, **files}.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    command = [sys.executable, folder / "main.py", *arguments]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr


def test_tracks_loaded_modules_without_triggering_lazy_imports(tmp_path):
    run(tmp_path, LOADED_MODULES, {"first.py": "", "second.py": "", "lazy.py": "raise SystemExit('loaded')"})


def test_later_step_in_same_process_measures_new_files_and_imports(tmp_path):
    files = {
        "project/job.py": "import plugin\nFOLDERS = ['sql', 'macros']\n",
        "project/sql/first.sql": "",
        "plugins/plugin.py": "",
        "plugins/helper.py": "",
    }
    run(tmp_path, NEW_FILES, files, tmp_path / "project/job.py")


def test_coalition_file_is_reloaded_after_replacement(tmp_path):
    files = {member: tmp_path / f"{member}.toml" for member in ("north.example", "south.example")}
    for member, path in files.items():
        coalition_file.write_coalition_file(path, draft_test_coalition([create_member(tmp_path, member)]))
    run(tmp_path, REPLACED_FILE, {}, *files.values())
