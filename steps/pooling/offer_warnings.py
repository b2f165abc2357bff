"""Warns a site's operator about offered columns that will make results inexact or could reveal rare values."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from comity.protocol.pooling.aggregates import GroupExpression, QueryPlan
from comity.protocol.pooling.table_one import get_column_grouping
from comity.protocol.pooling.terms import Column
from comity.steps.pooling.site_table import SiteTable
from comity.steps.tables.duckdb_types import quote_identifier


def describe_risks(table: SiteTable, min_group_size: int, excluded: Collection[str]) -> Iterator[str]:
    """Yield warnings about offered columns that will make pooled results inexact or could reveal rare values.

    The columns in `excluded` are skipped, because the operator left them out of the offer with `--without`.
    """
    columns = [
        column
        for column in table.terms.columns
        if column.name in table.filled and column.name not in excluded
    ]
    if keys := [
        column.name for column in columns if column.key and _has_small_group(table, column, min_group_size)
    ]:
        yield (
            f"These keys have a value (or a missing value) that is shared by fewer than {min_group_size} people:"
            f" {', '.join(keys)}. A query that groups by such a key may also have its next smallest group"
            " withheld. Fix any missing values or typos before the first query. Requesters can infer these"
            " people's values for other keys, so use --without to keep a column such as a rare diagnosis"
            " private."
        )
    offered = [column.name for column in columns]
    reported = set[str]()
    for name in (name for name in offered if name in table.measures and name not in reported):
        if table.relations.find_relations(name, offered):
            related = [other for other in offered if other in table.relations.find_related(name)]
            reported.update(related)
            yield (
                f"These columns are linearly related: {', '.join(related)}. If their sums would differ by"
                f" the values of fewer than {min_group_size} people, for example because of a dropout, the most"
                " recently requested sum and mean are withheld. To avoid this, offer only rows that have"
                " values in all of these columns."
            )


def _has_small_group(table: SiteTable, column: Column, min_group_size: int) -> bool:
    """Check whether a category column has a value that fewer people than the minimum group size share.

    For a quantity that queries can sum, such as age, only two groups are considered: the rows that have a value, and
    those that don't. A non-text column isn't reported if most of its rows have rare values.
    """
    measure = table.measures.get(column.name)
    name = quote_identifier(column.name)
    is_category = measure is not None and measure.is_category
    fallback = (
        GroupExpression(name, column.type) if is_category else GroupExpression(f"{name} IS NULL", "boolean")
    )
    groups, _ = table.filter_and_group(
        QueryPlan(table.terms.name, (), "", get_column_grouping(column)[0] or (fallback,), ())
    )
    rare_rows = int(groups.sizes[groups.person_counts < min_group_size].sum())
    # A number that is rare in most rows is a quantity too, and queries will group it into bins.
    return rare_rows > 0 and (column.type == "text" or 2 * rare_rows <= table.rows)
