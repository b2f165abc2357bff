"""Builds the log messages about the columns, rows, and values that Comity withheld or masked in a new version."""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Iterator, Sequence
from difflib import get_close_matches

from comity.node.client.export_schemas import ExportTerms
from comity.protocol.decision_inputs.value_obligations import (
    REPLACEMENTS,
    describe_value_obligation,
    expand_class_to_columns,
    resolve_obligation_columns,
)
from comity.protocol.serialization.name_escaping import escape_column_for_rule, quote_asset_for_shell
from comity.steps.enforcement.column_names import fold_case
from comity.steps.enforcement.export_checks import find_undecided_columns, format_column_names
from comity.steps.enforcement.nested_fields import NESTED_SEPARATOR
from comity.steps.enforcement.obligations import MIN_GROUP_ROWS, has_person_count_obligation
from comity.steps.lifecycle.versions import NewVersion


def _get_withheld_columns(version: NewVersion) -> Sequence[str]:
    return version.restricted.columns_withheld if version.restricted is not None else ()


def _list_missing_masked_columns(version: NewVersion) -> list[str]:
    """Return the columns that a permit masks by name, but that the step's result is known not to have."""
    if version.measured is None or not version.measured.columns:
        return []
    names = list(map(fold_case, (*version.measured.columns, *_get_withheld_columns(version))))
    # A loader such as dlt stores nested fields under names with several parts.
    known = set(names).union(*(name.split(NESTED_SEPARATOR) for name in names))
    missing: list[str] = []
    for obligation in version.permitted.obligations:
        if obligation.code in REPLACEMENTS:
            missing += (
                name
                for name in resolve_obligation_columns(obligation.parameters)
                if fold_case(name) not in known
            )
    return missing


def _describe_masking(version: NewVersion) -> Iterator[str]:
    dropped = set(map(fold_case, (*_get_withheld_columns(version), *_list_missing_masked_columns(version))))
    for obligation in version.permitted.obligations:
        if obligation.code not in REPLACEMENTS:
            continue
        columns = resolve_obligation_columns(obligation.parameters)
        kept = [name for name in columns if fold_case(name) not in dropped]
        if kept == columns:
            yield obligation.message
        else:
            phrases = (
                describe_value_obligation(obligation.code, parameters)
                for parameters in expand_class_to_columns(obligation.parameters, kept)
            )
            yield from (phrase if phrase.isprintable() else repr(phrase) for phrase in phrases)


def _describe_missing_masked_columns(name: str, versions: Iterable[NewVersion]) -> Iterator[tuple[int, str]]:
    """Report masks that had no effect. One rule may cover many tables, so only a likely typo is a warning."""
    missing = set[str]()
    existing = set[str]()
    for version in versions:
        missing.update(_list_missing_masked_columns(version))
        existing.update(version.measured.columns if version.measured else (), _get_withheld_columns(version))
    if not missing:
        return
    message = (
        f"The permit for {name} masks columns that the result doesn't have, so nothing was replaced in them:"
        f" {format_column_names(sorted(missing))}."
    )
    similar = {match for column in missing for match in get_close_matches(column, existing, n=1)}
    if similar:
        yield (
            logging.WARNING,
            f"{message} If you meant {format_column_names(sorted(similar))}, correct the policy.",
        )
    else:
        yield logging.INFO, message


def _can_group_be_one_person(version: NewVersion) -> bool:
    """Check whether a group could meet the permit's minimum size with the rows of only one person.

    That is possible if the table identifies people, but the minimum counts rows instead of distinct people.
    """
    has_minimum = any(obligation.code == MIN_GROUP_ROWS for obligation in version.permitted.obligations)
    if not has_minimum or has_person_count_obligation(version.permitted):
        return False
    return bool(version.measured and version.measured.index)


def _describe_withheld_columns(
    name: str, withheld: list[str], versions: Iterable[NewVersion]
) -> tuple[int, str]:
    """Return a log level and a message. Losing a column that the coalition allowed upstream deserves a warning."""
    message = (
        f"{name} was written without the following columns, which its permit does not allow:"
        f" {format_column_names(withheld)}. To see the rule, run `comity why {quote_asset_for_shell(name)}`."
    )
    version = next((version for version in versions if version.permitted.allowed_upstream), None)
    if version is None:
        return logging.INFO, message
    from comity.steps.enforcement.allowance_advice import iter_allowance_advice

    written = version.measured.columns if version.measured is not None else ()
    advice = list(iter_allowance_advice(version.permitted, list(dict.fromkeys((*written, *withheld)))))
    return logging.WARNING if advice else logging.INFO, " ".join([message, *advice])


def iter_withheld_log_messages(name: str, versions: Collection[NewVersion]) -> Iterator[tuple[int, str]]:
    """Yield `(log level, message)` for each way in which Comity restricted the new partitions of one asset.

    No message contains a data value.
    """
    undeclared = set[str]()
    withheld = set[str]()
    emptied = set[str]()
    unlisted: dict[str, ExportTerms | None] = {}
    rows = 0
    subject = ""
    cli_name = quote_asset_for_shell(name)
    changes: dict[str, None] = {}
    for version in versions:
        permitted = version.permitted
        changes |= dict.fromkeys(_describe_masking(version))
        if _can_group_be_one_person(version):
            subject = escape_column_for_rule(version.declared.subject) or "COLUMN"
        if version.restricted is not None:
            rows += version.restricted.rows_withheld
            emptied.update(version.restricted.columns_emptied)
            removed = version.restricted.columns_withheld
            unlisted |= dict.fromkeys(find_undecided_columns(removed, permitted), permitted.export)
            (undeclared if permitted.all_columns else withheld).update(set(removed) - unlisted.keys())
    for change in changes:
        yield (
            logging.INFO,
            f"The permit for {name} required Comity to {change}. To see the rule, run `comity why {cli_name}`.",
        )
    yield from _describe_missing_masked_columns(name, versions)
    if subject:
        message = (
            f"{name} has a subject column, but min_group_rows counts rows, so a group could consist of a"
            f" single person. Add `distinct={subject}` to the rule."
        )
        yield logging.WARNING, message
    if export := next(iter(unlisted.values()), None):
        message = (
            f"{name} was written without the following columns, which are not in its `keep` allowlist:"
            f" {format_column_names(list(unlisted))}. To review them,"
            f" run {export.format_review_commands(list(unlisted))}."
        )
        yield logging.WARNING, message
    if undeclared:
        message = (
            f"{name} was written without the following columns: {', '.join(sorted(undeclared))}. The permit"
            " does not cover them, because neither the asset's definition nor the policy lists them. To"
            " keep them, declare them in the asset's definition (for a dbt model, its YAML), or add them to"
            " `columns` in its policy entry."
        )
        yield logging.WARNING, message
    if withheld:
        yield _describe_withheld_columns(name, sorted(withheld), versions)
    if emptied:
        message = (
            f"To match its existing table, {name} still has these withheld columns, with nulls in the new rows:"
            f" {format_column_names(sorted(emptied))}. To remove them, drop them from the stored table."
        )
        yield logging.INFO, message
    if rows:
        message = (
            f"{'1 row was' if rows == 1 else f'{rows} rows were'} filtered out of {name}, as its permit"
            f" requires. For details, run `comity withheld {cli_name}`."
        )
        yield logging.INFO, message
