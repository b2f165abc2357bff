"""Finds the dbt nodes whose values Comity can't trace, because they come from code other than a model's own SQL.

These are Python models, functions, the tables that hooks write, the models whose Jinja fetches values or whose SQL
names another model's table without `ref`, and those whose custom materialization or incremental strategy changes rows.

Only the project's uncompiled code is read, so the result also covers models that the current command doesn't build. It
errs on the side of too many nodes, which only costs a comparison of values (see `steps/dbt/untraced_values.py`).
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from functools import cached_property
from typing import Any, Final

from comity.libraries.sql_tracing.columns import PLACEHOLDER_PREFIX
from comity.libraries.sql_tracing.dbt_forecast import replace_references
from comity.libraries.sql_tracing.dbt_manifest import find_dbt_ancestors
from comity.libraries.sql_tracing.dbt_own_sources import find_own_sources
from comity.steps.dbt.hook_sql import (
    HookTarget,
    find_hook_targets,
    guess_effect,
    list_words,
    may_store_outside_tables,
    may_write,
)
from comity.steps.dbt.python_writes import list_python_statements
from comity.steps.dbt.untraced_jinja import (
    JINJA,
    changes_rows,
    fetches_values,
    guess_table_names,
    list_calls,
    may_compute_reference,
)

UNTRACED_CODE: Final = "a Python model, function, hook, macro, or custom materialization"
_PARENT_ADAPTERS: Final = {"redshift": "postgres", "databricks": "spark"}
_STRATEGY_MACROS: Final = (
    "get_incremental_default_sql",
    "get_incremental_append_sql",
    "get_insert_into_sql",
    "get_merge_sql",
    "get_delete_insert_merge_sql",
    "get_insert_overwrite_merge_sql",
)
"""The built-in macros that several incremental strategies call, and that a project can override."""
_MERGE_EXPRESSIONS: Final = ("merge_update_set_expressions", "merge_clauses")
"""The settings with which a merge stores arbitrary expressions."""
_STATEMENT_END: Final = re.compile(r"\{%-?\s*end(?:set|call)\s*-?%\}")
_VARIABLE: Final = re.compile(r"\{\{-?\s*(?:env_)?var\(.*\}\}", re.DOTALL)
"""Matches a hook whose whole statement is the value of a variable."""
_STRING: Final = re.compile(r"""'[^']*'|"[^"]*\"""")
_COMPUTED: Final = f"{PLACEHOLDER_PREFIX}computed"
_STORED_VALUE: Final = re.compile(
    r"\b(?:getvariable|current_setting|read_\w+|\w+_scan)\s*\(|(?<![\w'%])[$@]\w|\b(?:from|join)\s+'",
    re.IGNORECASE,
)
"""Matches SQL that reads a variable or a file. Jinja can compute the name, so any hook may have written it."""


