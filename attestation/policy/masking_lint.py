"""Lints the masks, pseudonyms, and row filters in rules for unmeetable obligations and guessable pseudonyms.

Spec: docs/spec/policy.md section 7.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from comity.attestation.policy.cedar_errors import suggest_name
from comity.attestation.policy.count_lint import (
    LintMessage,
    RuleObligation,
    iter_rule_obligations,
    iter_unique_problems,
    split_column_name,
)
from comity.attestation.policy.nesting_guard import LintProblem
from comity.attestation.policy.rules import ParsedRules
from comity.attestation.policy.vocabulary import PolicyNames
from comity.protocol.bodies.governance import AssetRule
from comity.protocol.bodies.outcome import Obligation
from comity.protocol.decision_inputs.value_obligations import (
    LIST_FILTERS,
    PSEUDONYM,
    ROW_FILTERS,
    VALUE_OBLIGATIONS,
    expand_class_to_columns,
    parse_obligation_option,
    resolve_obligation_columns,
)
from comity.protocol.errors import DecodeError
from comity.protocol.serialization.identifiers import matches_pattern
from comity.protocol.serialization.name_escaping import AssetName, escape_asset_name, unescape_column_name

_GUESSABLE_NAME_PATTERNS: Final = {
    "birth(day|date)?|dob|born|geburt(s(tag|datum))?|geboren|naissance|nacimiento|date|datum": "to=year",
    "zip(code)?|postal(code)?|postcode|plz|postleitzahl": "first=2",
    "age|alter|height|weight|salary|income|amount|price": "step=10",
    "sex|gender|geschlecht|sexe|race|ethnicity|religion|nationality|marital|country|state|region|city|blood": "",
}
"""Words in the names of columns that have few distinct values, each with the coarsening to suggest instead."""
_IDENTIFIER_SUFFIXES: Final = frozenset({"id", "key", "no", "nr", "number", "uuid"})
"""Final words that mark a column name as an identifier, as in `birth_certificate_no`."""
_ERROR_CODES: Final = ("obligation_malformed", "pseudonym_guessable")


def lint_value_obligations(parsed_rules: ParsedRules, names: PolicyNames) -> Iterator[LintProblem]:
    """Yield the lint problems of obligations such as masks and row filters, at most one of each kind per rule."""
    # Also check the rules that apply to no policy entry.
    rule_obligations = [
        *iter_rule_obligations(parsed_rules.rules, names),
        *iter_rule_obligations(parsed_rules.rules, PolicyNames()),
    ]
    value_obligations = (
        rule_obligation
        for rule_obligation in rule_obligations
        if rule_obligation.obligation.code in VALUE_OBLIGATIONS
    )
    for problem in iter_unique_problems(
        value_obligations,
        lambda rule_obligation: _lint_value_obligation(rule_obligation, names),
        parsed_rules.positions,
    ):
        yield problem if problem.code in _ERROR_CODES else replace(problem, severity="warning")


def _lint_value_obligation(rule_obligation: RuleObligation, names: PolicyNames) -> Iterator[LintMessage]:
    code = rule_obligation.obligation.code
    parameters = rule_obligation.obligation.parameters
    try:
        _, amount = parse_obligation_option(code, parameters)
    except DecodeError as exc:
        yield "obligation_malformed", str(exc), ""
        return
    known = names.column_classes
    if known is not None and "class" in parameters and parameters["class"] not in known:
        text = (
            f"the policy does not assign the class `{parameters['class']}` to any column, so {code} has no"
            " effect"
        )
        yield "obligation_malformed", text, suggest_name(str(parameters["class"]), sorted(known))
        return
    entry = rule_obligation.entry[1] if rule_obligation.entry is not None else None
    classes = {
        unescape_column_name(c.name).casefold(): c.column_class for c in (entry.columns if entry else ())
    }
    columns = list_obligation_columns(rule_obligation.obligation, entry)
    if code == PSEUDONYM:
        for name in columns:
            yield from _lint_guessable_pseudonym(name, classes.get(name.casefold(), ""))
    if entry is None:
        return
    missing_columns = [name for name in columns if name.casefold() not in classes]
    if classes and (not columns or (missing_columns and (code in ROW_FILTERS or missing_columns == columns))):
        column_description = (
            f"`{missing_columns[0]}`" if missing_columns else f"with the class `{parameters['class']}`"
        )
        result = "every step that writes it is refused" if code in ROW_FILTERS else "nothing in it is masked"
        yield (
            "unknown_column",
            f"`{entry.pattern}` does not list a column {column_description}, so {result}",
            "",
        )
    if code in LIST_FILTERS and entry is _find_entry_by_path(escape_asset_name(str(amount)), names):
        text = (
            f"this rule can apply to the list `{amount}` itself, which would prevent the list from being"
            " materialized"
        )
        yield "list_of_itself", text, ""


def _find_entry_by_path(path: str, names: PolicyNames) -> AssetRule | None:
    """Return the first policy entry that matches an asset path, regardless of which member writes the asset."""
    for entry in names.assets or ():
        if matches_pattern(f"*/{AssetName.from_id(entry.pattern).path}", f"a/{path}"):
            return entry
    return None


def list_obligation_columns(obligation: Obligation, entry: AssetRule | None) -> list[str]:
    """Return the columns that an obligation, such as a mask or a row filter, applies to.

    If the obligation lists columns, those are returned. Otherwise, the result is the columns to which the policy entry
    assigns the class that the obligation targets.
    """
    parameters = obligation.parameters
    listed = entry.columns if entry is not None else ()
    columns_in_class = [
        unescape_column_name(column.name)
        for column in listed
        if column.column_class == parameters.get("class")
    ]
    return resolve_obligation_columns(parameters) or columns_in_class


def _lint_guessable_pseudonym(name: str, column_class: str) -> Iterator[LintMessage]:
    words = split_column_name(name)
    suggestions = (
        coarsening
        for pattern, coarsening in _GUESSABLE_NAME_PATTERNS.items()
        if any(re.fullmatch(pattern, word) for word in words)
    )
    coarsening = next(suggestions, None) if words and words[-1] not in _IDENTIFIER_SUFFIXES else None
    if coarsening is not None or column_class == "quasi_identifier":
        column = next(expand_class_to_columns({}, [name])).get("columns", "COLUMN")
        replacement = f"coarser(columns={column}, {coarsening})" if coarsening else f"fixed(columns={column})"
        text = (
            f"`{name}` has few possible values, so a reader could guess them from their pseudonyms. Use"
            f" {replacement} instead"
        )
        yield "pseudonym_guessable", text, replacement
