"""Finds the assets that a folder's scripts write with `comity.step`, without running them, for `comity init`."""

from __future__ import annotations

import ast
import os
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from functools import cache, partial
from itertools import islice
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from comity.libraries.export_detection import ProjectAsset
from comity.node.client.write_call_patterns import (
    UPLOAD_PREFIXES,
    WRITTEN_OUTPUTS,
    identify_write_call,
    is_file_export_sql,
    omit_save_functions,
)
from comity.protocol.serialization.identifiers import AssetId, matches_type
from comity.protocol.serialization.name_escaping import escape_asset_name

FOLDERS_MAX: Final = 500
"""The maximum number of folders to search, shallowest first, in case the command is run in the root of a disk."""
FILE_BYTES_MAX: Final = 1_048_576
"""The maximum size of a script to parse. A larger file is assumed not to be handwritten."""
_NAME_CHARS_MAX: Final = 64
_WRITE_MARK: Final = "write:"
"""The prefix that distinguishes a call that writes data from the other names that a piece of code uses."""
_SKIPPED_FOLDERS: Final = frozenset({"node_modules", "site-packages", "tests", "venv"})


def find_script_outputs(
    folder: Path, is_unclassified: Callable[[str], bool] = lambda _: True
) -> list[ProjectAsset]:
    """Find the outputs that a folder's scripts declare as string literals in `with comity.step(...)`.

    Each output includes the string literals that appear in its `with` block, and the writes for which it needs an
    entry of its own. `is_unclassified` checks whether an input may have personal columns but no such entry.
    """
    paths = list(_iter_python_files(folder))
    get_definitions = cache(partial(_index_definitions, paths))
    tables: dict[str, ProjectAsset] = {}
    sent = defaultdict[str, list[str]](list)
    for block in (block for path in paths for block in _parse_steps(path, get_definitions)):
        calls = block.direct_writes
        unclassified = list(filter(is_unclassified, block.parents)) if calls else []
        if block.asset:
            calls = [call for call in calls if unclassified or call.startswith(UPLOAD_PREFIXES)]
            tables[block.asset] = replace(block, direct_writes=calls)
        else:
            # In a block without outputs, only an input's entry can decide whether its data may be sent.
            for name in unclassified:
                sent[name] += calls
    for name in sent.keys() & tables.keys():
        tables[name] = replace(tables[name], direct_writes=[*tables[name].direct_writes, *sent[name]])
    return [
        tables[name]
        for name in sorted(tables)
        if matches_type(f"a.example/{escape_asset_name(name)}", AssetId)
    ]


def _iter_python_files(folder: Path) -> Iterator[Path]:
    folders = [folder]
    for directory in islice(folders, FOLDERS_MAX):
        for _, subfolders, files in islice(os.walk(directory), 1):
            if "pyvenv.cfg" not in files:
                folders += (
                    directory / name
                    for name in sorted(subfolders)
                    if name[0] != "." and name not in _SKIPPED_FOLDERS
                )
                yield from (directory / name for name in sorted(files) if name.endswith(".py"))


def _parse_file(path: Path, keywords: tuple[bytes, ...]) -> list[ast.AST]:
    """Return all AST nodes of a file, or an empty list if it can't be parsed or contains none of the keywords."""
    try:
        source = path.read_bytes() if path.is_file() and path.stat().st_size <= FILE_BYTES_MAX else b""
        return list(ast.walk(ast.parse(source))) if any(word in source for word in keywords) else []
    except (OSError, SyntaxError, ValueError, RecursionError):
        return []


def _index_definitions(paths: list[Path]) -> dict[str, set[str]]:
    """Return the names that each of a project's functions, classes, and import aliases refers to."""
    definitions = defaultdict[str, set[str]](set)
    for path in paths:
        nodes = _parse_file(path, (b"def ", b"import "))
        values = _index_variables(nodes)
        for node in nodes:
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
                definitions[node.name] |= _collect_names(list(ast.walk(node)), values)
            elif isinstance(node, ast.alias) and node.asname:
                definitions[node.asname].add(node.name)
    return definitions


def _index_variables(nodes: list[ast.AST]) -> dict[str, ast.expr]:
    assignments = (node for node in nodes if isinstance(node, ast.Assign))
    return {
        name.id: node.value for node in assignments for name in node.targets if isinstance(name, ast.Name)
    }


