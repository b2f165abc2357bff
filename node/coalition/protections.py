"""Compares two policies to find the protections that each asset loses or gains, for `comity policy publish`.

Protections include dropped columns, masks, and other rules. They are derived from a policy's rules, without running a
step.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final

from comity.attestation.policy.count_lint import MIN_COUNT, MIN_GROUP_ROWS
from comity.attestation.policy.exports import get_export_settings
from comity.attestation.policy.lint import collect_names_in_rules
from comity.attestation.policy.possible_values import TextDomain
from comity.attestation.policy.releases import EVERYBODY, get_release_terms_for_classes, is_class_within
from comity.attestation.policy.rules import ACTIONS, ParsedRule, parse_rules
from comity.attestation.policy.satisfiability import (
    RequestAssumptions,
    is_always_satisfied_in_state,
    is_satisfiable_in_state,
    parse_like_pattern,
)
from comity.attestation.policy.vocabulary import Glob, PolicyNames, add_ancestor_classes, globs_overlap
from comity.node.client.flag_names import is_contact_flag_name
from comity.node.client.problems import format_truncated_list
from comity.node.derived_state.export_entries import is_retired
from comity.node.derived_state.list_settings import format_age, list_limited_assets, read_policy_list_limits
from comity.node.messages.coded_reasons import convert_obligation_to_reason
from comity.protocol.bodies.governance import AssetRule, Policy, Release
from comity.protocol.bodies.outcome import Obligation, OutcomeKind
from comity.protocol.decision_inputs.column_classes import (
    PERSONAL,
    PLAIN,
    WILDCARD,
    compute_matching_keys,
    compute_policy_column_key,
    fold_case,
)
from comity.protocol.decision_inputs.value_obligations import (
    COARSER,
    FIXED,
    GRACE_PERIOD_PARAMETER,
    REPLACEMENTS,
    expand_class_to_columns,
    get_grace_period_days,
    resolve_obligation_columns,
)
from comity.protocol.serialization.identifiers import get_member_id
from comity.protocol.serialization.name_escaping import AssetName, escape_column_name, unescape_column_name

DROPPED: Final = "dropped"
"""The column class that is assigned to the columns in an entry's `drop` setting."""
GOVERN_PHRASE: Final = "govern it"
_RECIPIENTS_PHRASE: Final = "restrict which partners can receive copies of it"
SEAL_PHRASE: Final = "seal (encrypt) it under this policy"
_WILDCARD_PLACEHOLDER: Final = "any-other"
"""The text that replaces a `*` when an example asset ID is built from a pattern."""
_WITHHOLD_PREFIX: Final = "withhold "
_WILDCARDS_LISTED_MAX: Final = 3
_THRESHOLDS: Final = {MIN_GROUP_ROWS: "rows", MIN_COUNT: "least"}
"""The obligations that get stricter as a number grows, each with the name of that parameter."""


@lru_cache(maxsize=8)
def _parse_forbid_rules(text: str) -> list[tuple[ParsedRule, list[Glob]]]:
    """Return the `forbid` rules in Cedar text, each with the patterns that an asset's name must match.

    The patterns let callers rule out most assets quickly.
    """
    rules = (parsed_rule for parsed_rule in parse_rules(text).rules if parsed_rule.rule.effect == "forbid")
    return [(parsed_rule, list(_iter_name_patterns(parsed_rule))) for parsed_rule in rules]


def _iter_name_patterns(parsed_rule: ParsedRule) -> Iterator[Glob]:
    for body in (clause["body"] for clause in parsed_rule.policy["conditions"] if clause["kind"] == "when"):
        first = body
        while "&&" in first:
            first = first["&&"]["left"]
        if "like" in first and first["like"]["left"].get(".", {}).get("attr") == "name":
            yield parse_like_pattern(first)


def build_example_asset_ids(pattern: str, member: str = f"{_WILDCARD_PLACEHOLDER}.invalid") -> list[str]:
    """Build placeholder asset IDs that stand for a typical asset that matches `pattern`.

    Each wildcard is replaced with a made-up name, so that the IDs don't also match a more specific pattern.
    """
    name = AssetName.from_id(pattern)
    paths = dict.fromkeys(
        name.path.replace("**", below).replace("*", _WILDCARD_PLACEHOLDER) for below in ("*", "*/*")
    )
    return [f"{member if name.member == '*' else name.member}/{path}" for path in paths]