class UntracedModels:
    """The untraced nodes of a parsed project. All nodes are identified by their unique IDs.

    Args:
        manifest: The project in the format of `manifest.json`.
        remembered: The tables that other nodes' hooks wrote in earlier commands, with the nodes that those could read.

    Attributes:
        inputs: For each untraced node, the nodes that its untraced code can read.
        renamed: For each table, the old and new names of the columns that hooks rename.
        shared: The tables that the hooks or Python code of other nodes write, possibly after the table's own build.
        hook_targets: Those of them whose hooks are still in the project, with the nodes that they can read.
    """

    def __init__(
        self, manifest: Mapping[str, Any], remembered: Mapping[str, Iterable[str]] | None = None
    ) -> None:
        self._manifest = manifest
        self.tables: dict[str, Any] = {
            key: node for key, node in manifest["nodes"].items() if _is_table(node)
        }
        self.tables |= manifest["sources"]
        self.inputs = defaultdict[str, set[str]](set)
        self.renamed = defaultdict[str, set[tuple[str, str]]](set)
        self.shared = set[str]()
        self._by_name = defaultdict[str, set[str]](set)
        for key, table in self.tables.items():
            for name in (table["name"], table.get("identifier") or table["alias"]):
                self._by_name[name.lower()].add(key)
        self._adapter_type: str = manifest["metadata"].get("adapter_type") or ""
        self._adapters = {"default", self._adapter_type, _PARENT_ADAPTERS.get(self._adapter_type, "default")}
        """The adapters whose variants of a macro dbt can dispatch to."""
        self._macros = defaultdict[str, list[str]](list)
        """The code of the project's and its packages' macros, by name, including the variants for this adapter."""
        for key, macro in manifest["macros"].items():
            _, package, name = key.split(".", 2)
            # The built-in macros only fetch metadata and store a model's SQL.
            if package != "dbt" and package.removeprefix("dbt_") not in self._adapters:
                adapter, _, dispatched = name.partition("__")
                self._macros[dispatched if adapter in self._adapters else name].append(macro["macro_sql"])
        self._created = defaultdict[str, set[str]](set)
        """The same as `inputs` for what hooks create outside the project, such as temporary tables, by name."""
        self._stored = set[str]()
        """The nodes whose values hooks may have stored in variables or files."""
        self._hooked = set[str]()
        """The nodes that can get values from a hook, including their own."""

        functions: dict[str, Any] = manifest.get("functions") or {}
        for key, node in functions.items():
            self._add(key, self._list_readable(node, node["raw_code"]))
        for node in manifest["nodes"].values():
            if node.get("language") == "python":
                self._read_python(node)
            if _is_table(node):
                self._read_jinja(node)
                self._read_table_names(node)
            for hook in _list_hooks(node):
                self._read_hook(node, hook)
        if self._stored or any(self._created.values()):
            self._add_readers_of_created_objects()
        self.hook_targets = {key: set(self.inputs[key]) for key in self.shared & self.inputs.keys()}
        for key, readable in (remembered or {}).items():
            if key in self.tables:
                self.shared.add(key)
                self._add(key, self.tables.keys() & readable)
        self._hooked |= self.shared

    def list_inputs(self, keys: Iterable[str]) -> set[str]:
        """Return the nodes that the untraced code of some nodes can read."""
        return set[str]().union(*(self.inputs.get(key, ()) for key in keys))

    def list_upstream(self, key: str) -> set[str]:
        """Return a node and its ancestors, except a table that hooks only write, such as a shared log."""
        return find_dbt_ancestors(self._graph_of_reads, [key])

    def may_read(self, key: str, table: str) -> bool:
        """Check whether a table's rows may reach a node, through its own code, its hooks, or its ancestors."""
        return key in self._hooked or self._may_name(key, table) or table in self.list_upstream(key)

    @cached_property
    def _graph_of_reads(self) -> dict[str, Any]:
        nodes = dict(self._manifest["nodes"])
        own = find_own_sources(self._manifest)
        for key in (self.tables.keys() & nodes.keys()) - self._hooked:
            parents = set(nodes[key]["depends_on"].get("nodes", ()))
            written = parents.intersection(self.hook_targets).difference(map(own.get, parents))
            if unread := {table for table in written if not self._may_name(key, table)}:
                nodes[key] = {"depends_on": {"nodes": parents - unread}}
        return {**self._manifest, "nodes": nodes}

    def _may_name(self, key: str, table: str) -> bool:
        """Check whether the code that builds a node, apart from its hooks, may refer to a table."""
        node = self.tables[key]
        code = node["raw_code"]
        for hook in _list_hooks(node):
            code = code.replace(hook, "")
        texts = [code, *self._list_custom_macros(list_calls(code))]
        texts += self._list_materialization_code(node["config"]) + self._list_strategy_code(node["config"])
        return any(map(may_compute_reference, texts)) or table in self._find_mentioned_tables(" ".join(texts))

    def _add(self, key: str, readable: set[str]) -> None:
        if readable:
            self.inputs[key] |= readable

    def _add_hooked(self, key: str, readable: set[str]) -> None:
        self._add(key, readable)
        if readable:
            self._hooked.add(key)

    def _find_mentioned_tables(self, code: str) -> set[str]:
        return set[str]().union(*(self._by_name.get(word, ()) for word in list_words(code)))

    def _list_readable(self, node: Any, code: str) -> set[str]:
        """Return the tables that a node's code refers to in any way, and everything upstream of them."""
        own = {node["unique_id"]} & self.tables.keys()
        direct = own.union(node["depends_on"].get("nodes", ()), self._find_mentioned_tables(code))
        return find_dbt_ancestors(self._manifest, list(direct))

    def _iter_with_macros(self, node: Any, code: str) -> Iterator[str]:
        """Yield a part of a node's code, and then the macros that this part calls, directly or indirectly."""
        yield code
        words = set(list_words(code))
        queue = [key for key in node["depends_on"]["macros"] if key.rpartition(".")[2].lower() in words]
        for key in queue:
            if macro := self._manifest["macros"].get(key):
                queue.extend(set(macro["depends_on"]["macros"]).difference(queue))
                yield macro["macro_sql"]

    def _list_custom_macros(self, names: Iterable[str]) -> list[str]:
        """Return the code of some macros and of those that they call. `depends_on` omits calls under `if execute`."""
        queue = list(names)
        texts: list[str] = []
        for name in queue:
            for text in self._macros.get(name, ()):
                texts.append(text)
                queue.extend(list_calls(text).difference(queue))
        return texts

    def _read_python(self, node: Any) -> None:
        """Add a Python model, and the tables that it writes through its session, as if it were their hook."""
        readable = self._list_readable(node, node["raw_code"])
        written = {node["unique_id"]}
        for sql in list_python_statements(node["raw_code"]):
            for target in find_hook_targets(sql, self._adapter_type) if may_write(sql) else ():
                if target.effect != "removes":
                    written |= self._by_name.get(target.name, set[str]())
        self.shared |= written - {node["unique_id"]}
        for key in written:
            self._add(key, readable)

    def _read_jinja(self, node: Any) -> None:
        """Add a node if its Jinja fetches values, or if its materialization does more than store its query."""
        code = replace_references(node["raw_code"])
        texts = [code, *self._list_custom_macros(list_calls(code))]
        if any(map(fetches_values, texts)):
            self._add(node["unique_id"], self._list_readable(node, " ".join(texts)))
        texts = self._list_materialization_code(node["config"])
        if any(map(changes_rows, texts)):
            self._add(node["unique_id"], self._list_readable(node, " ".join(texts)))
        if texts := self._list_strategy_code(node["config"]):
            self._add(node["unique_id"], self._list_readable(node, " ".join(texts)))

    def _read_table_names(self, node: Any) -> None:
        """Add a node whose SQL appears to name the table of another one, on which it doesn't depend."""
        if node.get("language") != "sql":
            return
        named = set[str]()
        for *qualifiers, name in guess_table_names(_remove_jinja(node["raw_code"])):
            if qualifiers != [f"{PLACEHOLDER_PREFIX}schema"]:
                named.update(self._by_name.get(name, ()))
        named.difference_update([node["unique_id"]], node["depends_on"].get("nodes", ()))
        if tables := [key for key in named if key in self._manifest["nodes"]]:
            self._add(node["unique_id"], find_dbt_ancestors(self._manifest, tables))

    def _list_materialization_code(self, config: Any) -> list[str]:
        prefix = f"materialization_{config.get('materialized')}"
        return self._list_custom_macros({f"{prefix}_{adapter}" for adapter in self._adapters})

    def _list_strategy_code(self, config: Any) -> list[str]:
        """Return the project's own code with which an incremental model or a snapshot stores its new rows."""
        if config.get("materialized") == "snapshot":
            return self._list_custom_macros(
                [f"snapshot_{config.get('strategy')}_strategy", "snapshot_merge_sql"]
            )
        if config.get("materialized") != "incremental":
            return []
        strategy = str(config.get("incremental_strategy")).replace("+", "_")
        macros = self._list_custom_macros([f"get_incremental_{strategy}_sql", *_STRATEGY_MACROS])
        return macros + [str(config[key]) for key in _MERGE_EXPRESSIONS if config.get(key)]

    def _read_hook(self, node: Any, hook: str) -> None:
        texts = list(self._iter_with_macros(node, hook))
        dialect = self._adapter_type
        targets = [
            each for text in texts for each in _iter_targets(text, dialect) if each.effect != "removes"
        ]
        is_stored = any(_may_store_values(text, dialect) for text in texts)
        if not targets and not is_stored:
            return
        code = " ".join(texts)
        readable = self._list_readable(node, code)
        if is_stored:
            self._stored |= readable
            if hook in _list_hooks(node, kinds=("pre-hook",)) and _is_table(node):
                self._add_hooked(node["unique_id"], readable)
        for target in set(targets):
            if _COMPUTED in target.name:
                written = {node["unique_id"], *self._find_mentioned_tables(code)}
            elif target.name == "this":
                written = {node["unique_id"]}
            else:
                written = self._by_name.get(target.name, set[str]())
            if not written and target.is_certain:
                self._created[target.name] |= readable
            self.shared |= written - {node["unique_id"]}
            for key in written:
                self._add_hooked(key, readable)
                if target.renamed:
                    self.renamed[key].add(target.renamed)

    def _add_readers_of_created_objects(self) -> None:
        for node in self._manifest["nodes"].values():
            if not _is_table(node):
                continue
            code = " ".join(self._iter_with_macros(node, node["raw_code"]))
            # A hook that only writes a log table doesn't make its model a reader of that table.
            code = replace_references(code)
            if node["unique_id"] in self.inputs:
                code = " ".join([code, *_list_hooks(node)])
            if _STORED_VALUE.search(code):
                self._add_hooked(node["unique_id"], self._stored)
            for name in self._created.keys() & list_words(code):
                self._add_hooked(node["unique_id"], self._created[name])


