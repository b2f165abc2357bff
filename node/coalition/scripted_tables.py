"""Finds the assets that a folder's scripts write with `comity.step`, without running them, for `comity init`."""

from __future__ import annotations

import ast
import os
import re
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from functools import cache, partial
from itertools import islice
from pathlib import Path
from typing import Final

from comity.node.client.export_detection import ProjectAsset
from comity.protocol.serialization.identifiers import AssetId, matches_type
from comity.protocol.serialization.name_escaping import escape_asset_name

FOLDERS_MAX: Final = 500
"""The maximum number of folders to search, shallowest first, in case the command is run in the root of a disk."""
FILE_BYTES_MAX: Final = 1_048_576
"""The maximum size of a script to parse. A larger file is assumed not to be handwritten."""
_NAME_CHARS_MAX: Final = 64
_UPLOAD_CALL: Final = re.compile(r"upload(_(file|fileobj|part|blob|from_\w+))?|put(_(object|file))?")
"""Matches the calls that a step's own scan reports as uploads (see `steps/evidence/write_call_patterns.py`)."""
_SKIPPED_FOLDERS: Final = frozenset({"node_modules", "site-packages", "tests", "venv"})


def find_script_outputs(folder: Path) -> list[ProjectAsset]:
    """Find the outputs that a folder's scripts declare as string literals in `with comity.step(...)`.

    Each output includes the string literals that appear in its `with` block.
    """
    paths = list(_iter_python_files(folder))
    get_definitions = cache(partial(_index_definitions, paths))
    tables = {table.asset: table for path in paths for table in _parse_step_outputs(path, get_definitions)}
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
        for node in _parse_file(path, (b"def ", b"import ")):
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
                definitions[node.name] |= _collect_names(node)
            elif isinstance(node, ast.alias) and node.asname:
                definitions[node.asname].add(node.name)
    return definitions


def _collect_names(tree: ast.AST) -> set[str]:
    nodes = list(ast.walk(tree))
    attributes = {node.attr for node in nodes if isinstance(node, ast.Attribute)}
    return attributes | {node.id for node in nodes if isinstance(node, ast.Name)}


def _find_uploads(block: ast.With, definitions: Mapping[str, set[str]]) -> list[str]:
    """Return the upload calls that a block may reach. Nothing is imported, so helpers are matched by name alone."""
    names = _collect_names(block)
    queue = list(names)
    for name in queue:
        found = definitions.get(name, set()) - names
        names |= found
        queue += found
    return sorted(filter(_UPLOAD_CALL.fullmatch, names))


def _parse_step_outputs(
    path: Path, get_definitions: Callable[[], Mapping[str, set[str]]]
) -> Iterator[ProjectAsset]:
    nodes = _parse_file(path, (b"comity",))
    assignments = (node for node in nodes if isinstance(node, ast.Assign))
    values = {
        name.id: node.value for node in assignments for name in node.targets if isinstance(name, ast.Name)
    }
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
                    for asset in assets_by_keyword.get("outputs", ()):
                        yield ProjectAsset(
                            asset,
                            mentioned=mentioned,
                            parents=assets_by_keyword.get("inputs", ()),
                            direct_writes=_find_uploads(block, get_definitions()),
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
