"""Finds the statements with which a dbt Python model may write tables, because its session bypasses dbt's adapter."""

from __future__ import annotations

import ast
import re
from typing import Final

_WRITING_METHODS: Final = re.compile(
    r"insert_?into|save_?as_?table|writeto|write_pandas|to_sql|to_table|to_view"
)
_COMPUTED_TARGET: Final = re.compile(
    r"\b(?:into|update|merge|copy|table)\s+(?:\S+\.)?\W?(?:\{|%s|$)", re.IGNORECASE
)
_COMPUTED_SCHEMA: Final = re.compile(r"(?:\{\w*\}|%s)\.")
_TABLE_NAME: Final = re.compile(r'[\w."]+')


def list_python_statements(code: str) -> list[str]:
    """Return a model's strings, with an `insert` for each name that it may pass to a method or add to a statement."""
    strings: list[str] = []
    ignored = set[ast.AST]()
    has_computed_target = False
    for node in ast.walk(ast.parse(code)):
        match node:
            case ast.Expr(ast.Constant() as docstring):
                ignored.add(docstring)
            case ast.Call(ast.Attribute(ast.Name("dbt"))):
                ignored.update(ast.walk(node))
            case ast.Attribute(attr=method) if _WRITING_METHODS.fullmatch(method.lower()):
                has_computed_target = True
            case ast.JoinedStr(parts):
                ignored.update(parts)
                strings.append(
                    "".join(str(part.value) if isinstance(part, ast.Constant) else "{}" for part in parts)
                )
            case ast.Constant(str() as text) if node not in ignored:
                strings.append(text)
            case _:
                pass
    strings = [_COMPUTED_SCHEMA.sub("", text) for text in strings]
    if has_computed_target or any(map(_COMPUTED_TARGET.search, strings)):
        strings += [f"insert into {name} select 1" for name in filter(_TABLE_NAME.fullmatch, strings)]
    return strings
