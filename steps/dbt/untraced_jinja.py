"""Recognizes the Jinja that fetches values for a model's SQL, and the materializations that change a model's rows.

Templates can't be parsed as SQL, so these are searches that err on the side of finding too much.
"""

from __future__ import annotations

import re
from functools import cache
from typing import Final

from comity.steps.dbt.hook_sql import guess_effect, list_words

JINJA: Final = re.compile(r"\{\{.*?\}\}|\{%.*?%\}", re.DOTALL)
_JINJA_COMMENT: Final = re.compile(r"\{#.*?#\}", re.DOTALL)
SQL_COMMENT: Final = re.compile(r"--[^\n]*|/\*.*?\*/", re.DOTALL)
_STRING: Final = re.compile(r"""'[^']*'|"[^"]*\"""")
_CALL: Final = re.compile(r"""(?:dispatch\(\s*['"](?=\w+['"])|\b(?=\w+\s*\())(\w+)""")
_FETCH: Final = re.compile(r"\b(?:run_query|load_result|adapter\.execute)\s*\(")
_COMPUTED_REFERENCE: Final = re.compile(
    r"""\bref\b(?!\s*\(\s*(?:'\w+'|"\w+")\s*\))|\b(?:var|graph|context|render)\b"""
)
"""Matches a `ref` to anything but one literal name, and whatever can contain or run such a call."""
_VALUE_VARIABLE: Final = re.compile(
    r"""((?:[-+*/<>=]|\b(?:between|and|limit|interval|date|timestamp))\s*)['"]?\{\{\s*var\([^()]*\)\s*\}\}""",
    re.IGNORECASE,
)
"""Matches a variable in a place where SQL expects a value, and not a table."""
_CATALOG: Final = re.compile(r"\b(?:information_schema|pg_catalog|describe|show\s+columns)\b", re.IGNORECASE)
_METADATA_MACROS: Final = {"get_intervals_between", "get_relations_by_pattern", "get_relations_by_prefix"}
"""The macros of dbt_utils that fetch only a number of days or the names of tables."""
_MODEL_QUERY: Final = re.compile(r"\b(?:sql|compiled_code)\b")
_STORING_WORDS: Final = frozenset(
    list_words("create or replace temp temporary table view if not exists as insert into select from sql")
    + list_words("materialized transient unlogged overwrite by name with alter rename to swap merge")
)
_NAMED_TABLE: Final = re.compile(r"""\b(?:from|join)\s+((?:[\w"`]+\.)*)["`]?(\w+)""")
"""Matches the qualifiers and the name of a table that a query reads."""
_CTE: Final = re.compile(r"""\b(\w+)["`]?\s*(?:\([^()]*\)\s*)?\bas\s*(?:materialized\s*)?\(""")


def _join_tags(code: str) -> str:
    return " ".join(JINJA.findall(_JINJA_COMMENT.sub(" ", code)))


@cache
def list_calls(code: str) -> frozenset[str]:
    """Return the names of the macros that a template calls or dispatches to, except those that fetch only metadata."""
    return frozenset(_CALL.findall(_join_tags(code))) - _METADATA_MACROS


@cache
def fetches_values(code: str) -> bool:
    """Check whether a template reads the result of a query, unless its only query reads the database's catalog."""
    fetches = len(_FETCH.findall(_join_tags(code)))
    if fetches != 1:
        return fetches > 1
    return not _CATALOG.search(SQL_COMMENT.sub(" ", _JINJA_COMMENT.sub(" ", code)))


@cache
def may_compute_reference(code: str) -> bool:
    """Check whether a template may refer to a table whose name it doesn't contain."""
    return bool(_COMPUTED_REFERENCE.search(_join_tags(_VALUE_VARIABLE.sub(r"\1", code))))


@cache
def changes_rows(code: str) -> bool:
    """Check whether a materialization's statement writes rows, or wraps the model's query, with SQL of its own."""
    code = _JINJA_COMMENT.sub(" ", code)
    statements = SQL_COMMENT.sub(" ", JINJA.sub(_replace_tag, code)).split(";")
    # Jinja can also build a statement from strings.
    statements += (" ".join(_STRING.findall(tag) + _MODEL_QUERY.findall(tag)) for tag in JINJA.findall(code))
    for words in map(list_words, statements):
        is_write = guess_effect(words) in ("adds", "changes") or {"select", "sql"}.issubset(words)
        # An insert by position moves values to another column if the model's select list is reordered.
        is_positional = "insert" in words and "name" not in words
        if is_write and (is_positional or not _STORING_WORDS.issuperset(words)):
            return True
    return False


def _replace_tag(tag: re.Match[str]) -> str:
    if re.search(r"^\{%-?\s*end(?:set|call)\b", tag[0]):
        return ";"
    return " sql " if _MODEL_QUERY.search(tag[0]) else " "


def guess_table_names(sql: str) -> set[tuple[str, ...]]:
    """Return the lowercase names that follow `from` or `join` in SQL that can't be parsed, except those of CTEs."""
    sql = SQL_COMMENT.sub(" ", sql).lower()
    ctes = set(_CTE.findall(sql))
    tables = _NAMED_TABLE.findall(sql)
    return {
        (*re.findall(r"\w+", qualifiers), name)
        for qualifiers, name in tables
        if qualifiers or name not in ctes
    }
