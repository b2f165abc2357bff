"""Detects whether a loaded module differs from the current contents of its source file.

Python doesn't retain a module's source. The comparison therefore uses the module's functions, values, running frames,
and bytecode cache.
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
"""The size of the header of a `.pyc` file."""
_WRAPPED_ATTRIBUTES: Final = ("__wrapped__", "function", "fn")
"""The attributes in which `functools.wraps`, Airflow, and Prefect store a decorated function."""
_READ_ONLY_METHODS: Final = frozenset({"copy", "get", "index", "items", "keys", "values"})


def is_module_stale(module_globals: Mapping[str, object], *, if_in_doubt: bool) -> bool:
    """Check whether a module's source file has been edited since the module was loaded.

    The loaded module, which is passed as its globals, is compared with the file. Some differences don't prove an edit,
    because a tool may have rewritten the code on import, for example. If all differences are of that kind, return the
    value of the `if_in_doubt` argument.
    """
    if not if_in_doubt and type(module_globals.get("__loader__")) is not SourceFileLoader:
        return False
    file = str(module_globals["__file__"])
    try:
        source = Path(file).read_bytes()
        tree = ast.parse(source)
        module = compile(source, file, "exec", dont_inherit=True)
    except (OSError, SyntaxError, ValueError):
        return True
    return any(if_in_doubt or is_certain for is_certain in _iter_differences(module_globals, tree, module))


def _iter_differences(
    module_globals: Mapping[str, object], tree: ast.Module, module: CodeType
) -> Iterator[bool]:
    """Yield a boolean for each difference between a loaded module and its current source file.

    The value is `True` if the difference almost certainly comes from an edit, and `False` if it may have another cause.
    """
    source_code_objects = [module]
    for code in source_code_objects:
        source_code_objects += [constant for constant in code.co_consts if isinstance(constant, CodeType)]
    for code in _collect_loaded_code(module_globals).difference(source_code_objects):
        # After a reload, a module still has the functions that were removed from its source.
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
        if marshal.loads(cache.read_bytes()[_HEADER_BYTES:]) != module:  # noqa: S302  Python's own bytecode cache
            # Importing the current source would have replaced the cached bytecode, if the cache is writable.
            yield not sys.dont_write_bytecode and os.access(cache.parent, os.W_OK)


def _collect_loaded_code(module_globals: Mapping[str, object]) -> set[CodeType]:
    """Return the code objects of a module's running frames, functions, and methods."""
    frames = [frame for frame, _ in traceback.walk_stack(currentframe())]
    loaded = {frame.f_code for frame in frames if frame.f_globals is module_globals}
    values = list(module_globals.values())
    visited = set[int]()
    for value in values:
        if id(value) in visited:
            continue
        visited.add(id(value))
        if type(value) is FunctionType and value.__globals__ is module_globals:
            loaded.add(value.__code__)
        values += _get_nested_values(value, module_globals.get("__name__"))
    return {code for code in loaded if code.co_filename == module_globals["__file__"]}


def _get_nested_values(value: object, module_name: object) -> Iterable[object]:
    """Return the objects inside a value that may contain more of a module's functions.

    For a class that is defined in the module `module_name`, these are its members. For a decorated function, this is
    the wrapped function. None of the value's own code is run.
    """
    if issubclass(type(value), type):
        return vars(value).values() if vars(value).get("__module__") == module_name else ()
    if type(value) in (staticmethod, classmethod, property):
        return [getattr(value, name, None) for name in ("__func__", "fget")]
    return [getattr_static(value, name, None) for name in _WRAPPED_ATTRIBUTES]


def _find_top_level_literals(tree: ast.Module) -> dict[str, object]:
    """Map each top-level name in a module to the literal value of its last assignment.

    A name is omitted if that value isn't a literal, or is `None` or an empty list, dictionary, or set.
    """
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
    """Return the names in a module whose values may change after their first assignment.

    A value may change if the name is assigned again, or if the code may modify the list or dictionary in place.
    """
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
