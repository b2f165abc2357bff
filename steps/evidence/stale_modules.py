"""Compares what a process has loaded from a file with the text that the file has now.

Python does not keep the text of a module. It keeps the functions, the values, the running frames, and a cache on disk.
"""

from __future__ import annotations

import ast
import contextlib
import marshal
import os
import sys
import traceback
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from importlib.machinery import SourceFileLoader
from inspect import currentframe, getattr_static
from pathlib import Path
from types import CodeType, FunctionType
from typing import Final

_HEADER_BYTES: Final = 16
"""The header of a file of byte code."""
_WRAPPED_ATTRIBUTES: Final = ("__wrapped__", "function", "fn")
"""Where decorators keep a function: `functools.wraps`, Airflow, Prefect."""
_READ_ONLY_METHODS: Final = frozenset({"copy", "get", "index", "items", "keys", "values"})


def is_module_stale(module_globals: Mapping[str, object], *, if_in_doubt: bool) -> bool:
    """Whether the module with these global names was loaded from another text than its file has.

    A difference that may have another cause, such as a tool that rewrites code, gives `if_in_doubt`.
    """
    if not if_in_doubt and type(module_globals.get("__loader__")) is not SourceFileLoader:
        return False
    file = str(module_globals["__file__"])
    try:
        source = Path(file).read_bytes()
        tree, module = ast.parse(source), compile(source, file, "exec", dont_inherit=True)
    except (OSError, SyntaxError, ValueError):
        return True
    return any(if_in_doubt or is_certain for is_certain in _iter_differences(module_globals, tree, module))


def _iter_differences(
    module_globals: Mapping[str, object], tree: ast.Module, module: CodeType
) -> Iterator[bool]:
    """For each difference between a loaded module and a text: whether an edit is its only usual cause."""
    source_code_objects = [module]
    for code in source_code_objects:
        source_code_objects += [constant for constant in code.co_consts if isinstance(constant, CodeType)]
    for code in _collect_loaded_code(module_globals).difference(source_code_objects):
        # After a reload, a module still has the functions that were removed from its text.
        yield any(code.co_qualname == other.co_qualname for other in source_code_objects)
    mutable_names = _find_mutable_names(tree)
    for name, literal in _find_top_level_literals(tree).items():
        value = module_globals.get(name, literal)
        if type(literal).__name__ in ("list", "dict", "set", "tuple") and name in mutable_names:
            continue
        if type(value) is not type(literal) or value != literal:
            yield name not in mutable_names
    with contextlib.suppress(OSError, EOFError, ValueError):
        cache = Path(str(module_globals.get("__cached__")))
        if marshal.loads(cache.read_bytes()[_HEADER_BYTES:]) != module:  # noqa: S302  Python's own cache
            # An import of the present text would have replaced it.
            yield not sys.dont_write_bytecode and os.access(cache.parent, os.W_OK)


def _collect_loaded_code(module_globals: Mapping[str, object]) -> set[CodeType]:
    """The code of a module's running frames, functions and methods."""
    frames = [frame for frame, _ in traceback.walk_stack(currentframe())]
    loaded = {frame.f_code for frame in frames if frame.f_globals is module_globals}
    values, visited = list(module_globals.values()), set[int]()
    for value in values:
        if id(value) in visited:
            continue
        visited.add(id(value))
        if type(value) is FunctionType and value.__globals__ is module_globals:
            loaded.add(value.__code__)
        values += _get_nested_values(value, module_globals.get("__name__"))
    return {code for code in loaded if code.co_filename == module_globals["__file__"]}


def _get_nested_values(value: object, module_name: object) -> Iterable[object]:
    """The members of a class of this module, or the function behind a decorator. No code of the value runs."""
    if issubclass(type(value), type):
        return vars(value).values() if vars(value).get("__module__") == module_name else ()
    if type(value) in (staticmethod, classmethod, property):
        return [getattr(value, name, None) for name in ("__func__", "fget")]
    return [getattr_static(value, name, None) for name in _WRAPPED_ATTRIBUTES]


def _find_top_level_literals(tree: ast.Module) -> dict[str, object]:
    """The literals that a text assigns last at its top level, without those that wait to be filled."""
    expressions: dict[str, ast.expr] = {}
    for statement in tree.body:
        if isinstance(statement, ast.Assign | ast.AnnAssign) and statement.value is not None:
            targets = statement.targets if isinstance(statement, ast.Assign) else [statement.target]
            expressions |= {target.id: statement.value for target in targets if isinstance(target, ast.Name)}
    literals: dict[str, object] = {}
    for name, expression in expressions.items():
        with contextlib.suppress(TypeError, ValueError):
            literals[name] = ast.literal_eval(expression)
    return {name: literal for name, literal in literals.items() if literal not in (None, [], {}, set[str]())}


def _find_mutable_names(tree: ast.Module) -> set[str]:
    """The names that a text assigns twice, or whose lists and dictionaries it may change."""
    changes = Counter[str]()
    for node in ast.walk(tree):
        match node:
            case ast.Name(ctx=ast.Store()) | ast.Subscript(ctx=ast.Store() | ast.Del()):
                target: ast.expr = node
            case ast.Attribute() if node.attr not in _READ_ONLY_METHODS:
                target = node.value
            case _:
                continue
        while isinstance(target, ast.Subscript):
            target = target.value
        if isinstance(target, ast.Name):
            changes[target.id] += 1
    return {name for name, count in changes.items() if count > 1}
