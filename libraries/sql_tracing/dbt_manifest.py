"""Reads the tables in a dbt manifest, with their dagster-dbt asset names, `meta.comity`, and column lineage.

`dbt parse` writes the manifest to `target/manifest.json`, and dagster-dbt keeps the same content in memory. This module
doesn't require dbt or Dagster to be installed.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, cast

import msgspec

from comity.libraries.sql_tracing.columns import MACRO_PLACEHOLDER, SqlSources, split_source
from comity.libraries.sql_tracing.dbt_forecast import (
    compute_transitive_sources,
    predict_column_sources,
    replace_jinja,
)
from comity.libraries.sql_tracing.dbt_own_sources import find_source_links, list_linked_parents
from comity.libraries.sql_tracing.dbt_support import ModelSettings, has_this_reference
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.identifiers import sha256
from comity.protocol.serialization.name_escaping import escape_asset_name

TABLE_RESOURCE_TYPES: Final = ("model", "seed", "snapshot", "source")
_FULL_REBUILD_MATERIALIZATIONS: Final = ("table", "view", "seed", "ephemeral", "external")


class _DagsterMeta(msgspec.Struct, frozen=True):
    asset_key: str | tuple[str, ...] = ()


class _Contract(msgspec.Struct, frozen=True):
    enforced: bool = False


class _Config(msgspec.Struct, frozen=True):
    meta: dict[str, Any] | None = None
    schema: str | None = None
    materialized: str | None = None
    contract: _Contract | None = None
    unique_key: object = None
    updated_at: object = None
    snapshot_meta_column_names: dict[str, str | None] | None = None


class _Column(msgspec.Struct, frozen=True):
    meta: dict[str, Any] | None = None
    config: _Config | None = None
    data_type: str | None = None


class _DependsOn(msgspec.Struct, frozen=True):
    nodes: tuple[str, ...] = ()


class _ManifestNode(msgspec.Struct, frozen=True):
    resource_type: str
    name: str
    source_name: str = ""
    alias: str | None = None
    version: str | float | None = None
    meta: dict[str, Any] | None = None
    config: _Config = _Config()
    columns: dict[str, _Column] = {}
    depends_on: _DependsOn = _DependsOn()
    language: str = "sql"
    raw_code: str = ""
    compiled_code: str | None = None

    @property
    def is_table(self) -> bool:
        return self.resource_type in TABLE_RESOURCE_TYPES and self.config.materialized != "ephemeral"


class DbtComityMeta(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The `meta.comity` metadata of a dbt table or column."""

    data_class: str


class _Metadata(msgspec.Struct, frozen=True):
    adapter_type: str | None = None


class _Manifest(msgspec.Struct, frozen=True):
    nodes: dict[str, _ManifestNode]
    sources: dict[str, _ManifestNode]
    functions: dict[str, _ManifestNode] | None = None
    metadata: _Metadata = _Metadata()


@dataclass(frozen=True, slots=True)
class DbtTable:
    """A dbt model, seed, snapshot, or source. Ephemeral models are excluded, because they have no table.

    Attributes:
        id: dbt's unique ID, such as `model.shop.orders`.
        asset: the name of the asset in Dagster, without the member's domain.
        parents: the IDs of the tables that this table reads, including through ephemeral models and functions.
        columns: the metadata of each column that the project describes.
        types: the declared column types.
        load_columns: a function that reads the classes and sources of the table's columns, which can be slow.
        contract: whether dbt enforces that the table has exactly these columns.
        settings: how dbt builds the table in an ordinary run. It is `None` for a source, or if the adapter is unknown.
        sql: the model's SQL, including its Jinja. It is empty for anything other than a SQL model.
        schema: the model's custom schema, if it has one.
    """

    id: str
    asset: str
    parents: tuple[str, ...]
    meta: Mapping[str, Any]
    columns: Mapping[str, Mapping[str, Any]]
    contract: bool
    types: Mapping[str, str]
    load_columns: Callable[[], DbtColumns] = field(compare=False)
    settings: ModelSettings | None = field(default=None, compare=False)
    sql: str = field(default="", compare=False, repr=False)
    schema: str = ""


