"""Compiles a pooled query into a plan for the sites and expressions for the requester to evaluate.

Only allowlisted aggregates and functions are accepted. Each site compiles the requester's SQL independently. This
module imports neither DuckDB nor pandas.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from fractions import Fraction
from typing import Final

import msgspec

from comity.protocol.pooling.aggregates import (
    PARTS_MAX,
    SITE_RESPONSE_BYTES_MAX,
    Aggregate,
    GroupExpression,
    PooledQueryError,
    QueryPlan,
)
from comity.protocol.pooling.table_one import (
    get_column_grouping,
    get_total_aggregates,
    iter_table_one_groupings,
)
from comity.protocol.pooling.terms import Column, TableTerms
from comity.steps.pooling.group_and_filter_sql import (
    compile_group_expression,
    compile_where_clause,
    require_key_or_measure,
    suggest_name,
)
from comity.steps.pooling.sql_tokens import DESCRIBE_EXAMPLE, PROPORTION_HINT, TOO_COMPLEX_MESSAGE
from comity.steps.pooling.sql_tree import (
    ALL,
    TRUE,
    ParsedSelect,
    SqlNode,
    parse_select,
    require_within_size_limit,
)
from comity.steps.tables.duckdb_types import quote_identifier

KEYS_MAX: Final = 16
"""The maximum number of grouping keys in a query. Even with only two values each, this many keys produce more rows than
a response can contain.
"""
QUERY_AGGREGATES_MAX: Final = 128
"""The maximum number of aggregates in a query, which allows three for each of 40 measures, plus the counts."""
PLAN_BYTES_MAX: Final = SITE_RESPONSE_BYTES_MAX // 8
"""The maximum size of a plan's SQL, which every response repeats."""
DESCRIBED_COLUMNS_MAX: Final = (PARTS_MAX - 1) // 2
WINDOWS_MAX: Final = 8
"""The maximum number of distinct OVER clauses in a query. Each requires a separate grouping at the sites."""
_VARIANCE_FUNCTIONS: Final = ("var_samp", "var_pop", "stddev_samp", "stddev_pop")
_AGGREGATES: Final = (
    "count",
    "sum",
    "avg",
    "median",
    "quantile_cont",
    "quantile_disc",
    "histogram",
    *_VARIANCE_FUNCTIONS,
)
_FUNCTIONS: Final = (
    *("round", "floor", "ceil", "abs", "sqrt", "pow", "exp", "ln", "log", "log10", "greatest", "least"),
    *("coalesce", "nullif", "concat", "upper", "lower", "left"),
    *("year", "quarter", "month", "date_trunc", "strftime"),
)
_UNSUPPORTED_FUNCTION_HINTS: Final = {
    **dict.fromkeys(
        ("min", "max", "arg_min", "arg_max"),
        "It would reveal one person's value. Use quantile_cont(x, 0.05) or quantile_cont(x, 0.95) instead.",
    ),
    **dict.fromkeys(
        ("first", "last", "any_value", "list", "array_agg", "string_agg", "mode"),
        "It would reveal individual values. Group by the key and use count(*) instead.",
    ),
    **dict.fromkeys(("count_if", "countif"), "Group by the condition and use count(*) instead."),
    **dict.fromkeys(
        ("corr", "covar_samp", "covar_pop", "regr_slope"),
        "If one of the columns is a key, group by its bins and take the avg of the other column.",
    ),
    **dict.fromkeys(
        ("date_part", "day", "week", "dayofweek"), "Use year(x), quarter(x), or month(x) instead."
    ),
    **dict.fromkeys(
        ("date_diff", "datediff", "age"), "The difference must be a separate column in the table definition."
    ),
    **dict.fromkeys(("now", "today", "date"), "Use a date literal instead, such as DATE '2024-01-31'."),
    **dict.fromkeys(("rank", "row_number", "lag", "lead"), "Compute it from the query result instead."),
    "substr": "Use left(x, 3) instead.",
    "sd": "Use stddev(x) instead.",
}


@dataclass(frozen=True, slots=True)
class Statistic:
    """An aggregate function call in a pooled query, such as `avg(x)`, which is computed from the sites' aggregates.

    Attributes:
        function: the name of the function. The special name `share` means a proportion, such as
            `count(*) / sum(count(*)) OVER ()`.
        aggregate_index: which of the query plan's aggregates the call is computed from.
        share: the quantile level, such as 1/2, if the function is `quantile`. This attribute is unrelated to
            proportions.
        over: the PARTITION BY keys of the call's `OVER` clause, as indexes into the query's GROUP BY keys. Only
            proportions and window totals (`sum(...) OVER (...)`) have this clause.
    """

    function: str
    aggregate_index: int
    share: Fraction = Fraction(1, 2)
    over: tuple[int, ...] | None = None


