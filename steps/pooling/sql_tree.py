"""Parses a pooled query into a small syntax tree, accepting only allowlisted sqlglot nodes and arguments."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, Final

from sqlglot.dialects.duckdb import DuckDB
from sqlglot.errors import ParseError, TokenError
from sqlglot.tokens import Token, TokenType  # pyright: ignore[reportPrivateImportUsage]

from comity.protocol.pooling.aggregates import PooledQueryError
from comity.protocol.pooling.records import QUERY_CHARS_MAX
from comity.steps.pooling.sql_tokens import (
    CALL_PREFIX,
    EXAMPLE_QUERY,
    ONE_TABLE_HINT,
    TOO_COMPLEX_MESSAGE,
    extract_select_items,
    sanitize_tokens,
)

DEPTH_MAX: Final = 40
"""The maximum nesting depth of operators, because the code that traverses the tree is recursive."""
SIZE_MAX: Final = 3 * QUERY_CHARS_MAX
"""The maximum size of a tree, in nodes plus characters. Aliases that refer to each other could otherwise double it
repeatedly.
"""
ITEMS_MAX: Final = 200
"""The maximum number of items in one clause, which allows a baseline table with five statistics for each of 40
measures.
"""
COMPARISONS: Final = {"EQ": "=", "NEQ": "<>", "LT": "<", "LTE": "<=", "GT": ">", "GTE": ">="}
_BINARY: Final = COMPARISONS | {
    "Add": "+",
    "Sub": "-",
    "Mul": "*",
    "Div": "/",
    "IntDiv": "//",
    "DPipe": "||",
    "Is": "IS",
    "Like": "LIKE",
}
_ALLOWED_ARGUMENTS: Final = {
    **dict.fromkeys((*_BINARY, "And", "Or", "Extract", "WithinGroup"), "this expression"),
    **dict.fromkeys(("Is", "Like"), "this expression negate"),
    **dict.fromkeys(("Div", "DPipe"), "this expression safe"),
    **dict.fromkeys(
        ("Paren", "Not", "Neg", "Boolean", "From", "Where", "Having", "TableAlias", "DataTypeParam", "Var"),
        "this",
    ),
    **dict.fromkeys(("In", "Anonymous", "DataType"), "this expressions"),
    **dict.fromkeys(("Distinct", "Order"), "expressions"),
    **dict.fromkeys(("Limit", "Offset"), "expression"),
    **dict.fromkeys(("Alias", "Table"), "this alias"),
    **dict.fromkeys(("Null", "Star"), ""),
    "Select": "expressions from_ where group having order limit offset",
    "Between": "this low high",
    "Case": "this ifs default",
    "If": "this true",
    "Cast": "this to",
    "Column": "this table",
    "Group": "expressions all",
    "Identifier": "this quoted",
    "Literal": "this is_string",
    "Ordered": "this desc nulls_first",
    "Window": "this partition_by over",
}
"""The sqlglot node classes that a query may contain, each with the arguments that may be set."""
_UNSUPPORTED_CONSTRUCT_HINTS: Final = {
    "joins": ONE_TABLE_HINT,
    "db": "Use the table name without a schema.",
    "distinct": "Use GROUP BY ALL with count(*) instead.",
    "Tuple": "List the keys without parentheses, and compare one key at a time.",
}
_SYNONYMS: Final = {
    "mean": "avg",
    "variance": "var_samp",
    "stddev": "stddev_samp",
    "quantile": "quantile_disc",
    "datetrunc": "date_trunc",
    "datepart": "date_part",
    "ifnull": "coalesce",
    "substring": "substr",
    "power": "pow",
    "ceiling": "ceil",
}
NUMBER: Final = re.compile(r"-?[0-9]{1,18}(\.[0-9]{0,18})?([eE][-+]?[0-9]{1,2})?")
_PREDICATES: Final = (*COMPARISONS, "Not", "Is", "In", "Like", "Between")
_SPELLED_OUT: Final = {"ISNULL": ("IS", "NULL"), "NOTNULL": ("IS", "NOT", "NULL")}
_AMBIGUOUS_PRECEDENCE: Final = re.compile(
    r"\bIS (NOT )?(NULL|TRUE|FALSE) (PLUS|DASH|STAR|SLASH|DIV|DPIPE|DCOLON|N?EQ|[LG]TE?|NOT|LIKE|IN|BETWEEN|IS)\b"
    r"|\b(N?EQ|[LG]TE?) NOT\b"
)
"""Matches token types for an operator that follows an IS test or precedes NOT. sqlglot's releases differ in how they
group these.
"""
_AMBIGUOUS_PRECEDENCE_MESSAGE: Final = (
    "The operator precedence is ambiguous. Put parentheses around any condition that is used as an operand"
    " of another operator."
)
_TYPE: Final = re.compile(r"(BIG|SMALL)?INT|DOUBLE|FLOAT|TEXT|VARCHAR|DATE|BOOLEAN|DECIMAL(\([0-9,]{1,5}\))?")


@dataclass(frozen=True, slots=True)
class SqlNode:
    """An expression in the syntax tree of a pooled query.

    Attributes:
        kind: a SQL operator, or a lowercase tag such as `call`, `name`, or `number`.
        parts: the child nodes. For `case`, these are alternating conditions and values, followed by the ELSE value. For
            `over`, they are the function, followed by the PARTITION BY keys.
        text: the name of a function, column, or type, or the text of a constant.
    """

    kind: str
    parts: tuple[SqlNode, ...] = ()
    text: str = ""
    size: int = field(init=False, compare=False)
    depth: int = field(init=False, compare=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "size", 1 + len(self.text) + sum(part.size for part in self.parts))
        object.__setattr__(self, "depth", 1 + max((part.depth for part in self.parts), default=0))
        require_within_size_limit([self])
        _require_within_depth_limit(self.depth)

    def walk(self) -> Iterator[SqlNode]:
        stack: list[SqlNode] = [self]
        while stack:
            yield (node := stack.pop())
            stack += reversed(node.parts)

    def collect_texts(self, kind: str) -> list[str]:
        """Return the distinct `text` values of all nodes of the given kind in this expression."""
        return list(dict.fromkeys(node.text for node in self.walk() if node.kind == kind))


def _require_within_depth_limit(depth: int) -> None:
    if depth > DEPTH_MAX:
        raise PooledQueryError(TOO_COMPLEX_MESSAGE)


def require_within_size_limit(nodes: Iterable[SqlNode]) -> None:
    if sum(node.size for node in nodes) > SIZE_MAX:
        raise PooledQueryError(TOO_COMPLEX_MESSAGE)


NULL: Final = SqlNode("null", text="NULL")
TRUE: Final = SqlNode("boolean", text="TRUE")
ALL: Final = SqlNode("all")


@dataclass(frozen=True, slots=True)
class SelectItem:
    node: SqlNode
    alias: str
    source_text: str


@dataclass(frozen=True, slots=True)
class ParsedSelect:
    """The parsed clauses of a pooled query, before names are resolved.

    Attributes:
        order: each ORDER BY expression, with its sort direction as SQL.
        describes: whether the query starts with DESCRIBE, which requests a Table 1.
    """

    table: str
    items: list[SelectItem]
    where: SqlNode
    groups: list[SqlNode]
    having: SqlNode
    order: list[tuple[SqlNode, str]]
    limit: int | None
    offset: int
    describes: bool


def parse_select(sql: str) -> ParsedSelect:
    """Parse a pooled query's SQL into its clauses.

    Raises:
        `PooledQueryError`: if the SQL is not a SELECT statement, or uses unsupported syntax.
    """
    tree, texts, describes = _parse_with_sqlglot(sql.removeprefix("\ufeff"))
    for node in tree.walk():
        _require_allowed_node(node)
    clauses = {name: clause for name, clause in tree.args.items() if clause}
    table: Any = clauses["from_"].this if "from_" in clauses else None
    if (_get_class_name(table), _get_class_name(getattr(table, "this", None))) != ("Table", "Identifier"):
        raise PooledQueryError(f"The query does not specify a table. For example: {EXAMPLE_QUERY}")
    convert = _TreeConverter(table.alias_or_name).convert_node
    groups, order = (clauses[name].expressions if name in clauses else () for name in ("group", "order"))
    if max(len(texts), len(groups), len(order)) > ITEMS_MAX:
        raise PooledQueryError(TOO_COMPLEX_MESSAGE)
    if len(texts) != len(tree.expressions):
        raise PooledQueryError(
            f"The SELECT list contains an empty item. An example of a valid query is: {EXAMPLE_QUERY}"
        )
    where, having = (convert(clauses[name].this) if name in clauses else TRUE for name in ("where", "having"))
    limit, offset = (
        _parse_limit_or_offset(convert(clauses[name].expression)) if name in clauses else None
        for name in ("limit", "offset")
    )
    is_all = "group" in clauses and clauses["group"].args.get("all")
    selected = zip(tree.expressions, texts, strict=True)
    items = [SelectItem(convert(item.unalias()), item.alias, text) for item, text in selected]
    group_keys = [*([ALL] if is_all else []), *map(convert, groups)]
    sort_keys = [(convert(key.this), _format_sort_direction(key)) for key in order]
    return ParsedSelect(
        table.name, items, where, group_keys, having, sort_keys, limit, offset or 0, describes
    )


def _parse_with_sqlglot(sql: str) -> tuple[Any, list[str], bool]:
    if len(sql) > QUERY_CHARS_MAX:
        raise PooledQueryError(
            f"A pooled query can be at most {QUERY_CHARS_MAX:,} characters long. Split it into several"
            " queries."
        )
    if re.search("[\0\ud800-\udfff]", sql):
        raise PooledQueryError("The query contains invalid characters. Save it as UTF-8.")
    dialect = DuckDB()
    try:
        raw_tokens = dialect.tokenize(sql)
        describes = [sql[token.start : token.end + 1].upper() for token in raw_tokens[:1]] == ["DESCRIBE"]
        tokens = sanitize_tokens(sql, raw_tokens[1:] if describes else raw_tokens)
        expanded_tokens = [
            expanded_token for token in tokens for expanded_token in _expand_null_shorthand(token)
        ]
        if _AMBIGUOUS_PRECEDENCE.search(" ".join(token.token_type.name for token in expanded_tokens)):
            raise PooledQueryError(_AMBIGUOUS_PRECEDENCE_MESSAGE)
        return dialect.parser().parse(expanded_tokens, sql)[0], extract_select_items(sql, tokens), describes
    except TokenError as exc:
        raise PooledQueryError("Cannot parse the SQL. Check for an unterminated quote or comment.") from exc
    except RecursionError as exc:
        raise PooledQueryError(TOO_COMPLEX_MESSAGE) from exc
    except (ParseError, AttributeError, LookupError, TypeError, ValueError) as exc:
        # For some malformed input, sqlglot raises built-in exceptions instead of its own.
        errors = exc.errors[:1] if isinstance(exc, ParseError) else []
        location = "".join(f" near {error['highlight']!r:.40} on line {error['line']}" for error in errors)
        raise PooledQueryError(
            f"Cannot parse the SQL{location}. An example of a valid query is: {EXAMPLE_QUERY}"
        ) from exc


def _expand_null_shorthand(token: Token) -> list[Token]:
    keywords = _SPELLED_OUT.get(token.token_type.name, ())
    return [
        Token(TokenType[keyword], keyword, token.line, token.col, token.start, token.end)
        for keyword in keywords
    ] or [token]


def _get_class_name(node: object) -> str:
    return type(node).__name__


def _build_unsupported_error(what: str) -> PooledQueryError:
    advice = _UNSUPPORTED_CONSTRUCT_HINTS.get(what, f"An example of a valid query is: {EXAMPLE_QUERY}")
    return PooledQueryError(f"Pooled queries do not support this SQL construct ({what.lower()}). {advice}")


def _require_allowed_node(node: Any) -> None:
    if _get_class_name(node) not in _ALLOWED_ARGUMENTS:
        raise _build_unsupported_error(_get_class_name(node))
    arguments = {name for name, value in node.args.items() if value}
    if unknown := arguments.difference(_ALLOWED_ARGUMENTS[_get_class_name(node)].split()):
        raise _build_unsupported_error(min(unknown))
    # DuckDB and sqlglot agree on the precedence of two predicates only if the outer one is IS, or is the only
    # comparison.
    parent = _get_class_name(node.parent)
    if parent in COMPARISONS:
        is_ambiguous = _get_class_name(node) in COMPARISONS
    else:
        is_operand = parent in (*_BINARY, "Neg", "Between") or (parent, node.arg_key) == ("In", "this")
        is_ambiguous = is_operand and parent != "Is" and _get_class_name(node) in _PREDICATES
    if is_ambiguous:
        raise PooledQueryError(_AMBIGUOUS_PRECEDENCE_MESSAGE)


def _format_sort_direction(key: Any) -> str:
    return f"{'DESC' if key.args.get('desc') else 'ASC'} NULLS {'FIRST' if key.args.get('nulls_first') else 'LAST'}"


def _parse_limit_or_offset(node: SqlNode) -> int:
    if node.kind != "number" or not node.text.isdecimal():
        raise PooledQueryError("LIMIT and OFFSET require an integer, such as LIMIT 10.")
    return int(node.text)


@dataclass(frozen=True, slots=True)
class _TreeConverter:
    table: str

    def convert_node(self, node: Any, depth: int = 0) -> SqlNode:
        def convert_children(*nodes: Any) -> tuple[SqlNode, ...]:
            return tuple(self.convert_node(part, depth + 1) for part in nodes)

        _require_within_depth_limit(depth)
        match kind := _get_class_name(node := _fix_is_operator_precedence(node)):
            case _ if kind in _BINARY:
                binary = SqlNode(_BINARY[kind], convert_children(node.this, node.expression))
                return SqlNode("NOT", (binary,)) if node.args.get("negate") else binary
            case "And" | "Or":
                return SqlNode(kind.upper(), convert_children(*node.flatten(unnest=False)))
            case "Paren" | "Not" | "Neg" | "Cast":
                return _convert_unary(node, *convert_children(node.this))
            case "In" if node.expressions:
                return SqlNode("IN", convert_children(node.this, *node.expressions))
            case "Between":
                return SqlNode("BETWEEN", convert_children(node.this, node.args["low"], node.args["high"]))
            case "Distinct":
                return SqlNode("distinct", convert_children(*node.expressions))
            case "Anonymous":
                return _normalize_function_call(
                    node.name.removeprefix(CALL_PREFIX), convert_children(*node.expressions)
                )
            case "Window":
                return SqlNode("over", convert_children(node.this, *(node.args.get("partition_by") or ())))
            case "Extract":
                return _normalize_function_call("date_part", convert_children(node.this, node.expression))
            case "WithinGroup" if _get_class_name(node.expression) == "Order":
                keys = node.expression.expressions
                return _convert_percentile_to_quantile(
                    convert_children(node.this, *(key.this for key in keys)),
                    [*map(_format_sort_direction, keys)],
                )
            case "Case":
                subject = convert_children(node.this) if node.this else ()
                pairs = (convert_children(branch.this, branch.args["true"]) for branch in node.args["ifs"])
                branches = [
                    (SqlNode("=", (*subject, test)) if subject else test, value) for test, value in pairs
                ]
                last = convert_children(node.args["default"]) if node.args.get("default") else (NULL,)
                return SqlNode("case", (*(part for branch in branches for part in branch), *last))
            case _:
                return self._convert_leaf(node)

    def _convert_leaf(self, node: Any) -> SqlNode:
        match _get_class_name(node):
            case "Column" if _get_class_name(node.this) == "Identifier":
                if node.table.casefold() not in ("", self.table.casefold()):
                    raise PooledQueryError(
                        f"The query has no table named {node.table!r:.80}. Use the unqualified column name,"
                        " and put it in double quotes if it contains a dot."
                    )
                is_all = (node.name.upper(), node.this.quoted) == ("ALL", False)
                return ALL if is_all else SqlNode("qualified" if node.table else "name", text=node.name)
            case "Var" if node.name.upper() == "ALL":
                return ALL
            case "Literal" if node.is_string:
                return SqlNode("string", text=node.this)
            case "Literal":
                if not NUMBER.fullmatch(digits := node.this.replace("_", "")):
                    raise PooledQueryError(
                        f"Invalid number {digits!r:.40}. Use a number with at most 18 digits."
                    )
                return SqlNode("number", text=digits)
            case "Boolean":
                return SqlNode("boolean", text=str(node.this).upper())
            case "Null":
                return NULL
            case "Star":
                return SqlNode("star")
            case other:
                raise _build_unsupported_error(other)


def _fix_is_operator_precedence(node: Any) -> Any:
    """Regroup `a > b IS TRUE` as `(a > b) IS TRUE`, which is how DuckDB parses it.

    Most sqlglot releases apply IS to the right operand only.
    """
    if _get_class_name(node) not in COMPARISONS:
        return node
    outer = node.expression
    test = outer.this if _get_class_name(outer) == "Not" else outer
    if _get_class_name(test) != "Is":
        return node
    compared = type(node)(this=node.this.copy(), expression=test.this.copy())
    regrouped = type(test)(this=compared, expression=test.expression.copy(), negate=test.args.get("negate"))
    return regrouped if outer is test else type(outer)(this=regrouped)


def _convert_unary(node: Any, operand: SqlNode) -> SqlNode:
    match _get_class_name(node):
        case "Not":
            return SqlNode("NOT", (operand,))
        case "Neg" if operand.kind == "number":
            return SqlNode("number", text=f"-{operand.text}".removeprefix("--"))
        case "Neg":
            return SqlNode("minus", (operand,))
        case "Cast":
            target = node.args["to"]
            digits = ",".join(parameter.name for parameter in target.expressions)
            name = getattr(target.this, "name", "") + (f"({digits})" if digits else "")
            if not _TYPE.fullmatch(name):
                raise PooledQueryError(
                    "Casts are supported only to INTEGER, BIGINT, DOUBLE, DECIMAL, VARCHAR, DATE, or BOOLEAN."
                )
            return SqlNode("cast", (operand,), name)
        case _:
            return operand


def _normalize_function_call(function_name: str, arguments: tuple[SqlNode, ...]) -> SqlNode:
    name = _SYNONYMS.get(function_name.lower(), function_name.lower())
    match name, arguments:
        case "date_part", (SqlNode("string", _, unit), day) if unit.lower() in ("year", "quarter", "month"):
            return SqlNode("call", (day,), unit.lower())
        case "substr", (text, SqlNode("number", _, "1"), length) if length.text.isdecimal():
            return SqlNode("call", (text, length), "left")
        case "if", (_, _, _):
            return SqlNode("case", arguments)
        case _:
            return SqlNode("call", arguments, name)


def _convert_percentile_to_quantile(parts: tuple[SqlNode, ...], directions: list[str]) -> SqlNode:
    match parts, directions:
        case (SqlNode("call", (share,), "percentile_cont" | "percentile_disc" as name), column), [
            "ASC NULLS LAST"
        ]:
            return SqlNode("call", (column, share), name.replace("percentile", "quantile"))
        case _:
            raise PooledQueryError(
                "Pooled queries do not support this form of WITHIN GROUP. Use a function such as"
                " quantile_cont(days, 0.25) instead."
            )
