"""Implements `comity policy lint` for Cedar rules, reporting errors and warnings with positions and hints.

Errors make `compile_rules` reject the text. Warnings are about rules that compile but probably don't do what their
author expects, because no request can match them or they use a name that nobody has published.

Spec: docs/spec/policy.md section 7.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final, TypeAlias

from comity.attestation.policy.cedar_errors import suggest_name
from comity.attestation.policy.count_lint import COUNT_OBLIGATIONS, is_valid_min_count, lint_count_obligations
from comity.attestation.policy.engine import expand_class_ancestors
from comity.attestation.policy.masking_lint import lint_value_obligations
from comity.attestation.policy.nesting_guard import PROBLEMS_MAX, LineIndex, LintProblem, Token
from comity.attestation.policy.possible_values import BoolDomain, TextDomain
from comity.attestation.policy.rules import ACTIONS, Action, ParsedRule, ParsedRules, parse_rules
from comity.attestation.policy.satisfiability import (
    RequestAssumptions,
    find_constant_value,
    is_always_satisfied_in_state,
    is_satisfiable,
    is_satisfiable_in_state,
    iter_scope_entities,
    parse_like_pattern,
)
from comity.attestation.policy.term_parameters import find_built_in_name, iter_unknown_parameters
from comity.attestation.policy.text_positions import (
    Expression,
    ExpressionTokens,
    get_attribute_name,
    get_operands,
    iter_subexpressions,
)
from comity.attestation.policy.vocabulary import (
    ATTRIBUTE_KINDS,
    CHOICES,
    ENTITY_KINDS,
    INTEGER_ATTRIBUTES,
    REVIEW_ATTRIBUTES,
    SET_ATTRIBUTES,
    STRING_ATTRIBUTES,
    NameKind,
    PolicyNames,
    is_valid_name,
)
from comity.protocol.bodies.governance import AssetRule
from comity.protocol.bodies.outcome import Need, OutcomeKind
from comity.protocol.decision_inputs.code_reviews import CODE_REVIEW
from comity.protocol.decision_inputs.value_obligations import VALUE_OBLIGATIONS
from comity.protocol.serialization.name_escaping import escape_column_for_rule, unescape_column_name

__all__ = ["LintProblem", "PolicyNames", "collect_names_in_rules", "lint_rules"]

_Premises: TypeAlias = Mapping[Action, RequestAssumptions]


def lint_rules(text: str, names: PolicyNames | None = None) -> tuple[LintProblem, ...]:
    """Return the errors and warnings for a policy's Cedar rules, in source order.

    Raises:
        `EngineError`: with the code `policy_stack_missing`, if the thread that runs Cedar can't be started.
    """
    parsed_rules = parse_rules(text)
    problems = list(parsed_rules.problems)
    assumptions = _LintAssumptions(names or PolicyNames())
    for parsed_rule in parsed_rules.rules:
        problems.extend(_RuleLinter(parsed_rule, parsed_rules.positions, assumptions).find_problems())
    if not parsed_rules.problems:
        problems.extend(_lint_unpermitted_actions(parsed_rules.rules))
        problems.extend(_lint_bypassable_column_rules(parsed_rules, assumptions))
        problems.extend(_lint_all_columns_withheld(parsed_rules, assumptions))
        problems.extend(lint_count_obligations(parsed_rules, assumptions.names))
        problems.extend(lint_value_obligations(parsed_rules, assumptions.names))
    return tuple(sorted(set(problems)))[:PROBLEMS_MAX]


def collect_names_in_rules(text: str, kind: NameKind) -> frozenset[str]:
    """Return the names of one kind, such as data classes, that the valid Cedar rules in `text` refer to.

    Raises:
        `EngineError`: with the code `policy_stack_missing`, if the thread that runs Cedar can't be started.
    """
    parsed_rules = parse_rules(text)
    assumptions = _LintAssumptions(PolicyNames())
    names: set[str] = set()
    for rule in parsed_rules.rules:
        linter = _RuleLinter(rule, parsed_rules.positions, assumptions)
        for reference in linter.iter_name_references():
            if kind in reference.kinds:
                names.add(reference.text)
    return frozenset(names)


class _LintAssumptions:
    """The linter's two sets of assumptions about which requests a rule could be evaluated on.

    Attributes:
        language: the assumptions that follow from the rule language alone.
        published: the narrower assumptions that also use the names that the coalition has published, such as its
            classes and members.
    """

    def __init__(self, names: PolicyNames) -> None:
        self.names = names
        self.language: _Premises = {action: RequestAssumptions(action) for action in ACTIONS}
        self.published: _Premises = {action: RequestAssumptions(action, names) for action in ACTIONS}


# Checks across all rules


def _lint_unpermitted_actions(parsed_rules: tuple[ParsedRule, ...]) -> Iterator[LintProblem]:
    for action, message in (
        ("materialize", "no rule permits `materialize`, so every step is refused"),
        ("include", "no rule permits `include`, so every table with declared columns is refused"),
    ):
        if not any(
            parsed.rule.effect == "permit" and action in parsed.rule.actions for parsed in parsed_rules
        ):
            hint = "permit (principal, action, resource);"
            yield LintProblem(1, 1, f"{action}_unpermitted", message, "warning", hint)


def _lint_bypassable_column_rules(
    parsed_rules: ParsedRules, assumptions: _LintAssumptions
) -> Iterator[LintProblem]:
    """Warn about the first column rule that an output could bypass by not declaring its columns.

    A bypass is possible only if the asset's policy entry assigns no column classes, because the output is otherwise
    refused. A rule that applies to such an entry gets the warning in either of these cases:

    - The rule applies to only some of the policy's entries.
    - None of the entries that the rule applies to assigns column classes.

    There is no warning if some rule on the `materialize` action reads `context.columns`, the number of declared
    columns. That rule can refuse an output that declares none.
    """
    rules = parsed_rules.rules
    positions = parsed_rules.positions
    is_checked = any(
        "materialize" in parsed.rule.actions and "columns" in parsed.rule.facts for parsed in rules
    )
    assets = assumptions.names.assets
    if assets is None or is_checked:
        return
    premises = assumptions.published["include"]
    for rule in rules:
        if rule.rule.actions != ("include",) or not _restricts_columns(rule, rules):
            continue
        # An inherited column class is evaluated even if the output declares no columns.
        matching_assets = [
            asset
            for asset, state in zip(assets, premises.initial_states[1:], strict=True)
            if is_satisfiable_in_state(
                {**state, "column_class": _build_column_class_domain(asset)}, premises, rule.policy
            )
        ]
        unclassified = [asset for asset in matching_assets if not asset.list_column_classes()]
        if unclassified and (len(matching_assets) < len(assets) or len(unclassified) == len(matching_assets)):
            message = f"an output of `{unclassified[0].pattern}` bypasses this column rule if it declares no columns"
            hint = (
                "refuse `materialize` when { context.columns == 0 }, or assign classes to the asset's columns"
            )
            problem = positions.build_problem(rule.statement.effect.offset, "columns_optional", message, hint)
            yield replace(problem, severity="warning")
            return


def _build_column_class_domain(asset: AssetRule) -> TextDomain:
    return TextDomain(
        "column class", only=frozenset({"", *(column.column_class for column in asset.list_column_classes())})
    )


def _lint_all_columns_withheld(
    parsed_rules: ParsedRules, assumptions: _LintAssumptions
) -> Iterator[LintProblem]:
    """Warn if a policy's rules together withhold every column of an asset.

    The warning is placed at the last of those rules. A column counts as withheld only if some rule withholds it in
    every possible request. Rules without conditions are skipped, because a separate check warns about them.
    """
    premises = assumptions.published["include"]
    purpose_columns = assumptions.names.named_columns
    rules = [
        parsed
        for parsed in parsed_rules.rules
        if parsed.rule.effects.mode is OutcomeKind.RESTRICT
        and parsed.rule.actions == ("include",)
        and not parsed.rule.unconditional
    ]
    for asset, state in zip(assumptions.names.assets or (), premises.initial_states[1:], strict=False):
        withholding: set[int] = set()
        for column_class, is_named in sorted(
            {(c.column_class, c.name in purpose_columns) for c in asset.columns}
        ):
            column = {
                **state,
                "column_class": TextDomain("column class", only=frozenset({column_class})),
                "named": BoolDomain(frozenset({False, is_named})),
            }
            certain = (
                i
                for i, rule in enumerate(rules)
                if is_always_satisfied_in_state(column, premises, rule.policy)
            )
            withholding.add(next(certain, -1))
        if withholding and -1 not in withholding:
            subject = "this rule withholds" if len(withholding) == 1 else "this rule and others withhold"
            message = (
                f"`{asset.pattern}`: {subject} every column listed in the policy, so the output would have no"
                " columns"
            )
            token = rules[max(withholding)].statement.effect
            hint = "assign a different class to at least one column"
            problem = parsed_rules.positions.build_problem(token.offset, "nothing_left", message, hint)
            yield replace(problem, severity="warning")


def _restricts_columns(parsed_rule: ParsedRule, rules: Iterable[ParsedRule]) -> bool:
    """Check whether a rule forbids columns, or permits only some columns."""
    if parsed_rule.rule.effect == "forbid":
        return True
    permits = (other_rule.rule for other_rule in rules if other_rule.rule.effect == "permit")
    if any("include" in rule.actions and rule.unconditional for rule in permits):
        return False
    return bool(parsed_rule.rule.attributes & {"column_class", "named"})


# Checks on a single rule


@dataclass(frozen=True, slots=True)
class _NameReference:
    """A name that a rule refers to, such as a class or an organization.

    Attributes:
        where: the name's Cedar entity type, or the attribute that the name is compared with.
        kinds: what the name could denote at that position, such as a data class or a purpose.
    """

    text: str
    token: Token
    where: str
    kinds: tuple[NameKind, ...]


class _RuleLinter:
    """A linter that finds likely mistakes in one valid Cedar rule."""

    def __init__(self, parsed_rule: ParsedRule, positions: LineIndex, assumptions: _LintAssumptions) -> None:
        self._parsed_rule = parsed_rule
        self._positions = positions
        self._assumptions = assumptions
        self._names = assumptions.names
        self._tokens = ExpressionTokens(parsed_rule)
        self._problems: list[LintProblem] = []

    def find_problems(self) -> list[LintProblem]:
        self._check_annotations()
        self._check_blanket_refusal()
        for reference in self._iter_scope_references():
            self._check_name(reference)
        for condition in self._parsed_rule.policy["conditions"]:
            for atom in _iter_atomic_conditions(condition["body"]):
                if not self._check_atom_names(atom):
                    self._check_constant(atom)
        self._check_satisfiable()
        return self._problems

    def _warn(self, token: Token, code: str, message: str, hint: str = "") -> None:
        problem = self._positions.build_problem(token.offset, code, message, hint)
        self._problems.append(replace(problem, severity="warning"))

    def _check_satisfiable(self) -> None:
        """Warn if no request can match the rule.

        The rule is checked against all possible requests, and then against those that the policy's asset and column
        classes allow. The second check is skipped if the rule already has a warning about an unknown name.
        """
        actions = self._parsed_rule.rule.actions
        effect = self._parsed_rule.statement.effect

        def can_match(premises: _Premises) -> bool:
            return any(is_satisfiable(premises[action], self._parsed_rule.policy) for action in actions)

        if not can_match(self._assumptions.language):
            self._warn(effect, "never_satisfied", "this rule can never match a request")
        elif all(problem.code != "name_unpublished" for problem in self._problems) and not can_match(
            self._assumptions.published
        ):
            self._warn(
                effect,
                "never_satisfied",
                "with the policy's current asset and column classes, this rule can never match a request",
            )

    # Names

    def _check_annotations(self) -> None:
        statement = self._parsed_rule.statement
        effects = self._parsed_rule.rule.effects
        values = {entry.name.text: entry.value or entry.name for entry in statement.annotations}
        unknown_parameters = list(iter_unknown_parameters(self._parsed_rule.rule))
        for unknown in unknown_parameters:
            if isinstance(unknown.term, Need):
                self._warn(values["needs"], "need_without_effect", unknown.message, unknown.hint)
            else:
                self._warn(values["obliges"], "obligation_unknown", unknown.message, unknown.hint)
        for obligation in effects.obliges:
            if any(unknown.term == obligation for unknown in unknown_parameters):
                continue
            supported = (*COUNT_OBLIGATIONS, *VALUE_OBLIGATIONS)
            if obligation.code not in supported:
                message = f"this version of Comity does not support the obligation `{obligation.code}`"
                self._warn(
                    values["obliges"], "obligation_unknown", message, suggest_name(obligation.code, supported)
                )
            elif obligation.code == "min_count" and not is_valid_min_count(obligation.parameters):
                message = (
                    "no step can meet this obligation, because min_count requires `column` and `least` (a"
                    " positive integer)"
                )
                column = escape_column_for_rule(
                    unescape_column_name(str(obligation.parameters.get("column", "persons")))
                )
                hint = f"min_count(column={column}, least=5)"
                self._warn(values["obliges"], "obligation_unknown", message, hint)
        for need in effects.needs:
            has_unknown_parameter = any(unknown.term == need for unknown in unknown_parameters)
            self._check_need(need, values["needs"], has_unknown_parameter=has_unknown_parameter)

    def _check_need(self, need: Need, needs: Token, *, has_unknown_parameter: bool) -> None:
        name = str(need.parameters.get("class", ""))
        if (built_in := find_built_in_name(need)) not in ("", need.code) and not has_unknown_parameter:
            message = f"`{need.code}` is treated as a custom requirement, but looks like a misspelling"
            self._warn(needs, "need_without_effect", message, f"{built_in}?")
        if need.code == "approval" and not name:
            if self._names.authority_classes is not None and not has_unknown_parameter:
                self._warn(needs, "name_unpublished", "`approval` requires a `class`")
        elif need.code == "approval":
            self._check_name(_NameReference(name, needs, "class", ("authority class",)))
        if need.code == CODE_REVIEW:
            self._check_review(need, needs)
        fact = CONTEXT_FACT_BY_NEED.get(need.code, "")
        if fact and fact not in self._parsed_rule.rule.facts:
            message = (
                f"this rule defers forever: it never checks `context.{fact}`, so meeting the requirement"
                " has no effect"
            )
            hint = f'unless {{ context.approvals.contains("{name}") }}' if fact == "approvals" else ""
            self._warn(needs, "need_without_effect", message, hint)
        elif fact == "approvals" and name:
            self._check_approval_class(name, needs)

    def _check_review(self, need: Need, needs: Token) -> None:
        """Warn about mistakes in a rule that defers a step until its code is reviewed.

        The review requirement may refer to an unknown name. The rule's conditions may also never check for reviews, in
        which case the step would be deferred forever.
        """
        kinds: Mapping[str, NameKind] = {"class": "authority class", "member": "organization"}
        for name, value in need.parameters.items():
            if name in kinds:
                self._check_name(_NameReference(str(value), needs, "class", (kinds[name],)))
        if not REVIEW_ATTRIBUTES & self._parsed_rule.rule.facts:
            message = "this rule defers forever: it never checks for code reviews, so a review has no effect"
            hint = "unless { context.code_reviewer_members.contains(principal.member) }"
            self._warn(needs, "need_without_effect", message, hint)

    def _check_approval_class(self, name: str, needs: Token) -> None:
        """Warn if a rule asks for an approval that its own conditions would ignore.

        This happens if the rule's `@needs` annotation specifies one authority class, but its conditions look for
        approvals only from other classes.
        """
        bodies = [condition["body"] for condition in self._parsed_rule.policy["conditions"]]
        references: list[_NameReference] = []
        for body in bodies:
            for atom in _iter_atomic_conditions(body):
                references.extend(self._iter_expression_references(atom))
        checked_classes = {reference.text for reference in references if reference.where == "approvals"}
        approved = set(expand_class_ancestors([name], self._names.authority_within))
        if self._names.authority_classes is None or not checked_classes or checked_classes & approved:
            return
        if any("isEmpty" in part for body in bodies for part in iter_subexpressions(body)):
            return
        message = (
            f"this approval has no effect: the rule checks for approvals from {', '.join(sorted(checked_classes))}, not"
            f" from {name}"
        )
        self._warn(needs, "need_without_effect", message, f"approval(class={min(checked_classes)})")

    def _check_blanket_refusal(self) -> None:
        """Warn if the rule refuses every request, or every output with declared columns."""
        rule = self._parsed_rule.rule
        effect = self._parsed_rule.statement.effect
        if rule.effect == "permit" or not rule.unconditional or rule.effects.mode is OutcomeKind.DEFER:
            return
        if rule.effects.mode is OutcomeKind.REFUSE and "materialize" in rule.actions:
            self._warn(effect, "refuses_everything", "this rule refuses every step")
        elif rule.effects.mode is OutcomeKind.REFUSE or rule.actions == ("include",):
            message = "this rule refuses every output with declared columns"
            self._warn(effect, "refuses_everything", message, 'when { resource.column_class == "CLASS" }')

    def iter_name_references(self) -> Iterator[_NameReference]:
        """Yield the names that the rule refers to in its scope and its conditions."""
        yield from self._iter_scope_references()
        for condition in self._parsed_rule.policy["conditions"]:
            yield from self._iter_expression_references(condition["body"])

    def _iter_scope_references(self) -> Iterator[_NameReference]:
        for _, _, entity in iter_scope_entities(self._parsed_rule.policy):
            yield _build_entity_reference(entity, self._tokens.find_scope_token(entity["id"]))

    def _check_atom_names(self, atom: Expression) -> bool:
        """Warn about invalid or unknown names in one condition of a rule.

        Return whether one of those names makes the condition always true or always false.
        """
        constants = [self._check_name(reference) for reference in self._iter_expression_references(atom)]
        return any(
            [
                *constants,
                *(self._check_like_pattern(part) for part in iter_subexpressions(atom) if "like" in part),
            ]
        )

    def _iter_expression_references(self, atom: Expression) -> Iterator[_NameReference]:
        for part in iter_subexpressions(atom):
            value: Any = part.get("Value")
            if (
                "Value" in part
                and not isinstance(value, str | int)
                and value["__entity"]["type"] in ENTITY_KINDS
            ):
                yield _build_entity_reference(value["__entity"], self._tokens.find_token(part))
            ((operator, arguments),) = part.items()
            if operator in _COMPARISON_OPERATORS:
                sides = (arguments["left"], arguments["right"])
                for side, other_side in (sides, sides[::-1]):
                    attributes = sorted(
                        set(map(get_attribute_name, _iter_value_expressions(side))) & ATTRIBUTE_KINDS.keys()
                    )
                    kinds: tuple[NameKind, ...] = tuple(
                        dict.fromkeys(ATTRIBUTE_KINDS[name] for name in attributes)
                    )
                    if not attributes:
                        continue
                    for literal in _iter_string_literals(other_side):
                        yield _NameReference(
                            literal["Value"], self._tokens.find_token(literal), attributes[0], kinds
                        )

    def _check_name(self, reference: _NameReference) -> bool:
        """Warn if a name in a rule, such as a class, is unknown or invalid.

        Return `True` only for an invalid name, because such a name can never match.
        """
        text = reference.text
        kinds = reference.kinds
        if any(is_valid_name(kind, text) and self._names.has_name(kind, text) for kind in kinds):
            return False
        hint = next((hint for kind in kinds if (hint := self._names.suggest_name(kind, text))), "")
        if not any(is_valid_name(kind, text) for kind in kinds):
            if reference.where in (*ENTITY_KINDS, "class"):
                self._warn(reference.token, "name_unpublished", f"`{text}` is not a valid name", hint)
                return True
            verb = "contain" if reference.where in SET_ATTRIBUTES else "be"
            self._warn(
                reference.token, "comparison_constant", f"`{reference.where}` can never {verb} `{text}`", hint
            )
            return True
        self._warn(reference.token, "name_unpublished", f"unknown name `{text}`", hint)
        return False

    def _check_like_pattern(self, part: Expression) -> bool:
        name = get_attribute_name(part["like"]["left"])
        pattern = parse_like_pattern(part)
        token = self._tokens.find_token(part)
        text = "".join("*" if c is None else c for c in pattern)
        if None not in pattern:
            message = "`like` without `*` matches only the exact string"
            self._warn(token, "like_without_wildcard", message, f'== "{text}" or like "{text}*"')
        if name not in STRING_ATTRIBUTES:
            return False
        if None not in pattern:
            return self._check_name(_NameReference(text, token, name, (STRING_ATTRIBUTES[name],)))
        if find_constant_value(
            self._assumptions.language["include"], part
        ) is not False and not self._names.has_matching_name(STRING_ATTRIBUTES[name], pattern):
            hint = self._names.suggest_name(STRING_ATTRIBUTES[name], text)
            self._warn(token, "name_unpublished", f"no known name matches `{text}`", hint)
        return False

    # Conditions that have the same value for every request

    def _check_constant(self, atom: Expression) -> None:
        values = {
            find_constant_value(self._assumptions.language[action], atom)
            for action in self._parsed_rule.rule.actions
        }
        if len(values) == 1 and None not in values:
            message = f"{_format_condition(atom)} is always {'true' if values.pop() else 'false'}"
            limits = self._explain_constant_condition(atom)
            self._warn(
                self._tokens.find_token(atom),
                "comparison_constant",
                f"{message}: {limits}" if limits else message,
            )

    def _explain_constant_condition(self, atom: Expression) -> str:
        """Explain why a condition is always true or always false, based on the attributes that it reads.

        Return an empty string if there is no known explanation.
        """
        names = {get_attribute_name(part) for part in iter_subexpressions(atom)} - {""}
        if names == {"member", "writer"}:
            return "an output's writer is always the requester's organization"
        if names == {"columns"} and self._parsed_rule.rule.actions == ("include",):
            return "`include` is evaluated only for declared columns, so there is always at least one column"
        if len(names) != 1:
            return ""
        (name,) = names
        if name in INTEGER_ATTRIBUTES:
            return f"`{name}` ranges from {INTEGER_ATTRIBUTES[name][0]} to {INTEGER_ATTRIBUTES[name][1]}"
        return f"`{name}` can only be {' or '.join(CHOICES[name])}" if name in CHOICES else ""


CONTEXT_FACT_BY_NEED: Final[Mapping[str, str]] = {
    "approval": "approvals",
    "corroboration": "weight",
    "fresh": "fresh",
    "launch_ticket": "ticket",
    "tier": "tier",
    "voucher": "input_vouched",
}
"""For each need, the `context` attribute that changes when the need is met."""
_COMPARISON_OPERATORS: Final = frozenset({"==", "!=", "contains", "containsAll", "containsAny"})


def _build_entity_reference(entity: Mapping[str, str], token: Token) -> _NameReference:
    kind = ENTITY_KINDS[entity["type"]]
    return _NameReference(entity["id"], token, entity["type"], (kind,))


def _iter_atomic_conditions(expression: Expression) -> Iterator[Expression]:
    """Yield the atomic conditions that `&&`, `||`, `!`, and `if` combine, skipping literals and type tests."""
    pending = [expression]
    # Iterate instead of recursing, because a chain of operators is nested as deeply as it is long.
    while pending:
        part = pending.pop()
        ((operator, arguments),) = part.items()
        if operator in ("&&", "||", "!", "if-then-else"):
            pending += get_operands(part)
        elif operator != "Value" and (operator != "is" or "in" in arguments):
            yield part


def _iter_value_expressions(expression: Expression) -> Iterator[Expression]:
    """Yield the expressions that can supply a value: `expression` itself, a set's members, or an `if`'s branches."""
    pending = [expression]
    while pending:
        part = pending.pop()
        if "Set" in part:
            pending += part["Set"]
        elif "if-then-else" in part:
            pending += [part["if-then-else"]["then"], part["if-then-else"]["else"]]
        else:
            yield part


def _iter_string_literals(expression: Expression) -> Iterator[Expression]:
    return (part for part in _iter_value_expressions(expression) if isinstance(part.get("Value"), str))


def _format_condition(atom: Expression) -> str:
    """Format a rule's condition for use in a lint message.

    Only an attribute or a simple comparison is spelled out. Any other condition becomes the word "this".
    """
    ((operator, arguments),) = atom.items()
    if operator == ".":
        return f"`{arguments['attr']}`"
    if operator not in ("==", "!=", "<", "<=", ">", ">="):
        return "this"
    sides = [
        get_attribute_name(side) or _format_literal(side.get("Value"))
        for side in (arguments["left"], arguments["right"])
    ]
    return f"`{sides[0]} {operator} {sides[1]}`" if all(sides) else "this"


def _format_literal(value: object) -> str:
    return json.dumps(value, ensure_ascii=False) if isinstance(value, str | int) else ""
