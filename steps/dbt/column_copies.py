"""Fetches columns through dbt's connection, and finds those that copy the values of a personal column.

`steps/dbt/untraced_values.py` and `steps/dbt/unrecorded_values.py` decide which tables are compared.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, cast

from comity.libraries.sql_tracing.dbt_manifest import read_dbt_columns
from comity.node.client import PermittedOutput
from comity.protocol.decision_inputs.column_classes import PERSONAL
from comity.steps.dbt.model import DbtModel
from comity.steps.dbt.relations import has_relation
from comity.steps.enforcement.column_names import find_replaced_columns
from comity.steps.engines.engine_base import Engine, EngineFailedError
from comity.steps.engines.lost_classes import (
    compute_column_key_hex,
    compute_matching_hex_keys,
    split_column_keys,
)

if TYPE_CHECKING:
    from comity.steps.enforcement.copy_matching import CopyMatch, InputColumn

ORDERED_ROWS_MAX: Final = 100_000
"""The number of rows up to which a column is fetched whole, because order and frequencies are evidence of a copy."""
DISTINCT_VALUES_MAX: Final = 10_000_000
"""The number of distinct values that are fetched from a longer column. They have to fit in memory."""
_DATE: Final = re.compile(r"\d{4}-\d\d-\d\d")
_MIDNIGHT: Final = r"^(\d{4}-\d\d-\d\d)[ T]00:00:00(?:\.0+)? ?(?:Z|UTC|[-+]\d\d(?::?\d\d)?)?$"
_NOTHING_TO_SPLIT: Final = r"^(?:[A-Za-z]*|[-+:. 0-9]*)$"
_THREE_WORDS: Final = r"\S\s+\S+\s+\S"
_PUNCTUATION: Final = ",.;:!?()\"'"
_PHRASE_WORDS_MAX: Final = 3
_PHRASE_BATCH_ROWS: Final = 1_000
_WORD: Final = re.compile(r"[^\W\d_]{2,}")


def hide_values(engine: Engine) -> AbstractContextManager[None]:
    return engine.translate_errors("A query failed", hide_values=True)


def has_key(name: str, keys: set[str]) -> bool:
    return not keys.isdisjoint(compute_matching_hex_keys(name))


def list_declared_keys(manifest: Any, key: str) -> set[str]:
    """Return the keys of the columns that a table's `meta` declares as personal."""
    declared = read_dbt_columns(manifest.flat_graph, key, with_sources=False).classes
    return {compute_column_key_hex(name) for name in declared if declared[name] == PERSONAL}


def list_unclassified_columns(model: DbtModel, permitted: PermittedOutput, manifest: Any) -> list[str]:
    """List the columns of a model's table that are neither personal, nor masked, nor added by dbt."""
    names = model.find_table_columns(model.stored_rows) or []
    keys = list_declared_keys(manifest, model.id)
    for entry in permitted.classed:
        if entry.column_class == PERSONAL:
            keys |= split_column_keys(entry.made)
    names = [name for name in names if model.engine.fold_case(name) not in model.bookkeeping_columns]
    replaced = find_replaced_columns(names, permitted)
    return [name for name in names if not has_key(name, keys) and name not in replaced]


def find_node_table(adapter: Any, node: Any) -> str:
    """Return the SQL name of the table that a node's readers see, or an empty string if there is none."""
    if getattr(node, "is_ephemeral_model", False):
        return ""
    for candidate in filter(None, (node, getattr(node, "defer_relation", None))):
        relation = adapter.Relation.create_from(adapter.config, candidate)
        # A DuckDB source can be a file.
        is_file = getattr(relation, "external", None)
        if is_file or has_relation(adapter, relation):
            return str(relation)
    return ""


def list_node_columns(engine: Engine, table: str) -> list[str]:
    """Return the columns of a table from `find_node_table`. A source whose files don't exist has none."""
    try:
        return list(engine.get_column_types(table))
    except Exception as exc:
        if "No files found that match the pattern" not in str(exc):
            raise
        return []


