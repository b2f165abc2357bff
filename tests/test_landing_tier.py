"""Tests the rules that select the landing tier, and that the tier has a real test of every integration."""

import tomllib
from pathlib import Path

import pytest

from dbt_warehouses import CI_ADAPTERS
from landing_tier import (
    COLLECTED_CASES,
    Case,
    TierRules,
    TierSettings,
    list_tests_at,
    read_rules,
    read_settings,
    select_tier,
)
from recorded_durations import read_durations

ROOT = Path(__file__).resolve().parents[1]
SETTINGS = read_settings(ROOT)
OTHER_INTEGRATIONS = (
    "dagster-dbt", "python-step", "exec", "browser", "oidc", "tpm", "helm", "kubernetes-api",
    "systemd", "wheel", "http-proxy", "reverse-proxy", "prometheus", "openlineage", "sftp", "gpg",
)  # fmt: skip
"""The integrations that have no extra, engine adapter, or dbt adapter from which a test could discover them."""


def list_integrations():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    extras = project["project"]["optional-dependencies"]
    engines = [path.stem for path in (ROOT / "steps/engines/adapters").glob("[!_]*.py")]
    dbt_adapters = [f"dbt-{adapter}" for adapter in CI_ADAPTERS]
    return sorted({*extras, *engines, *dbt_adapters, *OTHER_INTEGRATIONS})


def select_tests(durations, more=(), threat_tests=(), older_tests=("a", "b"), integration_tests=()):
    """Return the tier of the slow tests in `durations` and the additional cases in `more`."""
    settings = TierSettings(
        cheap_case_s=1,
        recent_test_s=5,
        recent_since="",
        required={},
        integrations={"sample": list(integration_tests)},
    )
    rules = TierRules(settings, threat_tests, older_tests)
    return select_tier([*map(Case, durations), *more], durations, rules)


def test_includes_every_cheap_case_and_no_expensive_one():
    assert select_tests({"f::a[1]": 0.5, "f::a[2]": 1, "f::a[3]": 1.1, "f::b": 60}) == {"f::a[1]", "f::a[2]"}


def test_includes_quick_test_whatever_its_duration():
    assert select_tests({"f::a": 60}, more=[Case("f::a", is_slow=False)]) == {"f::a"}


def test_includes_case_without_recorded_duration():
    assert select_tests({"f::a[old]": 60}, more=[Case("f::a[new]"), Case("f::b")]) == {"f::a[new]", "f::b"}


def test_includes_cheapest_case_of_recent_test_up_to_a_limit():
    assert select_tests({"f::a": 3, "f::new[1]": 4, "f::new[2]": 3, "f::expensive": 6}) == {"f::new[2]"}


def test_older_tests_are_those_of_the_given_revision():
    older_tests = list_tests_at(ROOT, "50a9b6572")
    assert "test_ci_runs_every_threat_test" in older_tests
    assert "test_older_tests_are_those_of_the_given_revision" not in older_tests
    assert list_tests_at(ROOT, SETTINGS.recent_since), (
        "`recent_since` in tests/landing.toml isn't in this clone."
    )


def test_includes_one_case_of_expensive_threat_test():
    assert select_tests({"f::a[1]": 90, "f::a[2]": 60, "f::b": 60}, threat_tests={"a"}) == {"f::a[2]"}


def test_skipped_case_does_not_stand_in_for_threat_test():
    skipped = Case("f::a[thorough]", is_skipped=True)
    assert "f::a[1]" in select_tests({"f::a[1]": 90}, more=[skipped], threat_tests={"a"})


def test_includes_named_cases_whatever_their_duration():
    assert select_tests({"f::a[1]": 60, "f::a[2]": 90}, integration_tests=["f::a[2]"]) == {"f::a[2]"}


@pytest.mark.parametrize("text", ["[requierd]", "cheap_case_s = [", 'cheap_case_s = "1"'])
def test_invalid_settings_are_a_usage_error(tmp_path, text):
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests/landing.toml").write_text(text)
    with pytest.raises(pytest.UsageError):
        read_settings(tmp_path)


@pytest.mark.parametrize("name", ["leak-episodes", "short-demo", "upgrade"])
def test_required_scenario_is_in_tier(name):
    assert SETTINGS.required.get(name), f"Add {name} to [required] in tests/landing.toml."


@pytest.mark.parametrize("integration", list_integrations())
def test_every_integration_has_test_in_tier(integration):
    assert SETTINGS.integrations.get(integration), f"Add a real test of {integration} to tests/landing.toml."


def test_named_tests_exist():
    for test in SETTINGS.list_named_tests():
        file, _, name = test.partition("::")
        path = ROOT / file
        is_defined = path.is_file() and f"def {name.partition('[')[0]}(" in path.read_text(encoding="utf-8")
        assert is_defined, f"tests/landing.toml lists {test}, which doesn't exist."


def test_named_cases_and_threat_tests_run_in_tier(request):
    """Parameters and skips are known only after collection, so this needs a run that collects every file."""
    if request.config.option.file_or_dir or request.config.option.markexpr:
        pytest.skip(f"This needs all test files. Run: scripts/test -n0 -k {request.node.name}")
    cases = request.config.stash[COLLECTED_CASES]
    rules = read_rules(ROOT)
    selected = select_tier(cases, read_durations(ROOT), rules)
    selected_cases = [case for case in cases if case.id in selected and not case.is_skipped]
    missing = set(SETTINGS.list_named_tests()) - {case.id for case in selected_cases}
    assert not missing, "These cases in tests/landing.toml don't exist, or are skipped."
    missing = set(rules.threat_tests) - {case.function_name for case in selected_cases}
    assert not missing, "These tests in tests/threats.toml don't exist, or are skipped."
