"""Compares two policies for `comity policy publish`: the drops, masks and rules that each asset loses or gains.

A policy's effects on an asset are read from its rules, without any step.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final

from comity.attestation.policy.exports import lines_of
from comity.attestation.policy.lint import names_in_rules
from comity.attestation.policy.possible_values import TextDomain
from comity.attestation.policy.releases import EVERYBODY, class_within
from comity.attestation.policy.rules import ACTIONS, ParsedRule, examine
from comity.attestation.policy.satisfiability import (
    RequestAssumptions,
    certain_from,
    like_pattern,
    possible_from,
)
from comity.attestation.policy.vocabulary import Glob, PolicyNames, meets
from comity.node.client.flag_names import is_flag_name
from comity.node.client.problems import first_of
from comity.node.messages.coded_reasons import obligation_form
from comity.protocol.bodies.governance import AssetRule, Policy
from comity.protocol.bodies.outcome import Obligation, OutcomeKind
from comity.protocol.decision_inputs.column_classes import (
    PERSONAL,
    PLAIN,
    WILDCARD,
    folded,
    key_in_policy,
    keys_of,
)
from comity.protocol.decision_inputs.value_obligations import (
    FIXED,
    PERIOD,
    REPLACEMENTS,
    columns_of,
    for_columns,
    period_of,
)
from comity.protocol.serialization.name_escaping import AssetName, column_as_written, column_spelled

DROPPED: Final = "dropped"
"""The class of the columns that a line `drop` names."""
GOVERN: Final = "govern it"
_ANY: Final = "any-other"
"""Stands for a star in a pattern."""
_WILDCARDS_NAMED: Final = 3
_THRESHOLDS: Final = ("rows", "least")


@lru_cache(maxsize=8)
def _forbids_in(text: str) -> list[tuple[ParsedRule, list[Glob]]]:
    """The `forbid` rules, each with patterns that the asset's name has to match. These rule out most assets quickly."""
    rules = (written for written in examine(text).written if written.rule.effect == "forbid")
    return [(written, list(_patterns_of(written))) for written in rules]


def _patterns_of(written: ParsedRule) -> Iterator[Glob]:
    for body in (clause["body"] for clause in written.policy["conditions"] if clause["kind"] == "when"):
        first = body
        while "&&" in first:
            first = first["&&"]["left"]
        if "like" in first and first["like"]["left"].get(".", {}).get("attr") == "name":
            yield like_pattern(first)


def examples_of(pattern: str, member: str = f"{_ANY}.invalid") -> list[str]:
    """Assets that a pattern matches, and that no more specific pattern does."""
    name = AssetName.of_id(pattern)
    paths = dict.fromkeys(name.path.replace("**", below).replace("*", _ANY) for below in ("*", "*/*"))
    return [f"{member if name.member == '*' else name.member}/{path}" for path in paths]


def classes_in(entry: AssetRule, name: str) -> set[str]:
    """The classes that an entry gives to a column, or to all columns of a wildcard."""
    if listed := {column.column_class for column in entry.columns if column.name == name}:
        return listed - {PLAIN}
    key = key_in_policy(name)
    keys = {key, *keys_of(name)}
    matching = [column for column in entry.column_classes if key_in_policy(column.name) in keys]
    if any(column.column_class == PLAIN and key_in_policy(column.name) == key for column in matching):
        return set()
    return {column.column_class for column in matching} - {PLAIN}


