"""Tests project conventions: function length, names, imports, sleeps, links, limits, and the support index.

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
SUPPORT = ROOT / "tests/support"
PACKAGES = ("protocol", "attestation", "gossip", "libraries", "node", "steps", "dagster_bridge")
FUNCTION_LINES_MAX = 100
# Modules with these generic names tend to collect unrelated code.
GENERIC_MODULE_NAMES = frozenset({"common", "helper", "helpers", "misc", "types", "util", "utils"})
SLEEP_FUNCTIONS = frozenset({"anyio.sleep", "asyncio.sleep", "time.sleep", "trio.sleep", "trio.sleep_until"})

BLOCK_FIELDS = ("body", "handlers", "orelse", "finalbody", "cases")
"""The AST fields that contain nested statements."""
Nodes = Sequence[ast.AST]
"""A module followed by its statements and, if its source mentions `sleep`, its calls. No rule needs other nodes."""
Rule = Callable[[Nodes], Iterator[str]]


def list_python_files(*folders: str) -> list[Path]:
    return [path for folder in folders for path in sorted((ROOT / folder).rglob("*.py"))]


def list_all_python_files() -> list[Path]:
    return [ROOT / "src/comity/__init__.py", *list_python_files(*PACKAGES, "tests", "scripts")]


def find_violations(path: Path) -> Iterator[str]:
    """Yield a file's violations. For speed, the file is parsed and walked only once for all rules."""
    nodes = parse_nodes(path.read_text(encoding="utf-8"))
    rules = (*COMMON_RULES, *TEST_RULES) if path.is_relative_to(ROOT / "tests") else COMMON_RULES
    for rule in rules:
        yield from (f"{path.relative_to(ROOT)}: {problem}" for problem in rule(nodes))


def parse_nodes(source: str) -> Nodes:
    """Return the AST nodes that the rules inspect, skipping most expressions because they are slow to walk."""
    module = ast.parse(source)
    nodes: list[ast.AST] = [module]
    for node in nodes:
        for block in BLOCK_FIELDS:
            nodes += getattr(node, block, ())
    if "sleep" in source:
        nodes += [node for node in ast.walk(module) if isinstance(node, ast.Call)]
    return nodes


def count_lines(statement: ast.stmt) -> int:
    return (statement.end_lineno or statement.lineno) - statement.lineno + 1


def find_long_functions(nodes: Nodes) -> Iterator[str]:
    for node in nodes:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            lines = count_lines(node)
            if ast.get_docstring(node) is not None:
                lines -= count_lines(node.body[0])
            if lines > FUNCTION_LINES_MAX:
                yield f"{node.name} has {lines} lines without its docstring, but the limit is {FUNCTION_LINES_MAX}"


def find_relative_imports(nodes: Nodes) -> Iterator[str]:
    for node in nodes:
        if isinstance(node, ast.ImportFrom) and node.level:
            yield f"line {node.lineno}: use an absolute import, because a relative one can load a module twice"


def find_bare_excepts(nodes: Nodes) -> Iterator[str]:
    for node in nodes:
        if isinstance(node, ast.ExceptHandler) and node.type is None:
            yield f"line {node.lineno}: a bare `except` also catches interrupts and cancellation"


def find_missing_docstring(nodes: Nodes) -> Iterator[str]:
    module = nodes[0]
    if isinstance(module, ast.Module) and module.body and ast.get_docstring(module) is None:
        yield "add a module docstring that describes what the module contains"


