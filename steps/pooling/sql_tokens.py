"""Validates and sanitizes a pooled query's tokens before sqlglot parses them.

sqlglot takes exponential time on some nested constructs, and its releases differ in how they parse keywords and
functions. Its parser therefore receives only a few allowlisted keywords. Every other word becomes a quoted identifier,
and every function is renamed so that sqlglot doesn't recognize it.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from typing import Final

from sqlglot.tokens import Token, TokenType  # pyright: ignore[reportPrivateImportUsage]

from comity.protocol.pooling.aggregates import PooledQueryError

NESTING_MAX: Final = 12
"""The maximum nesting depth of parentheses and CASE expressions. The parser needs about 30 stack frames for each level.
"""
NEGATIONS_MAX: Final = 64
"""The maximum number of NOT operators in a query, because the parser recurses for each one."""
CALL_PREFIX: Final = "call_"
"""The prefix that hides a function's name from sqlglot."""
EXAMPLE_QUERY: Final = "SELECT ward, count(*) FROM visits GROUP BY ALL"
ONE_TABLE_HINT: Final = (
    "Use a single SELECT on a single table. Sites must join their tables before offering them."
)
DESCRIBE_EXAMPLE: Final = "DESCRIBE SELECT age, ward FROM visits GROUP BY sex"
PROPORTION_HINT: Final = (
    "To compute a proportion, use count(*) / sum(count(*)) OVER (), optionally with a partition such as"
    " OVER (PARTITION BY sex)."
)
TOO_COMPLEX_MESSAGE: Final = "The query is too long or too deeply nested. Split it into several queries."

_CLAUSE: Final = re.compile("SELECT|FROM|WHERE|GROUP BY|HAVING|ORDER BY|LIMIT|OFFSET")
_ALLOWED_TOKEN: Final = re.compile(
    r"ALL|AND|AS|ASC|BETWEEN|CASE|DESC|DISTINCT|ELSE|END|FALSE|IN|IS|ISNULL|LIKE|NOT|NOTNULL|NULL|OR|THEN|TRUE|WHEN"
    r"|PARTITION BY|[-+*/(),.<>=]|//|::|\|\||[<>!=]=|<>"
)
_ALLOWED_TOKEN_PAIR: Final = re.compile(r"NULLS (FIRST|LAST)|WITHIN GROUP|(CAST|EXTRACT|OVER) \(|DATE '")
_TYPE: Final = re.compile(
    "(BIG|SMALL)?INT|INTEGER|DOUBLE( PRECISION)?|FLOAT|REAL|DECIMAL|NUMERIC|VARCHAR|TEXT|DATE|BOOL(EAN)?"
)
_UNSUPPORTED_TOKEN_HINTS: Final = {
    **dict.fromkeys(("JOIN", "UNION", "INTERSECT", "EXCEPT", "WITH", ";"), ONE_TABLE_HINT),
    **dict.fromkeys(("QUALIFY", "WINDOW"), PROPORTION_HINT),
    **dict.fromkeys(("ROLLUP (", "CUBE (", "GROUPING SETS"), "To compute totals, use sum(count(*)) OVER ()."),
    **dict.fromkeys(
        ("INTERVAL '", "INTERVAL 0", "CURRENT_DATE", "TIMESTAMP '"),
        "Use a date literal instead, such as DATE '2024-01-31'.",
    ),
    **dict.fromkeys(("^", "**"), "Use pow(x, 2) instead."),
    "FILTER (": "Move the condition to WHERE, or group by it.",
    "ILIKE": "Use a prefix pattern such as LIKE 'I2%', or list the values with IN.",
    "%": "To create bins, use an expression such as age // 10 * 10.",
    "`": "Quote identifiers with double quotes.",
}
_CONSTANTS: Final = {TokenType.STRING: "'", TokenType.NUMBER: "0", TokenType.IDENTIFIER: '"'}