@dataclass(slots=True)
class AssetProtections:
    """The effects of one policy on one asset.

    Attributes:
        dropped: the classes of columns that its rules always drop.
        obligations: those that always hold. A replacement stands once for each column.
        conditional: by their meaning, the ids of the other `forbid` rules that can apply.
        rules_on: by the class of a column, the ids of all `forbid` rules that can apply to it.
    """

    entry: AssetRule
    dropped: set[str] = field(default_factory=set[str])
    obligations: list[Obligation] = field(default_factory=list[Obligation])
    conditional: dict[str, str] = field(default_factory=dict[str, str])
    rules_on: defaultdict[str, set[str]] = field(default_factory=lambda: defaultdict[str, set[str]](set))

    @classmethod
    def of(cls, rules: str, entry: AssetRule, asset: str, classes: Iterable[str]) -> AssetProtections:
        """Read some rules for an asset, which may have columns of some classes."""
        protections, classes = cls(entry), sorted(classes)
        premises = {action: RequestAssumptions(action, PolicyNames(assets=(entry,))) for action in ACTIONS}
        name = tuple(asset)
        for written, patterns in _forbids_in(rules):
            if all(meets(pattern, name) for pattern in patterns):
                for action in written.rule.actions:
                    protections._add(written, premises[action], asset, classes)
        return protections

    def _add(
        self, written: ParsedRule, premises: RequestAssumptions, asset: str, classes: Sequence[str]
    ) -> None:
        known = {
            "name": TextDomain("asset", only=frozenset([asset])),
            "column_class": TextDomain("column class"),
        }
        state, effects = {**premises.states[1], **known}, written.rule.effects
        if not possible_from(state, premises, written.policy):
            return
        for name in (*classes, "") if premises.action == "include" else ("",):
            state["column_class"] = TextDomain("column class", only=frozenset([name]))
            if not possible_from(state, premises, written.policy):
                continue
            self.rules_on[name].add(written.rule.id)
            if effects.mode is OutcomeKind.RESTRICT and certain_from(state, premises, written.policy):
                self.dropped.update([name] if premises.action == "include" else [])
                self.obligations += (single for term in effects.obliges for single in _by_column(term))
            else:
                self.conditional[json.dumps(written.policy, sort_keys=True)] = written.rule.id

    def drops(self, name: str) -> bool:
        export = self.entry.export
        if export is not None and not name.startswith(WILDCARD):
            lines, classes = lines_of(export), classes_in(self.entry, name)
            if not lines.lists(name):
                return True
            if lines.decides(name, classes):
                return False
        if export is not None and not export.any_column and name.startswith(WILDCARD):
            return True
        return not self.dropped.isdisjoint(classes_in(self.entry, name))

    def hides(self, name: str) -> bool:
        """Whether no value of a column is left."""
        masks = [term.parameters for term in self.obligations if term.code == FIXED]
        if any(mask.get("class") in classes_in(self.entry, name) for mask in masks):
            return True
        masked = {column_spelled(column).casefold() for mask in masks for column in columns_of(mask)}
        return name.casefold() in masked or self.drops(name)

    def meets(self, wanted: Obligation) -> bool:
        """Whether an obligation holds, or a stricter one."""
        columns = columns_of(wanted.parameters) if wanted.code in REPLACEMENTS else []
        if columns and self.hides(column_spelled(columns[0])):
            return True
        return any(_implies(term, wanted) for term in self.obligations)

    def _drop_phrase(self, names: Sequence[str]) -> str:
        """Name dropped columns and wildcards, and the columns that stay although such a wildcard matches them."""
        unnamed = [name for name in names if name.startswith(WILDCARD)][_WILDCARDS_NAMED:]
        phrase = f"drop {first_of([column_as_written(name) for name in names if name not in unnamed])}"
        phrase += f" and {len(unnamed)} more" if unnamed else ""
        keys = {key_in_policy(name) for name in names if name.startswith(WILDCARD)}
        matched = dict.fromkeys(column.name for column in self.entry.classed() if keys & keys_of(column.name))
        staying = [column_as_written(name) for name in matched if not self.drops(name)]
        return f"{phrase} (except {first_of(staying)})" if staying else phrase

    @property
    def _list(self) -> tuple[str, ...] | None:
        """The only columns that the asset may have; None if it may have others."""
        export = self.entry.export
        return None if export is None or export.any_column else export.columns

    def _lost_of_export(self, other: AssetProtections) -> Iterator[str]:
        """The locks of an export that another policy lacks: its list, its classes, and the search of values."""
        export, weaker = self.entry.export, other.entry.export
        if export is None:
            return
        if self._list is not None and other._list is None:
            yield (
                f"write only {_in_words(self._list)}"
                if self._list
                else "block it until its columns are listed in `keep`"
            )
        if weaker is None:
            if self._list != ():
                yield "scan its text values for contact details and account numbers"
            return
        lines = lines_of(export)
        if added := [name for name in weaker.columns if not lines.lists(name) and not other.hides(name)]:
            yield f"withhold {_in_words(added)}"
        if personal := [name for name in weaker.personal if folded(name) not in lines.personal]:
            yield f"block personal data in {_in_words(personal)}"
        if plain := [
            name for name in weaker.plain if folded(name) not in lines.plain and not other.hides(name)
        ]:
            yield from _describe_plain_checks(plain)

    def lost_in(self, other: AssetProtections) -> Iterator[str]:
        """The protections that are weaker in another policy, each as a phrase in the imperative."""
        names = dict.fromkeys(column.name for column in (*self.entry.classed(), *other.entry.classed()))
        # A long list is cut, and the wildcards are mostly those of `comity init`.
        shown = sorted(
            (name for name in names if not other.hides(name)), key=lambda name: name.startswith(WILDCARD)
        )
        yield from self._lost_of_export(other)
        if self._list is not None:
            # A list withholds every other column, whichever classes and rules there are.
            shown = []
        elif kept := [name for name in shown if self.drops(name)]:
            yield self._drop_phrase(kept)
        elif other._list is None:
            yield from (
                f"drop {f'columns of class {name}' if name else 'unclassified columns'}"
                for name in sorted(self.dropped - other.dropped - {DROPPED})
            )
        unclassed = (name for name in shown if classes_in(self.entry, name) - classes_in(other.entry, name))
        if lowered := [column_as_written(name) for name in unclassed if not self.drops(name)]:
            yield f"classify {first_of(lowered)}"
        listed, others = ({column.name for column in entry.columns} for entry in (self.entry, other.entry))
        others = others if other._list is None else set(other._list)
        if listed and other._list != () and not set[str]() < others <= listed:
            yield "write only the columns listed in its entry"
        yield from (_describe_obligation(term) for term in self.obligations if not other.meets(term))
        yield from (
            f"apply rule {rule}" for key, rule in self.conditional.items() if key not in other.conditional
        )


