"""Crossings: data that an output is made from, and that only another coalition of its writer has records of.

Voters cannot check a crossing. It is the writer's own word, so it can only add to what they demand: owners, classes and
restrictions. Rules see it with tier 0 and weight 0, unless the writer is the only member.

Spec: docs/spec/crossing.md section 2.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import msgspec

from comity.attestation.authority.findings import Finding, refuse, short
from comity.attestation.judgement.case import Case, Governance
from comity.attestation.judgement.lineage import was_member
from comity.protocol.editions import Edition
from comity.protocol.execution import Crossing, ItemClass
from comity.protocol.governance_state import GovernanceState


@dataclass(frozen=True, slots=True)
class Crossed:
    """A crossing as a source of an output. `asset` is its name, or else says that it has none."""

    asset: str
    state: GovernanceState
    marked: bool
    is_named: bool = False


def crossed(case: Case, group: ItemClass) -> list[Crossed]:
    """The crossings of a class as rules see them: with the writer as an owner, and the data class of their name."""
    governance, found = case.governance, list[Crossed]()
    for crossing in group.crossings:
        rules = [bundle.rule_for(crossing.asset) for bundle in governance.bundles] if crossing.asset else []
        named = {rule.data_class for rule in rules if rule is not None}
        state = msgspec.structs.replace(
            crossing.state,
            owners=tuple(sorted({*crossing.state.owners, *([case.intent.member] if crossing.asset else [])})),
            data_classes=tuple(sorted({*crossing.state.data_classes, *named})),
        )
        if len(governance.epoch.members) > 1:
            state = msgspec.structs.replace(state, tier=0, weight=0)
        found.append(Crossed(_name(crossing), state, crossing.marked, crossing.asset is not None))
    return found


def as_stated(case: Case, group: ItemClass) -> list[Crossed]:
    """The crossings of a class with the tier that their writer states, and the owners that can allow a lower one."""
    return [
        Crossed(
            _name(crossing),
            msgspec.structs.replace(
                crossing.state, owners=heard_here(case.governance, crossing.state.owners)
            ),
            crossing.marked,
        )
        for crossing in group.crossings
    ]


def crossing_findings(case: Case, group: ItemClass) -> Iterator[Finding]:
    """Refuse a crossing under the name of an asset that another member writes: only that member vouches for it."""
    for crossing in group.crossings:
        if (
            crossing.asset is not None
            and case.governance.epoch.writer_of(crossing.asset) != case.intent.member
        ):
            yield refuse("not_the_writer", asset=crossing.asset, member=case.intent.member)


def heard_here(governance: Governance, owners: tuple[str, ...]) -> tuple[str, ...]:
    """The owners that a coalition hears. Those that were never its members are heard in another one."""
    if governance.edition < Edition.THIRD:
        return owners
    return tuple(owner for owner in owners if was_member(governance.epochs.values(), owner))


def _name(crossing: Crossing) -> str:
    return crossing.asset or f"crossing {short(crossing.origin)}"
