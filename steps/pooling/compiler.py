"""Compiles a question into the sites' plan and the asker's expressions, and limits its aggregates and functions.

Each site compiles a partner's text itself. This module imports neither DuckDB nor pandas.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from fractions import Fraction
from typing import Final

from comity.protocol.pooling.figures import ANSWER_BYTES_MAX, Figure, Group, Plan, QuestionError
from comity.protocol.pooling.terms import Column, Terms
from comity.steps.pooling.group_and_filter_sql import group_of, key_or_measure, suggestion, where_of
from comity.steps.pooling.sql_tokens import TOO_DEEP
from comity.steps.pooling.sql_tree import ALL, Node, Select, read_select, require_small
from comity.steps.tables.duckdb_types import quoted

KEYS_MAX: Final = 16
"""Groups of one question. So many keys of two values give more rows than an answer holds."""
FIGURES_MAX: Final = 128
"""Figures of one question: three for each of forty measures, and the counts."""
PLAN_BYTES_MAX: Final = ANSWER_BYTES_MAX // 8
"""The SQL of a plan, which each answer repeats."""
_SPREADS: Final = ("var_samp", "var_pop", "stddev_samp", "stddev_pop")
_AGGREGATES: Final = ("count", "sum", "avg", "median", "quantile_cont", "quantile_disc", *_SPREADS)
_FUNCTIONS: Final = (
    *("round", "floor", "ceil", "abs", "sqrt", "pow", "exp", "ln", "log", "log10", "greatest", "least"),
    *("coalesce", "nullif", "concat", "upper", "lower", "left"),
    *("year", "quarter", "month", "date_trunc", "strftime"),
)
_INSTEAD: Final = {
    **dict.fromkeys(
        ("min", "max", "arg_min", "arg_max"),
        "it gives one person's value. Write quantile_cont(x, 0.05) or quantile_cont(x, 0.95)",
    ),
    **dict.fromkeys(
        ("first", "last", "any_value", "list", "array_agg", "string_agg", "mode", "histogram"),
        "it gives single values. Group by the key, and write count(*)",
    ),
    **dict.fromkeys(("count_if", "countif"), "group by the condition, and write count(*)"),
    **dict.fromkeys(
        ("corr", "covar_samp", "covar_pop", "regr_slope"),
        "if one column is a key, group by its bins, and write avg of the other",
    ),
    **dict.fromkeys(("date_part", "day", "week", "dayofweek"), "write year(x), quarter(x) or month(x)"),
    **dict.fromkeys(("date_diff", "datediff", "age"), "the terms need the difference as a column of its own"),
    **dict.fromkeys(("now", "today", "date"), "write a day, as in DATE '2024-01-31'"),
    "substr": "write left(x, 3)",
    "sd": "write stddev(x)",
}


@dataclass(frozen=True, slots=True)
class Statistic:
    """An aggregate of the question, and the place of its figure in the plan. A `quantile` has a `share`."""

    function: str
    figure: int
    share: Fraction = Fraction(1, 2)


@dataclass(frozen=True, slots=True)
class CompiledQuestion:
    """A question that sites can answer.

    `outputs`, `having` and `order` have no columns. Their nodes `group` and `statistic` have a place in `plan.groups`
    or `statistics` as their text.
    """

    terms: Terms
    plan: Plan
    statistics: tuple[Statistic, ...]
    outputs: tuple[tuple[str, Node], ...]
    having: Node
    order: tuple[tuple[Node, str], ...]
    limit: int | None
    offset: int


def compile_question(sql: str, tables: Sequence[Terms]) -> CompiledQuestion:
    """Raises: QuestionError: saying what to write instead."""
    select = read_select(sql)
    for terms in tables:
        if terms.name == select.table.lower():
            return _Compiler(terms, select).compiled()
    names = [terms.name for terms in tables]
    raise QuestionError(
        f"the policy describes no table {select.table!r:.80}; {suggestion(select.table, names)}"
    )


def site_sql(plan: Plan, terms: Terms) -> str:
    """A SELECT that shows people what a site computes, before its checks of single figures."""
    persons = f"count(DISTINCT {quoted(terms.person)})" if terms.person else "count(*)"
    items = [group.sql for group in plan.groups]
    for figure in plan.figures:
        name = quoted(figure.column)
        edges = ", ".join(key_or_measure(terms, figure.column).edges) if figure.kind == "bins" else ""
        forms = {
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
        items.append(forms[figure.kind])
    clauses = {
        "SELECT": ",\n       ".join(items),
        "FROM": quoted(plan.table),
        "WHERE": plan.where,
        "GROUP BY": ", ".join(str(place + 1) for place in range(len(plan.groups))),
        "HAVING": f"{persons} >= {terms.least_group}",
    }
    return "\n".join(f"{word} {text}" for word, text in clauses.items() if text)


def _has_aggregate(node: Node) -> bool:
    return any(name in _AGGREGATES for name in node.texts("call"))


def _follows_from(node: Node, groups: Sequence[Node]) -> bool:
    return node in groups or (
        node.kind != "column" and all(_follows_from(part, groups) for part in node.parts)
    )


def _at_place(node: Node, items: Sequence[Node]) -> Node:
    """The item of the SELECT that a number names. Any other node stands for itself."""
    if node.kind != "number":
        return node
    if node.text not in map(str, range(1, len(items) + 1)):
        raise QuestionError(f"the SELECT has no item {node.text}: write 1 to {len(items)}")
    return items[int(node.text) - 1]


class _Compiler:
    def __init__(self, terms: Terms, select: Select) -> None:
        self._terms, self._select = terms, select
        self._names = {name.casefold(): name for name in terms.names}
        self._aliases: dict[str, Node] = {}
        self._outputs: dict[str, Node] = {}
        self._grouped: list[Node] = []
        self._groups: list[Group] = []
        self._figures: dict[Figure, int] = {}
        self._statistics: dict[Statistic, int] = {}

    def compiled(self) -> CompiledQuestion:
        select, items = self._select, list[Node]()
        for item in select.items:
            items.append(self._resolved(item.node))
            self._aliases |= {item.alias.casefold(): items[-1]} if item.alias else {}
        where, having = self._resolved(select.where), self._resolved(select.having)
        groups = [_at_place(self._resolved(node), items) for node in select.groups]
        order = [self._resolved(node) for node, _ in select.order]
        require_small([*items, where, having, *groups, *order])
        if groups == [ALL]:
            groups = [item for item in items if not _has_aggregate(item)]
        if any(map(_has_aggregate, (where, *groups))):
            raise QuestionError("WHERE and GROUP BY cannot have an aggregate: compare aggregates in HAVING")
        self._group_by(list(dict.fromkeys(groups)))
        outputs = [self._pooled(item) for item in items]
        pairs = zip(select.items, outputs, strict=True)
        self._outputs = {item.alias.casefold(): output for item, output in pairs if item.alias}
        having = self._pooled(having)
        keys = tuple(
            (key, direction) for node, direction in select.order for key in self._sort_keys(node, outputs)
        )
        require_small([*outputs, having, *(key for key, _ in keys)])
        headings = (
            item.alias or (node.text if node.kind == "column" else item.written)
            for item, node in zip(select.items, items, strict=True)
        )
        named = tuple(zip(headings, outputs, strict=True))
        plan, statistics = self._plan(where), tuple(self._statistics)
        return CompiledQuestion(
            self._terms, plan, statistics, named, having, keys, select.limit, select.offset
        )

    def _plan(self, where: Node) -> Plan:
        if not self._figures:
            raise QuestionError("sites give only figures about groups: add an aggregate, such as count(*)")
        if len(self._figures) > FIGURES_MAX:
            raise QuestionError(f"a question has at most {FIGURES_MAX} figures: split it")
        condition = where_of(where, self._terms)
        if len("".join([condition, *(group.sql for group in self._groups)]).encode()) > PLAN_BYTES_MAX:
            raise QuestionError(TOO_DEEP)
        used = {name for node in (where, *self._grouped) for name in node.texts("column")}
        used.update(figure.column for figure in self._figures)
        columns = tuple(column.name for column in self._terms.columns if column.name in used)
        return Plan(self._terms.name, columns, condition, tuple(self._groups), tuple(self._figures))

    def _resolved(self, node: Node) -> Node:
        """The node with columns as the terms name them, and with the expression of each alias."""
        name = node.text.casefold()
        match node.kind:
            case "name" | "qualified" if name in self._names:
                return Node("column", text=self._names[name])
            case "name" if name in self._aliases:
                return self._aliases[name]
            case "name" | "qualified":
                is_value = any(node.text in column.values for column in self._terms.columns)
                hint = "put a value in single quotes" if is_value else suggestion(name, self._terms.names)
                raise QuestionError(
                    f"the terms of {self._terms.name} have no column {node.text!r:.80}; {hint}"
                )
            case "call" if node.text not in (*_AGGREGATES, *_FUNCTIONS):
                instead = _INSTEAD.get(name) or suggestion(name, (*_AGGREGATES, *_FUNCTIONS))
                raise QuestionError(f"a question cannot have the function {name!r:.80}: {instead}")
            case _:
                return Node(node.kind, tuple(map(self._resolved, node.parts)), node.text)

    def _group_by(self, nodes: Sequence[Node]) -> None:
        if len(nodes) > KEYS_MAX:
            raise QuestionError(f"a question groups by at most {KEYS_MAX} keys: split it")
        if ALL in nodes:
            raise QuestionError("GROUP BY has both ALL and keys: write one of them")
        for node in (node for node in nodes if node.texts("column")):
            try:
                self._groups.append(group_of(node, self._terms))
                self._grouped.append(node)
            except QuestionError:
                # The asker computes a label of other groups.
                if not _follows_from(node, [other for other in nodes if other is not node]):
                    raise

    def _sort_keys(self, node: Node, outputs: Sequence[Node]) -> Sequence[Node]:
        match node.kind:
            case "all":
                return outputs
            case "number":
                return [_at_place(node, outputs)]
            case "name" if node.text.casefold() in self._outputs:
                return [self._outputs[node.text.casefold()]]
            case _:
                return [self._pooled(self._resolved(node))]

    def _pooled(self, node: Node) -> Node:
        """The node as an expression over groups and statistics."""
        if node in self._grouped:
            return Node("group", text=str(self._grouped.index(node)))
        match node.kind:
            case "call" if node.text in _AGGREGATES:
                place = self._statistics.setdefault(self._statistic(node), len(self._statistics))
                return Node("statistic", text=str(place))
            case "column" if node.text.casefold() in self._outputs:
                return self._outputs[node.text.casefold()]
            case "column":
                is_key = key_or_measure(self._terms, node.text).key
                instead = "add it to GROUP BY" if is_key else f"write avg({node.text})"
                raise QuestionError(f"{node.text} is neither a group nor within an aggregate: {instead}")
            case "star" | "all" | "distinct":
                raise QuestionError("sites give no rows: select keys and aggregates, such as count(*)")
            case _:
                return Node(node.kind, tuple(map(self._pooled, node.parts)), node.text)

    def _place(self, figure: Figure) -> int:
        return self._figures.setdefault(figure, len(self._figures))

    def _statistic(self, call: Node) -> Statistic:
        function, person = call.text, self._terms.person
        match function, call.parts:
            case "count", () | (Node("star" | "number"),):
                return Statistic(function, self._place(Figure("rows")))
            case "count", (Node("distinct", (Node("column", _, name),)),) if name == person:
                return Statistic(function, self._place(Figure("persons")))
            case _, (Node("distinct"), *_):
                persons = f"count(DISTINCT {person})" if person else "count(*)"
                raise QuestionError(
                    f"distinct values cannot be pooled: group by the key, or count persons with {persons}"
                )
            case "count", (Node("column", _, name),):
                return Statistic(
                    function, self._place(Figure("values", key_or_measure(self._terms, name).name))
                )
            case "median", (Node("column", _, name),):
                return self._quantile(name, Fraction(1, 2))
            case "quantile_cont" | "quantile_disc", (Node("column", _, name), Node("number", _, share)):
                return self._quantile(name, Fraction(share))
            case "quantile_cont" | "quantile_disc", _:
                raise QuestionError(
                    f"{function} takes a bare column and one share: write {function}(x, 0.25)"
                )
            case _, (Node("column", _, name),):
                total = self._place(Figure("sum", self._measure(name).name))
                return Statistic(
                    function, self._place(Figure("squares", name)) if function in _SPREADS else total
                )
            case _:
                raise QuestionError(
                    f"{function} takes one bare column, because an expression could single out a person: calculate"
                    f" outside, as in {function}(x) / 7, or group by the condition"
                )

    def _measure(self, name: str) -> Column:
        column = key_or_measure(self._terms, name)
        if not column.measure:
            raise QuestionError(f"{name} is a key, and not a measure: group by it, and write count(*)")
        return column

    def _quantile(self, name: str, share: Fraction) -> Statistic:
        if not self._measure(name).edges:
            raise QuestionError(
                f"a quantile needs bins, and the terms give {name} none: write avg({name}), or add bins to the policy"
            )
        if not 0 < share < 1:
            raise QuestionError(
                "the share of a quantile lies above 0 and below 1: write 0.05 or 0.95 for the ends"
            )
        return Statistic("quantile", self._place(Figure("bins", name)), share)