def _describe_obligation(term: Obligation) -> str:
    """Describe an obligation as a single verb phrase, which can follow "no longer"."""
    form = obligation_form(term)
    if not form.message:
        return f"apply the obligation {form.in_words()}"
    days = period_of(term.code, term.parameters)
    if days is None:
        return form.message
    # The full message puts the period in a separate clause, which would not read correctly after "no longer".
    parameters = {name: value for name, value in term.parameters.items() if name != PERIOD}
    action = obligation_form(Obligation(term.code, parameters)).message
    return f"{action}, with withdrawals taking effect within {days} day{'' if days == 1 else 's'}"


def _describe_plain_checks(columns: Sequence[str]) -> Iterator[str]:
    """Describe the checks that `plain` turns off. The values of a flag are searched regardless."""
    if flags := [name for name in columns if is_flag_name(column_as_written(name))]:
        yield (
            f"classify {_in_words(flags)} as personal based on name or source (values are scanned either way)"
        )
    if others := [name for name in columns if name not in flags]:
        yield f"check whether {_in_words(others)} {'is' if len(others) == 1 else 'are'} personal"


def _in_words(columns: Iterable[str]) -> str:
    return ", ".join(map(column_as_written, columns))


def _by_column(term: Obligation) -> list[Obligation]:
    columns = columns_of(term.parameters) if term.code in REPLACEMENTS else []
    named = (parameters for name in columns for parameters in for_columns(term.parameters, [name]))
    return [Obligation(term.code, parameters) for parameters in named] or [term]


def _is_coarser(term: Obligation, wanted: Obligation) -> bool:
    """Whether the values of one generalization follow from those of another, as the year does from the month."""
    match term.parameters, wanted.parameters:
        case {"to": "year"}, {"to": "month"}:
            return True
        case {"first": int(kept)}, {"first": int(before)}:
            return kept <= before
        case {"step": int(step)}, {"step": int(before)} if before:
            return step % before == 0
        case _:
            return False


def _implies(term: Obligation, wanted: Obligation) -> bool:
    parameters = dict(term.parameters)
    for name in _THRESHOLDS:
        least, needed = parameters.get(name), wanted.parameters.get(name)
        if isinstance(least, int) and isinstance(needed, int):
            parameters[name] = min(least, needed)
    if _is_coarser(term, wanted):
        parameters |= {
            name: wanted.parameters[name] for name in ("to", "first", "step") if name in wanted.parameters
        }
    if "distinct" not in wanted.parameters:
        # So many persons have at least so many rows.
        parameters.pop("distinct", None)
    return (term.code, parameters) == (wanted.code, wanted.parameters)


