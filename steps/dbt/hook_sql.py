"""Parses the SQL of dbt hooks with sqlglot, to find the tables and functions that they write."""

from __future__ import annotations

import logging
import re
from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache
from importlib import import_module
from typing import Any, Final, Literal, TypeAlias

CACHED_HOOKS_MAX: Final = 256
"""The number of parsed hooks to cache. A project often applies the same hook to all of its models."""
_ADDING_WORDS: Final = frozenset({"insert", "merge", "copy", "upsert", "into", "swap", "exchange"})
_CHANGING_WORDS: Final = frozenset({"update", "rename", "using", "call"})
_REMOVING_WORDS: Final = frozenset({"delete", "truncate"})
_WRITING_WORDS: Final = _ADDING_WORDS | _CHANGING_WORDS | _REMOVING_WORDS | {"create", "alter"}
_CREATED_KINDS: Final = frozenset({"table", "view", "function", "macro", "procedure"})
_METADATA_COMMANDS: Final = frozenset({"grant", "revoke", "comment", "analyze", "vacuum", "cluster", "set"})
_NON_STORING_COMMANDS: Final = (_METADATA_COMMANDS - {"set"}) | _REMOVING_WORDS | {"alter", "drop"}
_READ: Final = re.compile(r"\b(?:select|from|copy)\b|^\s*set\b.*\(", re.IGNORECASE | re.DOTALL)

Effect: TypeAlias = Literal["adds", "changes", "removes"]


@dataclass(frozen=True, slots=True)
class HookTarget:
    """A table, view, or function that a statement writes. Names are lowercase, and `schema` may be empty.

    Attributes:
        effect: Whether the statement can add rows, only changes existing rows or columns, or only removes data.
        is_certain: False if `name` is merely a word in a statement that can't be parsed.
        renamed: The old and the new name of a column that the statement renames.
    """

    schema: str
    name: str
    effect: Effect
    is_certain: bool = True
    renamed: tuple[str, str] | None = None

    def may_be(self, node: Any) -> bool:
        """Check whether this could be the table of a dbt model or source. DuckDB accepts a database for a schema."""
        qualifiers = ("", node.schema.lower(), (node.database or "").lower())
        return self.name == node.identifier.lower() and self.schema in qualifiers


def list_words(text: str) -> list[str]:
    return re.findall(r"\w+", text.lower())


def may_write(sql: str) -> bool:
    """Check whether `find_hook_targets` could find anything, which is much faster than parsing the statements."""
    return not _WRITING_WORDS.isdisjoint(list_words(sql))


def guess_effect(words: list[str]) -> Effect | None:
    """Return the strongest effect that code with these words may have, if it can't be parsed."""
    found = set(words)
    if found & _ADDING_WORDS or ("create" in found and found & _CREATED_KINDS and "index" not in found):
        return "adds"
    if found & _CHANGING_WORDS or ({"alter", "add"} <= found and found & {"column", "default"}):
        return "changes"
    return "removes" if found & _REMOVING_WORDS else None


@lru_cache(maxsize=CACHED_HOOKS_MAX)
def find_hook_targets(sql: str, adapter_type: str) -> tuple[HookTarget, ...]:
    """Return what SQL statements write. A statement that can't be parsed may write any table that it mentions."""
    dialect, statements = _tokenize(sql, adapter_type)
    if statements is None:
        return tuple(_guess_targets(list_words(sql)))
    targets: list[HookTarget] = []
    for statement in statements:
        words = list_words(_join_tokens(statement))
        if not words or words[0] in _METADATA_COMMANDS:
            continue
        tree = _parse_statement(dialect, statement, sql)
        targets += _guess_targets(words) if tree is None else _iter_targets(tree)
    return tuple(targets)


@lru_cache(maxsize=CACHED_HOOKS_MAX)
def may_store_outside_tables(sql: str, adapter_type: str) -> bool:
    """Check whether a statement may read a table, and store the result in a variable, a file, or an unknown place."""
    dialect, statements = _tokenize(sql, adapter_type)
    if statements is None:
        return bool(_READ.search(sql))
    for statement in statements:
        text = _join_tokens(statement)
        if not _READ.search(text) or list_words(text)[0] in _NON_STORING_COMMANDS:
            continue
        if (tree := _parse_statement(dialect, statement, sql)) is None:
            return True
        # A query stores nothing, unless it calls a function that sqlglot doesn't know, such as `set_config`.
        is_plain_query = tree.key in ("select", "union") and all(
            node.key != "anonymous" for node in tree.walk()
        )
        if not is_plain_query and not any(_iter_targets(tree)):
            return True
    return False