def get_column_classes(entry: AssetRule, name: str) -> set[str]:
    """Return the classes that a policy entry assigns to a column.

    If the column name is a wildcard, the result is the classes that apply to every column that the wildcard matches.
    """
    if listed := {column.column_class for column in entry.columns if column.name == name}:
        return listed - {PLAIN}
    key = compute_policy_column_key(name)
    keys = {key, *compute_matching_keys(name)}
    matching = [column for column in entry.column_classes if compute_policy_column_key(column.name) in keys]
    if any(
        column.column_class == PLAIN and compute_policy_column_key(column.name) == key for column in matching
    ):
        return set()
    return {column.column_class for column in matching} - {PLAIN}


@dataclass(slots=True)
class AssetProtections:
    """The effects of one policy on one asset, such as dropped columns and obligations.

    Attributes:
        dropped: the column classes that the policy's rules always drop.
        obligations: the obligations that always apply. An obligation that replaces values appears once per column.
        conditional: the `forbid` rules that apply only in some cases, or that refuse or defer a step instead of
            restricting it. Maps each rule's content, as JSON, to the rule's ID.
        rules_by_class: maps each column class to the IDs of all `forbid` rules that can apply to a column of that
            class.
    """

    entry: AssetRule
    dropped: set[str] = field(default_factory=set[str])
    obligations: list[Obligation] = field(default_factory=list[Obligation])
    conditional: dict[str, str] = field(default_factory=dict[str, str])
    rules_by_class: defaultdict[str, set[str]] = field(
        default_factory=lambda: defaultdict[str, set[str]](set)
    )

    @classmethod
    def from_rules(cls, rules: str, entry: AssetRule, asset: str, classes: Iterable[str]) -> AssetProtections:
        """Compute the effects of Cedar `rules` on an asset whose columns may have any of the given `classes`."""
        protections = cls(entry)
        classes = sorted(classes)
        premises = {action: RequestAssumptions(action, PolicyNames(assets=(entry,))) for action in ACTIONS}
        name = tuple(asset)
        for parsed_rule, patterns in _parse_forbid_rules(rules):
            if all(globs_overlap(pattern, name) for pattern in patterns):
                for action in parsed_rule.rule.actions:
                    protections._add_rule_effects(parsed_rule, premises[action], asset, classes)
        return protections

    def _add_rule_effects(
        self, parsed_rule: ParsedRule, premises: RequestAssumptions, asset: str, classes: Sequence[str]
    ) -> None:
        known = {
            "name": TextDomain("asset", only=frozenset([asset])),
            "column_class": TextDomain("column class"),
        }
        state = {**premises.initial_states[1], **known}
        effects = parsed_rule.rule.effects
        if not is_satisfiable_in_state(state, premises, parsed_rule.policy):
            return
        for name in (*classes, "") if premises.action == "include" else ("",):
            state["column_class"] = TextDomain("column class", only=frozenset([name]))
            if not is_satisfiable_in_state(state, premises, parsed_rule.policy):
                continue
            self.rules_by_class[name].add(parsed_rule.rule.id)
            if effects.mode is OutcomeKind.RESTRICT and is_always_satisfied_in_state(
                state, premises, parsed_rule.policy
            ):
                self.dropped.update([name] if premises.action == "include" else [])
                self.obligations += (
                    single for obligation in effects.obliges for single in _split_by_column(obligation)
                )
            else:
                self.conditional[json.dumps(parsed_rule.policy, sort_keys=True)] = parsed_rule.rule.id

    def is_dropped(self, name: str) -> bool:
        export = self.entry.export
        if export is not None and not name.startswith(WILDCARD):
            export_settings = get_export_settings(export)
            classes = get_column_classes(self.entry, name)
            if not export_settings.is_allowlisted(name):
                return True
            if export_settings.allows_classified_column(name, classes):
                return False
        if export is not None and not export.any_column and name.startswith(WILDCARD):
            return True
        return not self.dropped.isdisjoint(get_column_classes(self.entry, name))

    def is_masked_or_dropped(self, name: str) -> bool:
        """Check whether a column is dropped or masked, so that none of its original values remain."""
        masks = [obligation.parameters for obligation in self.obligations if obligation.code == FIXED]
        if any(mask.get("class") in get_column_classes(self.entry, name) for mask in masks):
            return True
        masked = {
            escape_column_name(column).casefold()
            for mask in masks
            for column in resolve_obligation_columns(mask)
        }
        return name.casefold() in masked or self.is_dropped(name)

    def satisfies_obligation(self, required: Obligation) -> bool:
        """Check whether these protections include the `required` obligation or a stricter one."""
        columns = resolve_obligation_columns(required.parameters) if required.code in REPLACEMENTS else []
        if columns and self.is_masked_or_dropped(escape_column_name(columns[0])):
            return True
        return any(_is_at_least_as_strict(obligation, required) for obligation in self.obligations)

    def _describe_dropped_columns(self, names: Sequence[str]) -> str:
        """Describe the dropped columns and wildcards, noting any columns that match a wildcard but are kept."""
        omitted = [name for name in names if name.startswith(WILDCARD)][_WILDCARDS_LISTED_MAX:]
        phrase = f"drop {format_truncated_list([unescape_column_name(name) for name in names if name not in omitted])}"
        phrase += f" and {len(omitted)} more" if omitted else ""
        keys = {compute_policy_column_key(name) for name in names if name.startswith(WILDCARD)}
        matched = dict.fromkeys(
            column.name
            for column in self.entry.list_column_classes()
            if keys & compute_matching_keys(column.name)
        )
        retained = [unescape_column_name(name) for name in matched if not self.is_dropped(name)]
        return f"{phrase} (except {format_truncated_list(retained)})" if retained else phrase

    @property
    def _allowlist(self) -> tuple[str, ...] | None:
        """The only columns that the asset may have, or `None` if it has no allowlist."""
        export = self.entry.export
        return None if export is None or export.any_column else export.columns

    def describe_lost_export_protections(self, other: AssetProtections) -> Iterator[str]:
        """Yield a phrase for each export protection that an asset has now but would lose under another policy.

        `other` contains the asset's protections under that policy. The export protections are the allowlist, the checks
        for personal columns, and the PII scan of values.
        """
        export = self.entry.export
        weaker = other.entry.export
        if export is None:
            return
        if self._allowlist is not None and other._allowlist is None:
            yield (
                f"write only {_format_column_list(self._allowlist)}"
                if self._allowlist
                else "block any table that it returns until its columns are listed in `keep`"
            )
        if weaker is None:
            if self._allowlist != ():
                yield "scan its text values for contact details and account numbers"
            return
        export_settings = get_export_settings(export)
        if added := [
            name
            for name in weaker.columns
            if not export_settings.is_allowlisted(name) and not other.is_masked_or_dropped(name)
        ]:
            yield f"{_WITHHOLD_PREFIX}{_format_column_list(added)}"
        if personal := [name for name in weaker.personal if fold_case(name) not in export_settings.personal]:
            yield f"block personal data in {_format_column_list(personal)}"
        if plain := [
            name
            for name in weaker.plain
            if fold_case(name) not in export_settings.plain and not other.is_masked_or_dropped(name)
        ]:
            yield from _describe_plain_checks(plain)

    def _describe_lost_allowlist_classes(self, other: AssetProtections) -> Iterator[str]:
        """Describe the allowlisted columns that are withheld because of a class that they lack in `other`."""
        export = self.entry.export
        weaker = other.entry.export
        # The loss of a whole allowlist is reported separately.
        if export is None or weaker is None:
            return
        names: list[str] = []
        for name in export.columns:
            if get_export_settings(weaker).is_exempt_from_scan(name) or other.is_masked_or_dropped(name):
                continue
            lost = get_column_classes(self.entry, name) - get_column_classes(other.entry, name)
            is_blocked = PERSONAL in lost and not get_export_settings(export).is_exempt_from_scan(name)
            if is_blocked or (lost and self.is_masked_or_dropped(name)):
                names.append(name)
        if names:
            yield f"classify {_format_column_list(names)}"

    def describe_lost_protections(self, other: AssetProtections) -> Iterator[str]:
        """Describe each protection that an asset has now but that is missing or weaker under another policy.

        `other` contains the asset's protections under that policy. Each description is an imperative phrase, such as
        "drop email".
        """
        names = dict.fromkeys(
            column.name for column in (*self.entry.list_column_classes(), *other.entry.list_column_classes())
        )
        # Put wildcards last, because a long list is truncated and most wildcards were generated by `comity init`.
        shown = sorted(
            (name for name in names if not other.is_masked_or_dropped(name)),
            key=lambda name: name.startswith(WILDCARD),
        )
        yield from self.describe_lost_export_protections(other)
        if self._allowlist is not None:
            # An allowlist withholds every other column, regardless of classes and rules.
            shown = []
            yield from self._describe_lost_allowlist_classes(other)
        elif no_longer_dropped := [name for name in shown if self.is_dropped(name)]:
            yield self._describe_dropped_columns(no_longer_dropped)
            # A renamed copy has its source's class, although the policy doesn't list its name.
            if other._allowlist is None and (classes := sorted(self.dropped - other.dropped - {DROPPED, ""})):
                yield f"drop other columns of class {' or '.join(classes)}, such as renamed copies"
        elif other._allowlist is None:
            yield from (
                f"drop {f'columns of class {name}' if name else 'unclassified columns'}"
                for name in sorted(self.dropped - other.dropped - {DROPPED})
            )
        declassified = (
            name
            for name in shown
            if get_column_classes(self.entry, name) - get_column_classes(other.entry, name)
        )
        if lowered := [unescape_column_name(name) for name in declassified if not self.is_dropped(name)]:
            yield f"classify {format_truncated_list(lowered)}"
        listed, others = ({column.name for column in entry.columns} for entry in (self.entry, other.entry))
        others = others if other._allowlist is None else set(other._allowlist)
        if listed and others - listed:
            yield f"leave out {_format_column_list(sorted(others - listed))}"
        elif listed and not others and other._allowlist is None:
            yield "write only the columns listed in its entry"
        yield from (
            _describe_obligation(obligation)
            for obligation in self.obligations
            if not other.satisfies_obligation(obligation)
        )
        yield from (
            f"apply rule {rule}" for key, rule in self.conditional.items() if key not in other.conditional
        )


