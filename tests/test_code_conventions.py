"""Tests project conventions: function length, names, imports, sleeps in tests, links, and documented limits.

Formatting, linting, type checking, and import directions are covered by `scripts/check`. Each rule here is a function
that takes a parsed module and yields problems, and each is also tested against a deliberate violation.
"""

from __future__ import annotations

import ast
import graphlib
import importlib
import pkgutil
import re
from collections.abc import Callable, Iterator, Sequence
from functools import cache
from itertools import groupby
from pathlib import Path
from typing import Any, Final

import msgspec
import msgspec.inspect
import pytest

ROOT = Path(__file__).resolve().parents[1]
ROOMS = ("protocol", "attestation", "gossip", "node", "steps", "dagster_bridge")
FUNCTION_LINES_MAX = 70
# Names that say nothing: everything fits in, so everything ends there.
NAMES_BANNED = frozenset({"common", "helper", "helpers", "misc", "types", "util", "utils"})
SLEEPS = frozenset({"anyio.sleep", "asyncio.sleep", "time.sleep", "trio.sleep", "trio.sleep_until"})

BLOCKS = ("body", "handlers", "orelse", "finalbody", "cases")
"""The fields of a statement that hold other statements."""
Nodes = Sequence[ast.AST]
"""A module, then its statements, then its calls if it names `sleep`: the rules are about no other expressions."""
Rule = Callable[[Nodes], Iterator[str]]


def python_files(*folders: str) -> list[Path]:
    return [path for folder in folders for path in sorted((ROOT / folder).rglob("*.py"))]


def all_python_files() -> list[Path]:
    return [ROOT / "src/comity/__init__.py", *python_files(*ROOMS, "tests", "scripts")]


def broken(path: Path) -> Iterator[str]:
    """What a file breaks. It is parsed and walked once for all rules: there are many files."""
    nodes = nodes_of(path.read_text(encoding="utf-8"))
    rules = (*OF_MODULES, *OF_TESTS) if path.is_relative_to(ROOT / "tests") else (*OF_MODULES, vague_names)
    for rule in rules:
        yield from (f"{path.relative_to(ROOT)}: {problem}" for problem in rule(nodes))


def nodes_of(source: str) -> Nodes:
    """Return the nodes that the rules look at. Nine of ten nodes are expressions, which take long to walk."""
    module = ast.parse(source)
    found: list[ast.AST] = [module]
    for node in found:
        for block in BLOCKS:
            found += getattr(node, block, ())
    if "sleep" in source:
        found += [node for node in ast.walk(module) if isinstance(node, ast.Call)]
    return found


def long_functions(nodes: Nodes) -> Iterator[str]:
    for node in nodes:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            lines = (node.end_lineno or node.lineno) - node.lineno + 1
            if lines > FUNCTION_LINES_MAX:
                yield f"{node.name} has {lines} lines, more than {FUNCTION_LINES_MAX}"


def relative_imports(nodes: Nodes) -> Iterator[str]:
    for node in nodes:
        if isinstance(node, ast.ImportFrom) and node.level:
            yield f"line {node.lineno}: a relative import names a second copy of a module"


def bare_excepts(nodes: Nodes) -> Iterator[str]:
    for node in nodes:
        if isinstance(node, ast.ExceptHandler) and node.type is None:
            yield f"line {node.lineno}: a bare except takes interruption and cancellation too"


def missing_docstring(nodes: Nodes) -> Iterator[str]:
    module = nodes[0]
    if isinstance(module, ast.Module) and module.body and ast.get_docstring(module) is None:
        yield "no module docstring: what lives here, and what does not"


