"""Finds misspelled data classes and column classes in a policy file.

Classes aren't declared, so a misspelled class is simply another class, to which the intended rules and settings don't
apply. A class is reported if its name is nearly that of a class that does have an effect.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import TypeAlias

import msgspec

from comity.attestation.policy.lint import collect_names_in_rules
from comity.node.client.class_names import find_similar_class
from comity.node.coalition.governance_files import PolicySource
from comity.node.coalition.policy_file_keys import AssetEntry
from comity.node.coalition.table_terms import DEFAULT_POOLING_ENTRIES
from comity.node.coalition.typo_warnings import is_name_mistyped
from comity.node.derived_state.export_entries import EXCEPTION, RETIRED, UNREVIEWED
from comity.protocol.bodies.governance import Policy
from comity.protocol.decision_inputs.column_classes import PERSONAL, PLAIN
from comity.protocol.serialization.toml_document import KeyPath

ClassUse: TypeAlias = tuple[KeyPath, str]
"""A class name, with the key of the policy file under which it appears."""


@dataclass(frozen=True, slots=True)
class ClassTypo:
    key: KeyPath
    name: str
    intended: str

    @property
    def problem(self) -> str:
        return f"class {self.name} looks misspelled"

    @property
    def hint(self) -> str:
        return f"did you mean {self.intended}?"


@dataclass(frozen=True, slots=True)
class ClassUses:
    """How a policy file uses either its data classes or its column classes.

    Attributes:
        ruled: the classes that are built in, or that a Cedar rule refers to.
        assigned: where the file assigns a class to assets or columns.
        selected: where a setting, such as `closed` or `mask`, applies to a class.
    """

    ruled: set[str]
    assigned: list[ClassUse]
    selected: list[ClassUse]


def collect_data_class_uses(source: PolicySource, others: Sequence[Policy]) -> ClassUses:
    policy = source.policy
    values = source.lines.document.values
    texts = (source.lines.source_rules, *(other.rules for other in others))
    ruled = {"internal", "outgoing"}.union(*(collect_names_in_rules(text, "data class") for text in texts))
    if any(other.tables for other in (policy, *others)):
        ruled.update(entry.data_class for entry in DEFAULT_POOLING_ENTRIES)
    assigned: list[ClassUse] = [
        (("assets", position, "data_class"), entry.data_class) for position, entry in enumerate(policy.assets)
    ]
    selected: list[ClassUse] = [
        (("column_classes", name), name)
        for name, table in values.get("column_classes", {}).items()
        if isinstance(table, dict)
    ]
    selected += ((("closed",), name) for name in policy.closed)
    selected += ((("sealed",), name) for name in policy.sealed)
    selected += (
        (("releases", position, "data_class"), release.data_class)
        for position, release in enumerate(policy.releases)
    )
    return ClassUses(ruled, assigned, selected)


def collect_column_class_uses(source: PolicySource, others: Sequence[Policy]) -> ClassUses:
    values = source.lines.document.values
    assigned = list[ClassUse]()
    texts = (source.lines.source_rules, *(other.rules for other in others))
    ruled = {PLAIN, PERSONAL}.union(*(collect_names_in_rules(text, "column class") for text in texts))
    ruled.update(name for text in texts for name in re.findall(r"\bclass *= *(\w+)", text))
    for data_class, table in values.get("column_classes", {}).items():
        if isinstance(table, list):
            assigned.append((("column_classes", data_class), data_class))
        else:
            assigned += ((("column_classes", data_class, name), name) for name in table)
    for position, entry in enumerate(values.get("assets", ())):
        assigned += (
            (("assets", position, "column_classes"), name) for name in entry.get("column_classes", ())
        )
        listed = msgspec.convert(entry, AssetEntry).list_classified_columns()
        assigned += (
            (("assets", position, "columns"), name) for name in sorted({c.column_class for c in listed})
        )
    selected = [(setting.key, name) for setting in source.lines for name in setting.classes]
    return ClassUses(ruled, assigned, selected)


def find_misspelled_classes(source: PolicySource, others: Sequence[Policy]) -> list[ClassTypo]:
    """Return the likely misspelled classes in a policy file. `others` are the other policies of the same epoch."""
    data = collect_data_class_uses(source, others)
    columns = collect_column_class_uses(source, others)
    data.ruled.update((EXCEPTION, RETIRED, UNREVIEWED))
    recognized: list[ClassUse] = [
        (("recognises", position, "classes"), name)
        for position, entry in enumerate(source.policy.recognises)
        for name in entry.classes.values()
    ]
    entries = [entry for other in others for entry in other.list_entries()]
    return [
        *_iter_typos(data, [entry.data_class for entry in entries]),
        *_iter_typos(columns, [column.column_class for e in entries for column in e.list_column_classes()]),
        *_iter_typos(
            ClassUses(data.ruled | columns.ruled, [], recognized),
            [name for _, name in (*data.assigned, *columns.assigned)],
        ),
    ]


def _list_ancestors(name: str) -> list[str]:
    """Return the parent classes of a class, outermost first, followed by the class itself."""
    return list(accumulate(name.split("/"), lambda parent, part: f"{parent}/{part}"))


def _iter_typos(uses: ClassUses, assigned_elsewhere: Collection[str]) -> Iterator[ClassTypo]:
    """Yield the misspelled classes among `uses`.

    A class has an effect if a rule refers to it, or if it is both assigned and selected. If an assigned class and a
    selected class are nearly the same and neither has an effect, the rarer one is reported, or both if they are tied.
    """
    ruled = {parent for name in uses.ruled for parent in _list_ancestors(name)}
    assigned, selected = (
        Counter(parent for name in names for parent in _list_ancestors(name))
        for names in (
            [*(name for _, name in uses.assigned), *assigned_elsewhere],
            [name for _, name in uses.selected],
        )
    )
    effective = ruled | (assigned.keys() & selected.keys())

    def find_intended(name: str, own: Counter[str], opposite: Counter[str]) -> str:
        parent, _, last = name.rpartition("/")
        candidates = ruled
        if name not in effective:
            candidates = effective | {other for other, count in opposite.items() if count >= own[name]}
        siblings = {other.rpartition("/")[2] for other in candidates if other.rpartition("/")[0] == parent}
        intended = next((other for other in sorted(siblings) if is_name_mistyped(last, other)), "")
        if not intended and name not in effective and not parent:
            intended = find_similar_class(name, siblings & ruled)
        return intended and name.removesuffix(last) + intended

    for group, own, opposite in ((uses.selected, selected, assigned), (uses.assigned, assigned, selected)):
        for key, name in group:
            for parent in (parent for parent in _list_ancestors(name) if parent not in ruled):
                if intended := find_intended(parent, own, opposite):
                    yield ClassTypo(key, name, intended + name.removeprefix(parent))
                    break