def sanitize_tokens(sql: str, tokens: Sequence[Token]) -> list[Token]:
    """Return the tokens of a pooled query in a form that is safe to parse, without comments or trailing semicolons.

    Raises:
        `PooledQueryError`: if the query isn't a single SELECT, contains an unsupported token, or is too deeply nested.
    """
    token_texts = [
        _CONSTANTS.get(token.token_type) or " ".join(sql[token.start : token.end + 1].upper().split())
        for token in tokens
    ]
    while token_texts[-1:] == [";"]:
        token_texts.pop()
    if token_texts[:1] != ["SELECT"]:
        raise PooledQueryError(
            f"A pooled query must be a single SELECT, such as: {EXAMPLE_QUERY}. To request a Table 1, use:"
            f" {DESCRIBE_EXAMPLE}"
        )
    padded = ["", "", *token_texts, "", "", "", "", ""]
    sanitized = [
        Token(
            *_sanitize_token(token, padded[index : index + 8]), token.line, token.col, token.start, token.end
        )
        for index, token in enumerate(tokens[: len(token_texts)])
    ]
    _validate_nesting_and_clauses(token_texts)
    return sanitized


def _sanitize_token(token: Token, window: Sequence[str]) -> tuple[TokenType, str]:
    earlier, before, current, after = window[:4]
    if advice := _UNSUPPORTED_TOKEN_HINTS.get(current) or _UNSUPPORTED_TOKEN_HINTS.get(f"{current} {after}"):
        raise PooledQueryError(f"Pooled queries do not support {current}. {advice}")
    is_type = before in ("AS", "::") and _TYPE.fullmatch(current)
    reasons_to_keep = (
        token.token_type in _CONSTANTS and after != "(",
        _CLAUSE.fullmatch(current) or _ALLOWED_TOKEN.fullmatch(current),
        _ALLOWED_TOKEN_PAIR.fullmatch(f"{before} {current}")
        or _ALLOWED_TOKEN_PAIR.fullmatch(f"{current} {after}"),
        is_type and re.match(r"(?!\()|\(0(,0)?\)", "".join(window[3:])),
    )
    if any(reasons_to_keep):
        return token.token_type, token.text
    if not current.isidentifier():
        raise PooledQueryError(
            f"Unsupported token {token.text!r:.40} on line {token.line}. Correct or remove it."
        )
    if after == "(":
        return TokenType.VAR, CALL_PREFIX + token.text
    return TokenType.STRING if (earlier, before) == ("EXTRACT", "(") else TokenType.IDENTIFIER, token.text


def _validate_nesting_and_clauses(token_texts: Sequence[str]) -> None:
    open_scopes = list[str]()
    clauses = Counter[str]()
    for before, current, after in zip(["", *token_texts], token_texts, [*token_texts[1:], ""], strict=False):
        if current in ("(", "CASE"):
            open_scopes.append(before if current == "(" else current)
        elif current == ("END" if open_scopes[-1:] == ["CASE"] else ")"):
            del open_scopes[-1:]
        if len(open_scopes) > NESTING_MAX:
            raise PooledQueryError(TOO_COMPLEX_MESSAGE)
        if {before, current, after} <= {"+", "-"}:
            raise PooledQueryError(TOO_COMPLEX_MESSAGE)
        if (before, current) == ("DISTINCT", "FROM"):
            raise PooledQueryError(
                "Pooled queries do not support DISTINCT FROM. Use x <> 1 OR x IS NULL instead."
            )
        if (*open_scopes[-1:], current) in (("EXTRACT", "FROM"), ("GROUP", "ORDER BY")):
            continue
        if (*open_scopes[-1:], current) == ("OVER", "ORDER BY"):
            raise PooledQueryError(
                f"Pooled queries do not support running totals or ranks. {PROPORTION_HINT}"
            )
        if _CLAUSE.fullmatch(current):
            clauses[current] += 1
            if clauses[current] + len(open_scopes) > 1:
                raise PooledQueryError(
                    f"{current} appears more than once, or inside parentheses or a CASE expression. {ONE_TABLE_HINT}"
                )
    if token_texts.count("NOT") > NEGATIONS_MAX:
        raise PooledQueryError(TOO_COMPLEX_MESSAGE)


def extract_select_items(sql: str, tokens: Sequence[Token]) -> list[str]:
    """Return the source text of each item in the SELECT list, without comments."""
    texts = [""]
    depth = 0
    end = 0
    for token in tokens[1:]:
        depth += (token.token_type == TokenType.L_PAREN) - (token.token_type == TokenType.R_PAREN)
        if (depth, token.token_type) == (0, TokenType.FROM):
            break
        if (depth, token.token_type) == (0, TokenType.COMMA):
            texts.append("")
        else:
            gap = " " if token.start > end else ""
            texts[-1] += gap + sql[token.start : token.end + 1]
        end = token.end + 1
    return [text.strip() for text in texts if text]
