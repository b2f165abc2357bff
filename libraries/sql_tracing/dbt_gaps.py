"""Turns a dbt model's SQL, with gaps where its macros were, into a query that sqlglot can parse."""

from __future__ import annotations

import re
from importlib import import_module
from typing import Any, Final

from comity.libraries.sql_tracing.columns import MACRO_PLACEHOLDER, UNNAMED_PREFIX
from comity.libraries.sql_tracing.dbt_templates import GAP_END, GAP_START

_GAP: Final = f"{GAP_START}[^{GAP_END}]*{GAP_END}"
_STRING: Final = r"'[^']*'"
_COMMENT: Final = re.compile(rf"""({_STRING}|"[^"]*")|--[^\n]*|/\*.*?\*/""", re.DOTALL)
_TOKEN: Final = re.compile(rf"""\s*(?:{_STRING}|(?:[\w.]|"[^"]*"|{_GAP})+|\S)""")
"""A string, a qualified name, or any other character, with the whitespace before it."""
_BEFORE_VALUE: Final = re.compile(
    r"select|distinct|case|when|then|else|and|or|not|on|where|having|qualify|by|in|like|ilike|between|interval|limit"
    r"|zone|[^\w)\]'\"]"
)
_AFTER_VALUE: Final = re.compile(
    r"\s*(?:(?:as|from|and|or|not|is|in|i?like|between|over|at|asc|desc|order|having|rows|union)\b|[^\w\s]|$)"
    r"| +\w+\s*(?:,|from\b)",
    re.IGNORECASE,
)
"""What can follow a value in a list. An alias without `as` must be on the same line."""
_CLAUSE: Final = re.compile(r"\s*(?:select|with|order|partition)\b", re.IGNORECASE)
_AFTER_TABLES: Final = ("where", "and", "group", "having", "qualify", "order", "limit")
_UNKNOWN_QUERY: Final = f" select * from {UNNAMED_PREFIX}"  # noqa: S608  # only parsed, never run


def _split_tokens(sql: str) -> list[str]:
    return _TOKEN.findall(_COMMENT.sub(lambda match: match[1] or " ", sql))


def fill_gaps(sql: str) -> tuple[str, bool]:
    """Replace each gap with a placeholder that suits its position, or drop it if none does.

    Return the SQL, and whether a gap was dropped or stands for a whole query.
    """
    tokens = _split_tokens(sql)
    words = [token.strip().lower() for token in tokens]
    before = ["", ""]
    for index, word in enumerate(words):
        if GAP_START in word and not word.startswith("'"):
            text = _choose_placeholder(word, before[-2:], "".join(tokens[index + 1 : index + 3]), index)
            tokens[index] = text and f" {text}"
        if tokens[index]:
            before.append(word)
    return "".join(tokens), "" in tokens or f" {_UNKNOWN_QUERY}" in tokens


def _choose_placeholder(word: str, before: list[str], after: str, index: int) -> str:
    """Return the SQL that replaces a word with a gap, given the two tokens on each side of it."""
    is_whole = re.fullmatch(f"(?:{_GAP})+", word)
    if not is_whole or before[1] in ("as", ":", "from", "join"):
        return f"{UNNAMED_PREFIX}{index}x"
    if before[1] in ("", "(", "union", "all") and _CLAUSE.match(after):
        return ""
    if before[1] in ("", "union", "all") or before == ["as", "("]:
        return _UNKNOWN_QUERY
    if not _BEFORE_VALUE.fullmatch(before[1]) or (before[1] == "*" and before[0] in ("select", ",")):
        return ""
    if before[1] in ("select", ",") and not _AFTER_VALUE.match(after):
        # The macro ends with a comma.
        return f"{MACRO_PLACEHOLDER}(),"
    return format_macro_call(word)


def format_macro_call(arguments: str) -> str:
    """Return the placeholder call for a macro, with every identifier in `arguments` as an argument."""
    names: list[str] = re.findall(r"(?:\w+\.)?\w+", arguments)
    quoted = ('"' + name.replace(".", '"."') + '"' for name in names)
    return f"{MACRO_PLACEHOLDER}({', '.join(quoted)})"


def _can_parse(sql: str, dialect: str) -> bool:
    sqlglot: Any = import_module("sqlglot")
    try:
        tree = sqlglot.parse_one(sql, read=dialect if sqlglot.Dialect.get(dialect) else "")
    except sqlglot.errors.SqlglotError:
        return False
    return isinstance(tree, sqlglot.exp.Query)


def _group_tokens(sql: str) -> list[str]:
    """Split SQL into tokens, with each outermost pair of parentheses and its contents as one token."""
    groups: list[str] = []
    depth = 0
    for token in _split_tokens(sql):
        if depth > 0:
            groups[-1] += token
        else:
            groups.append(token)
        depth += {"(": 1, ")": -1}.get(token.strip(), 0)
    return groups


def replace_unparsable_queries(sql: str, dialect: str) -> str:
    """Replace each CTE, subquery, or final SELECT that can't be parsed with `select *` from its tables.

    If only the clauses after its tables are at fault, they are dropped instead.
    """
    groups = _group_tokens(sql)
    for index, group in enumerate(groups):
        inner = group.strip()[1:-1]
        if re.match(r"\s*\(\s*(select|with)\b", group, re.IGNORECASE) and not _can_parse(inner, dialect):
            groups[index] = f" ({replace_unparsable_queries(inner, dialect)})"
    if _can_parse("".join(groups), dialect):
        return "".join(groups)
    words = [group.strip().lower() for group in groups]
    start = words.index("select") if "select" in words else len(words)
    end = next((index for index in range(start, len(words)) if words[index] in _AFTER_TABLES), 0)
    if "from" in words[start:end] and _can_parse("".join(groups[:end]), dialect):
        return "".join(groups[:end])
    tables = [words[index + 1] for index in range(start, len(words) - 1) if words[index] in ("from", "join")]
    aliased = [f"{table} as {UNNAMED_PREFIX}{index}x" for index, table in enumerate(dict.fromkeys(tables))]
    star = f" select * from {', '.join(aliased) or UNNAMED_PREFIX}"  # noqa: S608  # only parsed, never run
    with_ctes = "".join(groups[:start]) + star
    return with_ctes if _can_parse(with_ctes, dialect) else _UNKNOWN_QUERY