class PolicyComparison:
    """Compares two versions of a policy, asset by asset. A changed rule with conditions is lost and gained."""

    def __init__(self, before: Policy, after: Policy) -> None:
        self.before, self.after = before, after
        entries = (*before.entries(), *after.entries())
        self.classes = {column.column_class for entry in entries for column in entry.classed()}
        self.classes.update(*(names_in_rules(policy.rules, "column class") for policy in (before, after)))

    def lost(self, asset: str) -> list[str]:
        return self._only_in(self.before, self.after, asset)

    def gained(self, asset: str) -> list[str]:
        return self._only_in(self.after, self.before, asset)

    def added(self, asset: str) -> list[str]:
        """As `gained`, and the changes between a mask and a drop."""
        before, after = (
            AssetProtections.of(policy.rules, entry, asset, ()).obligations
            if (entry := policy.entry_for(asset))
            else []
            for policy in (self.before, self.after)
        )
        new = (_describe_obligation(term) for term in after if term not in before)
        masks = (term for term in before if term.code == FIXED and term not in after)
        masked = [name for term in masks for name in columns_of(term.parameters)]
        entry, dropped = self.after.entry_for(asset), list[str]()
        if entry and masked:
            effects = AssetProtections.of(self.after.rules, entry, asset, self.classes)
            dropped = [f"drop {name}" for name in masked if effects.drops(column_spelled(name))]
        return list(dict.fromkeys([*self.gained(asset), *new, *dropped]))

    def wider_permits(self) -> list[str]:
        """The ids of the `permit` rules that may allow more than the earlier ones."""
        before, after = (
            [written for written in examine(policy.rules).written if written.rule.effect == "permit"]
            for policy in (self.before, self.after)
        )
        return [
            new.rule.id
            for new in after
            if not all(any(_covers(old, new, action) for old in before) for action in new.rule.actions)
        ]

    def lost_by_name(self, asset: str, name: str) -> list[str]:
        """The protections that an asset loses under another name."""
        return [phrase for phrase in self._only_in(self.before, self.after, asset, name) if phrase != GOVERN]

    def classes_gained(self, assets: Iterable[str]) -> set[str]:
        """The classes that further columns of some assets get."""
        entries = ((self.before.entry_for(asset), self.after.entry_for(asset)) for asset in assets)
        return {
            name
            for before, after in entries
            if after is not None and after != before
            for column in (*after.classed(), *(before.classed() if before else ()))
            for name in classes_in(after, column.name).difference(
                classes_in(before, column.name) if before else ()
            )
        }

    def withheld_by(self, inherited: set[str], asset: str) -> list[str]:
        """The protections that an asset gains if further columns inherit some classes. Listed columns inherit none."""
        entry = self.after.entry_for(asset) if inherited else None
        if entry is None or entry.columns:
            return []
        if entry.export is not None and entry.export.columns and PERSONAL in inherited:
            return [f"treat more input columns as {PERSONAL}"]
        effects = AssetProtections.of(self.after.rules, entry, asset, inherited)
        withheld = {*effects.dropped, *(term.parameters.get("class") for term in effects.obligations)}
        return [
            f"withhold more input columns that have class {name}" for name in sorted(inherited & withheld)
        ]

    def _only_in(self, policy: Policy, other: Policy, asset: str, renamed: str = "") -> list[str]:
        renamed = renamed or asset
        entry, counterpart = policy.entry_for(asset), other.entry_for(renamed)
        if entry is None:
            return []
        phrases = [GOVERN] if counterpart is None else []
        if (entry, policy.rules) != (counterpart, other.rules):
            bare = AssetProtections(AssetRule(entry.pattern, entry.data_class))
            weaker = (
                AssetProtections.of(other.rules, counterpart, renamed, self.classes) if counterpart else bare
            )
            phrases += AssetProtections.of(policy.rules, entry, asset, self.classes).lost_in(weaker)
        if _is_sealed(policy, entry) and not _is_sealed(other, counterpart):
            phrases.append("seal (encrypt) it")
        if policy.releases and not (other.releases and _gives_no_more(other, counterpart, policy, entry)):
            phrases.append("restrict which partners can receive copies of it")
        return list(dict.fromkeys(phrases))


def _covers(old: ParsedRule, new: ParsedRule, action: str) -> bool:
    """Whether a `permit` surely allows all requests of an action that another one allows."""
    if action not in old.rule.actions:
        return False
    if old.rule.unconditional:
        return True
    if any(old.policy[part] != new.policy[part] for part in ("principal", "resource")):
        return False
    return all(clause in new.policy["conditions"] for clause in old.policy["conditions"])


def _is_sealed(policy: Policy, entry: AssetRule | None) -> bool:
    return entry is not None and any(class_within(entry.data_class, name) for name in policy.sealed)


def _gives_no_more(new: Policy, new_entry: AssetRule | None, old: Policy, old_entry: AssetRule) -> bool:
    """Whether each release of an asset was there before, or needs all that its member's releases needed before."""
    before = _releases(old, old_entry)
    for member, approvals, each_version in _releases(new, new_entry) - before:
        earlier = [release for release in before if release[0] in (member, EVERYBODY)]
        if not earlier:
            return False
        if any(
            not set(needed) <= set(approvals) or by_version > each_version
            for _, needed, by_version in earlier
        ):
            return False
        if member == EVERYBODY and len(earlier) < len(before):
            # It may come before a stricter release for one member.
            return False
    return True


def _releases(policy: Policy, entry: AssetRule | None) -> set[tuple[str, tuple[str, ...], bool]]:
    return {
        (member, release.approvals, release.each_version)
        for release in policy.releases
        if entry and class_within(entry.data_class, release.data_class)
        for member in release.recipients
    }
