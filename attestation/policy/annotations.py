"""Parses and validates a Cedar rule's annotations: `@id`, `@mode`, `@reason`, `@needs`, and `@obliges`.

All of them except `@id` define the rule's effect on the outcome.

Spec: docs/spec/policy.md section 4.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, TypeAlias

from comity.attestation.policy.cedar_errors import LocatedProblem, suggest_name
from comity.attestation.policy.nesting_guard import RuleStatement
from comity.protocol.bodies.outcome import Need, Obligation, OutcomeKind, Parameter
from comity.protocol.errors import DecodeError
from comity.protocol.limits import INT_MAX, INT_MIN, NAME_BYTES_MAX
from comity.protocol.serialization.name_escaping import escape_column_for_rule

Terms: TypeAlias = tuple[tuple[str, dict[str, Parameter]], ...]
"""The needs or obligations in an annotation, as (code, parameters) pairs. The parameters are sorted by name."""

ANNOTATIONS: Final = ("id", "mode", "reason", "needs", "obliges")
MODES: Final = ("refuse", "defer", "restrict")

TERMS_MAX: Final = 8
"""The maximum number of needs or obligations per rule, and of parameters for each. The limit keeps them readable."""

_RULE_ID = re.compile(r"[a-z0-9][a-z0-9._-]{0,63}")
_CODE = re.compile(r"[a-z][a-z0-9_]{0,63}")
_TERM = re.compile(r"[ ]*(?P<code>[a-z][a-z0-9_]{0,63})[ ]*(?:\((?P<parameters>[^()]*)\)[ ]*)?")
_PARAMETER = re.compile(r"[ ]*(?P<name>[a-z][a-z0-9_]{0,63})[ ]*=[ ]*(?P<value>[!-<>-~]+)[ ]*")
_INTEGER = re.compile(r"0|-?[1-9][0-9]*")
_INTEGER_CHARS_MAX: Final = len(str(INT_MIN))
"""The maximum length of an integer literal. A longer integer can't fit in 64 bits, and converting a very long string to
a number is slow.
"""


@dataclass(frozen=True, slots=True)
class RuleEffects:
    """The effects that a matching rule has on the outcome. For a `permit` rule, `mode` is *execute*."""

    mode: OutcomeKind = OutcomeKind.EXECUTE
    reason: str = ""
    needs: tuple[Need, ...] = ()
    obliges: tuple[Obligation, ...] = ()


@dataclass(slots=True)
class AnnotationParser:
    """A parser for one Cedar rule's annotations, which collects any problems in `problems`.

    Attributes:
        values: the unescaped value of each annotation, by name. An annotation without a value has an empty string.
        actions: the actions that the rule's scope applies to.
    """

    statement: RuleStatement
    values: Mapping[str, str]
    actions: tuple[str, ...]
    problems: list[LocatedProblem] = field(default_factory=list[LocatedProblem])

    def parse_id(self, used_ids: set[str]) -> str:
        """Return the rule's `@id` and add it to `used_ids`.

        Record a problem if the ID is missing, invalid, or already used by another rule.
        """
        value = self.values.get("id")
        if value is None:
            self._add_problem("id", "annotation_missing", "every rule needs an `@id`")
            return ""
        if _RULE_ID.fullmatch(value) is None:
            message = (
                "an ID must be 1 to 64 characters (a-z, 0-9, `.`, `_`, `-`) and start with a letter or digit"
            )
            self._add_problem("id", "id_malformed", message)
        elif value in used_ids:
            self._add_problem("id", "id_twice", f"duplicate rule ID `{value}`")
        used_ids.add(value)
        return value

    def parse_effects(self, effect: str) -> RuleEffects:
        """Return the effects that the rule's annotations specify, which are valid only if no problem was recorded."""
        for name in self.values:
            if name not in ANNOTATIONS:
                self._add_problem(
                    name,
                    "annotation_unknown",
                    f"unknown annotation `@{name}`",
                    suggest_name(name, ANNOTATIONS),
                )
        if effect == "permit":
            for name in ANNOTATIONS[1:]:
                if name in self.values:
                    self._add_problem(
                        name, "annotation_unwanted", f"`@{name}` is not allowed on a permit rule"
                    )
            return RuleEffects()
        mode = self._parse_mode()
        reason = self._parse_reason()
        if mode is None:
            return RuleEffects()
        needs = (
            self._parse_required_terms("needs", "a defer rule")
            if mode is OutcomeKind.DEFER
            else self._reject_if_present("needs", "a defer rule")
        )
        return RuleEffects(
            mode=mode,
            reason=reason,
            needs=tuple(Need(code=code, parameters=parameters) for code, parameters in needs),
            obliges=self._parse_obligations(mode),
        )

    def _add_problem(self, name: str, code: str, message: str, hint: str = "") -> None:
        """Record a problem with one of a rule's annotations, along with its position in the source text.

        The position is that of the annotation's value or name. If the annotation is missing, it is that of the rule's
        `permit` or `forbid` keyword.
        """
        annotation = next((entry for entry in self.statement.annotations if entry.name.text == name), None)
        if annotation is None:
            token = self.statement.effect
        elif code in ("annotation_unknown", "annotation_unwanted"):
            token = annotation.name
        else:
            token = annotation.value or annotation.name
        self.problems.append((token, code, message, hint))

    def _parse_mode(self) -> OutcomeKind | None:
        value = self.values.get("mode")
        choice = " | ".join(MODES)
        if value is None:
            self._add_problem(
                "mode",
                "annotation_missing",
                "a forbid rule needs a `@mode` that specifies its outcome",
                choice,
            )
            return None
        if value not in MODES:
            self._add_problem(
                "mode", "mode_unknown", f"unknown mode `{value}`", suggest_name(value, MODES) or choice
            )
            return None
        return OutcomeKind(value)

    def _parse_reason(self) -> str:
        value = self.values.get("reason")
        if value is None:
            self._add_problem(
                "reason",
                "annotation_missing",
                "a forbid rule needs a `@reason` that specifies its cause code",
            )
            return ""
        if _CODE.fullmatch(value) is None:
            message = (
                "a reason must be a code of 1 to 64 characters (a-z, 0-9, `_`) that starts with a letter"
            )
            self._add_problem("reason", "reason_malformed", message)
        return value

    def _parse_obligations(self, mode: OutcomeKind) -> tuple[Obligation, ...]:
        if mode is not OutcomeKind.RESTRICT:
            self._reject_if_present("obliges", "a restrict rule")
            return ()
        if len(self.actions) != 1:
            message = (
                "a restrict rule must apply to exactly one action: `include` to drop columns, or"
                " `materialize` to add obligations"
            )
            self._add_problem("mode", "restrict_actions", message, 'action == Action::"include"')
            return ()
        if self.actions == ("include",):
            self._reject_if_present("obliges", 'a restrict rule with action == Action::"materialize"')
            return ()
        terms = self._parse_required_terms("obliges", "a restrict rule on `materialize`")
        for code, parameters in terms:
            if code == "min_group_rows" and not _is_valid_min_group_rows(parameters):
                message = (
                    "min_group_rows requires `rows` (a positive integer), and optionally accepts `distinct`"
                    " and either `column` or `columns`"
                )
                self._add_problem("obliges", "obligation_malformed", message, "min_group_rows(rows=5)")
        return tuple(Obligation(code=code, parameters=parameters) for code, parameters in terms)

    def _parse_required_terms(self, name: str, rule_description: str) -> Terms:
        value = self.values.get(name)
        if value is None:
            self._add_problem(
                name,
                "annotation_missing",
                f"{rule_description} needs `@{name}`",
                "code(name=value, ...); code",
            )
            return ()
        try:
            return parse_terms(value)
        except DecodeError as exc:
            self._add_problem(name, "terms_malformed", str(exc), "code(name=value, ...); code")
            return ()

    def _reject_if_present(self, name: str, rule_description: str) -> Terms:
        if name in self.values:
            self._add_problem(name, "annotation_unwanted", f"`@{name}` is allowed only on {rule_description}")
        return ()


