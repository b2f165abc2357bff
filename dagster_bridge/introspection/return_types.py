"""Predicts from annotations and source code whether an asset's function returns a table, a query, or nothing.

The prediction only lets Comity refuse a step earlier. Each value is checked again after the function returns it.
"""

from __future__ import annotations

import ast
import contextlib
import inspect
import re
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass
from types import NoneType, UnionType
from typing import Any, Final, Literal, TypeAlias, get_origin

import dagster as dg

from comity.dagster_bridge.introspection.internals import StepExecutionContext, get_op_function, get_op_gate
from comity.steps.engines.table import Query

_LITERALS: Final[dict[type, type]] = {
    ast.JoinedStr: str,
    ast.List: list,
    ast.ListComp: list,
    ast.Dict: dict,
    ast.DictComp: dict,
}
_NON_OUTPUT_RESULTS: Final = frozenset({"AssetCheckResult", "AssetObservation", "ExpectationResult"})
"""The Dagster result types that don't correspond to an asset's output."""
_PIPES_RESULT_METHODS: Final = frozenset({"get_materialize_result", "get_results"})
_UNTYPED_RESULT: Final = re.compile(r"MaterializeResult(?!\[(?!(typing\.)?Any\]))")
STATUS_VALUE_TYPES: Final = (NoneType, int, float)
"""The types of value that only report on a table that the function wrote directly, such as a row count."""
ReturnKind: TypeAlias = Literal["query", "itself", "unknown"]
"""How a function produces its database table: it returns a query (`query`) or writes the table directly (`itself`). If
this can't be determined (`unknown`), the function may also return a DataFrame.
"""
SCOPE_NODE_TYPES: Final = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda, ast.ClassDef)


@dataclass(frozen=True, slots=True)
class AssetProducer:
    """The op and op output that produce an asset.

    In a graph-backed asset, this op may differ from the op that is currently running.
    """

    key: dg.AssetKey
    op: dg.OpDefinition
    output: dg.OutputDefinition

    def infer_engine_write_kind(self, *, has_table: bool) -> ReturnKind | None:
        """Predict whether the asset's function returns a query or writes its database table directly.

        Returns `None` if the asset is stored as an ordinary return value.
        """
        if not has_table:
            return "query" if self.output.dagster_type.typing_type is Query else None
        value_type = self.infer_value_type()
        if value_type is not object:
            return (
                "query"
                if value_type is Query
                else "itself"
                if issubclass(value_type, (*STATUS_VALUE_TYPES, str))
                else None
            )
        source = _get_source(get_op_function(self.op))
        return (
            "query" if f"{Query.__name__}(" in source else "itself" if "yield from" in source else "unknown"
        )

    def infer_value_type(self) -> type:
        """Predict the type of the asset's value: `NoneType` if there is no value, or `object` if unknown."""
        if self.output.dagster_type.is_nothing:
            return NoneType
        value_type: Any = self.output.dagster_type.typing_type
        value_type = get_origin(value_type) or value_type
        if (
            isinstance(value_type, type)
            and value_type not in (Any, object, UnionType)
            and not _is_abstract_or_protocol(value_type)
        ):
            return value_type
        function: Any = get_op_function(self.op)
        function = function.__wrapped__ if get_op_gate(self.op) is not None else function
        # Inspect the code object, because it belongs to a decorator's wrapper (if any), which may change the value.
        value_types = _FunctionBody(
            self, _get_source(getattr(function, "__code__", None))
        ).infer_output_types()
        if object not in value_types:
            return min(value_types - {NoneType}, key=str, default=NoneType)
        annotation = str(getattr(function, "__annotations__", {}).get("return"))
        is_result = _UNTYPED_RESULT.search(annotation) is not None and "Output" not in annotation
        return NoneType if is_result and not re.search(r"\bvalue\s*=", _get_source(function)) else object


def iter_step_producers(context: StepExecutionContext) -> Iterator[AssetProducer]:
    """Yield the producing op of each asset that a step, or its enclosing graph, materializes in this run."""
    yield from iter_asset_producers(context.assets_def) if context.assets_def is not None else ()


def iter_asset_producers(assets: Any) -> Iterator[AssetProducer]:
    """Yield the producing op of each asset in an `AssetsDefinition`."""
    for name, key in assets.keys_by_output_name.items():
        output, _ = assets.node_def.resolve_output_to_origin(name, None)
        yield AssetProducer(key, assets.node_def.resolve_output_to_origin_op_def(name), output)


def parse_function(function: Any) -> ast.FunctionDef | ast.AsyncFunctionDef | None:
    """Parse a function's source into its AST definition, or return `None` if the source can't be read."""
    try:
        (definition,) = ast.parse(textwrap.dedent(_get_source(function))).body
    except (ValueError, SyntaxError):
        return None
    return definition if isinstance(definition, (ast.FunctionDef, ast.AsyncFunctionDef)) else None