def split_statements(sql: str, adapter_type: str) -> list[str]:
    """Return each statement's tokens in lowercase, separated by spaces, and without comments or quotes."""
    return [_join_tokens(statement).lower() for statement in _tokenize(sql, adapter_type)[1] or ()]


def _join_tokens(tokens: list[Any]) -> str:
    return " ".join(token.text for token in tokens)


def _tokenize(sql: str, adapter_type: str) -> tuple[Any, list[list[Any]] | None]:
    """Return the dialect and the tokens of each statement, which are `None` if sqlglot can't read the text."""
    sqlglot: Any = import_module("sqlglot")
    dialect = sqlglot.Dialect.get_or_raise(adapter_type if sqlglot.Dialect.get(adapter_type) else "")
    try:
        tokens = dialect.tokenize(sql)
    except sqlglot.errors.SqlglotError:
        return dialect, None
    statements: list[list[Any]] = [[]]
    for token in tokens:
        if token.token_type == sqlglot.TokenType.SEMICOLON:
            statements.append([])
        else:
            statements[-1].append(token)
    return dialect, statements


def _parse_statement(dialect: Any, tokens: list[Any], sql: str) -> Any:
    """Return a statement's syntax tree, or `None` if sqlglot doesn't understand it."""
    parser = dialect.parser()
    # sqlglot would log the text of each statement that it doesn't support, which may contain secrets.
    logging.getLogger("sqlglot").addFilter(_is_not_about_syntax)
    try:
        (tree,) = parser.parse(tokens, sql)
    except Exception:  # noqa: BLE001  # sqlglot may raise any exception
        return None
    return None if tree is None or tree.key in ("command", "execute") else tree


def _is_not_about_syntax(record: Any) -> bool:
    return "unsupported syntax" not in str(record.msg)


def _guess_targets(words: list[str]) -> list[HookTarget]:
    effect = guess_effect(words)
    return [HookTarget("", word, effect, is_certain=False) for word in dict.fromkeys(words)] if effect else []


def _iter_targets(tree: Any) -> Iterator[HookTarget]:
    # A statement can be nested, as in PostgreSQL's `with moved as (delete ...) insert ...`.
    for node in tree.walk():
        kind = str(node.args.get("kind") or "").lower()
        if node.key in ("insert", "merge", "into", "loaddata") or (
            node.key == "create" and kind in _CREATED_KINDS
        ):
            yield from _describe_target(node.this, "adds")
        elif node.key == "copy" and node.args.get("kind"):
            # `kind` is true for `copy ... from`.
            yield from _describe_target(node.this, "adds")
        elif node.key == "update":
            yield from _describe_target(node.this, "changes")
        elif node.key == "delete":
            yield from _describe_target(node.this, "removes")
        elif node.key == "truncatetable":
            for table in node.expressions:
                yield from _describe_target(table, "removes")
        elif node.key == "alter":
            yield from _iter_altered_targets(node)


def _iter_altered_targets(alter: Any) -> Iterator[HookTarget]:
    for action in alter.args.get("actions") or ():
        if action.key == "renamecolumn":
            renamed = (action.this.name.lower(), action.args["to"].name.lower())
            yield from _describe_target(alter.this, "changes", renamed)
        elif action.key == "alterrename" and (options := alter.args.get("options")):
            # sqlglot reads `rename a to b`, without the word `column`, as a table's new name and an option.
            yield from _describe_target(
                alter.this, "changes", (action.this.name.lower(), options[0].this.name.lower())
            )
        elif action.key in ("alterrename", "swaptable"):
            yield from _describe_target(alter.this, "adds" if action.key == "swaptable" else "removes")
            yield from _describe_target(action.this, "adds")
        elif action.key in ("columndef", "schema") or action.args.get("using"):
            yield from _describe_target(alter.this, "changes")


def _describe_target(
    target: Any, effect: Effect, renamed: tuple[str, str] | None = None
) -> Iterator[HookTarget]:
    # A list of columns or parameters wraps the name.
    while target is not None and target.key in ("schema", "userdefinedfunction"):
        target = target.this
    if target is not None and target.key == "table":
        yield HookTarget(target.db.lower(), target.name.lower(), effect, renamed=renamed)
