"""A pytest plugin that selects the landing tier, the tests that every change must pass (`scripts/test --landing`).

The tier is chosen from `tests/durations.json`, `tests/landing.toml`, and `tests/threats.toml`, and never from the
changed files, so the same commit always runs the same tests. CONTRIBUTING.md lists the rules.
"""

from __future__ import annotations

import tomllib
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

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


@dataclass(frozen=True)
class TierRules:
    """The settings of `tests/landing.toml`, which explains each of them, and the names of the threat tests."""

    cheap_case_s: float
    cheap_function_s: float
    required: Mapping[str, Sequence[str]]
    integrations: Mapping[str, Sequence[str]]
    threat_tests: Collection[str]

    def list_named_tests(self) -> list[str]:
        names = []
        for tests in (*self.required.values(), *self.integrations.values()):
            names.extend(tests)
        return names


COLLECTED_CASES = pytest.StashKey[list[Case]]()
"""Every case that pytest collected, including those that are deselected later."""


def read_rules(root: Path) -> TierRules:
    settings = tomllib.loads((root / "tests/landing.toml").read_text(encoding="utf-8"))
    threat_tests = set()
    for threats in tomllib.loads((root / "tests/threats.toml").read_text(encoding="utf-8")).values():
        for threat in threats:
            threat_tests.update(threat["tests"])
    return TierRules(**settings, threat_tests=threat_tests)


def select_tier(cases: Sequence[Case], durations: Mapping[str, float], rules: TierRules) -> set[str]:
    """Return the IDs of the cases in the landing tier."""
    named = set(rules.list_named_tests())
    selected = set()
    by_function = defaultdict(list)
    for case in cases:
        seconds = durations.get(case.id)
        if not case.is_slow or seconds is None or seconds <= rules.cheap_case_s or case.id in named:
            selected.add(case.id)
        if not case.is_skipped:
            by_function[case.function].append(case.id)
    for function, ids in by_function.items():
        if not selected.isdisjoint(ids):
            continue
        cheapest = min(ids, key=durations.__getitem__)
        is_threat_test = function.rpartition("::")[2] in rules.threat_tests
        if is_threat_test or durations[cheapest] <= rules.cheap_function_s:
            selected.add(cheapest)
    return selected


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--landing", action="store_true", help="Run only the tests in the landing tier.")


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
