"""Checks the words of a question before sqlglot parses them.

sqlglot takes exponential time for some nested forms, and its releases read keywords and functions differently. So its
parser gets only a few keywords. Every other word is a quoted name, and every function is one that it does not know.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from typing import Final

from sqlglot.tokens import Token, TokenType  # pyright: ignore[reportPrivateImportUsage]

from comity.protocol.pooling.aggregates import PooledQueryError

NESTING_MAX: Final = 12
"""Brackets and CASE within each other. The parser needs some thirty frames of the stack for each."""
NEGATIONS_MAX: Final = 64
"""The parser recurses for each NOT."""
CALL: Final = "call_"
"""The prefix that hides a function's name from sqlglot."""
EXAMPLE: Final = "SELECT ward, count(*) FROM visits GROUP BY ALL"
ONE_TABLE: Final = "Use a single SELECT on a single table. Sites must join their tables before offering them."
DESCRIPTION: Final = "DESCRIBE SELECT age, ward FROM visits GROUP BY sex"
SHARE: Final = (
    "To compute a proportion, use count(*) / sum(count(*)) OVER (), optionally with a partition such as"
    " OVER (PARTITION BY sex)."
)
TOO_DEEP: Final = "The query is too long or too deeply nested. Split it into several queries."

_CLAUSE: Final = re.compile("SELECT|FROM|WHERE|GROUP BY|HAVING|ORDER BY|LIMIT|OFFSET")
_KEPT: Final = re.compile(
    r"ALL|AND|AS|ASC|BETWEEN|CASE|DESC|DISTINCT|ELSE|END|FALSE|IN|IS|ISNULL|LIKE|NOT|NOTNULL|NULL|OR|THEN|TRUE|WHEN"
    r"|PARTITION BY|[-+*/(),.<>=]|//|::|\|\||[<>!=]=|<>"
)
_PAIR: Final = re.compile(r"NULLS (FIRST|LAST)|WITHIN GROUP|(CAST|EXTRACT|OVER) \(|DATE '")
_TYPE: Final = re.compile(
    "(BIG|SMALL)?INT|INTEGER|DOUBLE( PRECISION)?|FLOAT|REAL|DECIMAL|NUMERIC|VARCHAR|TEXT|DATE|BOOL(EAN)?"
)
_INSTEAD: Final = {
    **dict.fromkeys(("JOIN", "UNION", "INTERSECT", "EXCEPT", "WITH", ";"), ONE_TABLE),
    **dict.fromkeys(("QUALIFY", "WINDOW"), SHARE),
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
    """The tokens for the parser, without comments and last semicolons. Raises: QuestionError."""
    words = [
        _CONSTANTS.get(token.token_type) or " ".join(sql[token.start : token.end + 1].upper().split())
        for token in tokens
    ]
    while words[-1:] == [";"]:
        words.pop()
    if words[:1] != ["SELECT"]:
        raise PooledQueryError(
            f"A pooled query must be a single SELECT, such as: {EXAMPLE}. To request a Table 1, use:"
            f" {DESCRIPTION}"
        )
    padded = ["", "", *words, "", "", "", "", ""]
    plain = [
        Token(
            *_sanitize_token(token, padded[place : place + 8]), token.line, token.col, token.start, token.end
        )
        for place, token in enumerate(tokens[: len(words)])
    ]
    _validate_nesting_and_clauses(words)
    return plain


def _sanitize_token(token: Token, around: Sequence[str]) -> tuple[TokenType, str]:
    earlier, before, word, after = around[:4]
    if instead := _INSTEAD.get(word) or _INSTEAD.get(f"{word} {after}"):
        raise PooledQueryError(f"Pooled queries do not support {word}. {instead}")
    is_type = before in ("AS", "::") and _TYPE.fullmatch(word)
    reasons_to_keep = (
        token.token_type in _CONSTANTS and after != "(",
        _CLAUSE.fullmatch(word) or _KEPT.fullmatch(word),
        _PAIR.fullmatch(f"{before} {word}") or _PAIR.fullmatch(f"{word} {after}"),
        is_type and re.match(r"(?!\()|\(0(,0)?\)", "".join(around[3:])),
    )
    if any(reasons_to_keep):
        return token.token_type, token.text
    if not word.isidentifier():
        raise PooledQueryError(
            f"Unsupported token {token.text!r:.40} on line {token.line}. Correct or remove it."
        )
    if after == "(":
        return TokenType.VAR, CALL + token.text
    return TokenType.STRING if (earlier, before) == ("EXTRACT", "(") else TokenType.IDENTIFIER, token.text


def _validate_nesting_and_clauses(words: Sequence[str]) -> None:
    opened, clauses = list[str](), Counter[str]()
    for before, word, after in zip(["", *words], words, [*words[1:], ""], strict=False):
        if word in ("(", "CASE"):
            opened.append(before if word == "(" else word)
        elif word == ("END" if opened[-1:] == ["CASE"] else ")"):
            del opened[-1:]
        if len(opened) > NESTING_MAX:
            raise PooledQueryError(TOO_DEEP)
        if {before, word, after} <= {"+", "-"}:
            raise PooledQueryError(TOO_DEEP)
        if (before, word) == ("DISTINCT", "FROM"):
            raise PooledQueryError(
                "Pooled queries do not support DISTINCT FROM. Use x <> 1 OR x IS NULL instead."
            )
        if (*opened[-1:], word) in (("EXTRACT", "FROM"), ("GROUP", "ORDER BY")):
            continue
        if (*opened[-1:], word) == ("OVER", "ORDER BY"):
            raise PooledQueryError(f"Pooled queries do not support running totals or ranks. {SHARE}")
        if _CLAUSE.fullmatch(word):
            clauses[word] += 1
            if clauses[word] + len(opened) > 1:
                raise PooledQueryError(
                    f"{word} appears more than once, or inside parentheses or a CASE expression. {ONE_TABLE}"
                )
    if words.count("NOT") > NEGATIONS_MAX:
        raise PooledQueryError(TOO_DEEP)


def extract_select_items(sql: str, tokens: Sequence[Token]) -> list[str]:
    """Each item of the SELECT as it is written, without comments."""
    texts, depth, end = [""], 0, 0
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