def _describe_obligation(obligation: Obligation) -> str:
    """Describe an obligation as a single verb phrase, which can follow "no longer"."""
    reason = convert_obligation_to_reason(obligation)
    if not reason.message:
        return f"apply the obligation {reason.describe()}"
    days = get_grace_period_days(obligation.code, obligation.parameters)
    if days is None:
        return reason.message
    # The full message puts the period in a separate clause, which would not read correctly after "no longer".
    parameters = {
        name: value for name, value in obligation.parameters.items() if name != GRACE_PERIOD_PARAMETER
    }
    action = convert_obligation_to_reason(Obligation(obligation.code, parameters)).message
    return f"{action}, with withdrawals taking effect within {days} day{'' if days == 1 else 's'}"


def _describe_plain_checks(columns: Sequence[str]) -> Iterator[str]:
    """Describe the PII checks that are turned off when a policy lists the given columns as `plain`.

    For a boolean flag column, such as `has_email`, only the checks of its name and source are turned off. Its values
    are still scanned.
    """
    if flags := [name for name in columns if is_contact_flag_name(unescape_column_name(name))]:
        yield (
            f"classify {_format_column_list(flags)} as personal based on name or source (values are scanned either way)"
        )
    if others := [name for name in columns if name not in flags]:
        yield f"check whether {_format_column_list(others)} {'is' if len(others) == 1 else 'are'} personal"


