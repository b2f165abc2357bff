"""Finds the calls with which a step's code writes or uploads data by itself, in its syntax and that of its callees.

No code of the project runs for this, and no module is imported. The result is a warning, and proves nothing.
"""

from __future__ import annotations

import ast
import inspect
import linecache
import sysconfig
import warnings
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from types import FrameType, FunctionType
from typing import Any, Final

from comity.steps.evidence.loaded_files import is_installed
from comity.steps.evidence.name_resolution import NameResolver, is_class, iter_wrapped_functions
from comity.steps.evidence.write_call_patterns import identify_write_call, is_file_export_sql

FUNCTIONS_MAX: Final = 200
"""Functions that one scan reads, nearest first. Each takes a fraction of a millisecond."""
_AST_CACHE_SIZE: Final = 32
"""Parsed files that stay in memory for the next step."""
_STANDARD_LIBRARY: Final = f"{sysconfig.get_path('stdlib')}/"


@dataclass(frozen=True, slots=True)
class DirectWrite:
    call: str
    """Such as `to_csv`, or `COPY` for SQL."""
    path: str
    line: int
    """0 if the line is unknown."""


def find_direct_writes(function: Callable[..., object]) -> list[DirectWrite]:
    """The writing calls in a function, and in the project's code that it uses. It is empty if there is no source."""
    scanner = _WriteScanner()
    with suppress(Exception):
        # The innermost function is the project's, also if the project is an installed package.
        *_, (innermost, _) = iter_wrapped_functions(function, None)
        scanner.package = _get_top_level_package(innermost.__globals__)
        scanner.enqueue_project_functions(function, None)
    return scanner.finish_scan()


def find_direct_writes_in_block(frame: FrameType) -> list[DirectWrite]:
    """The same for the body of the `with` statement that a frame is entering."""
    scanner = _WriteScanner(_get_top_level_package(frame.f_globals))
    with suppress(Exception):
        path, line = frame.f_code.co_filename, frame.f_lineno
        for node in _find_enclosing_nodes(path, line, frame.f_globals):
            if not isinstance(node, ast.With | ast.AsyncWith):
                continue
            if line <= (node.items[-1].context_expr.end_lineno or 0):
                scanner.scan_nodes(path, [*node.items, *node.body], {**frame.f_globals, **frame.f_locals})
    return scanner.finish_scan()


def find_writes_in_source(source: str, path: str) -> list[DirectWrite]:
    """Return the writing calls in code that is not imported, such as a dbt Python model."""
    scanner = _WriteScanner()
    with suppress(Exception):
        scanner.scan_nodes(path, ast.parse(source).body, {})
    return scanner.finish_scan()


class _WriteScanner:
    def __init__(self, package: str = "") -> None:
        self.package = package
        self._writes: dict[DirectWrite, None] = {}
        self._seen: set[tuple[FunctionType, int]] = set()
        self._queue: deque[tuple[FunctionType, object]] = deque()

    def finish_scan(self) -> list[DirectWrite]:
        while self._queue:
            with suppress(Exception):
                self._scan_function(*self._queue.popleft())
        return list(self._writes)

    def enqueue_project_functions(self, value: object, owner: object) -> bool:
        """Read the project's functions in a value later. Returns whether it has any."""
        project_functions = [
            pair for pair in iter_wrapped_functions(value, owner) if self._is_project_function(pair[0])
        ]
        for function, receiver in project_functions:
            if len(self._seen) >= FUNCTIONS_MAX:
                break
            if (function, id(receiver)) not in self._seen:
                self._seen.add((function, id(receiver)))
                self._queue.append((function, receiver))
        return bool(project_functions)

    def _is_project_function(self, function: FunctionType) -> bool:
        package, path = _get_top_level_package(function.__globals__), function.__code__.co_filename
        if package == "comity":
            return False
        if is_installed(path):
            return package == self.package
        return not path.startswith(_STANDARD_LIBRARY)

    def _scan_function(self, function: FunctionType, owner: object) -> None:
        code, namespace = function.__code__, dict(function.__globals__)
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            with suppress(ValueError):
                namespace[name] = cell.cell_contents
        for node in _find_enclosing_nodes(code.co_filename, code.co_firstlineno, namespace):
            if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda):
                continue
            if (getattr(node, "name", "<lambda>"), _get_first_line(node)) != (
                code.co_name,
                code.co_firstlineno,
            ):
                continue
            known_values = {name: value for name, value in namespace.items() if name not in code.co_varnames}
            if owner is not None and code.co_argcount:
                known_values[code.co_varnames[0]] = owner
            body: list[ast.AST] = [node.body] if isinstance(node, ast.Lambda) else [*node.body]
            self.scan_nodes(code.co_filename, [node.args, *body], known_values)

    def scan_nodes(self, path: str, parts: Sequence[ast.AST], namespace: dict[str, Any]) -> None:
        nodes = [node for part in parts for node in ast.walk(part)]
        resolver = NameResolver(namespace, nodes)
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        writes: list[DirectWrite] = []
        for node in nodes:
            if isinstance(node, ast.Call):
                writes.append(
                    DirectWrite(self._identify_write_call(node, resolver), path, node.func.end_lineno or 0)
                )
            elif isinstance(node, ast.Name | ast.Attribute):
                # A function may be passed on, as to a pool of threads.
                self.enqueue_project_functions(resolver.resolve_value(node), resolver.resolve_owner(node))
            if (
                isinstance(node, ast.expr)
                and node not in docstrings
                and is_file_export_sql(resolver.resolve_string(node))
            ):
                writes.append(DirectWrite("COPY", path, node.lineno))
        self._writes |= {write: None for write in sorted(writes, key=lambda write: write.line) if write.call}

    def _identify_write_call(self, call: ast.Call, resolver: NameResolver) -> str:
        callee = resolver.resolve_value(call.func)
        if is_class(callee):
            self.enqueue_project_functions(inspect.getattr_static(callee, "__init__"), callee)
        if self.enqueue_project_functions(callee, resolver.resolve_owner(call.func)):
            return ""
        name = getattr(call.func, "attr", getattr(call.func, "id", ""))
        if isinstance(call.func, ast.Name) and type(callee) is FunctionType:
            # It may be imported under another name.
            name = callee.__name__
        return identify_write_call(call, name, resolver.describe_origin)


def _get_top_level_package(namespace: Mapping[str, object]) -> str:
    return str(namespace.get("__name__")).partition(".")[0]


def _find_enclosing_nodes(path: str, line: int, namespace: dict[str, Any]) -> list[ast.AST]:
    """The nodes of a file that may include a line."""
    nodes: list[ast.AST] = [_parse_source("".join(linecache.getlines(path, namespace)))]
    for node in nodes:
        nodes += [
            child
            for child in ast.iter_child_nodes(node)
            if _get_first_line(child) <= line <= getattr(child, "end_lineno", line)
        ]
    return nodes


def _get_first_line(node: ast.AST) -> int:
    """The code of a function begins at its first decorator."""
    return min(getattr(part, "lineno", 0) for part in (node, *getattr(node, "decorator_list", ())))


@lru_cache(maxsize=_AST_CACHE_SIZE)
def _parse_source(source: str) -> ast.Module:
    with warnings.catch_warnings():
        # Python has warned of the file's invalid escapes when it loaded the file.
        warnings.simplefilter("ignore")
        return ast.parse(source)