@dataclass(frozen=True, slots=True)
class CompiledPooledQuery:
    """A validated pooled query: the plan that the sites run, and the expressions that the requester evaluates.

    The requester's expressions are the syntax trees in `outputs`, `having`, and `order`. Instead of column references,
    these trees contain two kinds of element:

    - A `group` element holds an index into `plan.groups`, the GROUP BY keys. A histogram has two more keys after these,
      for the lower and upper bound of each interval.
    - A `statistic` element holds an index into `statistics`, the query's aggregate function calls.
    """

    terms: TableTerms
    plan: QueryPlan
    statistics: tuple[Statistic, ...] = ()
    outputs: tuple[tuple[str, SqlNode], ...] = ()
    having: SqlNode = TRUE
    order: tuple[tuple[SqlNode, str], ...] = ()
    limit: int | None = None
    offset: int = 0

    @property
    def is_histogram(self) -> bool:
        return any(statistic.function == "histogram" for statistic in self.statistics)


def compile_pooled_query(sql: str, tables: Sequence[TableTerms]) -> CompiledPooledQuery:
    """Parse and validate a pooled query's SQL, and compile it against the matching definition in `tables`.

    Raises:
        `PooledQueryError`: if the query is not supported. The message suggests what to write instead.
    """
    select = parse_select(sql)
    for terms in tables:
        if terms.name == select.table.lower():
            compiler = _QueryCompiler(terms, select)
            return compiler.compile_describe() if select.describes else compiler.compile_select()
    names = [terms.name for terms in tables]
    raise PooledQueryError(
        f"The policy does not define a table named {select.table!r:.80}. {suggest_name(select.table, names)}"
    )


def format_site_sql(plan: QueryPlan, terms: TableTerms) -> str:
    """Format a query plan and each of its subplans as SELECT statements, for display only.

    The statements show what a site computes before it applies its disclosure checks.
    """
    return ";\n".join(_format_plan_select(part, terms) for part in (plan, *plan.parts))


def _format_plan_select(plan: QueryPlan, terms: TableTerms) -> str:
    persons = f"count(DISTINCT {quote_identifier(terms.person)})" if terms.person else "count(*)"
    items = [group.sql for group in plan.groups]
    for aggregate in plan.figures:
        name = quote_identifier(aggregate.column)
        edges = (
            ", ".join(require_key_or_measure(terms, aggregate.column).edges)
            if aggregate.kind == "bins"
            else ""
        )
        sql_by_kind = {
            "rows": "count(*)",
            "persons": persons,
            "values": f"count({name})",
            "sum": f"sum({name}), count({name})",
            "squares": f"var_pop({name}) * count({name})",
            "bins": (
                f"histogram(len([bin_edge FOR bin_edge IN [{edges}] IF bin_edge <= {name}])) FILTER ({name} IS"
                f" NOT NULL)"
            ),
        }
        items.append(sql_by_kind[aggregate.kind])
    clauses = {
        "SELECT": ",\n       ".join(items),
        "FROM": quote_identifier(plan.table),
        "WHERE": plan.where,
        "GROUP BY": ", ".join(str(index + 1) for index in range(len(plan.groups))),
        "HAVING": f"{persons} >= {terms.least_group}",
    }
    return "\n".join(f"{keyword} {text}" for keyword, text in clauses.items() if text)


def _has_aggregate(node: SqlNode) -> bool:
    return any(name in _AGGREGATES for name in node.collect_texts("call"))


def _is_derived_from_groups(node: SqlNode, groups: Sequence[SqlNode]) -> bool:
    return node in groups or (
        node.kind != "column" and all(_is_derived_from_groups(part, groups) for part in node.parts)
    )


def _resolve_ordinal(node: SqlNode, items: Sequence[SqlNode]) -> SqlNode:
    """Replace a number, as in `GROUP BY 1`, with the SELECT item at that position. Return other nodes unchanged."""
    if node.kind != "number":
        return node
    if node.text not in map(str, range(1, len(items) + 1)):
        raise PooledQueryError(
            f"Position {node.text} is not in the SELECT list. Use a number between 1 and {len(items)}."
        )
    return items[int(node.text) - 1]


