"""Parses, lints, and describes a policy's `[[tables]]` entries, which define the tables for pooled queries.

Each entry specifies a table's terms: its keys, measures, and bins, and the conditions for querying it.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import date
from decimal import Decimal
from itertools import pairwise, product
from typing import Any, Final, cast, get_args

from msgspec.structs import replace

from comity.attestation.policy.classification_lint import ClassificationWarning
from comity.attestation.policy.releases import is_class_within
from comity.node.coalition.policy_file_keys import KeyEntry, MeasureEntry, TableEntry
from comity.node.messages.escaping import quote_if_needed
from comity.protocol.bodies.governance import AssetRule, Policy
from comity.protocol.limits import COLUMN_CHARS_MAX, COLUMNS_MAX
from comity.protocol.pooling.records import POOLED, SITE_RESPONSES
from comity.protocol.pooling.terms import CUTOFFS_MAX, EDGES_MAX, Column, ColumnType, TableTerms
from comity.protocol.serialization.identifiers import is_pattern_within
from comity.protocol.serialization.toml_document import KeyPath, TomlDocument, suggest_closest_name

DEFAULT_POOLING_ENTRIES: Final = (
    AssetRule(f"*/{SITE_RESPONSES}/**", "answers"),
    AssetRule(f"*/{POOLED}/**", "pooled"),
)
_TYPES: Final = get_args(ColumnType)
_COLUMN_TYPE_BY_PYTHON_TYPE: Final[dict[type, str]] = {
    str: "text",
    int: "integer",
    bool: "boolean",
    float: "float",
    date: "date",
}
_EDGE: Final = re.compile(r"-?[0-9]{1,18}(\.[0-9]{1,18})?")


def list_missing_pooling_entries(
    tables: Sequence[TableTerms], declared: Sequence[AssetRule]
) -> tuple[AssetRule, ...]:
    """Return the default asset entries for site responses and pooled results that a policy doesn't cover yet.

    The result is empty if the policy has no tables for pooled queries.
    """
    missing = (
        entry
        for entry in DEFAULT_POOLING_ENTRIES
        if not any(is_pattern_within(entry.pattern, declared_entry.pattern) for declared_entry in declared)
    )
    return tuple(missing) if tables else ()


def parse_pooled_tables(document: TomlDocument, entries: Sequence[TableEntry]) -> tuple[TableTerms, ...]:
    """Parse and validate a policy's `[[tables]]` entries, which define the tables for pooled queries.

    Raises:
        `ConfigError`: if an entry is invalid. The message gives the line and the key.
    """
    names = [entry.name for entry in entries]
    for index, name in enumerate(names):
        if names.index(name) != index:
            raise document.build_error(
                ("tables", index, "name"),
                f"table {name} is defined more than once. Rename or remove one of the definitions.",
            )
    return tuple(
        _parse_table_terms(document, ("tables", index), entry) for index, entry in enumerate(entries)
    )


def _parse_table_terms(document: TomlDocument, key: KeyPath, entry: TableEntry) -> TableTerms:
    columns = dict[str, Column]()
    original_names = dict[str, str]()
    for role, name in (*product(["keys"], entry.keys), *product(["measures"], entry.measures)):
        try:
            if name.casefold() == (entry.person or "").casefold():
                raise ValueError(
                    "the `person` column can't also be a key or a measure (a column to group by or to"
                    " aggregate). Remove it from this list."
                )
            if original_names.setdefault(name.casefold(), name) != name:
                raise ValueError(
                    f"column names are case-insensitive. Use the spelling {original_names[name.casefold()]}"
                    " throughout."
                )
            if role == "keys":
                columns[name] = _parse_key_column(name, entry.keys[name])
            else:
                columns[name] = _parse_measure_column(name, entry.measures[name], columns.get(name))
        except ValueError as exc:
            raise document.build_error((*key, role, name), str(exc)) from exc
    if not 0 < len(columns) <= COLUMNS_MAX:
        raise document.build_error(
            key,
            f"a table must have 1 to {COLUMNS_MAX} keys and measures in total (columns to group by and to"
            ' aggregate), for example: keys = { ward = "text" }',
        )
    return TableTerms(
        name=entry.name,
        columns=tuple(columns.values()),
        person=entry.person,
        least_group=entry.least_group,
        askers=tuple(sorted(set(entry.askers))),
        approval=entry.approval,
        zeros=entry.zeros,
        questions_per_day=entry.questions_per_day,
    )


def _build_typed_column(name: str, entry: KeyEntry | MeasureEntry) -> Column:
    if entry.type not in _TYPES:
        raise ValueError(
            f"unknown type {entry.type!r:.40}; {suggest_closest_name(entry.type.lower(), _TYPES)}"
        )
    if (entry.type == "decimal") == (entry.places is None):
        raise ValueError(
            "`places` is required for decimals and not allowed for other types, for example: { type ="
            ' "decimal", places = 2 }'
        )
    return Column(name, cast("ColumnType", entry.type), places=entry.places or 0)


def _parse_key_column(name: str, declared: str | tuple[Any, ...] | KeyEntry) -> Column:
    if isinstance(declared, tuple):
        declared = KeyEntry(_COLUMN_TYPE_BY_PYTHON_TYPE.get(declared[0].__class__, "text"), values=declared)
    entry = KeyEntry(declared) if isinstance(declared, str) else declared
    column = _build_typed_column(name, entry)
    return replace(
        column,
        key=True,
        values=tuple(dict.fromkeys(_format_key_value(column, value) for value in entry.values)),
    )


def _format_key_value(column: Column, value: object) -> str:
    """Format one of a key column's listed values as SQL would cast it to text."""
    text = str(value)
    with suppress(ValueError, ArithmeticError):
        match column.type, _COLUMN_TYPE_BY_PYTHON_TYPE.get(type(value)):
            case "text", "text" if 0 < len(text) <= COLUMN_CHARS_MAX:
                return text
            case "integer", "integer" if abs(int(text)) < 2**63:
                return text
            case "boolean", "boolean":
                return text.lower()
            case "date", "date" | "text":
                return date.fromisoformat(text).isoformat()
            case "float", "integer" | "float":
                return repr(float(text))
            case "decimal", "integer" | "float" if round(Decimal(text), column.places) == Decimal(text):
                return f"{Decimal(text):.{column.places}f}"
            case _:
                pass
    raise ValueError(
        f"{value!r:.80} is not a valid {column.type} value. All listed values must be non-empty and of the"
        " same type."
    )


