"""Resolves the names in Python code to functions, classes, and strings, without running any of the code."""

from __future__ import annotations

import ast
import inspect
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from importlib.util import resolve_name
from types import FunctionType, MethodType, ModuleType
from typing import Any, Final

_DEPTH_MAX: Final = 8
"""The maximum number of function wrappers or chained assignments to follow. Both can form cycles."""


class NameResolver:
    """A best-effort resolver that finds what the names in Python code refer to, without running the code.

    For a name that refers to an instance, the resolver may return the instance's class instead.
    """

    def __init__(self, values: dict[str, Any], nodes: Sequence[ast.AST] = ()) -> None:
        self._values = values
        self._assignments: dict[str, ast.expr] = {}
        for node in nodes:
            match node:
                case (
                    ast.arg(arg=name, annotation=ast.expr() as value)
                    | ast.AnnAssign(target=ast.Name(id=name), annotation=value)
                    | ast.Assign(targets=[ast.Name(id=name)], value=value)
                    | ast.withitem(optional_vars=ast.Name(id=name), context_expr=value)
                ):
                    self._assignments.setdefault(name, value)
                case ast.Import() | ast.ImportFrom():
                    with suppress(ImportError):
                        self._values |= _resolve_import(node, values.get("__package__"))
                case _:
                    pass

    def resolve_owner(self, node: ast.expr) -> object:
        """Return the object or class on which an attribute expression is looked up.

        Return `None` if the owner is a module or is unknown.
        """
        owner = self.resolve_value(node.value) if isinstance(node, ast.Attribute) else None
        return None if type(owner) is ModuleType else owner

    def resolve_value(self, node: ast.expr, depth: int = 0) -> Any:
        """Return the value that an expression refers to, or `None` if it can't be determined statically."""
        if depth > _DEPTH_MAX:
            return None
        match node:
            case ast.Name(id=name):
                assigned = (
                    self.resolve_value(self._assignments[name], depth + 1)
                    if name in self._assignments
                    else None
                )
                return self._values.get(name) if assigned is None else assigned
            case ast.Attribute(value=inner, attr=name):
                return _get_static_attribute(self.resolve_value(inner, depth + 1), name)
            case ast.Call(func=inner):
                callee = self.resolve_value(inner, depth + 1)
                if is_class(callee):
                    return callee
                functions = [function for function, _ in iter_wrapped_functions(callee, None)]
                return (
                    _resolve_annotation(functions[-1], "return", functions[-1].__globals__)
                    if functions
                    else None
                )
            case ast.Subscript(slice=ast.Tuple(elts=[inner, *_]) | inner) | ast.BinOp(left=inner):
                # This handles annotations such as `ResourceParam[Store]` and `Store | None`.
                return self.resolve_value(inner, depth + 1)
            case ast.Constant(value=str(name)):
                return self._values.get(name) if is_class(self._values.get(name)) else None
            case _:
                return None

    def describe_origin(self, node: ast.expr) -> str:
        """Return a string that describes where an expression's value comes from.

        The string contains the expression's source code, the call or annotation that defines the value, and the value's
        type.
        """
        expressions = [node, self._assignments.get(getattr(node, "id", ""), node)]
        descriptions = [
            ast.unparse(part.func if isinstance(part, ast.Call) else part) for part in expressions
        ]
        value = self.resolve_value(node)
        kind = value if type(value) is FunctionType or is_class(value) else _get_type(value)
        return " ".join([*descriptions, kind.__module__, kind.__name__])

    def resolve_string(self, node: ast.expr) -> str:
        """Return the value of a string literal or of a string constant defined outside the function.

        Return an empty string for any other expression.
        """
        if isinstance(node, ast.JoinedStr):
            return "".join(
                str(getattr(part, "value", "")) if isinstance(part, ast.Constant) else "{}"
                for part in node.values
            )
        if isinstance(node, ast.Constant):
            return node.value if isinstance(node.value, str) else ""
        value = self.resolve_value(node) if isinstance(node, ast.Name | ast.Attribute) else None
        return value if type(value) is str else ""


def _get_static_attribute(owner: Any, name: str) -> Any:
    """Return an object's attribute without running any property code.

    If the attribute has no value, return the class in its type annotation. For example, the fields of a Dagster
    resource can be identified only by their annotations.
    """
    if owner is None:
        return None
    if (value := inspect.getattr_static(owner, name, None)) is not None:
        return value
    for kind in inspect.getmro(owner if is_class(owner) else _get_type(owner)):
        module = sys.modules.get(kind.__module__)
        if (value := _resolve_annotation(kind, name, vars(module) if module else {})) is not None:
            return value
    return None


def _resolve_annotation(function_or_class: Any, name: str, values: dict[str, Any]) -> Any:
    """Return the class in the annotation called `name` on a function or class, or `None` if it is unknown."""
    with suppress(Exception):
        annotation = inspect.get_annotations(function_or_class).get(name)
        if isinstance(annotation, str):
            return NameResolver(values).resolve_value(
                ast.parse(annotation, mode="eval").body, _DEPTH_MAX // 2
            )
        return next(iter(getattr(annotation, "__args__", ())), annotation)
    return None


def _resolve_import(node: ast.Import | ast.ImportFrom, package: str | None) -> dict[str, Any]:
    """Return the names and values that a function-level import binds, using only modules that are already loaded."""
    if isinstance(node, ast.Import):
        modules = {alias.asname or alias.name.partition(".")[0]: alias for alias in node.names}
        return {
            name: sys.modules.get(alias.name if alias.asname else name) for name, alias in modules.items()
        }
    module = sys.modules.get(resolve_name("." * node.level + (node.module or ""), package))
    return {alias.asname or alias.name: _get_static_attribute(module, alias.name) for alias in node.names}


def iter_wrapped_functions(value: Any, owner: object) -> Iterator[tuple[FunctionType, object]]:
    """Yield the function behind a callable and each function that it wraps, with the innermost last.

    Each function is paired with the object that it is bound to, or with `None` if it isn't a method.
    """
    for _ in range(_DEPTH_MAX):
        kind: Any = _get_type(value)
        if value is None or is_class(value) or kind is ModuleType:
            return
        if kind is FunctionType:
            yield value, owner
            value = value.__dict__.get("__wrapped__")
        elif kind is MethodType:
            value, owner = value.__func__, value.__self__
        elif kind is staticmethod:
            value = value.__func__
            owner = None
        elif kind is classmethod:
            value = value.__func__
        elif kind is partial:
            value = value.func
        elif (wrapped := inspect.getattr_static(value, "__wrapped__", None)) is not None:
            value = wrapped
        elif callable(value):
            value, owner = inspect.getattr_static(kind, "__call__", None), value
        else:
            return


def is_class(value: object) -> bool:
    """Check whether a value is a class, without using `isinstance`, which could run a proxy's `__class__` code."""
    return issubclass(type(value), type)


def _get_type(value: object) -> Any:
    return type(value)
