"""A pytest plugin that selects the landing tier, the tests that every change must pass (`scripts/test --landing`).

The tier is chosen from `tests/durations.json`, `tests/landing.toml`, `tests/threats.toml`, and the test names at one
earlier revision. It doesn't depend on which source files changed. CONTRIBUTING.md lists the rules.
"""

from __future__ import annotations

import re
import subprocess
import tomllib
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec
import pytest

from recorded_durations import read_durations
from run_journal import deselect_tests, get_test_id


@dataclass(frozen=True)
class Case:
    """One collected test, or one case of a parametrized test."""

    id: str
    is_slow: bool = True
    is_skipped: bool = False

    @property
    def function(self) -> str:
        """The test's ID without its parameters."""
        return self.id.partition("[")[0]

    @property
    def function_name(self) -> str:
        return self.function.rpartition("::")[2]


class TierSettings(msgspec.Struct, forbid_unknown_fields=True):
    """The contents of `tests/landing.toml`, which explains each setting."""

    cheap_case_s: float
    recent_test_s: float
    recent_since: str
    required: dict[str, list[str]]
    integrations: dict[str, list[str]]

    def list_named_tests(self) -> list[str]:
        names = []
        for tests in (*self.required.values(), *self.integrations.values()):
            names.extend(tests)
        return names


@dataclass(frozen=True)
class TierRules:
    """Everything that determines the tier, apart from the durations. Tests are identified by their function names."""

    settings: TierSettings
    threat_tests: Collection[str]
    older_tests: Collection[str]


COLLECTED_CASES = pytest.StashKey[list[Case]]()
"""Every case that pytest collected, including those that are deselected later."""


def read_settings(root: Path) -> TierSettings:
    try:
        return msgspec.toml.decode((root / "tests/landing.toml").read_bytes(), type=TierSettings)
    except msgspec.DecodeError as exc:
        raise pytest.UsageError(f"tests/landing.toml is invalid: {exc}") from exc


def read_rules(root: Path) -> TierRules:
    settings = read_settings(root)
    threat_tests = set()
    for threats in tomllib.loads((root / "tests/threats.toml").read_text(encoding="utf-8")).values():
        for threat in threats:
            threat_tests.update(threat["tests"])
    return TierRules(settings, threat_tests, list_tests_at(root, settings.recent_since))


def list_tests_at(root: Path, revision: str) -> set[str]:
    """Return the names of a revision's test functions. Without that revision, all tests count as recent."""
    command = ["git", "grep", "-h", "def test_", revision, "--", "tests"]
    result = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
    return set(re.findall(r"def (test_\w+)", result.stdout))


def select_tier(cases: Sequence[Case], durations: Mapping[str, float], rules: TierRules) -> set[str]:
    """Return the IDs of the cases in the landing tier."""
    listed_tests = set(rules.settings.list_named_tests())
    cheap_s = rules.settings.cheap_case_s
    selected = set()
    by_function = defaultdict(list)
    for case in cases:
        seconds = durations.get(case.id)
        if not case.is_slow or seconds is None or seconds <= cheap_s or case.id in listed_tests:
            selected.add(case.id)
        if not case.is_skipped:
            by_function[case.function].append(case)
    for alternatives in by_function.values():
        if any(case.id in selected for case in alternatives):
            continue
        cheapest = min(alternatives, key=lambda case: durations[case.id])
        is_recent = cheapest.function_name not in rules.older_tests
        is_affordable = durations[cheapest.id] <= rules.settings.recent_test_s
        if cheapest.function_name in rules.threat_tests or (is_recent and is_affordable):
            selected.add(cheapest.id)
    return selected


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--landing", action="store_true", help="Run only the tests in the landing tier.")


def pytest_configure(config: pytest.Config) -> None:
    """Report invalid settings now, because an error in a worker's collection would be shown as a crash."""
    if config.option.landing:
        read_settings(config.rootpath)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Select from all collected tests before `-k` or `-m` narrows them, so that those options only narrow the tier."""
    cases = [_describe_case(item) for item in items]
    config.stash[COLLECTED_CASES] = cases
    if config.option.landing:
        selected = select_tier(cases, read_durations(config.rootpath), read_rules(config.rootpath))
        deselect_tests(config, items, {case.id for case in cases} - selected)


def _describe_case(item: pytest.Item) -> Case:
    marks = {mark.name for mark in item.iter_markers()}
    return Case(get_test_id(item), "slow" in marks, not marks.isdisjoint(("skip", "thorough")))