def _is_table(node: Any) -> bool:
    return node["resource_type"] in ("model", "seed", "snapshot")


def _list_hooks(node: Any, kinds: Iterable[str] = ("pre-hook", "post-hook")) -> list[str]:
    """Return the code that dbt runs before and after a node's query, or that of a project's hook."""
    if node["resource_type"] == "operation":
        return [node["raw_code"]]
    if not _is_table(node):
        return []
    config = node["config"]
    hooks = [hook["sql"] for kind in kinds for hook in config.get(kind, ())]
    return [*hooks, header] if (header := config.get("sql_header")) else hooks


def _iter_targets(code: str, dialect: str) -> Iterator[HookTarget]:
    """Yield what a hook or macro writes. If Jinja computes a name, the target's name contains `_COMPUTED`."""
    sql = replace_references(code)
    # Jinja can build a statement from strings, and pass it to `run_query`.
    strings = _STRING.findall(" ".join(JINJA.findall(sql)))
    if effect := guess_effect(list_words(" ".join(strings))):
        yield HookTarget("", _COMPUTED, effect)
    if _VARIABLE.fullmatch(sql.strip()):
        yield HookTarget("", _COMPUTED, "adds")
    yield from find_hook_targets(_remove_jinja(sql), dialect)


def _may_store_values(code: str, dialect: str) -> bool:
    sql = replace_references(code)
    built = [f" {_COMPUTED} ".join(text[1:-1] for text in _STRING.findall(tag)) for tag in JINJA.findall(sql)]
    return any(may_store_outside_tables(text, dialect) for text in (_remove_jinja(sql), *built))


def _remove_jinja(code: str) -> str:
    sql = _STATEMENT_END.sub(";", code)
    return JINJA.sub(lambda jinja: _COMPUTED if jinja[0].startswith("{{") else " ", sql)
