"""Tests that the full suite resumes after a failure or an interruption, and that its durations are recorded."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from recorded_durations import compute_durations, read_durations, update_durations, write_durations
from run_journal import JOURNAL, read_journal

ROOT = Path(__file__).resolve().parents[1]
SUITE = """
import os, pathlib, pytest

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("sample")]

@pytest.fixture
def log(request):
    with open("log", "a") as file:
        print(request.node.name, file=file)
    yield
    assert request.node.name != "test_second" or os.environ["FAULT"] != "teardown"

def test_first(log): ...

def test_second(log, subtests):
    fault = os.environ["FAULT"]
    assert fault != "failure"
    if fault == "subtest":
        with subtests.test():
            assert False
    if fault == "interruption":
        raise KeyboardInterrupt
    if fault == "crash":
        os._exit(1)

def test_third(log): ...
"""
ALL = ["test_first", "test_second", "test_third"]


@pytest.fixture
def project(tmp_path):
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests/test_sample.py").write_text(SUITE)
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers = slow\n")
    return tmp_path


def run_suite(project, *options, fault=""):
    """Run the sample suite with a journal, and return pytest's exit status and the tests that ran."""
    log = project / "log"
    log.write_text("")
    variables = {
        "FAULT": fault,
        "PYTHONPATH": str(ROOT / "tests/support"),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    }
    command = [sys.executable, "-m", "pytest", "-p", "xdist", "-p", "run_journal", "--journal", *options]
    result = subprocess.run(
        command, cwd=project, env=os.environ | variables, capture_output=True, check=False
    )
    return result.returncode, log.read_text().split()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "remaining"),
    [
        ("failure", ["test_second"]),
        ("teardown", ["test_second"]),
        ("subtest", ["test_second"]),
        ("interruption", ["test_second", "test_third"]),
        ("crash", ["test_second", "test_third"]),
    ],
)
def test_resumes_with_the_tests_that_have_not_passed(project, fault, remaining):
    status, _ = run_suite(project, fault=fault)
    assert status != 0
    assert run_suite(project, "--resume") == (0, remaining)


@pytest.mark.slow
def test_resumes_with_workers_after_one_has_crashed(project):
    workers = ("-n", "1", "--dist", "loadgroup")
    status, _ = run_suite(project, *workers, "--max-worker-restart=0", fault="crash")
    assert status == 1
    assert read_journal(project / JOURNAL)[-1]["test"] == "tests/test_sample.py::test_second"
    assert run_suite(project, *workers, "--resume") == (0, ["test_second", "test_third"])
    assert run_suite(project, *workers, "--resume") == (0, [])


@pytest.mark.slow
def test_failure_remains_until_the_test_passes(project):
    assert run_suite(project, "--resume", fault="failure") == (1, ALL)
    assert run_suite(project, "--resume", fault="failure") == (1, ["test_second"])


@pytest.mark.slow
def test_new_run_forgets_earlier_results(project):
    assert run_suite(project) == (0, ALL)
    run_suite(project, fault="crash")
    assert run_suite(project, "--resume") == (0, ["test_second", "test_third"])
    assert len(read_journal(project / JOURNAL.with_suffix(".previous.jsonl"))) == len(ALL)


@pytest.mark.slow
def test_run_of_selected_tests_leaves_the_journal_unchanged(project):
    run_suite(project, fault="failure")
    assert run_suite(project, "-k", "first") == (0, ["test_first"])
    assert run_suite(project, "--resume") == (0, ["test_second"])


@pytest.mark.slow
def test_result_that_was_cut_short_does_not_count(project):
    run_suite(project)
    journal = project / JOURNAL
    journal.write_bytes(journal.read_bytes()[:-10])
    assert run_suite(project, "--resume") == (0, ["test_third"])
    assert len(read_journal(journal)) == len(ALL)


@pytest.mark.slow
def test_records_passed_tests_and_forgets_deleted_ones(project):
    earlier = {"test_first": 900.0, "test_second": 700.0, "test_deleted": 1.0}
    write_durations(project, {f"tests/test_sample.py::{name}": seconds for name, seconds in earlier.items()})
    run_suite(project, fault="failure")

    update_durations(project)

    durations = {test.partition("::")[2]: seconds for test, seconds in read_durations(project).items()}
    assert sorted(durations) == ALL
    assert durations["test_first"] < earlier["test_first"]
    assert durations["test_second"] == earlier["test_second"]


@pytest.mark.parametrize(("measured", "expected"), [(0.4, 0.4), (0.6, 1.0), (1.9, 1.0), (2.1, 2.1)])
def test_duration_is_replaced_only_if_it_changes_by_more_than_noise(project, measured, expected):
    test = "tests/test_sample.py::test_first"
    write_durations(project, {test: 1.0})
    entry = {"test": test, "outcome": "passed", "slow": True, "seconds": measured, "shared_fixtures": {}}
    journal = project / JOURNAL
    journal.parent.mkdir()
    journal.write_text(json.dumps(entry))

    update_durations(project)

    assert read_durations(project) == {test: expected}


def test_tests_share_the_cost_of_their_fixture():
    def build_entry(name, fixtures, *, outcome="passed", slow=True):
        return {"test": name, "outcome": outcome, "slow": slow, "seconds": 1.0, "shared_fixtures": fixtures}

    entries = [
        build_entry("a.py::first", {"server": 9.0}),
        build_entry("a.py::second", {"server": 0.0}),
        build_entry("a.py::quick", {"server": 0.0}, slow=False),
        build_entry("a.py::alone", {}),
        build_entry("a.py::skipped", {}, outcome="skipped"),
    ]

    assert compute_durations(entries) == {"a.py::first": 4.0, "a.py::second": 4.0, "a.py::alone": 1.0}


@pytest.mark.parametrize("arguments", [["--resume"], ["--landing", "--all"], ["-k", "name"]])
def test_ci_rejects_unknown_arguments_before_it_installs_anything(arguments):
    result = subprocess.run([ROOT / ".ci/run", *arguments], capture_output=True, timeout=30, check=False)
    assert result.returncode == 2
