"""Finds the calls through which a step's code writes or uploads data directly.

The scan inspects the syntax of the step and of the functions that it calls. It runs no project code and imports no
modules. It recognizes only common calls, so an empty result proves nothing.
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
from pathlib import Path
from types import FrameType, FunctionType
from typing import Any, Final

from comity.node.client.write_call_patterns import (
    UPLOAD_PREFIXES,
    WRITTEN_OUTPUTS,
    identify_write_call,
    is_file_export_sql,
    omit_save_functions,
)
from comity.steps.evidence.loaded_files import is_installed
from comity.steps.evidence.name_resolution import NameResolver, is_class, iter_wrapped_functions

FUNCTIONS_MAX: Final = 200
"""The maximum number of functions in one scan, nearest first. Each takes a fraction of a millisecond."""
_AST_CACHE_SIZE: Final = 32
"""The number of parsed files that are cached for later steps."""
_STANDARD_LIBRARY: Final = f"{sysconfig.get_path('stdlib')}/"


@dataclass(frozen=True, slots=True)
class DirectWrite:
    call: str
    """The name of the call, such as `to_csv`, or `COPY` for SQL."""
    path: str
    """The file with the call, or an empty string if `call` is the key of an IO manager."""
    line: int
    """The line number, or 0 if it is unknown."""

    @property
    def is_upload(self) -> bool:
        return self.call.startswith(UPLOAD_PREFIXES)

    def describe(self) -> str:
        if not self.path:
            return f"the IO manager {self.call}"
        return f"{self.call} in {Path(self.path).name}{f':{self.line}' if self.line else ''}"


def find_direct_writes(function: Callable[..., object], *, is_export: bool = False) -> list[DirectWrite]:
    """Find the calls that write data, searching a function and any project code that the function uses.

    The list is empty if the function's source isn't available. With `is_export`, the list omits writes that the permit
    covers: those in a `save` function, and those whose result is passed to Comity as a `WrittenFile` or `WrittenTable`.
    """
    scanner = _WriteScanner(is_export=is_export)
    with suppress(Exception):
        # The innermost function belongs to the project, even if the project is an installed package.
        *_, (innermost, _) = iter_wrapped_functions(function, None)
        scanner.package = _get_top_level_package(innermost.__globals__)
        scanner.enqueue_project_functions(function, None)
    return scanner.finish_scan()


def find_direct_writes_in_block(frame: FrameType, *, is_export: bool = False) -> list[DirectWrite]:
    """Return the calls that write data in the `with` block that a frame is entering, and in the code that it uses."""
    scanner = _WriteScanner(_get_top_level_package(frame.f_globals), is_export=is_export)
    with suppress(Exception):
        path = frame.f_code.co_filename
        line = frame.f_lineno
        for node in _find_enclosing_nodes(path, line, frame.f_globals):
            if not isinstance(node, ast.With | ast.AsyncWith):
                continue
            if line <= (node.items[-1].context_expr.end_lineno or 0):
                scanner.scan_nodes(path, [*node.items, *node.body], {**frame.f_globals, **frame.f_locals})
    return scanner.finish_scan()


def find_writes_in_source(source: str, path: str) -> list[DirectWrite]:
    """Return the calls that write data in source code that isn't imported, such as a dbt Python model."""
    scanner = _WriteScanner()
    with suppress(Exception):
        scanner.scan_nodes(path, ast.parse(source).body, {})
    return scanner.finish_scan()


class _WriteScanner:
    def __init__(self, package: str = "", *, is_export: bool = False) -> None:
        self.package = package
        self._is_export = is_export
        self._written_outputs = 0
        self._writes: dict[DirectWrite, None] = {}
        self._seen: set[tuple[FunctionType, int]] = set()
        self._queue: deque[tuple[FunctionType, object]] = deque()

    def finish_scan(self) -> list[DirectWrite]:
        while self._queue:
            with suppress(Exception):
                self._scan_function(*self._queue.popleft())
        uploads = [write for write in self._writes if write.is_upload]
        if self._is_export and len(self._writes) - len(uploads) <= self._written_outputs:
            return uploads
        return list(self._writes)

    def enqueue_project_functions(self, value: object, owner: object) -> bool:
        """Queue a callable, and each function that it wraps, to be scanned for calls that write data.

        Only functions that are defined in the user's project are queued. Return whether there are any.
        """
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
        package = _get_top_level_package(function.__globals__)
        path = function.__code__.co_filename
        if package == "comity":
            return False
        if is_installed(path):
            return package == self.package
        return not path.startswith(_STANDARD_LIBRARY)

    def _scan_function(self, function: FunctionType, owner: object) -> None:
        code = function.__code__
        namespace = dict(function.__globals__)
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
        if self._is_export:
            nodes = omit_save_functions(nodes)
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        writes: list[DirectWrite] = []
        for node in nodes:
            if isinstance(node, ast.Call):
                writes.append(
                    DirectWrite(self._identify_write_call(node, resolver), path, node.func.end_lineno or 0)
                )
            elif isinstance(node, ast.Name | ast.Attribute):
                # A function may be passed as an argument instead of being called, for example to a thread pool.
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
            # The function may have been imported under an alias.
            name = callee.__name__
        if name in WRITTEN_OUTPUTS:
            self._written_outputs += 1
        return identify_write_call(call, name, resolver.describe_origin)


def _get_top_level_package(namespace: Mapping[str, object]) -> str:
    return str(namespace.get("__name__")).partition(".")[0]


def _find_enclosing_nodes(path: str, line: int, namespace: dict[str, Any]) -> list[ast.AST]:
    """Return the AST nodes of a file whose line range may include `line`."""
    nodes: list[ast.AST] = [_parse_source("".join(linecache.getlines(path, namespace)))]
    for node in nodes:
        nodes += [
            child
            for child in ast.iter_child_nodes(node)
            if _get_first_line(child) <= line <= getattr(child, "end_lineno", line)
        ]
    return nodes


def _get_first_line(node: ast.AST) -> int:
    """Return the first line of an AST node, including its decorators, as Python does for code objects."""
    return min(getattr(part, "lineno", 0) for part in (node, *getattr(node, "decorator_list", ())))


@lru_cache(maxsize=_AST_CACHE_SIZE)
def _parse_source(source: str) -> ast.Module:
    with warnings.catch_warnings():
        # Python already warned about any invalid escape sequences when it loaded the file.
        warnings.simplefilter("ignore")
        return ast.parse(source)