def _format_column_list(columns: Iterable[str]) -> str:
    return ", ".join(map(unescape_column_name, columns))


def _split_by_column(obligation: Obligation) -> list[Obligation]:
    columns = resolve_obligation_columns(obligation.parameters) if obligation.code in REPLACEMENTS else []
    per_column = (
        parameters
        for name in columns
        for parameters in expand_class_to_columns(obligation.parameters, [name])
    )
    return [Obligation(obligation.code, parameters) for parameters in per_column] or [obligation]


def _is_coarser(obligation: Obligation, required: Obligation) -> bool:
    """Check whether one generalization can be derived from another, as a year can from a month."""
    match obligation.parameters, required.parameters:
        case {"to": "year"}, {"to": "month"}:
            return True
        case {"first": int(length)}, {"first": int(before)}:
            return length <= before
        case {"step": int(step)}, {"step": int(before)} if before:
            return step % before == 0
        case _:
            return False


def _is_at_least_as_strict(obligation: Obligation, required: Obligation) -> bool:
    """Compare two obligations. Comity can't interpret the parameters of a custom obligation, so those must be equal."""
    if obligation.code != required.code:
        return False
    parameters = dict(obligation.parameters)
    needed = dict(required.parameters)
    satisfied: list[str] = []
    if name := _THRESHOLDS.get(required.code):
        minimum = parameters.get(name)
        before = needed.get(name)
        if isinstance(minimum, int) and isinstance(before, int) and minimum >= before:
            satisfied.append(name)
    if required.code == MIN_GROUP_ROWS and "distinct" not in needed:
        # A group of N distinct people has at least N rows.
        satisfied.append("distinct")
    if required.code == COARSER and _is_coarser(obligation, required):
        satisfied += ("to", "first", "step")
    days = get_grace_period_days(obligation.code, parameters)
    days_before = get_grace_period_days(required.code, needed)
    # Without a grace period, earlier versions never become out of date, so any period is stricter than none.
    if days is not None and (days_before is None or days <= days_before):
        satisfied.append(GRACE_PERIOD_PARAMETER)
    return all(parameters.get(key) == needed.get(key) for key in {*parameters, *needed}.difference(satisfied))


