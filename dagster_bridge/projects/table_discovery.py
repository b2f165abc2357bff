"""Finds a project's tables, columns, and stores in its Dagster definitions, code, and dbt models.

`comity init` uses the result to propose policy rules. Nothing is executed, and no rows are read.
"""

from __future__ import annotations

import ast
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final

import dagster as dg
from msgspec.structs import replace

from comity.dagster_bridge.introspection.asset_facts import EXTERNAL_EFFECT, find_parent_keys
from comity.dagster_bridge.introspection.column_facts import (
    COLUMN_LINEAGE,
    COLUMN_SCHEMA,
    DBT_ID,
    build_column_annotations,
    get_schema_columns,
)
from comity.dagster_bridge.introspection.export_detection import (
    collect_export_hints,
    describe_io_manager,
    get_dbt_manifest,
    get_dbt_node,
    is_published,
)
from comity.dagster_bridge.introspection.internals import get_op_function, iter_executable_assets
from comity.dagster_bridge.introspection.return_types import parse_function
from comity.libraries.export_detection import ProjectAsset, get_dbt_folder, get_dbt_package, get_dbt_schema
from comity.libraries.sql_tracing.dbt_exposures import find_dbt_exposures
from comity.steps.dbt.discovery import (
    extract_sql_identifiers,
    has_no_query,
    list_declared_columns,
    list_selected_columns,
)
from comity.steps.dbt.file_writes import find_dbt_writes
from comity.steps.evidence.direct_writes import find_direct_writes
from comity.steps.project_stores.enforceable import NON_DATA_TYPES
from comity.steps.project_stores.stored_content import DATA

_COLUMN_METADATA_KEYS: Final = (COLUMN_SCHEMA, "dataframe_columns")
"""The metadata keys that list all columns of a materialized table. Dagster's database IO managers use the second key.
"""
_TABLE_CONSTRUCTORS: Final = frozenset({"DataFrame", "table"})
"""The names of functions that create a table from a dict of columns."""
_COLUMN_PRESERVING_METHODS: Final = frozenset(
    {"copy", "drop_duplicates", "dropna", "fillna", "head", "query", "sample", "sort_values", "tail"}
)
"""The table methods that return a table with the same columns."""
_NAME_CHARS_MAX: Final = 64


def discover_tables(
    definitions: dg.Definitions, instance: dg.DagsterInstance | None = None
) -> list[ProjectAsset]:
    """Return the tables that a Dagster project materializes, sorted by name.

    If `instance` is given, the columns of earlier materializations are used as a fallback.
    """
    graph = definitions.resolve_asset_graph()
    tables = dict[str, ProjectAsset]()
    shared_resources: Mapping[str, Any] = definitions.resources or {}
    hints = collect_export_hints(definitions)
    for assets in iter_executable_assets(definitions):
        code = _scan_code_for_columns(assets)
        writes = [
            write
            for op in assets.node_def.iterate_op_defs()
            for write in find_direct_writes(get_op_function(op))
        ]
        manifests = [manifest for spec in assets.specs if (manifest := get_dbt_manifest(spec.metadata))]
        exposures = find_dbt_exposures(manifests[0]) if manifests else {}
        for output, key in assets.keys_by_output_name.items():
            node = graph.get(key)
            path = "/".join(key.path)
            model = get_dbt_node(node.metadata)
            identifiers = extract_sql_identifiers(get_dbt_manifest(node.metadata), model)
            manager_key = assets.get_io_manager_key_for_asset_key(key)
            manager = assets.resource_defs.get(manager_key, shared_resources.get(manager_key))
            declared, complete = _get_declared_columns(assets, output, node.metadata)
            inferred_columns = code[0] if len(assets.keys_by_output_name) == 1 else []
            columns = (
                (declared if complete else []) or inferred_columns or _fetch_latest_columns(instance, key)
            )
            tables[path] = ProjectAsset(
                path,
                node.group_name or "",
                columns,
                () if columns else sorted({*declared, *(identifiers or code[1])}),
                is_published(manager, path),
                bool(getattr(effect := node.metadata.get(EXTERNAL_EFFECT), "value", effect)),
                describe_io_manager(manager_key, manager),
                sorted("/".join(parent.path) for parent in find_parent_keys(graph, key)),
                bool(identifiers) or COLUMN_LINEAGE in node.metadata,
                _has_no_traceable_table(assets, output, node.metadata),
                get_dbt_folder(model),
                get_dbt_schema(model),
                [write.call for write in find_dbt_writes(get_dbt_manifest(node.metadata), model)],
                has_location=DBT_ID in node.metadata or DATA in node.metadata,
                exposures=exposures.get(model.get("unique_id", ""), {}),
                package=get_dbt_package(get_dbt_manifest(node.metadata), model),
                direct_writes=[]
                if model
                else [write.call for write in hints.select_outside_writes(key, writes)],
            )
    return [tables[path] for path in sorted(tables)]


