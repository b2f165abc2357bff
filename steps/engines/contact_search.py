"""Scans rows in a database engine for PII, such as contact details and account numbers.

A single SQL scan selects candidate values, which are then verified in Python.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence

from comity.node.client.column_schemas import ContactKind
from comity.steps.engines.engine_base import Engine
from comity.steps.tables.contact_patterns import ANY_CANDIDATE_PATTERN, JSON_CANDIDATE_PATTERN


def scan_rows_for_pii(
    engine: Engine,
    rows: str,
    names: Sequence[str],
    harmless: Collection[str] = (),
    filter_keys: Callable[[set[str]], set[str]] | None = None,
) -> dict[str, dict[ContactKind, int]] | None:
    """Scan columns for PII with `PiiScanner`, and return the findings for each column that has any.

    Return `None` if the engine's adapter doesn't support scanning.

    Args:
        names: The columns to scan, spelled as the engine spells them.
        filter_keys: As in `PiiScanner`. Policies identify names by their hashes, so all JSON text is fetched.

    Raises:
        `EngineFailedError`: if the query fails. The error message contains no data value.
    """
    if not engine.can_search:
        return None
    with engine.translate_errors("The PII scan failed", hide_values=True):
        types = engine.get_column_types(rows)
        texts = {
            name: engine.build_text_extraction_sql(
                f"comity_rows.{engine.quote_identifier(name)}", types[name]
            )
            for name in names
        }
        searched = {name: text for name, text in texts.items() if text}
        if not searched:
            return {}
        from comity.steps.tables.contact_values import PiiScanner

        searches = {name: PiiScanner(harmless, filter_keys) for name in searched}
        pattern = (
            f"{ANY_CANDIDATE_PATTERN}|{JSON_CANDIDATE_PATTERN}" if filter_keys else ANY_CANDIDATE_PATTERN
        )
        for batch in engine.iter_text_batches(
            _build_candidate_query(engine, rows, list(searched.values()), pattern)
        ):
            for search, cells in zip(searches.values(), batch, strict=True):
                search.add(cells)
    return {name: findings for name, search in searches.items() if (findings := search.count_findings())}


def _build_candidate_query(engine: Engine, rows: str, texts: Sequence[str], pattern: str) -> str:
    """Build a query that evaluates the SQL expressions in `texts` and returns only values that may contain PII.

    The query has one column for each expression. A value that can't contain PII is replaced with null, so that it never
    leaves the database.
    """
    conditions = [engine.build_regex_match_sql(text, pattern) for text in texts]
    if len(texts) > 1:
        texts = [
            f"case when {condition} then {text} end"
            for condition, text in zip(conditions, texts, strict=True)
        ]
    select_list = ", ".join(f"{text} as c{index}" for index, text in enumerate(texts))
    return f"select {select_list} from {rows} comity_rows where {' or '.join(conditions)}"
