"""Finds the dbt models that write files, which a permit doesn't restrict."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import partial
from typing import Any, Final

from comity.steps.evidence.direct_writes import DirectWrite, find_writes_in_source
from comity.steps.lifecycle.exports import OutputCode

_WRITES_FILE: Final = re.compile(
    r"""\b(copy(?=\s[^;]*\bto\s*(?:['"{]|program\b)|\s+into\s+[@'])"""
    r"""|unload(?=\s*\()|export(?=\s+data(?:base\s+['{]|\s+(?:options|with)\b)))""",
    re.IGNORECASE,
)
"""Matches SQL that writes a file in DuckDB, PostgreSQL, Snowflake, Redshift, or BigQuery. The target may be a Jinja
expression.
"""
_COPIES_MODEL: Final = re.compile(
    r"copy\s*(\(\s*select\s+\*\s+from\s*)?\{\{\s*this\s*\}\}\s*\)?\s*to\b", re.IGNORECASE
)
_COMMENTS: Final = re.compile(r"(?<!\S)--[^\n]*|/\*.*?\*/|\{#.*?#\}", re.DOTALL)


def find_dbt_writes(manifest: Any, model: Any, *, is_restricted: bool = False) -> list[DirectWrite]:
    """Find the ways in which a dbt model writes files: through its materialization, hooks, macros, or Python code.

    Pass `is_restricted=True` if Comity has applied the permit to the model's table. A plain copy of that table to a
    file then contains no withheld data, so it is ignored.
    """
    config = model.get("config", {})
    path = model.get("original_file_path") or ""
    texts = [hook.get("sql", "") for hook in config.get("post-hook") or ()]
    texts += _read_macros(manifest, model)
    if is_restricted:
        texts = [_COPIES_MODEL.sub(" ", text) for text in texts]
    texts += (hook.get("sql", "") for hook in config.get("pre-hook") or ())
    calls = {call.upper() for text in texts for call in _WRITES_FILE.findall(_COMMENTS.sub(" ", text))}
    if config.get("materialized") == "external" and not is_restricted:
        calls.add("external")
    writes = [DirectWrite(call, path, 0) for call in sorted(calls)]
    if not is_restricted:
        writes += find_project_hook_writes(manifest, model)
    if model.get("language") == "python":
        writes += find_writes_in_source(model.get("raw_code") or "", path)
    return writes


def find_writing_hooks(manifest: Any) -> dict[str, Any]:
    """Return the `on-run-start` and `on-run-end` hooks that may write a file, keyed by unique ID."""
    nodes = manifest.get("nodes", {})
    hooks: dict[str, Any] = {}
    for key in (key for key in nodes if key.startswith("operation.")):
        texts = [nodes[key].get("raw_code") or "", *_read_macros(manifest, nodes[key])]
        if any(_WRITES_FILE.search(_COMMENTS.sub(" ", text)) for text in texts):
            hooks[key] = nodes[key]
    return hooks


def find_project_hook_writes(manifest: Any, model: Any) -> Iterator[DirectWrite]:
    """Yield the file writes in `on-run-start` and `on-run-end` hooks that mention a model."""
    nodes = manifest.get("nodes", {})
    names = {name.lower() for name in (model.get("name"), model.get("alias")) if name}
    for hook in (nodes[key] for key in nodes if key.startswith("operation.")):
        sql = _COMMENTS.sub(" ", hook.get("raw_code") or "")
        # A hook can pass the model's name to a macro that writes the file.
        macros = [(_COMMENTS.sub(" ", text), sql) for text in _read_macros(manifest, hook)]
        for text, arguments in [*macros, *((statement, "") for statement in sql.split(";"))]:
            calls = {call.upper() for call in _WRITES_FILE.findall(text)}
            if calls and not names.isdisjoint(re.findall(r"\w+", f"{text} {arguments}".lower())):
                yield from (
                    DirectWrite(call, hook.get("original_file_path") or "", 0) for call in sorted(calls)
                )


def _read_macros(manifest: Any, model: Any) -> Iterator[str]:
    """Yield the code of the macros that a model or its hooks call, directly or indirectly."""
    queue: list[str] = list(model.get("depends_on", {}).get("macros", ()))
    for name in queue:
        macro = manifest.get("macros", {}).get(name, {})
        queue.extend(set(macro.get("depends_on", {}).get("macros", ())).difference(queue))
        yield macro.get("macro_sql", "")


def describe_model_code(name: str, manifest: Any, model: Any, *, is_unread: bool) -> OutputCode:
    """Describe a dbt model for `StepExports.check_direct_writes`."""
    scan_export = partial(find_dbt_writes, manifest, model, is_restricted=True)

    def scan_other() -> list[DirectWrite]:
        # Downstream models read an external model's file, but not a file that a hook writes.
        return [write for write in find_dbt_writes(manifest, model) if is_unread or write.call != "external"]

    def list_columns() -> tuple[list[str], bool]:
        # Upstream models may be built in the same step, so the node may have no record of their columns yet.
        writes_own_table = not scan_export()
        columns = _list_model_columns(manifest, model, with_parents=not writes_own_table)
        return sorted(columns - {"*"}), writes_own_table and "*" not in columns

    def has_hook_write() -> bool:
        # A project's hook would copy the model's existing table.
        return any(find_project_hook_writes(manifest, model))

    return OutputCode(name, scan_export, scan_other, list_columns, has_hook_write)


def _list_model_columns(manifest: Any, model: Any, *, with_parents: bool) -> set[str]:
    """Return a model's columns. If it selects `*`, the result includes `*` and the columns of its parents."""
    from comity.steps.dbt.discovery import list_selected_columns

    tables = {**manifest.get("sources", {}), **manifest.get("nodes", {})}
    columns = set[str]()
    queue = [model]
    seen = set[str]()
    for table in queue:
        documented = list(table.get("columns", ()))
        selected = list_selected_columns(manifest, table, {}, documented) or ["*", *documented]
        columns.update(selected)
        if "*" in selected or (with_parents and table is model):
            parents = set(table.get("depends_on", {}).get("nodes", ())) - seen
            seen |= parents
            queue += (tables[parent] for parent in parents if parent in tables)
    return columns