class PolicyComparison:
    """An asset-by-asset comparison of two versions of a policy.

    A conditional rule that has changed is reported as both lost and gained.
    """

    def __init__(self, before: Policy, after: Policy) -> None:
        self.before = before
        self.after = after
        entries = (*before.list_entries(), *after.list_entries())
        self.classes = {column.column_class for entry in entries for column in entry.list_column_classes()}
        self.classes.update(
            *(collect_names_in_rules(policy.rules, "column class") for policy in (before, after))
        )

    def list_lost_protections(self, asset: str) -> list[str]:
        lost = self._diff_protections(self.before, self.after, asset)
        if self._find_first_allowlist(asset):
            # The export was blocked only until someone listed its columns, so this is the expected next step.
            return [phrase for phrase in lost if not phrase.startswith(_WITHHOLD_PREFIX)]
        return lost

    def is_weakened(self, asset: str) -> bool:
        """Check whether an asset loses a protection, other than by getting its first allowlist."""
        lost = set(self.list_lost_protections(asset))
        old = self.before.find_entry(asset)
        new = self.after.find_entry(asset)
        if lost and old and new and self._find_first_allowlist(asset):
            # Nothing was exported before, so `keep_personal` and `plain` are part of that first decision.
            before = AssetProtections.from_rules(self.before.rules, old, asset, self.classes)
            after = AssetProtections.from_rules(self.after.rules, new, asset, self.classes)
            lost.difference_update(before.describe_lost_export_protections(after))
        return bool(lost)

    def _find_first_allowlist(self, asset: str) -> tuple[str, ...]:
        """Return the new allowlist of an export that was waiting for its first one, or else an empty tuple."""
        old = self.before.find_entry(asset)
        new = self.after.find_entry(asset)
        if not (old and old.export and new and new.export) or is_retired(old):
            return ()
        return (
            () if old.export.columns or old.export.any_column or old.export.withheld else new.export.columns
        )

    def list_gained_protections(self, asset: str) -> list[str]:
        return self._diff_protections(self.after, self.before, asset)

    def list_tightened_list_limits(self, asset: str) -> list[str]:
        return list(_describe_looser_list_limits(self.after, self.before, asset))

    def list_added_or_changed_protections(self, asset: str) -> list[str]:
        """List the protections that an asset gains, plus any switches between masking and dropping a column."""
        before, after = (
            AssetProtections.from_rules(policy.rules, entry, asset, ()).obligations
            if (entry := policy.find_entry(asset))
            else []
            for policy in (self.before, self.after)
        )
        new = (_describe_obligation(obligation) for obligation in after if obligation not in before)
        masks = (obligation for obligation in before if obligation.code == FIXED and obligation not in after)
        masked = [name for obligation in masks for name in resolve_obligation_columns(obligation.parameters)]
        entry, dropped = self.after.find_entry(asset), list[str]()
        if entry and masked:
            effects = AssetProtections.from_rules(self.after.rules, entry, asset, self.classes)
            dropped = [f"drop {name}" for name in masked if effects.is_dropped(escape_column_name(name))]
        allowlist = self._find_first_allowlist(asset)
        first = [f"write only {_format_column_list(allowlist)}"] if allowlist else []
        return list(dict.fromkeys([*first, *self.list_gained_protections(asset), *new, *dropped]))

    def find_widened_permit_rules(self) -> list[str]:
        """Return the IDs of the new policy's `permit` rules that may allow more than the old policy's rules."""
        before, after = (
            [
                parsed_rule
                for parsed_rule in parse_rules(policy.rules).rules
                if parsed_rule.rule.effect == "permit"
            ]
            for policy in (self.before, self.after)
        )
        return [
            new.rule.id
            for new in after
            if not all(
                any(_covers_permit_rule(old, new, action) for old in before) for action in new.rule.actions
            )
        ]

    def describe_widened_permit_rules(self, policy_name: str) -> list[str]:
        return [
            f"The rule {rule} may permit steps or columns that {policy_name} currently refuses"
            for rule in self.find_widened_permit_rules()
        ]

    def list_lost_data_classes(self, asset: str) -> list[str]:
        """List the data classes, including parent classes, that an asset loses because its entry changes."""
        old = self.before.find_entry(asset)
        new = self.after.find_entry(asset)
        if old is None or new is None:
            return []
        return sorted(add_ancestor_classes((old.data_class,)) - add_ancestor_classes((new.data_class,)))

    def list_protections_lost_by_rename(self, asset: str, name: str) -> list[str]:
        """List the protections that `asset` loses if it is renamed to `name`."""
        return [
            phrase
            for phrase in self._diff_protections(self.before, self.after, asset, name)
            if phrase != GOVERN_PHRASE
        ]

    def find_newly_assigned_classes(self, assets: Iterable[str]) -> set[str]:
        """Return the classes that the new policy assigns to additional columns of the given assets."""
        entries = ((self.before.find_entry(asset), self.after.find_entry(asset)) for asset in assets)
        return {
            name
            for before, after in entries
            if after is not None and after != before
            for column in (*after.list_column_classes(), *(before.list_column_classes() if before else ()))
            for name in get_column_classes(after, column.name).difference(
                get_column_classes(before, column.name) if before else ()
            )
        }

    def list_inherited_protections(self, inherited: set[str], asset: str) -> list[str]:
        """List the protections that an asset gains because a new policy classifies more columns upstream of it.

        `inherited` contains the classes that the asset's columns would inherit as a result. The list is empty if the
        asset's policy entry has an explicit `columns` setting, because columns that are listed there don't inherit
        classes.
        """
        entry = self.after.find_entry(asset) if inherited else None
        if entry is None or entry.columns:
            return []
        if entry.export is not None and entry.export.columns and PERSONAL in inherited:
            return [f"treat more input columns as {PERSONAL}"]
        effects = AssetProtections.from_rules(self.after.rules, entry, asset, inherited)
        withheld = {
            *effects.dropped,
            *(obligation.parameters.get("class") for obligation in effects.obligations),
        }
        return [
            f"withhold more input columns that have class {name}" for name in sorted(inherited & withheld)
        ]

    def _diff_protections(self, policy: Policy, other: Policy, asset: str, renamed: str = "") -> list[str]:
        renamed = renamed or asset
        entry = policy.find_entry(asset)
        counterpart = other.find_entry(renamed)
        if entry is None:
            return []
        phrases = [GOVERN_PHRASE] if counterpart is None else []
        if (entry, policy.rules) != (counterpart, other.rules):
            unprotected = AssetProtections(AssetRule(entry.pattern, entry.data_class))
            weaker = (
                AssetProtections.from_rules(other.rules, counterpart, renamed, self.classes)
                if counterpart
                else unprotected
            )
            phrases += AssetProtections.from_rules(
                policy.rules, entry, asset, self.classes
            ).describe_lost_protections(weaker)
            if counterpart is not None:
                kept = _find_reader_rules(other, counterpart)
                for key, rule in _find_reader_rules(policy, entry).items():
                    if key not in kept:
                        phrases.append(f"apply rule {rule} to steps that read it")
        phrases += _describe_looser_list_limits(policy, other, asset) if renamed == asset else ()
        if _is_sealed(policy, entry) and not _is_sealed(other, counterpart):
            phrases.append(SEAL_PHRASE)
        phrases += _describe_wider_releases(policy, entry, other, counterpart)
        return list(dict.fromkeys(phrases))