def trace_columns(definitions: dg.Definitions, tables: Sequence[ProjectAsset]) -> list[ProjectAsset]:
    """Add to each table the columns that its SQL selects, and the source of each column.

    This parses every dbt model, so `comity init` skips it.
    """
    graph = definitions.resolve_asset_graph()
    by_name = {table.asset: table for table in tables}
    by_model: dict[str, Sequence[str]] = {}
    for key in graph.toposorted_asset_keys:
        if (table := by_name.get("/".join(key.path))) is None:
            continue
        metadata = graph.get(key).metadata
        selected = list[str]()
        if model := get_dbt_node(metadata):
            documented = _extract_schema_columns(metadata.get(COLUMN_SCHEMA))
            selected = list_selected_columns(get_dbt_manifest(metadata), model, by_model, documented)
            by_model[model["name"]] = table.columns or selected
        sources = {note.name: note.sources for note in build_column_annotations(metadata)}
        by_name[table.asset] = replace(table, selected=selected, sources=sources)
    return list(by_name.values())


# Columns


def _get_declared_columns(
    assets: dg.AssetsDefinition, output: str, metadata: Mapping[str, Any]
) -> tuple[Sequence[str], bool]:
    """Return the columns that an asset's definition declares, and whether that list is complete."""
    columns = _extract_schema_columns(metadata.get(COLUMN_SCHEMA))
    if DBT_ID in metadata:
        return list_declared_columns(get_dbt_node(metadata), columns)
    if not columns:
        # A Dagster type for tables, such as those from dagster-pandera, can also declare columns.
        dagster_type: Any = assets.node_def.output_def_named(output).dagster_type
        columns = _extract_schema_columns(*dagster_type.metadata.values())
    return columns, True


def _extract_schema_columns(*metadata: object) -> list[str]:
    """Return the column names from the first of the metadata values that contains a nonempty table schema."""
    for entry in metadata:
        if columns := get_schema_columns({COLUMN_SCHEMA: entry}):
            return [column.name for column in columns]
    return []


def _fetch_latest_columns(instance: dg.DagsterInstance | None, key: dg.AssetKey) -> list[str]:
    """Return the columns of an asset's latest materialization, if its IO manager reported them to Dagster."""
    event = instance.get_latest_materialization_event(key) if instance is not None else None
    newest = event.asset_materialization if event is not None else None
    return (
        _extract_schema_columns(*(newest.metadata.get(name) for name in _COLUMN_METADATA_KEYS))
        if newest is not None
        else []
    )


def _has_no_traceable_table(assets: dg.AssetsDefinition, output: str, metadata: Mapping[str, Any]) -> bool:
    """Check whether an asset has no table whose columns Comity could trace.

    This is true of dbt seeds and dbt Python models. It is also true of any other asset whose type or code shows that it
    returns no table.
    """
    if DBT_ID in metadata:
        return has_no_query(get_dbt_node(metadata))
    dagster_type: Any = assets.node_def.output_def_named(output).dagster_type
    if dagster_type.is_nothing or (
        isinstance(dagster_type.typing_type, type) and issubclass(dagster_type.typing_type, NON_DATA_TYPES)
    ):
        return True
    nodes = _list_ast_nodes(assets)
    values = (node.value for node in nodes if isinstance(node, ast.Return | ast.Yield | ast.YieldFrom))
    return bool(nodes) and all(map(_is_non_tabular_expression, values))