def list_dbt_tables(manifest: object) -> list[DbtTable]:
    """List the tables of a dbt project, given the decoded JSON of its manifest.

    Raises:
        ConfigError: if the value is not a valid dbt manifest.
    """
    try:
        parsed_manifest = msgspec.convert(manifest, _Manifest)
        nodes = parsed_manifest.nodes | parsed_manifest.sources | (parsed_manifest.functions or {})
        for key in parsed_manifest.functions or ():
            parents = _DependsOn(tuple(_list_function_inputs(cast("Mapping[str, Any]", manifest), key)))
            nodes[key] = msgspec.structs.replace(nodes[key], depends_on=parents)
        links = find_source_links(cast("Mapping[str, Any]", manifest))
        for key, node in nodes.items():
            if linked := list_linked_parents(cast("Mapping[str, Any]", manifest), links, key):
                nodes[key] = msgspec.structs.replace(
                    node, depends_on=_DependsOn((*node.depends_on.nodes, *linked))
                )
        keys = {unique_id: _compute_asset_key(node) for unique_id, node in nodes.items() if node.is_table}
    except msgspec.ValidationError as exc:
        raise ConfigError(f"Invalid dbt manifest: {exc}") from exc
    return [
        DbtTable(
            id=unique_id,
            asset=escape_asset_name("/".join(key)),
            parents=tuple(_iter_parent_tables(nodes[unique_id], nodes)),
            meta=_get_meta(nodes[unique_id]),
            columns={
                unquote_column(name): _get_meta(column) for name, column in nodes[unique_id].columns.items()
            },
            contract=(nodes[unique_id].config.contract or _Contract()).enforced,
            types={
                unquote_column(n): column.data_type
                for n, column in nodes[unique_id].columns.items()
                if column.data_type
            },
            load_columns=partial(read_dbt_columns, cast("Mapping[str, Any]", manifest), unique_id),
            settings=_read_settings(cast("Mapping[str, Any]", manifest), unique_id, nodes[unique_id]),
            sql=_get_model_sql(nodes[unique_id]),
            schema=nodes[unique_id].config.schema or "",
        )
        for unique_id, key in keys.items()
    ]


def _get_model_sql(node: _ManifestNode) -> str:
    return node.raw_code if (node.resource_type, node.language) == ("model", "sql") else ""


def _read_settings(manifest: Mapping[str, Any], unique_id: str, node: _ManifestNode) -> ModelSettings | None:
    adapter = manifest.get("metadata", {}).get("adapter_type")
    if not adapter or unique_id not in manifest["nodes"]:
        return None
    config = manifest["nodes"][unique_id].get("config", {})
    is_refreshed = config.get("full_refresh") is True
    reads_itself = (
        node.config.materialized == "incremental" and not is_refreshed and has_this_reference(node.raw_code)
    )
    kind = node.language if node.resource_type == "model" else node.resource_type
    return ModelSettings(adapter, kind, config, is_refreshed, reads_itself, raw_code=node.raw_code)


@dataclass(frozen=True, slots=True)
class DbtColumns:
    """The classes and lineage of one table's columns, according to the dbt project.

    Attributes:
        classes: the class of each column, as assigned in the column's `meta`.
        sources: for each column, the lowercase names of the columns that it is derived from, other than its own name.
            `ALL_COLUMNS` means that it may be derived from any column.
        complete: whether the sources of all columns could be determined.
        is_checked: whether Comity traces the lineage again before dbt builds the table. Only SQL can be traced.
        has_macros: whether the SQL calls macros that haven't been rendered yet, which may read any column.
        inputs: for some columns and their sources, the default asset names of the models that the source is read from.
    """

    classes: Mapping[str, str]
    sources: Mapping[str, list[str]]
    complete: bool
    is_checked: bool = True
    has_macros: bool = False
    inputs: Mapping[str, dict[str, list[str]]] = field(default_factory=dict[str, dict[str, list[str]]])

    @property
    def is_traced(self) -> bool:
        """Whether the model's SQL shows the sources of all of its columns."""
        return self.is_checked and self.complete and not self.has_macros