def _parse_measure_column(name: str, declared: str | MeasureEntry, key: Column | None) -> Column:
    entry = MeasureEntry(declared) if isinstance(declared, str) else declared
    column = _build_typed_column(name, entry)
    if column.sql_type != (key or column).sql_type:
        raise ValueError(
            "this column is also listed as a key, with a different type. Use the same type in both places."
        )
    if key and entry.edges:
        raise ValueError(
            "`edges` has no effect on a key, because queries can compare a key with any value. Only"
            " measures (aggregated columns) need these comparison thresholds. Remove `edges`, or remove the"
            " column from `keys`."
        )
    return Column(
        name,
        column.type,
        key=key is not None,
        measure=True,
        places=column.places,
        values=(key or column).values,
        edges=_parse_bin_edges(entry.bins),
        cutoffs=_parse_cutoffs(entry.edges),
    )


def _parse_cutoffs(edges: Sequence[int | float]) -> tuple[str, ...]:
    if len(edges) > CUTOFFS_MAX:
        raise ValueError(
            f"a measure can have at most {CUTOFFS_MAX} edges (thresholds that queries can compare the column"
            " with). Remove some edges, or make the column a key."
        )
    try:
        return _parse_bin_edges(edges)
    except ValueError as exc:
        raise ValueError(
            "edges must be in ascending order and have at most 18 digits each, for example: [25, 30]"
        ) from exc


def _parse_bin_range(bins: dict[str, int | float]) -> list[int | float]:
    names = ("from", "to", "step")
    if unknown := bins.keys() - names:
        raise ValueError(
            f"unknown key {min(unknown)!r:.40} in `bins`; {suggest_closest_name(min(unknown), names)}"
        )
    if missing := names - bins.keys():
        raise ValueError(
            f"`bins` is missing `{min(missing)}`. Specify a range such as {{ from = 0, to = 100, step = 5 }}."
        )
    return [bins[name] for name in names]