def _is_abstract_or_protocol(value_type: type) -> bool:
    """Check whether an annotation is an abstract class or a protocol, so that the actual type may differ."""
    return inspect.isabstract(value_type) or bool(getattr(value_type, "_is_protocol", False))


def _get_source(code: Any) -> str:
    """Return the source of a function or code object, or an empty string if it is unavailable."""
    with contextlib.suppress(OSError, TypeError):
        return inspect.getsource(code)
    return ""


class _FunctionBody:
    """The AST nodes of a function's body, excluding nested functions, used to infer what the function returns."""

    def __init__(self, producer: AssetProducer, text: str) -> None:
        self._producer = producer
        self._uses_pipes = "pipes" in text.lower()
        self._nodes: list[ast.AST] = []
        self._assigned_elsewhere: set[str] = set()
        with contextlib.suppress(SyntaxError, IndexError):
            first: Any = ast.parse(f"if 1:\n{text}" if text[0].isspace() else text).body[0]
            first = first.body[0] if isinstance(first, ast.If) else first
            if isinstance(first, (ast.FunctionDef, ast.AsyncFunctionDef)):
                self._nodes += first.body
                # A nested function may also assign to this function's variables.
                self._assigned_elsewhere = {part.arg for part in ast.walk(first) if isinstance(part, ast.arg)}
                shared = (part for part in ast.walk(first) if isinstance(part, (ast.Nonlocal, ast.Global)))
                self._assigned_elsewhere.update(name for part in shared for name in part.names)
        for node in self._nodes:
            self._nodes += () if isinstance(node, SCOPE_NODE_TYPES) else ast.iter_child_nodes(node)

    def infer_output_types(self) -> set[type]:
        """Infer the types that the function may return or yield for the output. `object` means any type."""
        if not self._nodes:
            return {object}
        exits = (node for node in self._nodes if isinstance(node, (ast.Return, ast.Yield, ast.YieldFrom)))
        return {
            value_type
            for exit_node in exits
            for value_type in self._infer_expression_types(exit_node.value, frozenset())
        }

    def _infer_expression_types(self, node: ast.expr | None, visited: frozenset[str]) -> set[type]:
        if node is None or isinstance(node, ast.Constant):
            return {NoneType if node is None else type(node.value)}
        if isinstance(node, ast.Tuple):
            return {
                value_type
                for element in node.elts
                for value_type in self._infer_expression_types(element, visited)
            }
        if isinstance(node, ast.Call):
            return self._infer_call_types(node, visited)
        if isinstance(node, ast.Name) and node.id not in visited | self._assigned_elsewhere:
            values = self._find_assigned_values(node.id)
            return {
                value_type
                for value in values
                for value_type in self._infer_expression_types(value, visited | {node.id})
            } or {object}
        # With `yield from`, a list may contain the results instead of being the result.
        is_yielded = any(isinstance(part, ast.YieldFrom) for part in self._nodes)
        return {object if is_yielded else _LITERALS.get(type(node), object)}

    def _find_assigned_values(self, name: str) -> list[ast.expr]:
        """Return the expressions assigned to a local variable.

        Returns an empty list if the variable is also bound by anything other than a plain assignment.
        """
        stores = [
            node
            for node in self._nodes
            if isinstance(node, ast.Name) and node.id == name and isinstance(node.ctx, ast.Store)
        ]
        values = [
            node.value for node in self._nodes if isinstance(node, ast.Assign) and node.targets[0] in stores
        ]
        return values if len(values) == len(stores) else []

    def _infer_call_types(self, call: ast.Call, visited: frozenset[str]) -> set[type]:
        name = getattr(call.func, "attr", getattr(call.func, "id", ""))
        args = {keyword.arg: keyword.value for keyword in call.keywords}
        if name in _NON_OUTPUT_RESULTS:
            return set()
        if name in _PIPES_RESULT_METHODS and self._uses_pipes:
            return {NoneType}
        if name == Query.__name__:
            return {Query}
        if name == "Output":
            args |= dict(zip(("value", "output_name"), call.args, strict=False))
            target = args.get("output_name")
            expected = self._producer.output.name
        elif name == "MaterializeResult" and not call.args:
            target = args.get("asset_key")
            expected = self._producer.key.to_user_string()
            args.setdefault("value", ast.Constant(None))
        else:
            return {object}
        if isinstance(target, ast.Constant) and target.value not in (expected, None):
            return set()
        return (
            self._infer_expression_types(args["value"], visited)
            if "value" in args and None not in args
            else {object}
        )