def _find_reader_rules(policy: Policy, entry: AssetRule) -> dict[str, str]:
    """Return the `forbid` rules that test a step's inputs for one of an entry's data classes, as content and ID."""
    names = [json.dumps({"Value": name}) for name in add_ancestor_classes((entry.data_class,))]
    rules = dict[str, str]()
    for parsed_rule, _ in _parse_forbid_rules(policy.rules):
        content = json.dumps(parsed_rule.policy, sort_keys=True)
        if '"attr": "input_classes"' in content and any(name in content for name in names):
            rules[content] = parsed_rule.rule.id
    return rules


def _describe_looser_list_limits(policy: Policy, other: Policy, asset: str) -> Iterator[str]:
    """Describe each limit on a list that `other` raises or removes. A removed filter is its exports' loss instead."""
    limits = read_policy_list_limits(policy, asset)
    looser = read_policy_list_limits(other, asset)

    def is_limited(name: str) -> bool:
        return all(asset in list_limited_assets(each, name, get_member_id(asset)) for each in (policy, other))

    age_s = limits.max_age_s
    if age_s is not None and (looser.max_age_s is None or looser.max_age_s > age_s) and is_limited("max_age"):
        yield f"stop its exports when it is older than {format_age(age_s)} (`max_age`)"
    if looser.max_loss_percent > limits.max_loss_percent and is_limited("max_loss"):
        yield f"stop its exports when it loses more than {limits.max_loss_percent}% of its entries (`max_loss`)"


