"""Tests the rules that select the landing tier, and that the tier has a real test of every integration."""

import re
import tomllib
from dataclasses import replace
from pathlib import Path

import pytest

from dbt_warehouses import CI_ADAPTERS
from landing_tier import COLLECTED_CASES, Case, TierRules, read_rules, select_tier
from recorded_durations import read_durations

ROOT = Path(__file__).resolve().parents[1]
RULES = read_rules(ROOT)
SAMPLE_RULES = TierRules(cheap_case_s=1, cheap_function_s=5, required={}, integrations={}, threat_tests=())
OTHER_INTEGRATIONS = (
    "dagster-daemon", "dagster-dbt", "python-step", "exec", "browser", "oidc", "tpm", "helm", "kubernetes-api",
    "systemd", "wheel", "http-proxy", "reverse-proxy", "prometheus", "openlineage",
)  # fmt: skip
"""The integrations that have no extra, engine adapter, or dbt adapter from which a test could discover them."""


def list_integrations():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    extras = project["project"]["optional-dependencies"]
    engines = [path.stem for path in (ROOT / "steps/engines/adapters").glob("[!_]*.py")]
    dbt_adapters = [f"dbt-{adapter}" for adapter in CI_ADAPTERS]
    return sorted({*extras, *engines, *dbt_adapters, *OTHER_INTEGRATIONS})


def select(durations, rules=SAMPLE_RULES, more=()):
    """Return the tier of the slow tests in `durations` and the additional cases in `more`."""
    return select_tier([*map(Case, durations), *more], durations, rules)


def test_includes_every_cheap_case_and_no_expensive_one():
    assert select({"f::a[1]": 0.5, "f::a[2]": 1, "f::a[3]": 1.1, "f::b": 60}) == {"f::a[1]", "f::a[2]"}


def test_includes_quick_test_whatever_its_duration():
    assert select_tier([Case("f::a", is_slow=False)], {"f::a": 60}, SAMPLE_RULES) == {"f::a"}


def test_includes_case_without_recorded_duration():
    assert select({"f::a[old]": 60}, more=[Case("f::a[new]"), Case("f::b")]) == {"f::a[new]", "f::b"}


def test_includes_cheapest_case_of_moderately_expensive_test():
    assert select({"f::a[1]": 4, "f::a[2]": 3, "f::b[1]": 6, "f::b[2]": 7}) == {"f::a[2]"}


def test_includes_one_case_of_expensive_threat_test():
    rules = replace(SAMPLE_RULES, threat_tests={"a"})
    assert select({"f::a[1]": 90, "f::a[2]": 60, "f::b": 60}, rules) == {"f::a[2]"}


def test_skipped_case_does_not_stand_in_for_threat_test():
    rules = replace(SAMPLE_RULES, threat_tests={"a"})
    assert "f::a[1]" in select({"f::a[1]": 90}, rules, more=[Case("f::a[thorough]", is_skipped=True)])


def test_includes_named_cases_whatever_their_duration():
    rules = replace(SAMPLE_RULES, required={"demo": ["f::a"]}, integrations={"spark": ["f::b[2]"]})
    assert select({"f::a": 90, "f::b[1]": 60, "f::b[2]": 90}, rules) == {"f::a", "f::b[2]"}


@pytest.mark.parametrize("integration", list_integrations())
def test_every_integration_has_test_in_tier(integration):
    assert RULES.integrations.get(integration), f"Add a real test of {integration} to tests/landing.toml."


def test_named_tests_exist():
    for test in RULES.list_named_tests():
        file, _, name = test.partition("::")
        source = (ROOT / file).read_text(encoding="utf-8")
        assert re.search(rf"def {name.partition('[')[0]}\(", source), test


def test_named_cases_and_threat_tests_run_in_tier(request):
    """Parameters and skips are known only after collection, so this needs a run that collects every file."""
    if request.config.option.file_or_dir or request.config.option.markexpr:
        pytest.skip("Only some test files were collected.")
    cases = request.config.stash[COLLECTED_CASES]
    selected = select_tier(cases, read_durations(ROOT), RULES)
    running = [case for case in cases if case.id in selected and not case.is_skipped]
    assert set(RULES.list_named_tests()) - {case.id for case in running} == set()
    assert set(RULES.threat_tests) - {case.function.rpartition("::")[2] for case in running} == set()