def read_dbt_columns(
    manifest: Mapping[str, Any], unique_id: str, *, with_sources: bool = True, is_checked: bool = True
) -> DbtColumns:
    """Read the classes and lineage of one table's columns from a dbt manifest.

    The ephemeral models that the table reads are treated as part of its query. `is_checked` is false if dbt builds the
    table where Comity can't check the compiled SQL.

    Raises:
        ConfigError: if a column's `meta.comity` doesn't specify a class.
    """
    nodes: dict[str, _ManifestNode] = {}
    pending = [unique_id]
    try:
        while pending:
            node_id = pending.pop()
            raw = manifest["nodes"].get(node_id) or manifest["sources"].get(node_id)
            if raw is None or node_id in nodes:
                continue
            if node_id == unique_id or raw.get("config", {}).get("materialized") == "ephemeral":
                nodes[node_id] = msgspec.convert(raw, _ManifestNode)
                pending += nodes[node_id].depends_on.nodes
        comity_meta = {
            unquote_column(name): _get_meta(column).get("comity")
            for node in nodes.values()
            for name, column in node.columns.items()
        }
        classes = {
            name: msgspec.convert(meta, DbtComityMeta).data_class
            for name, meta in comity_meta.items()
            if meta
        }
    except msgspec.ValidationError as exc:
        problem = (
            f"A column of the dbt node {unique_id} has an invalid meta.comity. Expected a mapping such as"
            " {data_class: health}"
        )
        raise ConfigError(f"{problem}: {exc}") from exc
    dialect = str(manifest.get("metadata", {}).get("adapter_type") or "")
    if unique_id not in nodes or nodes[unique_id].language != "sql" or not with_sources:
        return DbtColumns(classes, {}, complete=unique_id not in nodes, is_checked=False)
    # The model comes first, followed by the ephemeral models that it reads.
    queries = [
        predict_column_sources(
            node.compiled_code or node.raw_code, dialect, with_tables=True, is_checked=is_checked
        )
        for node in nodes.values()
        if node.raw_code
    ]
    steps = [
        _trace_snapshot_columns(nodes[unique_id].config)
        if nodes[unique_id].resource_type == "snapshot"
        else {}
    ]
    steps += map(_remove_tables, queries)
    is_single_query = len(queries) == 1 and not steps[0]
    inputs = _find_source_inputs(manifest, nodes[unique_id], queries[0]) if is_single_query else {}
    has_macros = any(
        MACRO_PLACEHOLDER in replace_jinja(node.compiled_code or node.raw_code) for node in nodes.values()
    )
    is_complete = all(query.complete for query in queries)
    return DbtColumns(
        classes,
        compute_transitive_sources(steps),
        is_complete,
        is_checked,
        has_macros=has_macros,
        inputs=inputs,
    )


def _remove_tables(query: SqlSources) -> dict[str, frozenset[str]]:
    columns: dict[str, frozenset[str]] = {}
    for name, sources in query.columns:
        columns[name] = frozenset(split_source(source)[1] for source in sources)
    return columns


def _find_source_inputs(
    manifest: Mapping[str, Any], node: _ManifestNode, query: SqlSources
) -> dict[str, dict[str, list[str]]]:
    parents = filter(None, map(manifest["nodes"].get, node.depends_on.nodes))
    assets = {parent["name"].lower(): compute_default_asset_name(parent) for parent in parents}
    for source in filter(None, map(manifest["sources"].get, node.depends_on.nodes)):
        assets.pop(source["name"].lower(), None)
    inputs: dict[str, dict[str, list[str]]] = {}
    for name, sources in query.columns:
        by_source = defaultdict[str, set[str]](set)
        for table, column in map(split_source, sources):
            by_source[column].add(assets.get(table.rpartition(".")[2], ""))
        inputs[name] = {column: sorted(names) for column, names in by_source.items() if "" not in names}
    return inputs


