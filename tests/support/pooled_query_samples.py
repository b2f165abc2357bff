"""A pooled table definition with every column type, and builders for queries and site responses about it."""

from comity.protocol.pooling.aggregates import AggregateRow, Count, SiteResponse
from comity.protocol.pooling.terms import Column, TableTerms
from comity.steps.pooling.compiler import compile_pooled_query

VISITS = TableTerms(
    "visits",
    (
        Column("ward", "text", key=True),
        Column("sex", "text", key=True, values=("female", "male")),
        Column("age", "integer", key=True, measure=True, edges=("20", "40", "41", "60")),
        Column("date", "date", key=True),
        Column("died", "boolean", key=True),
        Column("bmi", "float", key=True, measure=True),
        Column("cost", "decimal", key=True, measure=True, places=2),
        Column("days", "integer", measure=True, cutoffs=("3", "7")),
        Column('O"dd name', "text", key=True),
    ),
    least_group=5,
    questions_per_day=500,
    person="patient",
)


def compile_visits_query(sql):
    return compile_pooled_query(sql, [VISITS])


def build_site_responses(question, *sites):
    """Build the responses of up to three sites, named `a`, `b`, and `c`, to a pooled query.

    Each item of `sites` maps a value of the single grouping column to that group's cells. An integer cell is an exact
    count.
    """

    def build_row(group, cells):
        return AggregateRow(
            (group,), tuple(Count(str(cell), str(cell)) if isinstance(cell, int) else cell for cell in cells)
        )

    return {
        name: SiteResponse(question.plan, 5, tuple(build_row(*pair) for pair in site.items()))
        for name, site in zip("abc", sites, strict=False)
    }