def iter_imported_names(nodes: Nodes) -> Iterator[tuple[ast.stmt, str]]:
    for node in nodes:
        if isinstance(node, ast.Import):
            yield from ((node, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            yield from ((node, f"{node.module}.{alias.name}") for alias in node.names)


def find_mock_imports(nodes: Nodes) -> Iterator[str]:
    for node, name in iter_imported_names(nodes):
        if f"{name}.".startswith(("unittest.mock.", "mock.", "pytest_mock.")):
            yield f"line {node.lineno}: instead of {name}, use a fake that implements one of Comity's interfaces"


def find_sleeps(nodes: Nodes) -> Iterator[str]:
    for node, name in iter_imported_names(nodes):
        if name in SLEEP_FUNCTIONS:
            yield f"line {node.lineno}: instead of {name}, wait for an event or advance a mock clock"
    for call in nodes:
        if isinstance(call, ast.Call) and isinstance(call.func, ast.Attribute):
            callee = f"{getattr(call.func.value, 'id', '')}.{call.func.attr}"
            if callee in SLEEP_FUNCTIONS:
                yield f"line {call.lineno}: instead of {callee}, wait for an event or advance a mock clock"


COMMON_RULES: Final = (find_long_functions, find_relative_imports, find_bare_excepts, find_missing_docstring)
TEST_RULES: Final = (find_mock_imports, find_sleeps)


@pytest.mark.slow
def test_every_file_follows_conventions() -> None:
    files = list_all_python_files()
    assert len(files) > 100
    assert [problem for path in files for problem in find_violations(path)] == []


@pytest.mark.parametrize(
    ("rule", "source"),
    [
        (find_long_functions, "def f():\n" + "    pass\n" * FUNCTION_LINES_MAX),
        (find_long_functions, 'def f():\n    """Summary."""\n' + "    pass\n" * FUNCTION_LINES_MAX),
        (find_relative_imports, "from . import a"),
        (find_bare_excepts, "try:\n    pass\nexcept:\n    pass"),
        (find_missing_docstring, "X = 1"),
        (find_mock_imports, "from unittest import mock"),
        (find_mock_imports, "from unittest.mock import Mock"),
        (find_sleeps, "async def f():\n    await trio.sleep(1)"),
        (find_sleeps, "from time import sleep"),
    ],
)
def test_each_rule_detects_deliberate_violation(rule: Rule, source: str) -> None:
    assert len(list(rule(parse_nodes(source)))) == 1


def test_function_length_excludes_docstring() -> None:
    signature_and_docstring = 'def f():\n    """Summary.\n\n    Details.\n    """\n'
    source = signature_and_docstring + "    pass\n" * (FUNCTION_LINES_MAX - 1)
    assert list(find_long_functions(parse_nodes(source))) == []


@pytest.mark.parametrize("allowed", ["trio.sleep_forever()", "trio.testing.wait_all_tasks_blocked()"])
def test_sleep_rule_allows_untimed_waits(allowed: str) -> None:
    assert list(find_sleeps(parse_nodes(allowed))) == []


@pytest.mark.slow
def test_no_module_has_generic_name() -> None:
    paths = [path.relative_to(ROOT) for path in list_all_python_files()]
    assert [str(path) for path in paths if GENERIC_MODULE_NAMES & {*path.parent.parts, path.stem}] == []


# Index of support modules


def list_support_modules() -> set[str]:
    """Return the paths of the modules in `tests/support`. A package is listed as its directory, with a final slash."""
    paths = (*SUPPORT.rglob("*.py"), *SUPPORT.glob("*.mjs"))
    return {path.relative_to(SUPPORT).as_posix().removesuffix("__init__.py") for path in paths}


def test_support_index_lists_every_module_exactly_once() -> None:
    index = (SUPPORT / "README.md").read_text(encoding="utf-8")
    listed = re.findall(r"^\| \[`([^`]+)`\]\(\1\) \| \S", index, re.MULTILINE)
    assert sorted(listed) == sorted(list_support_modules())


# Imports


def find_import_cycle(sources: dict[str, str]) -> list[str]:
    """Return the modules in an import cycle, or an empty list. Type-only and function-level imports are included."""
    graph = {
        module: {
            name if name in sources else name.rpartition(".")[0]
            for _, name in iter_imported_names(parse_nodes(source))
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
        for path in list_python_files(*PACKAGES)
        if (text := path.read_text(encoding="utf-8"))
    }
    assert "comity.steps.lifecycle.step_lifecycle" in sources
    assert find_import_cycle(sources) == []


def test_detects_circular_import() -> None:
    sources = {
        "p.a": "from p.b import B",
        "p.b": "def f():\n    from p import c",
        "p.c": "if T:\n    import p.a",
    }
    assert set(find_import_cycle(sources)) == {"p.a", "p.b", "p.c"}


# Links


def list_markdown_files() -> list[Path]:
    folders = [ROOT / folder for folder in (*PACKAGES, "docs", "tests", "scripts")]
    return sorted([*ROOT.glob("*.md"), *(path for folder in folders for path in folder.rglob("*.md"))])


def strip_code_blocks(text: str) -> str:
    return re.sub(r"^```.*?^```", "", text, flags=re.MULTILINE | re.DOTALL)


@cache
def read_anchors(page: Path) -> set[str]:
    """Return a page's link targets: its headings, in GitHub's spelling, and its `<a id>` anchors."""
    text = strip_code_blocks(page.read_text(encoding="utf-8"))
    headings = re.findall(r"^#+ +(.*?) *$", text, re.MULTILINE)
    explicit_anchors = set(re.findall(r'<a id="([^"]+)"></a>', text))
    return explicit_anchors | {
        re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings
    }


def find_broken_links(page: Path, text: str) -> Iterator[str]:
    prose = re.sub(r"`[^`\n]*`", "", strip_code_blocks(text))
    for target in re.findall(r"\]\(<?([^)>\s]+)>?(?: \"[^\"]*\")?\)", prose):
        if re.match(r"[a-z][a-z0-9+.-]*:", target):
            continue
        name, _, fragment = target.partition("#")
        path = (page.parent / name).resolve() if name else page
        if not path.is_relative_to(ROOT) or not path.exists():
            yield f"{target}: no such file in the repository"
        elif fragment and path.suffix == ".md" and fragment not in read_anchors(path):
            yield f"{target}: no such heading"


@pytest.mark.slow
def test_links_between_documents_resolve() -> None:
    pages = list_markdown_files()
    assert ROOT / "CONTRIBUTING.md" in pages
    assert [
        f"{page.relative_to(ROOT)}: {problem}"
        for page in pages
        for problem in find_broken_links(page, page.read_text(encoding="utf-8"))
    ] == []


@pytest.mark.slow
def test_no_text_suggests_installing_comity_from_package_index() -> None:
    """Comity isn't published on any index, so a package with that name could belong to anyone."""
    pages = [
        ROOT / "README.md",
        *(ROOT / "docs").rglob("*.md"),
    ]
    install_hint = re.compile(r"(?:(?<![/\w])comity(?=\[)|install ['\"]?comity\b)(?!\[\w+\] @ git\+)")
    offenders = [
        path
        for path in (*list_python_files(*PACKAGES), *pages)
        if install_hint.search(path.read_text(encoding="utf-8"))
    ]
    assert offenders == []


def test_detects_broken_link() -> None:
    page = ROOT / "CONTRIBUTING.md"
    text = "[a](LICENSE) [b](absent.md) [c](CHANGELOG.md#absent) [d](https://example.org) `[e](f)`"
    problems = [problem.split(":")[0] for problem in find_broken_links(page, text)]
    assert problems == ["absent.md", "CHANGELOG.md#absent"]


# Protocol limits


def find_undocumented_limits(source: str) -> list[str]:
    """Return the constants that have neither a docstring nor a comment above their group."""
    undocumented_constants: list[str] = []
    constant = re.compile(r"([A-Z][A-Z0-9_]*)\s*(?::|=)")
    for is_blank, group in groupby(source.splitlines(), key=lambda line: not line.strip()):
        lines = list(group)
        if is_blank or lines[0].startswith("#"):
            continue
        for line, next_line in zip(lines, [*lines[1:], ""], strict=True):
            match = constant.match(line)
            if match and not next_line.startswith('"""'):
                undocumented_constants.append(match[1])
    return undocumented_constants


def test_every_protocol_limit_is_documented() -> None:
    source = (ROOT / "protocol/limits.py").read_text(encoding="utf-8")
    assert "DEPTH_MAX" in source
    assert find_undocumented_limits(source) == []


def test_detects_undocumented_limit() -> None:
    source = '# Sizes\nA_MAX: Final = 1\nB_MAX: Final = 2\n\nC_MAX = 3\nD_MAX: Final = 4\n"""Why."""\n'
    assert find_undocumented_limits(source) == ["C_MAX"]


# Protocol structs


def list_protocol_structs() -> list[type[msgspec.Struct]]:
    package = importlib.import_module("comity.protocol")
    modules = [
        importlib.import_module(module_info.name)
        for module_info in pkgutil.walk_packages(package.__path__, prefix="comity.protocol.")
    ]
    structs = {
        value
        for module in modules
        for value in vars(module).values()
        if isinstance(value, type) and issubclass(value, msgspec.Struct) and value is not msgspec.Struct
    }
    return sorted(structs, key=lambda struct: struct.__qualname__)


def has_float(part: object, seen: set[int]) -> bool:
    """Check whether a `msgspec.inspect` type description, a tree of structs and tuples, contains a float."""
    if isinstance(part, msgspec.inspect.FloatType):
        return True
    if id(part) in seen:
        return False
    seen.add(id(part))
    if isinstance(part, tuple):
        return any(has_float(item, seen) for item in part)
    if isinstance(part, msgspec.inspect.Type | msgspec.inspect.Field):
        return any(has_float(getattr(part, name), seen) for name in part.__struct_fields__)
    return False


@pytest.mark.slow
def test_protocol_structs_have_no_float_fields() -> None:
    structs = list_protocol_structs()
    assert structs
    assert [s.__qualname__ for s in structs if has_float(msgspec.inspect.type_info(s), set())] == []


def test_protocol_structs_are_frozen() -> None:
    assert [s.__qualname__ for s in list_protocol_structs() if not s.__struct_config__.frozen] == []


def test_detects_deeply_nested_float_field() -> None:
    inner: Any = msgspec.defstruct("inner", [("weights", dict[str, list[float | int]])])
    outer: Any = msgspec.defstruct("outer", [("number", int), ("inner", inner | None)])
    assert has_float(msgspec.inspect.type_info(outer), set())