def _is_valid_min_group_rows(parameters: Mapping[str, Parameter]) -> bool:
    column_parameter = "columns" if "columns" in parameters else "column"
    if column_parameter == "columns" and not all(str(parameters[column_parameter]).split("|")):
        return False
    rows = parameters.get("rows")
    names = [parameters.get(name, "") for name in (column_parameter, "distinct")]
    has_only_known_parameters = set(parameters) <= {"rows", column_parameter, "distinct"}
    return (
        has_only_known_parameters
        and isinstance(rows, int)
        and rows >= 1
        and all(isinstance(name, str) for name in names)
    )


def parse_terms(text: str) -> Terms:
    """Parse the value of a rule's `@needs` or `@obliges` annotation.

    The value is a `;`-separated list whose items are written as `code` or `code(name=value, ...)`. A parameter that is
    written as an integer is converted to `int`.

    Raises:
        `DecodeError`: if part of the list is invalid. The message identifies that part.
    """
    terms: list[tuple[str, dict[str, Parameter]]] = []
    for part in text.split(";"):
        match = _TERM.fullmatch(part)
        if match is None:
            raise DecodeError(f"`{part.strip()}` is not a valid term in a rule annotation")
        term = (match["code"], _parse_parameters(match["parameters"]))
        if term in terms:
            raise DecodeError(f"`{part.strip()}` is listed twice")
        terms.append(term)
    if len(terms) > TERMS_MAX:
        raise DecodeError(f"too many terms (the limit is {TERMS_MAX})")
    return tuple(terms)


def _parse_parameters(text: str | None) -> dict[str, Parameter]:
    if text is None:
        return {}
    parameters: dict[str, Parameter] = {}
    for part in text.split(","):
        match = _PARAMETER.fullmatch(part)
        if match is None or len(match["value"]) > NAME_BYTES_MAX:
            name, _, value = map(str.strip, part.partition("="))
            suggestion = (
                f"{name}={escape_column_for_rule(value)}"
                if name in ("column", "columns", "distinct", "text") and value
                else ""
            )
            hint = f"; use `{suggestion}` instead" if _PARAMETER.fullmatch(suggestion) else ""
            raise DecodeError(f"`{part.strip()}` is not a valid parameter{hint}")
        if match["name"] in parameters:
            raise DecodeError(f"the parameter `{match['name']}` is listed twice")
        parameters[match["name"]] = _parse_parameter_value(match["value"])
    if len(parameters) > TERMS_MAX:
        raise DecodeError(f"too many parameters (the limit is {TERMS_MAX})")
    return dict(sorted(parameters.items()))


def _parse_parameter_value(text: str) -> Parameter:
    if _INTEGER.fullmatch(text) is None:
        return text
    if len(text) > _INTEGER_CHARS_MAX or not INT_MIN <= int(text) <= INT_MAX:
        raise DecodeError(f"`{text}` does not fit in a 64-bit integer")
    return int(text)