def _fetch_values(
    engine: Engine, rows: str, name: str, *, with_words: bool = False, may_truncate: bool = False
) -> Any:
    """Fetch a column as an Arrow array of strings. `with_words` appends the words of the values that have several."""
    from comity.steps.tables.arrow import pa, pc

    column = f"comity_rows.{engine.quote_identifier(name)}"
    text = engine.build_text_extraction_sql(column, engine.get_column_types(rows)[name])
    query = f"{text or engine.cast(column, 'text')} as comity_value from {rows} comity_rows"
    values = engine.fetch_first_column(f"select {query} limit {ORDERED_ROWS_MAX + 1}")
    chunks = [pa.array(values, pa.large_string())]
    if len(values) > ORDERED_ROWS_MAX:
        batches = engine.iter_text_batches(f"select distinct {query} limit {DISTINCT_VALUES_MAX + 1}")
        chunks = [cells.cast(pa.large_string()) for (cells,) in batches]
        if sum(map(len, chunks)) > DISTINCT_VALUES_MAX and not may_truncate:
            raise EngineFailedError(f"Column {name!r} has more than {DISTINCT_VALUES_MAX:,} distinct values.")
    cells = pa.chunked_array(chunks, pa.large_string())
    # pandas turns a date into a timestamp at midnight.
    cells = pc.replace_substring_regex(cells, _MIDNIGHT, r"\1") if _has_dates(cells) else cells
    return pa.chunked_array([*chunks, _split_words(cells), *_iter_phrases(cells)]) if with_words else cells


def _has_dates(cells: Any) -> bool:
    return any(map(_DATE.match, cells.drop_null()[:1].to_pylist()))


def _split_words(cells: Any) -> Any:
    """Return the words in a column's first values, so that a name is also found in a greeting or a full name."""
    from comity.steps.tables.arrow import pa, pc

    # Numbers, dates, and single words are most of the values, and have nothing to split.
    first = cells[:ORDERED_ROWS_MAX].drop_null()
    first = first.filter(pc.invert(pc.match_substring_regex(first, _NOTHING_TO_SPLIT)))
    words: list[str] = []
    for value in first.to_pylist():
        words += (word for word in _WORD.findall(value) if word != value)
        # A user name or a hyphenated name has more than letters.
        tokens = (token.strip(_PUNCTUATION) for token in value.split())
        words += (token for token in tokens if token != value and not token.isalpha() and _WORD.search(token))
    return pa.array(words, pa.large_string())


def _iter_phrases(cells: Any) -> Iterator[Any]:
    """Yield arrays of the consecutive words in a column's first values, such as the full name in a greeting."""
    from comity.steps.tables.arrow import pa, pc

    first = cells[:ORDERED_ROWS_MAX].drop_null()
    first = first.filter(pc.match_substring_regex(first, _THREE_WORDS))
    space = pa.scalar(" ", pa.large_string())
    for start in range(0, len(first), _PHRASE_BATCH_ROWS):
        lists = pc.utf8_split_whitespace(first[start : start + _PHRASE_BATCH_ROWS].combine_chunks())
        words = pc.utf8_trim(pc.list_flatten(lists), _PUNCTUATION)
        rows = pc.list_parent_indices(lists)
        phrases = words
        # Each pass appends the next word, and then drops the phrases that span two values.
        for added in range(1, _PHRASE_WORDS_MAX):
            phrases = pc.binary_join_element_wise(phrases[:-1], words[added:], space)
            yield phrases.filter(pc.equal(rows[:-added], rows[added:]))


def _find_shared_phrases(cells: Any, sources: list[InputColumn]) -> Any:
    """Return only the phrases that some source contains, so that the surrounding text doesn't dilute the match."""
    from comity.steps.tables.arrow import pa
    from comity.steps.tables.column_values import hash_strings, normalize_to_strings

    shared: list[Any] = []
    for phrases in _iter_phrases(cells):
        texts = normalize_to_strings(pa.chunked_array([phrases]))
        hashes = hash_strings(texts)
        shared += (texts.filter(source.contains_hashes(hashes)) for source in sources)
    return pa.chunked_array(shared, pa.large_string())