def _walk_ephemeral_models(manifest: Mapping[str, Any], unique_id: str) -> tuple[list[str], list[str]]:
    """Return the IDs of a model and of the ephemeral models that it includes, and the IDs of the tables they read."""
    included = [unique_id]
    tables = set[str]()
    for key in included:
        for parent in manifest["nodes"][key].get("depends_on", {}).get("nodes", ()):
            if manifest["nodes"].get(parent, {}).get("config", {}).get("materialized") == "ephemeral":
                included += [parent] if parent not in included else []
            elif not parent.startswith("function."):
                tables.add(parent)
    return included, sorted(tables)


def list_direct_inputs(manifest: Mapping[str, Any], unique_id: str) -> list[str]:
    """Return the IDs of the models and sources that a model's compiled SQL reads."""
    return _walk_ephemeral_models(manifest, unique_id)[1]


def hash_model_code(manifest: Mapping[str, Any], unique_id: str) -> str:
    """Return the digest of a model's SQL with its ephemeral models, or an empty string if it has no SQL."""
    if manifest["nodes"].get(unique_id, {}).get("language") != "sql":
        return ""
    included, _ = _walk_ephemeral_models(manifest, unique_id)
    code = [manifest["nodes"][key].get("raw_code", "") for key in sorted(included)]
    return sha256(msgspec.json.encode(code)).hex()


def add_snapshot_sources(config: object, sources: Mapping[str, frozenset[str]]) -> dict[str, frozenset[str]]:
    """Add the columns that dbt adds to a snapshot to the sources of its query's columns."""
    by_name = {name.lower(): each for name, each in sources.items()}
    added = _trace_snapshot_columns(msgspec.convert(config, _Config))
    return {
        **sources,
        **{name: keys.union(*(by_name.get(key, ()) for key in keys)) for name, keys in added.items()},
    }


def _trace_snapshot_columns(config: _Config) -> dict[str, frozenset[str]]:
    """Return the sources of the metadata columns that dbt adds to a snapshot.

    `dbt_scd_id` is a hash of the unique key and the update time, so it derives from both.
    """
    renamed = config.snapshot_meta_column_names or {}
    key, time = (
        frozenset(re.findall(r"\w+", str(setting or "").lower()))
        for setting in (config.unique_key, config.updated_at)
    )
    added = {"dbt_scd_id": key | time, "dbt_updated_at": time, "dbt_valid_from": time, "dbt_valid_to": time}
    return {(renamed.get(name) or name).lower(): sources for name, sources in added.items()}


def find_dbt_ancestors(manifest: Mapping[str, Any], parents: Sequence[str]) -> set[str]:
    """Return the unique IDs of `parents` and of every dbt node upstream of them, including through functions."""
    ancestors = set(parents)
    pending = list(parents)
    while pending:
        unique_id = pending.pop()
        if unique_id.startswith("function."):
            direct = _list_function_inputs(manifest, unique_id)
        else:
            direct = manifest.get("nodes", {}).get(unique_id, {}).get("depends_on", {}).get("nodes", ())
        more = set(direct) - ancestors
        ancestors |= more
        pending += more
    return ancestors


def _list_function_inputs(manifest: Mapping[str, Any], unique_id: str) -> list[str]:
    """Return the IDs of the nodes that a user-defined function reads. dbt omits its sources from `depends_on`."""
    functions: Any = manifest.get("functions") or {}
    function = functions.get(unique_id, {})
    inputs: list[str] = list(function.get("depends_on", {}).get("nodes", ()))
    for source, table in function.get("sources", ()):
        found = [key for key in manifest["sources"] if key.endswith(f".{source}.{table}")]
        # Several packages can define the same source.
        own = f"source.{function.get('package_name')}.{source}.{table}"
        inputs += [own] if own in found else found
    return list(dict.fromkeys(inputs))


