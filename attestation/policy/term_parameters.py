"""Lists the parameters of the built-in needs and obligations, and finds the rules that use any other parameter.

Voters accept any parameter of a need, so `approval(class=dpo, count=2)` is met by a single approval. They have to keep
doing so for published policies. The linter and the commands that publish rules therefore report these parameters.

Spec: docs/spec/policy.md section 7.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from difflib import SequenceMatcher
from typing import Final

from comity.attestation.policy.cedar_errors import suggest_name
from comity.attestation.policy.count_lint import MIN_COUNT, MIN_GROUP_ROWS
from comity.attestation.policy.rules import Rule
from comity.protocol.bodies.outcome import Need, Obligation
from comity.protocol.decision_inputs import value_obligations as values

NEED_PARAMETERS: Final[Mapping[str, tuple[str, ...]]] = {
    "approval": ("class",),
    "code_review": ("class", "member"),
    "consent": ("member",),
    "corroboration": ("weight",),
    "credential": ("id",),
    "epoch": ("member",),
    "fresh": (),
    "input": ("asset",),
    "launch_ticket": ("subject",),
    "membership": ("member",),
    "record": ("id",),
    "tier": ("at_least",),
    "transition": ("member", "tier", "type"),
    "voucher": (),
}
_SELECTORS: Final = ("column", "columns", "class")
OBLIGATION_PARAMETERS: Final[Mapping[str, tuple[str, ...]]] = {
    MIN_COUNT: ("column", "least"),
    MIN_GROUP_ROWS: ("rows", "column", "columns", "distinct"),
    values.FIXED: (*_SELECTORS, "value", "text"),
    values.PSEUDONYM: (*_SELECTORS, "key"),
    values.COARSER: (*_SELECTORS, "to", "first", "step"),
    values.WITHOUT_LISTED: (*_SELECTORS, "list", values.GRACE_PERIOD_PARAMETER),
    values.ONLY_LISTED: (*_SELECTORS, "list", values.GRACE_PERIOD_PARAMETER),
    values.WITHOUT_FLAGGED: _SELECTORS,
}
_SIMILARITY_MIN: Final = 0.9
_SIMILARITY_WITH_PARAMETER_MIN: Final = 0.75
"""How similar a name must be to a built-in one to count as a misspelling, if it also has one of its parameters."""


def find_built_in_name(term: Need | Obligation) -> str:
    """Return the name of the built-in need or obligation that `term` is or misspells, or `""` for a custom one.

    A name with an additional word, such as `legal_approval`, is custom.
    """
    table = NEED_PARAMETERS if isinstance(term, Need) else OBLIGATION_PARAMETERS
    if term.code in table:
        return term.code
    matches: list[tuple[float, str]] = []
    for name, accepted in table.items():
        similarity = SequenceMatcher(None, term.code, name).ratio()
        has_parameter = any(parameter in accepted for parameter in term.parameters)
        minimum = _SIMILARITY_WITH_PARAMETER_MIN if has_parameter else _SIMILARITY_MIN
        if similarity >= minimum and term.code.count("_") <= name.count("_"):
            matches.append((similarity, name))
    return max(matches)[1] if matches else ""


@dataclass(frozen=True, slots=True)
class UnknownParameter:
    """A parameter that a rule passes to a built-in need or obligation (`term`), which doesn't accept it.

    The `built_in` field differs from the term's name if the rule misspells that name.
    """

    rule_id: str
    term: Need | Obligation
    name: str
    accepted: tuple[str, ...]
    built_in: str

    @property
    def problem(self) -> str:
        accepted = ", ".join(f"`{name}`" for name in self.accepted) or "none"
        effect = "Comity ignores it" if isinstance(self.term, Need) else "no step can meet the obligation"
        subject = f"`{self.term.code}`"
        if self.term.code != self.built_in:
            subject += f" looks like a misspelling of `{self.built_in}`, which"
        return (
            f"in the rule `{self.rule_id}`, {subject} has no parameter `{self.name}`, so {effect}."
            f" Accepted parameters: {accepted}"
        )

    @property
    def message(self) -> str:
        return f"{self.problem}. Publishing rejects an unknown parameter in a new or edited rule"

    @property
    def hint(self) -> str:
        return suggest_name(self.name, self.accepted)


def iter_unknown_parameters(rule: Rule) -> Iterator[UnknownParameter]:
    """Yield the unknown parameters of a rule's built-in needs and obligations. A custom one may have any parameter."""
    terms: list[Need | Obligation] = [*rule.effects.needs, *rule.effects.obliges]
    for term in terms:
        built_in = find_built_in_name(term)
        accepted = (NEED_PARAMETERS if isinstance(term, Need) else OBLIGATION_PARAMETERS).get(built_in)
        for name in term.parameters:
            if accepted is not None and name not in accepted:
                yield UnknownParameter(rule.id, term, name, accepted, built_in)