def _collect_names(nodes: list[ast.AST], values: Mapping[str, ast.expr]) -> set[str]:
    """Return the names that some code uses, and its writes, each with the prefix `_WRITE_MARK`."""

    def describe_origin(value: ast.expr) -> str:
        origin = values.get(value.id, value) if isinstance(value, ast.Name) else value
        return f"{ast.unparse(value)} {ast.unparse(origin)}"

    names = set[str]()
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    for node in nodes:
        if isinstance(node, ast.Attribute):
            names.add(node.attr)
        elif isinstance(node, ast.Name):
            names.add(node.id)
        elif isinstance(node, ast.Call):
            name = getattr(node.func, "attr", getattr(node.func, "id", ""))
            if call := identify_write_call(node, name, describe_origin):
                names.add(_WRITE_MARK + call)
        elif node not in docstrings and is_file_export_sql(_get_string_literal(node)):
            names.add(f"{_WRITE_MARK}COPY")
    return names


def _find_writes(
    block: ast.With, values: Mapping[str, ast.expr], definitions: Mapping[str, set[str]]
) -> list[str]:
    """Return a block's uploads, and its other writes except those that produce an output for Comity."""
    nodes = list(ast.walk(block))
    writes = _trace_writes(_collect_names(nodes, values), definitions)
    uploads = {call for call in writes if call.startswith(UPLOAD_PREFIXES)}
    names = _collect_names(omit_save_functions(nodes), values)
    others = _trace_writes(names, definitions) - uploads
    if len(others) <= len(names.intersection(WRITTEN_OUTPUTS)):
        return sorted(uploads)
    return sorted(uploads | others)


def _trace_writes(used: set[str], definitions: Mapping[str, set[str]]) -> set[str]:
    """Return the writes that code may reach. Nothing is imported, so helpers are matched by name alone."""
    names = set(used)
    queue = list(names)
    for name in queue:
        found = definitions.get(name, set()) - names
        names |= found
        queue += found
    return {name.removeprefix(_WRITE_MARK) for name in names if name.startswith(_WRITE_MARK)}


def _parse_steps(path: Path, get_definitions: Callable[[], Mapping[str, set[str]]]) -> Iterator[ProjectAsset]:
    """Yield each output of a file's steps. A step without outputs yields one asset with an empty name."""
    nodes = _parse_file(path, (b"comity",))
    values = _index_variables(nodes)
    for block in (node for node in nodes if isinstance(node, ast.With)):
        texts = {
            text
            for statement in block.body
            for node in ast.walk(statement)
            if (text := _get_string_literal(node))
        }
        mentioned = tuple(sorted(text for text in texts if len(text) <= _NAME_CHARS_MAX and " " not in text))
        for item in block.items:
            match item.context_expr:
                case ast.Call(func=ast.Attribute(attr="step") | ast.Name(id="step"), keywords=keywords):
                    assets_by_keyword = {
                        keyword.arg: _extract_asset_names(keyword.value, values) for keyword in keywords
                    }
                    for asset in assets_by_keyword.get("outputs", ("",)):
                        yield ProjectAsset(
                            asset,
                            mentioned=mentioned,
                            parents=assets_by_keyword.get("inputs", ()),
                            direct_writes=_find_writes(block, values, get_definitions()),
                        )
                case _:
                    pass


def _extract_asset_names(expression: ast.expr, values: Mapping[str, ast.expr]) -> tuple[str, ...]:
    """Extract the asset names from the AST of a list of strings and calls such as `Asset("patients")`.

    The list and its elements may also be variables, which are looked up in `values`.
    """

    def resolve_variable(node: ast.expr) -> ast.expr:
        return values.get(node.id, node) if isinstance(node, ast.Name) else node

    expression = resolve_variable(expression)
    entries = map(resolve_variable, expression.elts if isinstance(expression, ast.List | ast.Tuple) else [])
    name_nodes = (entry.args[0] if isinstance(entry, ast.Call) and entry.args else entry for entry in entries)
    return tuple(filter(None, map(_get_string_literal, name_nodes)))


def _get_string_literal(node: ast.AST) -> str:
    return node.value if isinstance(node, ast.Constant) and isinstance(node.value, str) else ""
