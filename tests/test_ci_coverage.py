"""Tests that the full suite runs every test, and that `COMITY_THOROUGH=1` only adds more cases to existing tests."""

import ast
import re
import tomllib
from pathlib import Path

import pytest

from landing_tier import COLLECTED_CASES

TESTS = Path(__file__).parent
EXEMPT = ("released", "neighbours")
LEAVES_OUT = re.compile(r"\bskip\(|\bxfail\(|\bassert |^\s*return$|\bdef test_", re.MULTILINE)


def find_gate_lines(text):
    """The lines at which a test, a fixture or a module skips something, or checks more, depending on the switch."""
    tree = ast.parse(text)
    assignments = [node for node in tree.body if isinstance(node, ast.Assign)]
    aliases = {
        ast.unparse(node.targets[0]): node.lineno
        for node in assignments
        if "mark.thorough" in ast.unparse(node.value)
    }
    if "pytestmark" in aliases:
        yield aliases["pytestmark"]
    for node in ast.walk(tree):
        if isinstance(node, ast.If) and mentions_switch(node.test) and LEAVES_OUT.search(ast.unparse(node)):
            yield node.lineno
        if isinstance(node, ast.Call) and ast.unparse(node.func).endswith("skipif") and mentions_switch(node):
            yield node.lineno
        for decorator in getattr(node, "decorator_list", ()):
            mark = ast.unparse(decorator)
            if mark in aliases or mark.startswith("pytest.mark.thorough"):
                yield decorator.lineno


def mentions_switch(node):
    return "thorough" in ast.unparse(node).lower()


@pytest.mark.parametrize(
    "text",
    [
        "FURTHER = pytest.mark.thorough('')\n@FURTHER\ndef test_it(): ...",
        "@pytest.mark.thorough('')\nasync def test_it(): ...",
        "pytestmark = [pytest.mark.slow, pytest.mark.thorough('')]",
        "@pytest.mark.skipif(not os.environ.get('COMITY_THOROUGH'), reason='')\ndef test_it(): ...",
        "def test_it(thorough):\n if not thorough:\n  pytest.skip('')",
        "def test_it(thorough):\n if not thorough:\n  return\n check()",
        "def test_it(thorough):\n if thorough:\n  assert check()",
        "@pytest.fixture\ndef engine(thorough):\n if not thorough:\n  pytest.skip('')\n return start()",
        "if THOROUGH:\n def test_it(): ...",
    ],
)
def test_detects_tests_gated_on_thorough_mode(text):
    assert list(find_gate_lines(text))


def test_thorough_mode_may_add_seeds():
    text = """
FURTHER = pytest.mark.thorough("")
@pytest.mark.parametrize("seed", [0, pytest.param(1, marks=FURTHER)])
def test_seeds(seed, thorough):
    for size in range(100 if thorough else 3):
        assert check(seed, size)
"""
    assert list(find_gate_lines(text)) == []


def test_no_test_or_fixture_requires_thorough_mode():
    paths = [path for path in TESTS.rglob("*.py") if path.relative_to(TESTS).parts[0] not in EXEMPT]
    texts = {path: path.read_text(encoding="utf-8") for path in paths}
    switched_sources = {path: text for path, text in texts.items() if "thorough" in text.lower()}
    assert [
        f"{path}:{line}" for path, text in switched_sources.items() for line in find_gate_lines(text)
    ] == []


def test_every_parametrized_test_has_case_in_ci(request):
    """This checks the files that pytest collected, which in CI is all of them."""
    cases = request.config.stash[COLLECTED_CASES]
    ci_functions = {case.function for case in cases if not case.is_skipped}
    assert [case.id for case in cases if case.function not in ci_functions] == []


def test_ci_runs_every_threat_test():
    groups = tomllib.loads((TESTS / "threats.toml").read_text(encoding="utf-8"))
    threat_tests = {name for group in groups.values() for threat in group for name in threat["tests"]}
    texts = [path.read_text(encoding="utf-8") for path in (TESTS / "neighbours").glob("test_*.py")]
    for path in (TESTS / "released").glob("test_*.py"):
        text = path.read_text(encoding="utf-8")
        tests = [node for node in ast.parse(text).body if getattr(node, "name", "").startswith("test_")]
        texts += [source for source in map(ast.unparse, tests) if any(find_gate_lines(source))]
    assert sorted(threat_tests.intersection(re.findall(r"def (test_\w+)\(", "".join(texts)))) == []


def test_ci_runs_all_output_contract_cases():
    assert "thorough" not in (TESTS / "test_output_contract.py").read_text(encoding="utf-8").lower()