def _is_non_tabular_expression(value: ast.expr | None) -> bool:
    match value:
        case ast.Call(func=ast.Attribute(attr="MaterializeResult") | ast.Name(id="MaterializeResult")):
            return all(keyword.arg not in ("value", None) for keyword in value.keywords)
        case _:
            return value is None or isinstance(value, ast.Constant | ast.JoinedStr)


def _list_ast_nodes(assets: dg.AssetsDefinition) -> list[ast.AST]:
    """Return all AST nodes in the body of an asset's function, or an empty list if its source can't be read."""
    op = assets.node_def
    function = parse_function(get_op_function(op)) if isinstance(op, dg.OpDefinition) else None
    if function is None:
        return []
    # Exclude the decorators, which contain names of things other than columns.
    return [node for statement in function.body for node in ast.walk(statement)]


def _scan_code_for_columns(assets: dg.AssetsDefinition) -> tuple[list[str], set[str]]:
    """Scan the source code of an asset's function for column names.

    Returns the columns that the function definitely returns, and its short string literals, which might also be column
    names.
    """
    nodes = _list_ast_nodes(assets)
    strings = {node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str)}
    returned = [node.value for node in nodes if isinstance(node, ast.Return) and node.value is not None]
    may_have_other_results = any(isinstance(node, ast.Yield | ast.YieldFrom | ast.Lambda) for node in nodes)
    returned_columns = (
        _infer_expression_columns(returned[0], nodes)
        if len(returned) == 1 and not may_have_other_results
        else []
    )
    return returned_columns, {text for text in strings if len(text) <= _NAME_CHARS_MAX and " " not in text}


def _infer_expression_columns(value: ast.expr, nodes: Collection[ast.AST]) -> list[str]:
    """Return the columns that an expression spells out, as in `DataFrame({"a": ...})` or `table[["a", "b"]]`.

    Returns an empty list for any other expression.
    """
    match value:
        case ast.Name(id=name):
            uses = [node for node in nodes if isinstance(node, ast.Name) and node.id == name]
            assigned = [
                node.value for node in nodes if isinstance(node, ast.Assign) and node.targets[0] in uses
            ]
            # Any other use of the variable could have modified the table.
            return (
                _infer_expression_columns(assigned[0], nodes)
                if len(assigned) == 1 and len(uses) == len(assigned) + 1
                else []
            )
        case ast.Subscript(slice=ast.List(elts=columns)):
            return _extract_string_literals(columns)
        case ast.Call(func=ast.Attribute(value=table, attr=method)) if method in _COLUMN_PRESERVING_METHODS:
            return _infer_expression_columns(table, nodes)
        case ast.Call(func=ast.Attribute(attr=called) | ast.Name(id=called)) if called in _TABLE_CONSTRUCTORS:
            column_arguments = [keyword.value for keyword in value.keywords if keyword.arg == "columns"]
            if column_arguments:
                return (
                    _extract_string_literals(column_arguments[0].elts)
                    if isinstance(column_arguments[0], ast.List)
                    else []
                )
            first = value.args[0] if value.args else None
            return _extract_string_literals(first.keys) if isinstance(first, ast.Dict) else []
        case _:
            return []


def _extract_string_literals(values: Sequence[ast.expr | None]) -> list[str]:
    """Return the values of a list of AST string literals, or an empty list if any node is not a string literal."""
    strings = [
        node.value for node in values if isinstance(node, ast.Constant) and isinstance(node.value, str)
    ]
    return strings if len(strings) == len(values) else []
