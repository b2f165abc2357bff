"""Lints masks, pseudonyms and row filters in rules: those that no step can meet, and pseudonyms that can be guessed.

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
    CONDITIONS,
    LISTS,
    PSEUDONYM,
    VALUE_OBLIGATIONS,
    expand_class_to_columns,
    parse_obligation_option,
    resolve_obligation_columns,
)
from comity.protocol.errors import DecodeError
from comity.protocol.serialization.identifiers import matches_pattern
from comity.protocol.serialization.name_escaping import AssetName, escape_asset_name, unescape_column_name

_GUESSED: Final = {
    "birth(day|date)?|dob|born|geburt(s(tag|datum))?|geboren|naissance|nacimiento|date|datum": "to=year",
    "zip(code)?|postal(code)?|postcode|plz|postleitzahl": "first=2",
    "age|alter|height|weight|salary|income|amount|price": "step=10",
    "sex|gender|geschlecht|sexe|race|ethnicity|religion|nationality|marital|country|state|region|city|blood": "",
}
"""Words in the names of columns that have few values, each with the coarser value to offer."""
_NAMING_ONE: Final = frozenset({"id", "key", "no", "nr", "number", "uuid"})
"""Last words of a name that make it an identifier, as in `birth_certificate_no`."""
_ERRORS: Final = ("obligation_malformed", "pseudonym_guessable")


def lint_value_obligations(examined: ParsedRules, names: PolicyNames) -> Iterator[LintProblem]:
    """The problems of the obligations about values. Each rule gets one problem of a kind."""
    # A rule that applies to no entry is looked at, too.
    duties = [
        *iter_rule_obligations(examined.written, names),
        *iter_rule_obligations(examined.written, PolicyNames()),
    ]
    on_values = (duty for duty in duties if duty.obligation.code in VALUE_OBLIGATIONS)
    for problem in iter_unique_problems(
        on_values, lambda duty: _lint_value_obligation(duty, names), examined.positions
    ):
        yield problem if problem.code in _ERRORS else replace(problem, severity="warning")


def _lint_value_obligation(duty: RuleObligation, names: PolicyNames) -> Iterator[LintMessage]:
    code, parameters = duty.obligation.code, duty.obligation.parameters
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
    entry = duty.entry[1] if duty.entry is not None else None
    classes = {
        unescape_column_name(c.name).casefold(): c.column_class for c in (entry.columns if entry else ())
    }
    columns = list_obligation_columns(duty.obligation, entry)
    if code == PSEUDONYM:
        for name in columns:
            yield from _lint_guessable_pseudonym(name, classes.get(name.casefold(), ""))
    if entry is None:
        return
    lacking = [name for name in columns if name.casefold() not in classes]
    if classes and (not columns or (lacking and (code in CONDITIONS or lacking == columns))):
        what = f"`{lacking[0]}`" if lacking else f"with the class `{parameters['class']}`"
        result = "every step that writes it is refused" if code in CONDITIONS else "nothing in it is masked"
        yield "unknown_column", f"`{entry.pattern}` does not list a column {what}, so {result}", ""
    if code in LISTS and entry is _find_entry_by_path(escape_asset_name(str(amount)), names):
        text = (
            f"this rule can apply to the list `{amount}` itself, which would prevent the list from being"
            " materialized"
        )
        yield "list_of_itself", text, ""


def _find_entry_by_path(path: str, names: PolicyNames) -> AssetRule | None:
    """The entry for an asset of the writer, whoever that is."""
    for entry in names.assets or ():
        if matches_pattern(f"*/{AssetName.from_id(entry.pattern).path}", f"a/{path}"):
            return entry
    return None


def list_obligation_columns(obligation: Obligation, entry: AssetRule | None) -> list[str]:
    """The columns of an obligation about values: those that it names, or those of its class in the entry."""
    parameters, listed = obligation.parameters, entry.columns if entry is not None else ()
    classed = [
        unescape_column_name(one.name) for one in listed if one.column_class == parameters.get("class")
    ]
    return resolve_obligation_columns(parameters) or classed


def _lint_guessable_pseudonym(name: str, column_class: str) -> Iterator[LintMessage]:
    words = split_column_name(name)
    fitting = (how for pattern, how in _GUESSED.items() if any(re.fullmatch(pattern, word) for word in words))
    how = next(fitting, None) if words and words[-1] not in _NAMING_ONE else None
    if how is not None or column_class == "quasi_identifier":
        column = next(expand_class_to_columns({}, [name])).get("columns", "COLUMN")
        better = f"coarser(columns={column}, {how})" if how else f"fixed(columns={column})"
        text = (
            f"`{name}` has few possible values, so a reader could guess them from their pseudonyms. Use"
            f" {better} instead"
        )
        yield "pseudonym_guessable", text, better