def list_hidden_inputs(manifest: Mapping[str, Any], unique_id: str, links: Mapping[str, str]) -> list[str]:
    """Return the IDs of the tables that a model reads, but that dbt's graph omits. See `find_source_links`."""
    hidden = list_function_sources(manifest, unique_id)
    if links and unique_id in manifest["nodes"]:
        for key in _walk_ephemeral_models(manifest, unique_id)[0]:
            hidden += list_linked_parents(manifest, links, key)
    return hidden


def list_function_sources(manifest: Mapping[str, Any], unique_id: str) -> list[str]:
    """Return the IDs of the sources that a model reads in its user-defined functions."""
    if not manifest.get("functions") or unique_id not in manifest["nodes"]:
        return []
    included, _ = _walk_ephemeral_models(manifest, unique_id)
    queue: list[str] = []
    for key in included:
        parents = manifest["nodes"][key].get("depends_on", {}).get("nodes", ())
        queue += (parent for parent in parents if parent.startswith("function."))
    for key in queue:
        queue += set(_list_function_inputs(manifest, key)).difference(queue)
    return sorted(set(queue).intersection(manifest["sources"]))


def may_retain_older_rows(manifest: Mapping[str, Any], unique_id: str) -> bool:
    """Check whether running a dbt model may leave rows from earlier runs in its table.

    Custom materializations are assumed to keep old rows.
    """
    raw: Any = manifest["nodes"].get(unique_id) or {}
    config: Any = raw.get("config", {})
    kind = config.get("materialized", "table")
    return kind not in _FULL_REBUILD_MATERIALIZATIONS and not (
        kind == "incremental" and config.get("full_refresh") is True
    )


def get_dbt_subject_column(manifest: Mapping[str, Any], unique_id: str) -> object:
    """Return the column that a dbt model's `meta.comity` declares as identifying people, or `None`.

    This is the `subject` setting. Comity refuses to run a dbt model that has this setting.
    """
    raw: Any = manifest["nodes"].get(unique_id) or {}
    meta: Any = raw.get("config", {}).get("meta") or raw.get("meta") or {}
    comity_meta: Any = meta.get("comity")
    return cast("dict[str, object]", comity_meta).get("subject") if isinstance(comity_meta, dict) else None


def _get_meta(node_or_column: _ManifestNode | _Column) -> dict[str, Any]:
    """Return the `meta` of a dbt node or column from its `config`, falling back to its top-level `meta`.

    Before version 1.10, dbt wrote only the top-level `meta`.
    """
    legacy = node_or_column.meta or {}
    meta = (node_or_column.config.meta if node_or_column.config else None) or legacy
    return {"comity": legacy["comity"], **meta} if "comity" in legacy else meta


def unquote_column(name: str) -> str:
    """Remove the SQL quotes that dbt projects often include in a column's `name`."""
    return name[1:-1] if name[1:-1] and name[0] == name[-1] in '"`' else name


def compute_default_asset_name(node: object) -> str:
    """Return the asset name that dagster-dbt's default translator assigns to a node of a manifest."""
    return escape_asset_name("/".join(_compute_asset_key(msgspec.convert(node, _ManifestNode))))


def _compute_asset_key(node: _ManifestNode) -> tuple[str, ...]:
    """Compute a dbt node's Dagster asset key in the same way as dagster-dbt's `default_asset_key_fn`."""
    key = msgspec.convert(_get_meta(node).get("dagster") or {}, _DagsterMeta).asset_key
    if key:
        return (key,) if isinstance(key, str) else key
    if node.resource_type == "source":
        return node.source_name, node.name
    if node.version:
        return (node.alias or node.name,)
    return (node.name,) if node.config.schema is None else (node.config.schema, node.name)


def _iter_parent_tables(node: _ManifestNode, nodes: Mapping[str, _ManifestNode]) -> Iterator[str]:
    pending = list(node.depends_on.nodes)
    seen = set[str]()
    while pending:
        unique_id = pending.pop(0)
        parent = nodes.get(unique_id)
        if parent is None or unique_id in seen:
            continue
        seen.add(unique_id)
        if parent.is_table:
            yield unique_id
        else:
            pending += parent.depends_on.nodes