def _parse_bin_edges(bins: Sequence[int | float] | dict[str, int | float]) -> tuple[str, ...]:
    numbers = _parse_bin_range(bins) if isinstance(bins, dict) else bins
    edges = [Decimal(str(number)) for number in numbers]
    if not all(_EDGE.fullmatch(f"{edge:f}") for edge in edges):
        raise ValueError(
            "bin edges must be finite numbers with at most 18 digits. The first and last bins are already"
            " open-ended."
        )
    if isinstance(bins, dict):
        start, end, step = edges
        if min(step, end - start) <= 0:
            raise ValueError(
                "`to` must be greater than `from`, and `step` must be positive, for example: { from = 0, to"
                " = 100, step = 5 }"
            )
        edges = [*(edge for count in range(EDGES_MAX) if (edge := start + count * step) < end), end]
    if len(edges) > EDGES_MAX:
        raise ValueError(f"`bins` can have at most {EDGES_MAX} edges. Use wider bins.")
    if edges != sorted(set(edges)):
        raise ValueError("bin edges must be unique and in ascending order, for example: [0, 10, 100]")
    return tuple(f"{edge.normalize():f}" for edge in edges)


def lint_pooled_tables(
    policy: Policy, policies: Iterable[Policy], members: Sequence[str], classes: Sequence[str]
) -> Iterator[ClassificationWarning]:
    """Yield a warning for each `[[tables]]` setting that would prevent pooled queries from getting any response.

    `members` and `classes` (the authority classes) are empty if they are unknown.
    """
    released = [[release.data_class for release in other.releases] for other in policies if other.releases]
    for index, terms in enumerate(policy.tables):
        key = ("tables", index)
        approval = terms.approval
        for name in (name for name in terms.askers if members and name not in members):
            yield ClassificationWarning(
                (*key, "askers"),
                "unknown_member",
                f"{name} is not a member",
                suggest_closest_name(name, members),
            )
        if approval and classes and approval not in classes:
            message = f"unknown authority class {approval}"
            yield ClassificationWarning(
                (*key, "approval"), "name_unpublished", message, suggest_closest_name(approval, classes)
            )
        response_pattern = f"*/{SITE_RESPONSES}/{terms.name}/*"
        entry = next(
            (entry for entry in policy.assets if is_pattern_within(response_pattern, entry.pattern)), None
        )
        if entry is None:
            continue
        if not all(any(is_class_within(entry.data_class, name) for name in names) for names in released):
            hint = f'add a [[releases]] entry with data_class = "{entry.data_class}" and recipients = ["*"]'
            message = (
                f"a policy has [[releases]] entries that don't cover query responses for table {terms.name},"
                " so sites can't send any responses"
            )
            yield ClassificationWarning((*key, "name"), "answers_unreleased", message, hint)


def describe_table_terms(terms: TableTerms) -> list[str]:
    """Describe the terms for querying a pooled table, one topic per line, so that changes are easy to diff."""
    lines = [
        f"Column {quote_if_needed(terms.person)} identifies an individual."
        if terms.person
        else "Each row is counted as one individual.",
        f"A site shares an aggregate only if it covers at least {terms.least_group} individuals.",
        "A site's response may reveal that a group is empty."
        if terms.zeros
        else "A site's response omits both small and empty groups.",
        (
            f"{', '.join(terms.askers) or 'All members'} may submit queries, up to {terms.questions_per_day}"
            " per member per day."
        ),
        f"Each response must be approved at its site by someone with authority class {terms.approval}."
        if terms.approval
        else "Responses don't need approval unless a site requires it.",
    ]
    for column in terms.columns:
        roles = ["group and filter by"] if column.key else []
        roles += ["sum"] if column.measure else []
        parts = [column.type + (f" with {column.places} decimal places" if column.type == "decimal" else "")]
        parts += [f"values {', '.join(map(quote_if_needed, column.values))}"] if column.values else []
        parts += [f"bins {_describe_bins(column.edges)}"] if column.edges else []
        parts += (
            [f"grouping and filtering allowed at the thresholds {', '.join(column.cutoffs)}"]
            if column.cutoffs
            else []
        )
        lines.append(
            f"Queries may {', and '.join(roles) or 'count'} {quote_if_needed(column.name)} ({'; '.join(parts)})."
        )
    return lines


def _describe_bins(edges: Sequence[str]) -> str:
    widths = {Decimal(upper) - Decimal(lower) for lower, upper in pairwise(edges)}
    if len(widths) == 1:
        return f"of width {widths.pop():f} from {edges[0]} to {edges[-1]}"
    return f"with edges at {', '.join(edges)}"
