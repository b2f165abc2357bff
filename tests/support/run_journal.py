"""A pytest plugin that saves each test's result as it finishes, so that `scripts/test --all` can resume.

The journal is a JSON Lines file in pytest's cache. It also has the durations that `recorded_durations.py` reads.
"""

from __future__ import annotations

import hashlib
import json
import re
import subprocess
import time
from collections import Counter
from collections.abc import Generator
from pathlib import Path
from typing import Any

import pytest

JOURNAL = Path(".pytest_cache/journal.jsonl")
"""The journal's path, relative to the repository root."""
NAME_CHARS_MAX = 200
"""Some tests have whole documents as parameters, which would bloat the journal and the recorded durations."""

_NARROWING_OPTIONS = ("file_or_dir", "keyword", "markexpr", "deselect", "ignore", "lf", "landing")
_PASSED = pytest.StashKey[list[str]]()


def get_test_id(item: pytest.Item) -> str:
    """Return a test's node ID, with very long parameters shortened."""
    name = item.name
    if len(name) > NAME_CHARS_MAX:
        name = f"{name[:NAME_CHARS_MAX]}...{hashlib.sha256(name.encode()).hexdigest()[:8]}]"
    return f"{item.parent.nodeid}::{name}"


def deselect_tests(config: pytest.Config, items: list[pytest.Item], test_ids: set[str]) -> None:
    """Remove the given tests from `items`, and report them as deselected."""
    config.hook.pytest_deselected(items=[item for item in items if get_test_id(item) in test_ids])
    items[:] = [item for item in items if get_test_id(item) not in test_ids]


def read_journal(path: Path) -> list[dict[str, Any]]:
    """Return a journal's entries, oldest first. A line that an interruption cut short is ignored."""
    if not path.exists():
        return []
    entries = []
    for line in path.read_text(encoding="utf-8").splitlines():
        try:
            entries.append(json.loads(line))
        except json.JSONDecodeError:
            continue
    return entries


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--journal", action="store_true", help="Save each test's result, for a later --resume.")
    parser.addoption("--resume", action="store_true", help="Omit the tests that passed in the saved run.")


def pytest_configure(config: pytest.Config) -> None:
    if config.option.resume and not config.option.journal:
        raise pytest.UsageError("Only the full suite can resume. Run: scripts/test --all --resume")
    # A run of a few selected tests must not replace the journal of the full suite.
    is_narrowed = any(config.getoption(name, None) for name in _NARROWING_OPTIONS)
    if not config.option.journal or (is_narrowed and not config.option.resume):
        return
    config.pluginmanager.register(ResultAnnotator())
    if hasattr(config, "workerinput"):
        # A worker that replaces a crashed one must select the same tests, so workers don't read the growing file.
        config.stash[_PASSED] = config.workerinput["passed_tests"]
    else:
        writer = JournalWriter(config)
        config.stash[_PASSED] = writer.passed_earlier
        config.pluginmanager.register(writer)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.option.resume:
        deselect_tests(config, items, set(config.stash[_PASSED]))


class ResultAnnotator:
    """Adds a journal entry to the last report of each test, in the process that runs the test."""

    def __init__(self) -> None:
        self._reports: list[pytest.TestReport] = []
        self._setup_seconds: dict[str, float] = {}

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef: pytest.FixtureDef) -> Generator[None, Any, Any]:
        started = time.perf_counter()
        try:
            return (yield)
        finally:
            if fixturedef.scope != "function":
                self._setup_seconds[fixturedef.argname] = time.perf_counter() - started

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item: pytest.Item) -> Generator[None, Any, pytest.TestReport]:
        report = yield
        self._reports.append(report)
        if report.when == "teardown":
            report.journal_entry = self._build_entry(item)
            self._reports = []
            self._setup_seconds = {}
        return report

    def _build_entry(self, item: pytest.Item) -> dict[str, Any]:
        outcomes = {report.outcome for report in self._reports}
        outcome = next(name for name in ("failed", "skipped", "passed") if name in outcomes)
        seconds = sum(report.duration for report in self._reports) - sum(self._setup_seconds.values())
        shared_fixtures = {}
        for name, definitions in item._fixtureinfo.name2fixturedefs.items():
            if definitions[-1].scope != "function":
                shared_fixtures[name] = round(self._setup_seconds.get(name, 0), 3)
        return {
            "test": get_test_id(item),
            "outcome": outcome,
            "slow": item.get_closest_marker("slow") is not None,
            "seconds": round(max(seconds, 0), 3),
            "shared_fixtures": shared_fixtures,
        }


class JournalWriter:
    """Writes the journal in the main pytest process, and reports which results a resumed run reused."""

    def __init__(self, config: pytest.Config) -> None:
        self._path = config.rootpath / JOURNAL
        self._revision = _describe_revision(config.rootpath)
        self._earlier = read_journal(self._path) if config.option.resume else []
        self._failed: set[str] = set()
        latest = {entry["test"]: entry["outcome"] for entry in self._earlier}
        self.passed_earlier = [test for test, outcome in latest.items() if outcome == "passed"]

    def pytest_report_header(self, config: pytest.Config) -> str | None:
        if config.option.resume and not self._earlier:
            return "comity: There is no earlier run to resume, so all tests will run."
        return None

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node: Any) -> None:
        node.workerinput["passed_tests"] = self.passed_earlier

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self._failed.add(report.nodeid)
        entry = getattr(report, "journal_entry", None)
        # xdist reports a crashed worker outside the phases of its test, which therefore has no entry yet.
        if report.when == "???":
            entry = {"test": re.sub(r"@[^\]]*$", "", report.nodeid)}
        if entry is None:
            return
        # A crash or a failed subtest has its own report, and fails the test even if all of its phases pass.
        if report.nodeid in self._failed:
            entry["outcome"] = "failed"
        with self._path.open("a", encoding="utf-8") as file:
            file.write(json.dumps(entry | {"revision": self._revision}) + "\n")

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> None:
        """Start a new journal, or rewrite the earlier one without a line that was cut short."""
        if session.config.option.collectonly:
            return
        self._path.parent.mkdir(exist_ok=True)
        if self._path.exists() and not session.config.option.resume:
            self._path.replace(self._path.with_suffix(".previous.jsonl"))
        draft = self._path.with_suffix(".new")
        draft.write_text("".join(json.dumps(entry) + "\n" for entry in self._earlier), encoding="utf-8")
        draft.replace(self._path)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and self.passed_earlier:
            session.exitstatus = pytest.ExitCode.OK

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter, exitstatus: int) -> None:
        if self._earlier:
            terminalreporter.section("resumed run")
            passed = [entry for entry in self._earlier if entry["outcome"] == "passed"]
            for revision, count in Counter(entry["revision"] for entry in passed).items():
                terminalreporter.line(f"Tests that passed on {revision}, and were not repeated: {count}")
            failed = [entry["test"] for entry in self._earlier if entry["outcome"] == "failed"]
            for test in dict.fromkeys(failed):
                terminalreporter.line(f"Failed earlier: {test}")
        if exitstatus in (pytest.ExitCode.TESTS_FAILED, pytest.ExitCode.INTERRUPTED):
            terminalreporter.section("to run the tests that have not passed yet")
            terminalreporter.line(".ci/run --all --resume")


def _describe_revision(root: Path) -> str:
    command = ["git", "describe", "--always", "--dirty"]
    try:
        return subprocess.run(command, cwd=root, capture_output=True, text=True, check=True).stdout.strip()
    except (OSError, subprocess.CalledProcessError):
        return "an unknown revision"