class _QueryCompiler:
    def __init__(self, terms: TableTerms, select: ParsedSelect) -> None:
        self._terms = terms
        self._select = select
        self._names = {name.casefold(): name for name in terms.names}
        self._aliases: dict[str, SqlNode] = {}
        self._outputs: dict[str, SqlNode] = {}
        self._group_nodes: list[SqlNode] = []
        self._groups: list[GroupExpression] = []
        self._aggregates: dict[Aggregate, int] = {}
        self._statistics: dict[Statistic, int] = {}

    def compile_select(self) -> CompiledPooledQuery:
        select = self._select
        items = list[SqlNode]()
        for item in select.items:
            items.append(self._resolve_names(item.node))
            self._aliases |= {item.alias.casefold(): items[-1]} if item.alias else {}
        where = self._resolve_names(select.where)
        having = self._resolve_names(select.having)
        groups = [_resolve_ordinal(self._resolve_names(node), items) for node in select.groups]
        order = [self._resolve_names(node) for node, _ in select.order]
        require_within_size_limit([*items, where, having, *groups, *order])
        if groups == [ALL]:
            groups = [item for item in items if not _has_aggregate(item)]
        if any(map(_has_aggregate, (where, *groups))):
            raise PooledQueryError(
                "WHERE and GROUP BY cannot contain aggregates. To filter on an aggregate, use HAVING."
            )
        self._compile_group_by(list(dict.fromkeys(groups)))
        outputs = [self._to_result_expression(item) for item in items]
        pairs = zip(select.items, outputs, strict=True)
        self._outputs = {item.alias.casefold(): output for item, output in pairs if item.alias}
        having = self._to_result_expression(having)
        keys = tuple(
            (key, direction)
            for node, direction in select.order
            for key in self._resolve_sort_keys(node, outputs)
        )
        require_within_size_limit([*outputs, having, *(key for key, _ in keys)])
        headings = (
            item.alias or (node.text if node.kind == "column" else item.source_text)
            for item, node in zip(select.items, items, strict=True)
        )
        named_outputs = self._insert_histogram_bounds(list(zip(headings, outputs, strict=True)))
        plan = self._build_plan(where)
        statistics = tuple(self._statistics)
        return CompiledPooledQuery(
            self._terms, plan, statistics, named_outputs, having, keys, select.limit, select.offset
        )

    def compile_describe(self) -> CompiledPooledQuery:
        select = self._select
        terms = self._terms
        items = [self._resolve_names(item.node) for item in select.items]
        where = self._resolve_names(select.where)
        groups = [_resolve_ordinal(self._resolve_names(node), items) for node in select.groups]
        mistakes = (
            items != [SqlNode("star")] and any(item.kind != "column" for item in items),
            any(item.alias for item in select.items),
            (select.having, select.order, select.limit, select.offset) != (TRUE, [], None, 0),
            groups[1:] or groups == [ALL],
            any(map(_has_aggregate, (where, *groups))),
        )
        if any(mistakes):
            raise PooledQueryError(
                "DESCRIBE supports only * or plain column names, an optional WHERE clause, and at most one"
                f" GROUP BY key. For example: {DESCRIBE_EXAMPLE}"
            )
        by = tuple(compile_group_expression(node, terms) for node in groups)
        condition = compile_where_clause(where, terms)
        selected_columns = [
            require_key_or_measure(terms, item.text) for item in items if item.kind == "column"
        ]
        columns = [
            key
            for key in dict.fromkeys(selected_columns or terms.columns)
            if not by or get_column_grouping(key)[0] != by
        ]
        if not 0 < len(columns) <= DESCRIBED_COLUMNS_MAX:
            raise PooledQueryError(
                f"A Table 1 must have between 1 and {DESCRIBED_COLUMNS_MAX} columns in addition to its grouping key."
                " List the columns explicitly."
            )
        parts: list[QueryPlan] = []
        for name, (keys, aggregates) in iter_table_one_groupings(terms, by, columns):
            nodes = (where, SqlNode("column", text=name), *(groups if keys[:1] == by else ()))
            parts.append(
                QueryPlan(terms.name, self._list_used_columns(nodes, ()), condition, keys, aggregates)
            )
        used = self._list_used_columns(
            (where, *groups, *(SqlNode("column", text=key.name) for key in columns)), ()
        )
        plan = QueryPlan(
            terms.name, used, condition, (), get_total_aggregates(terms), tuple(parts), describes=True
        )
        if len(msgspec.json.encode(plan)) > PLAN_BYTES_MAX:
            raise PooledQueryError(TOO_COMPLEX_MESSAGE)
        return CompiledPooledQuery(terms, plan)

    def _insert_histogram_bounds(self, outputs: list[tuple[str, SqlNode]]) -> tuple[tuple[str, SqlNode], ...]:
        """Return the query's output columns, adding two columns if the query is a histogram.

        The added columns hold each interval's lower and upper bound, and go before the column of counts.
        """
        if any(statistic.function == "histogram" for statistic in self._statistics):
            if len(self._statistics) > 1:
                raise PooledQueryError(
                    "A histogram returns one row per interval, so it cannot be combined with other"
                    " aggregates. Request them in a separate query."
                )
            name = next(iter(self._aggregates)).column
            first = len(self._groups)
            index = next(
                (at for at, (_, node) in enumerate(outputs) if node.collect_texts("statistic")), len(outputs)
            )
            bounds = enumerate((f"{name}_from", f"{name}_below"), first)
            outputs[index:index] = [(heading, SqlNode("group", text=str(at))) for at, heading in bounds]
        return tuple(outputs)

    def _build_plan(self, where: SqlNode) -> QueryPlan:
        if not self._aggregates:
            raise PooledQueryError(
                "Sites return only aggregates. Add an aggregate to the query, such as count(*)."
            )
        if len(self._aggregates) > QUERY_AGGREGATES_MAX:
            raise PooledQueryError(
                f"A pooled query can request at most {QUERY_AGGREGATES_MAX} aggregates. Split it into several queries."
            )
        condition = compile_where_clause(where, self._terms)
        aggregates = tuple(self._aggregates)
        totals: dict[tuple[int, ...], dict[Aggregate, None]] = {}
        for statistic in self._statistics:
            if statistic.over is not None:
                totals.setdefault(statistic.over, {})[aggregates[statistic.aggregate_index]] = None
        if len(totals) > WINDOWS_MAX:
            raise PooledQueryError(
                f"A pooled query can have at most {WINDOWS_MAX} distinct OVER clauses. Split it into several"
                " queries."
            )
        sql = "".join([condition, *(group.sql for group in self._groups)])
        if len(sql.encode()) * (1 + len(totals)) > PLAN_BYTES_MAX:
            raise PooledQueryError(TOO_COMPLEX_MESSAGE)

        def build_grouping_plan(
            indexes: Sequence[int], plan_aggregates: tuple[Aggregate, ...], parts: tuple[QueryPlan, ...] = ()
        ) -> QueryPlan:
            columns = self._list_used_columns(
                (where, *(self._group_nodes[index] for index in indexes)), plan_aggregates
            )
            groups = tuple(self._groups[index] for index in indexes)
            return QueryPlan(self._terms.name, columns, condition, groups, plan_aggregates, parts)

        parts = tuple(
            build_grouping_plan(indexes, tuple(plan_aggregates))
            for indexes, plan_aggregates in totals.items()
        )
        return build_grouping_plan(range(len(self._groups)), aggregates, parts)

    def _list_used_columns(
        self, nodes: Sequence[SqlNode], aggregates: Sequence[Aggregate]
    ) -> tuple[str, ...]:
        used = {name for node in nodes for name in node.collect_texts("column")}
        used.update(aggregate.column for aggregate in aggregates)
        return tuple(column.name for column in self._terms.columns if column.name in used)

    def _resolve_names(self, node: SqlNode) -> SqlNode:
        """Return an expression with its aliases expanded and its column names spelled as in the table definition."""
        name = node.text.casefold()
        match node.kind:
            case "name" | "qualified" if name in self._names:
                return SqlNode("column", text=self._names[name])
            case "name" if name in self._aliases:
                return self._aliases[name]
            case "name" | "qualified":
                is_value = any(node.text in column.values for column in self._terms.columns)
                hint = (
                    "If you meant a string value, put it in single quotes."
                    if is_value
                    else suggest_name(name, self._terms.names)
                )
                raise PooledQueryError(
                    f"The definition of table {self._terms.name} has no column {node.text!r:.80}. {hint}"
                )
            case "call" if node.text not in (*_AGGREGATES, *_FUNCTIONS):
                advice = _UNSUPPORTED_FUNCTION_HINTS.get(name) or suggest_name(
                    name, (*_AGGREGATES, *_FUNCTIONS)
                )
                raise PooledQueryError(f"Pooled queries do not support the function {name!r:.80}. {advice}")
            case _:
                return SqlNode(node.kind, tuple(map(self._resolve_names, node.parts)), node.text)

    def _compile_group_by(self, nodes: Sequence[SqlNode]) -> None:
        if len(nodes) > KEYS_MAX:
            raise PooledQueryError(
                f"A pooled query can group by at most {KEYS_MAX} keys. Split it into several queries."
            )
        if ALL in nodes:
            raise PooledQueryError("GROUP BY cannot combine ALL with explicit keys. Use one or the other.")
        for node in (node for node in nodes if node.collect_texts("column")):
            try:
                self._groups.append(compile_group_expression(node, self._terms))
                self._group_nodes.append(node)
            except PooledQueryError:
                # An expression that is derived from other grouping keys is allowed, because the requester computes it.
                if not _is_derived_from_groups(node, [other for other in nodes if other is not node]):
                    raise

    def _resolve_sort_keys(self, node: SqlNode, outputs: Sequence[SqlNode]) -> Sequence[SqlNode]:
        match node.kind:
            case "all":
                return outputs
            case "number":
                return [_resolve_ordinal(node, outputs)]
            case "name" if node.text.casefold() in self._outputs:
                return [self._outputs[node.text.casefold()]]
            case _:
                return [self._to_result_expression(self._resolve_names(node))]

    def _to_result_expression(self, node: SqlNode) -> SqlNode:
        """Rewrite an expression in terms of grouping keys and statistics, so that the requester can evaluate it."""
        if node in self._group_nodes:
            return SqlNode("group", text=str(self._group_nodes.index(node)))
        match node.kind:
            case "call" if node.text in _AGGREGATES:
                return self._register_statistic(self._compile_aggregate_call(node))
            case "over":
                return self._register_statistic(self._compile_window_total(*node.parts))
            case "/":
                parts = tuple(map(self._to_result_expression, node.parts))
                return self._compile_proportion(*parts) or SqlNode("/", parts)
            case "column" if node.text.casefold() in self._outputs:
                return self._outputs[node.text.casefold()]
            case "column":
                is_key = require_key_or_measure(self._terms, node.text).key
                advice = "Add it to GROUP BY." if is_key else f"Use an aggregate such as avg({node.text})."
                raise PooledQueryError(
                    f"{node.text} must appear in GROUP BY or inside an aggregate function. {advice}"
                )
            case "star" | "all" | "distinct":
                raise PooledQueryError(
                    "Sites do not return individual rows. Select keys and aggregates, such as count(*)."
                )
            case _:
                return SqlNode(node.kind, tuple(map(self._to_result_expression, node.parts)), node.text)

    def _register_statistic(self, statistic: Statistic) -> SqlNode:
        return SqlNode("statistic", text=str(self._statistics.setdefault(statistic, len(self._statistics))))

    def _compile_window_total(self, call: SqlNode, *partition: SqlNode) -> Statistic:
        """Compile `sum(count(...)) OVER (...)` or `sum(sum(...)) OVER (...)` into a statistic.

        The sites compute this total, because adding up the result's rows would miss the suppressed small groups.
        """
        match call:
            case SqlNode("call", (SqlNode("call", _, "count" | "sum") as inner,), "sum"):
                statistic = self._compile_aggregate_call(inner)
            case _:
                raise PooledQueryError(
                    "OVER can be used only with the sum of a count or the sum of a sum, such as"
                    f" sum(count(*)) or sum(sum(x)). {PROPORTION_HINT}"
                )
        if statistic.aggregate_index == self._aggregates.get(Aggregate("persons")):
            raise PooledQueryError(
                "Distinct counts of people cannot be totaled, because one person can belong to several"
                " groups. Use sum(count(*)) OVER (), or count people in a separate query without GROUP BY."
            )
        if self._select.having != TRUE:
            raise PooledQueryError(
                "OVER cannot be combined with HAVING. Move the condition to WHERE, or filter the result"
                " afterward."
            )
        if not set(partition) <= set(self._group_nodes):
            raise PooledQueryError(
                "PARTITION BY accepts only the query's grouping keys. Write them exactly as in GROUP BY."
            )
        over = tuple(sorted(set(map(self._group_nodes.index, partition))))
        return statistic if len(over) == len(self._groups) else replace(statistic, over=over)

    def _compile_proportion(self, dividend: SqlNode, divisor: SqlNode) -> SqlNode | None:
        """Compile a proportion, such as `count(*) / sum(count(*)) OVER ()`, as one statistic, not a division.

        This lets the query's result show lower and upper bounds for the proportion. The dividend must be a count,
        optionally multiplied by a constant. The divisor must be `sum(...) OVER (...)` of the same count. For any other
        division, the result is `None`.
        """
        match dividend, divisor:
            case SqlNode("cast", (count,), "DOUBLE" | "FLOAT"), _:
                return self._compile_proportion(count, divisor)
            case _, SqlNode("cast", (total,), "DOUBLE" | "FLOAT"):
                return self._compile_proportion(dividend, total)
            case SqlNode("*", (SqlNode("number") as factor, count) | (count, SqlNode("number") as factor)), _:
                share = self._compile_proportion(count, divisor)
                return share and SqlNode("*", (share, factor))
            case SqlNode("statistic"), SqlNode("statistic"):
                numerator, denominator = (
                    list(self._statistics)[int(node.text)] for node in (dividend, divisor)
                )
                is_share = (
                    numerator != denominator
                    and numerator == replace(denominator, over=None)
                    and numerator.function == "count"
                )
                return self._register_statistic(replace(denominator, function="share")) if is_share else None
            case _:
                return None

    def _register_aggregate(self, aggregate: Aggregate) -> int:
        return self._aggregates.setdefault(aggregate, len(self._aggregates))

    def _compile_aggregate_call(self, call: SqlNode) -> Statistic:
        function = call.text
        person = self._terms.person
        match function, call.parts:
            case "count", () | (SqlNode("star" | "number"),):
                return Statistic(function, self._register_aggregate(Aggregate("rows")))
            case "count", (SqlNode("distinct", (SqlNode("column", _, name),)),) if name == person:
                return Statistic(function, self._register_aggregate(Aggregate("persons")))
            case _, (SqlNode("distinct"), *_):
                persons = f"count(DISTINCT {person})" if person else "count(*)"
                raise PooledQueryError(
                    "Distinct values cannot be pooled across sites. Group by the key instead, or count"
                    f" people with {persons}."
                )
            case "count", (SqlNode("column", _, name),):
                return Statistic(
                    function,
                    self._register_aggregate(
                        Aggregate("values", require_key_or_measure(self._terms, name).name)
                    ),
                )
            case "histogram", (SqlNode("column", _, name),):
                return Statistic(function, self._register_bins_aggregate(name, "A histogram"))
            case "median", (SqlNode("column", _, name),):
                return self._compile_quantile(name, Fraction(1, 2))
            case "quantile_cont" | "quantile_disc", (SqlNode("column", _, name), SqlNode("number", _, share)):
                return self._compile_quantile(name, Fraction(share))
            case "quantile_cont" | "quantile_disc", _:
                raise PooledQueryError(
                    f"{function} requires a plain column name and a single quantile, such as {function}(x,"
                    " 0.25)."
                )
            case _, (SqlNode("column", _, name),):
                total = self._register_aggregate(Aggregate("sum", self._require_measure(name).name))
                return Statistic(
                    function,
                    self._register_aggregate(Aggregate("squares", name))
                    if function in _VARIANCE_FUNCTIONS
                    else total,
                )
            case _:
                raise PooledQueryError(
                    f"{function} accepts only a single plain column, because an expression could single out"
                    f" a person. Do the arithmetic outside the aggregate, as in {function}(x) / 7, or group"
                    " by the condition."
                )

    def _require_measure(self, name: str) -> Column:
        column = require_key_or_measure(self._terms, name)
        if not column.measure:
            raise PooledQueryError(
                f"{name} is a key, not a measure, so queries cannot compute statistics such as its sum or"
                " median. Group by it and use count(*) instead."
            )
        return column

    def _register_bins_aggregate(self, name: str, what: str) -> int:
        if not self._require_measure(name).edges:
            raise PooledQueryError(
                f"{what} requires bins, but the table definition has none for {name}. Bins are the value"
                f" ranges in which sites count rows. Use avg({name}) instead, or add bins to the policy."
            )
        return self._register_aggregate(Aggregate("bins", name))

    def _compile_quantile(self, name: str, share: Fraction) -> Statistic:
        index = self._register_bins_aggregate(name, "A quantile")
        if not 0 < share < 1:
            raise PooledQueryError(
                "A quantile must be strictly between 0 and 1. To approximate the extremes, use 0.05 or 0.95."
            )
        return Statistic("quantile", index, share)