def _covers_permit_rule(old: ParsedRule, new: ParsedRule, action: str) -> bool:
    """Check whether the `permit` rule `old` is certain to allow every request for `action` that `new` allows."""
    if action not in old.rule.actions:
        return False
    if old.rule.unconditional:
        return True
    if any(old.policy[part] != new.policy[part] for part in ("principal", "resource")):
        return False
    return all(clause in new.policy["conditions"] for clause in old.policy["conditions"])


def _is_sealed(policy: Policy, entry: AssetRule | None) -> bool:
    return entry is not None and any(is_class_within(entry.data_class, name) for name in policy.sealed)


def _describe_wider_releases(
    old: Policy, old_entry: AssetRule, new: Policy, new_entry: AssetRule | None
) -> Iterator[str]:
    """Describe each way in which a new policy makes it easier than the old one to release an asset to a partner."""
    if old.releases and not new.releases:
        yield _RECIPIENTS_PHRASE
    if not old.releases or not new.releases or new_entry is None:
        return
    # `EVERYBODY` stands for the members that no entry lists.
    recipients = {member for release in (*new.releases, *old.releases) for member in release.recipients}
    for member in sorted(recipients | {EVERYBODY}):
        after = get_release_terms_for_classes([new], [new_entry.data_class], member)
        before = get_release_terms_for_classes([old], [old_entry.data_class], member)
        if after.withheld:
            continue
        if before.withheld:
            yield _RECIPIENTS_PHRASE
            continue
        if not set(before.each_version) <= set(after.each_version):
            yield "require an approval for each version that a partner receives"
        for earlier in (release for release in before.releases if release.approvals):
            if not any(_is_as_strict(release, earlier) for release in after.releases):
                yield f"require the current approval ({', '.join(earlier.approvals)}) before a partner receives it"


def _is_as_strict(new: Release, old: Release) -> bool:
    return set(old.approvals) <= set(new.approvals) and set(new.approvers) <= set(old.approvers)
