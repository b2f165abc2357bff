"""CI runs the tests that guard the promises. `COMITY_THOROUGH=1` adds only cases of them."""

import ast
import re
import tomllib
from pathlib import Path

TESTS = Path(__file__).parent
SKIPS_WITHOUT_THOROUGH = re.compile(r"if not thorough:\n\s+pytest\.skip\(")


def left_out_of_ci(text):
    """The tests of a file that run only with `COMITY_THOROUGH=1`."""
    tree = ast.parse(text)
    assignments = [node for node in tree.body if isinstance(node, ast.Assign)]
    marks = {
        ast.unparse(node.targets[0]) for node in assignments if "mark.thorough" in ast.unparse(node.value)
    }
    tests = [node for node in ast.walk(tree) if getattr(node, "name", None) and node.name.startswith("test_")]
    for test in tests:
        decorators = [ast.unparse(decorator) for decorator in test.decorator_list]
        is_marked = any(mark in marks or mark.startswith("pytest.mark.thorough") for mark in decorators)
        if is_marked or "pytestmark" in marks or SKIPS_WITHOUT_THOROUGH.search(ast.unparse(test)):
            yield test.name


def test_each_way_to_leave_a_test_out_is_noticed():
    text = """
FURTHER = pytest.mark.thorough("")
@FURTHER
def test_alias(): ...
@pytest.mark.thorough("")
async def test_mark(): ...
def test_skip(thorough):
    if not thorough:
        pytest.skip("")
@pytest.mark.parametrize("seed", [0, pytest.param(1, marks=FURTHER)])
def test_seeds(seed): ...
"""
    assert list(left_out_of_ci(text)) == ["test_alias", "test_mark", "test_skip"]


def test_ci_runs_every_test_of_a_threat():
    groups = tomllib.loads((TESTS / "threats.toml").read_text(encoding="utf-8"))
    named = {name for group in groups.values() for threat in group for name in threat["tests"]}
    left_out = set()
    for path in TESTS.rglob("test_*.py"):
        text = path.read_text(encoding="utf-8")
        if path.parent.name == "neighbours":
            left_out.update(re.findall(r"def (test_\w+)\(", text))
        elif "thorough" in text:
            left_out.update(left_out_of_ci(text))
    assert sorted(named & left_out) == []


def test_ci_runs_the_whole_contract_of_outputs():
    assert "thorough" not in (TESTS / "test_output_contract.py").read_text(encoding="utf-8").lower()