def open_column(
    engine: Engine, table: str, name: str, asset: str, personal_label: str, *, may_truncate: bool = False
) -> InputColumn:
    """Wrap a table's column, which is fetched only when it is needed.

    A column that exceeds `DISTINCT_VALUES_MAX` is an error at that point, unless `may_truncate` is set.
    """
    from comity.steps.enforcement.copy_matching import InputColumn
    from comity.steps.tables.column_values import LazyColumn

    column = InputColumn(asset, personal_label or name, is_classified=bool(personal_label))
    fetch = partial(
        _fetch_values, engine, table, name, with_words=not personal_label, may_truncate=may_truncate
    )
    column.unhashed.append(LazyColumn(name, 1, fetch))
    return column


def fetch_personal_fields(
    model: DbtModel, table: str, name: str, asset: str, keys: set[str]
) -> InputColumn | None:
    """Return the values of the personal fields in the first rows of a struct or JSON column, if it has any."""
    from comity.steps.enforcement.copy_matching import InputColumn
    from comity.steps.tables.arrow import pa
    from comity.steps.tables.column_values import LazyColumn

    # Finding such columns takes a query for each, which other warehouses may bill.
    engine = model.engine
    family = engine.get_type_family(engine.get_column_types(table)[name])
    if not model.is_local or family not in ("text", "nested"):
        return None
    column = engine.quote_identifier(name)
    text = engine.cast(f"to_json({column})" if family == "nested" else column, "text")
    query = f"select {text} from {table} comity_rows where {column} is not null"
    if not any(
        first.lstrip().startswith(("{", "[")) for first in engine.fetch_first_column(f"{query} limit 10")
    ):
        return None
    values: list[str] = []
    for document in engine.fetch_first_column(f"{query} limit {ORDERED_ROWS_MAX}"):
        with suppress(ValueError, RecursionError):
            values += _iter_personal_values(json.loads(document), keys, is_personal=False)
    if not values:
        return None
    fields = InputColumn(asset, name, is_classified=True)
    fields.unhashed.append(LazyColumn(name, 1, lambda: pa.chunked_array([values], pa.large_string())))
    return fields


def _iter_personal_values(value: Any, keys: set[str], *, is_personal: bool) -> Iterator[str]:
    if isinstance(value, dict):
        for key, item in cast("dict[str, Any]", value).items():
            yield from _iter_personal_values(item, keys, is_personal=is_personal or has_key(key, keys))
    elif isinstance(value, list):
        for item in cast("list[object]", value):
            yield from _iter_personal_values(item, keys, is_personal=is_personal)
    elif is_personal and value is not None:
        yield str(value)


def _match_values(
    name: str, values: Any, inputs: list[InputColumn], sources: list[InputColumn]
) -> Iterable[CopyMatch]:
    from comity.steps.enforcement.copy_matching import find_copied_columns
    from comity.steps.tables.column_values import LazyColumn

    # Any loaded column that isn't a source can explain a match, which a personal column must never do.
    loaded = [*sources, *(each for each in inputs if not each.is_classified)]
    return find_copied_columns([LazyColumn(name, len(values), lambda: values)], loaded, lambda _: sources)


def find_copies(engine: Engine, rows: str, names: list[str], inputs: list[InputColumn]) -> dict[str, str]:
    """Return a phrase for each of the columns in `names` that copies a personal input column."""
    reasons: dict[str, str] = {}
    for name in names:
        sources = [each for each in inputs if each.is_classified and each.name.lower() != name.lower()]
        # This fetches the values, outside `find_copied_columns`, which would hide a database's error.
        sources = [each for each in sources if each.distinct_count]
        if not sources:
            continue
        cells = _fetch_values(engine, rows, name)
        # Counts and labels often coincide with personal values, but a whole column of dates rarely does.
        has_dates = _has_dates(cells)
        for values in (cells, _split_words(cells), _find_shared_phrases(cells, sources)):
            for match in _match_values(name, values, inputs, sources):
                if match.extent != "doubtful" or has_dates:
                    reasons.setdefault(name, f"has values from `{match.source.name}` in {match.source.asset}")
    return reasons