def imported_names(nodes: Nodes) -> Iterator[tuple[ast.stmt, str]]:
    for node in nodes:
        if isinstance(node, ast.Import):
            yield from ((node, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            yield from ((node, f"{node.module}.{alias.name}") for alias in node.names)


def mocks(nodes: Nodes) -> Iterator[str]:
    for node, name in imported_names(nodes):
        if f"{name}.".startswith(("unittest.mock.", "mock.", "pytest_mock.")):
            yield f"line {node.lineno}: a fake implements the port; {name} imitates whatever is asked"


def sleeps(nodes: Nodes) -> Iterator[str]:
    for node, name in imported_names(nodes):
        if name in SLEEPS:
            yield f"line {node.lineno}: {name}: wait for an event, or let a mock clock jump"
    for call in nodes:
        if isinstance(call, ast.Call) and isinstance(call.func, ast.Attribute):
            called = f"{getattr(call.func.value, 'id', '')}.{call.func.attr}"
            if called in SLEEPS:
                yield f"line {call.lineno}: {called}: wait for an event, or let a mock clock jump"


def vague_names(nodes: Nodes) -> Iterator[str]:
    for node in nodes:
        # Their parameters are released.
        if getattr(node, "name", "") in ("parse_version", "retry_pending_copies", "build_intent_for_display"):
            continue
        for part in ast.walk(node) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) else ():
            if getattr(part, "id", getattr(part, "arg", "")) in ("each", "said", "found"):
                yield f"line {part.lineno}: name the variable or parameter by what it is"


OF_MODULES: Final = (long_functions, relative_imports, bare_excepts, missing_docstring)
OF_TESTS: Final = (mocks, sleeps)


@pytest.mark.slow
def test_every_file_follows_conventions() -> None:
    files = all_python_files()
    assert len(files) > 100
    assert [problem for path in files for problem in broken(path)] == []


@pytest.mark.parametrize(
    ("rule", "breach"),
    [
        (long_functions, "def f():\n" + "    pass\n" * FUNCTION_LINES_MAX),
        (vague_names, "def f(): return [1 for each in pairs]"),
        (vague_names, "def f(*, said): pass"),
        (relative_imports, "from . import a"),
        (bare_excepts, "try:\n    pass\nexcept:\n    pass"),
        (missing_docstring, "X = 1"),
        (mocks, "from unittest import mock"),
        (mocks, "from unittest.mock import Mock"),
        (sleeps, "async def f():\n    await trio.sleep(1)"),
        (sleeps, "from time import sleep"),
    ],
)
def test_each_rule_detects_deliberate_violation(rule: Rule, breach: str) -> None:
    assert len(list(rule(nodes_of(breach)))) == 1


@pytest.mark.parametrize("allowed", ["trio.sleep_forever()", "trio.testing.wait_all_tasks_blocked()"])
def test_sleep_rule_allows_untimed_waits(allowed: str) -> None:
    assert list(sleeps(nodes_of(allowed))) == []


@pytest.mark.slow
def test_no_module_has_generic_name() -> None:
    paths = [path.relative_to(ROOT) for path in all_python_files()]
    assert [str(path) for path in paths if NAMES_BANNED & {*path.parent.parts, path.stem}] == []


# Imports


def circle_in(sources: dict[str, str]) -> list[str]:
    """Return modules that import each other in a circle, if any do. Imports for types and in functions count."""
    graph = {
        module: {
            name if name in sources else name.rpartition(".")[0]
            for _, name in imported_names(nodes_of(source))
        }
        - {module}
        for module, source in sources.items()
    }
    try:
        graphlib.TopologicalSorter(graph).prepare()
    except graphlib.CycleError as exc:
        return exc.args[1]
    return []


@pytest.mark.slow
def test_no_circular_imports() -> None:
    sources = {
        ".".join(("comity", *path.relative_to(ROOT).with_suffix("").parts)).removesuffix(".__init__"): text
        for path in python_files(*ROOMS)
        if (text := path.read_text(encoding="utf-8"))
    }
    assert "comity.steps.lifecycle.step_lifecycle" in sources
    assert circle_in(sources) == []


def test_detects_circular_import() -> None:
    sources = {
        "p.a": "from p.b import B",
        "p.b": "def f():\n    from p import c",
        "p.c": "if T:\n    import p.a",
    }
    assert set(circle_in(sources)) == {"p.a", "p.b", "p.c"}


# Links


def markdown_files() -> list[Path]:
    folders = [ROOT / folder for folder in (*ROOMS, "docs", "tests", "scripts")]
    return sorted([*ROOT.glob("*.md"), *(path for folder in folders for path in folder.rglob("*.md"))])


def without_code_blocks(text: str) -> str:
    return re.sub(r"^```.*?^```", "", text, flags=re.MULTILINE | re.DOTALL)


@cache
def anchors(page: Path) -> set[str]:
    """Return a page's link targets: its headings, in GitHub's spelling, and its `<a id>` anchors."""
    text = without_code_blocks(page.read_text(encoding="utf-8"))
    headings = re.findall(r"^#+ +(.*?) *$", text, re.MULTILINE)
    explicit = set(re.findall(r'<a id="([^"]+)"></a>', text))
    return explicit | {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def dead_links(page: Path, text: str) -> Iterator[str]:
    prose = re.sub(r"`[^`\n]*`", "", without_code_blocks(text))
    for target in re.findall(r"\]\(<?([^)>\s]+)>?(?: \"[^\"]*\")?\)", prose):
        if re.match(r"[a-z][a-z0-9+.-]*:", target):
            continue
        name, _, fragment = target.partition("#")
        path = (page.parent / name).resolve() if name else page
        if not path.is_relative_to(ROOT) or not path.exists():
            yield f"{target}: no such file in the repository"
        elif fragment and path.suffix == ".md" and fragment not in anchors(path):
            yield f"{target}: no such heading"


@pytest.mark.slow
def test_links_between_documents_resolve() -> None:
    pages = markdown_files()
    assert ROOT / "CONTRIBUTING.md" in pages
    assert [
        f"{page.relative_to(ROOT)}: {problem}"
        for page in pages
        for problem in dead_links(page, page.read_text(encoding="utf-8"))
    ] == []


@pytest.mark.slow
def test_no_text_suggests_installing_comity_from_package_index() -> None:
    """It is on none, so the package of this name could be anybody's."""
    pages = [
        ROOT / "README.md",
        *(ROOT / "docs").rglob("*.md"),
    ]
    told = re.compile(r"(?:(?<![/\w])comity(?=\[)|install ['\"]?comity\b)(?!\[\w+\] @ git\+)")
    found = [
        path for path in (*python_files(*ROOMS), *pages) if told.search(path.read_text(encoding="utf-8"))
    ]
    assert found == []


def test_detects_broken_link() -> None:
    page = ROOT / "CONTRIBUTING.md"
    text = "[a](LICENSE) [b](absent.md) [c](CHANGELOG.md#absent) [d](https://example.org) `[e](f)`"
    problems = [problem.split(":")[0] for problem in dead_links(page, text)]
    assert problems == ["absent.md", "CHANGELOG.md#absent"]


# Bounds


def bare_bounds(source: str) -> list[str]:
    """Return the constants that have neither words of their own below nor a heading above their group."""
    bare: list[str] = []
    constant = re.compile(r"([A-Z][A-Z0-9_]*)\s*(?::|=)")
    for blank, group in groupby(source.splitlines(), key=lambda line: not line.strip()):
        lines = list(group)
        if blank or lines[0].startswith("#"):
            continue
        for line, after in zip(lines, [*lines[1:], ""], strict=True):
            named = constant.match(line)
            if named and not after.startswith('"""'):
                bare.append(named[1])
    return bare


def test_every_protocol_limit_is_documented() -> None:
    source = (ROOT / "protocol/limits.py").read_text(encoding="utf-8")
    assert "DEPTH_MAX" in source
    assert bare_bounds(source) == []


def test_detects_undocumented_limit() -> None:
    source = '# Sizes\nA_MAX: Final = 1\nB_MAX: Final = 2\n\nC_MAX = 3\nD_MAX: Final = 4\n"""Why."""\n'
    assert bare_bounds(source) == ["C_MAX"]


# Forms


def protocol_structs() -> list[type[msgspec.Struct]]:
    package = importlib.import_module("comity.protocol")
    modules = [
        importlib.import_module(found.name)
        for found in pkgutil.walk_packages(package.__path__, prefix="comity.protocol.")
    ]
    structs = {
        value
        for module in modules
        for value in vars(module).values()
        if isinstance(value, type) and issubclass(value, msgspec.Struct) and value is not msgspec.Struct
    }
    return sorted(structs, key=lambda struct: struct.__qualname__)


def holds_float(part: object, seen: set[int]) -> bool:
    """Search a type of msgspec.inspect, which is made of structs and tuples, for a float."""
    if isinstance(part, msgspec.inspect.FloatType):
        return True
    if id(part) in seen:
        return False
    seen.add(id(part))
    if isinstance(part, tuple):
        return any(holds_float(each, seen) for each in part)
    if isinstance(part, msgspec.inspect.Type | msgspec.inspect.Field):
        return any(holds_float(getattr(part, name), seen) for name in part.__struct_fields__)
    return False


@pytest.mark.slow
def test_protocol_structs_have_no_float_fields() -> None:
    structs = protocol_structs()
    assert structs
    assert [s.__qualname__ for s in structs if holds_float(msgspec.inspect.type_info(s), set())] == []


def test_protocol_structs_are_frozen() -> None:
    assert [s.__qualname__ for s in protocol_structs() if not s.__struct_config__.frozen] == []


def test_detects_deeply_nested_float_field() -> None:
    inner: Any = msgspec.defstruct("inner", [("weights", dict[str, list[float | int]])])
    outer: Any = msgspec.defstruct("outer", [("number", int), ("inner", inner | None)])
    assert holds_float(msgspec.inspect.type_info(outer), set())
