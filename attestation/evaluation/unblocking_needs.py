"""Judges an ask, and finds the smallest sets of needs, such as approvals, that would let a deferred step go on.

A lift is a minimal set of needs. If all of them are met, every deferred class of the intent is permitted. Each lift is
confirmed by judging the case again as if its needs were met. The texts of the rules are not interpreted.

Spec: docs/spec/judgement.md section 5.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import reduce
from itertools import combinations
from typing import Final

from comity.attestation.evaluation.evaluation_context import (
    AssumedNeeds,
    Evaluation,
    EvaluationContext,
    EvaluationFault,
)
from comity.attestation.evaluation.evaluator import evaluate_vote_request
from comity.protocol.bodies.outcome import Need, OutcomeKind, merge_reasons
from comity.protocol.limits import LIFT_SEARCH_MAX, LIFT_SET_MAX
from comity.protocol.serialization.encoding import encode

_TIERS: Final = range(1, 4)


@dataclass(frozen=True, slots=True)
class DeferralExplanation:
    """The judgement of an ask, and the sets of needs that would lift a deferral.

    Attributes:
        lifts: minimal sets of needs, the smallest first. Empty if no class is deferred, or if no need that can be
            supposed would help.
        complete: whether all sets of up to `LIFT_SET_MAX` needs were looked at within `LIFT_SEARCH_MAX`
            judgements.
    """

    judgement: Evaluation | EvaluationFault
    lifts: tuple[tuple[Need, ...], ...] = ()
    complete: bool = True


def explain_deferral(case: EvaluationContext) -> DeferralExplanation:
    """Judge a case, and find the smallest sets of needs that would lift its deferral.

    The suppositions that the case already contains apply to every judgement.
    """
    judgement = evaluate_vote_request(case)
    if isinstance(judgement, EvaluationFault) or not _list_deferred_groups(judgement):
        return DeferralExplanation(judgement)
    search = _UnblockingSearch(case, _list_deferred_groups(judgement))
    search.collect_needs(judgement)
    search.run()
    return DeferralExplanation(judgement, tuple(search.lifts), complete=not search.exhausted)


def _list_deferred_groups(judgement: Evaluation) -> tuple[int, ...]:
    return tuple(i for i, judged in enumerate(judgement.classes) if judged.outcome.mode is OutcomeKind.DEFER)


class _UnblockingSearch:
    """Tries small sets of needs first, and then in the order of their bytes, so every peer finds the same lifts."""

    def __init__(self, case: EvaluationContext, deferred: tuple[int, ...]) -> None:
        self.lifts: list[tuple[Need, ...]] = []
        self.exhausted = False
        self._case = case
        self._deferred = deferred
        self._known: tuple[Need, ...] = ()
        self._tried: set[frozenset[bytes]] = set()

    def collect_needs(self, judgement: Evaluation) -> None:
        """Add the needs of a judgement to the known needs: meeting one need may lead to another."""
        named = merge_reasons(*(judged.outcome.needs for judged in judgement.classes))
        self._known = merge_reasons(
            self._known, tuple(need for need in named if assume_need_met(need) is not None)
        )

    def run(self) -> None:
        size = 1
        while size <= LIFT_SET_MAX:
            before = self._known
            for chosen in combinations(before, size):
                if not self._try_need_set(chosen):
                    return
            # New needs have smaller sets, too, that were not looked at.
            size = 1 if self._known != before else size + 1

    def _try_need_set(self, chosen: tuple[Need, ...]) -> bool:
        """Look at one set, once. Returns whether the search may go on."""
        key = frozenset(encode(need) for need in chosen)
        if key in self._tried or any({encode(n) for n in lift} <= key for lift in self.lifts):
            return True
        if len(self._tried) == LIFT_SEARCH_MAX - 1:
            # The first judgement is one of them.
            self.exhausted = True
            return False
        self._tried.add(key)
        judgement = evaluate_vote_request(
            replace(self._case, granted=merge_assumed(self._case.granted, assume_needs_met(chosen)))
        )
        if isinstance(judgement, EvaluationFault):
            return True
        if all(judgement.classes[i].outcome.mode.rank >= OutcomeKind.RESTRICT.rank for i in self._deferred):
            self._add_unblocking_set(chosen, key)
        else:
            self.collect_needs(judgement)
        return True

    def _add_unblocking_set(self, chosen: tuple[Need, ...], key: frozenset[bytes]) -> None:
        """Keep a lift, and drop those that it makes superfluous."""
        self.lifts = [lift for lift in self.lifts if not key <= {encode(need) for need in lift}]
        self.lifts.append(chosen)
        self.lifts.sort(key=lambda lift: (len(lift), [encode(need) for need in lift]))


def assume_need_met(need: Need) -> AssumedNeeds | None:
    """The supposition that meets a need; None if the need cannot be supposed (a record, an owner's vote)."""
    parameters = need.parameters
    match need.code:
        case "approval" if isinstance(parameters.get("class"), str):
            return AssumedNeeds(approvals=frozenset({str(parameters["class"])}))
        case "code_review":
            whose = str(parameters.get("class", "")), str(parameters.get("member", ""))
            return AssumedNeeds(reviews=frozenset({whose}))
        case "tier" if parameters.get("at_least") in _TIERS:
            return AssumedNeeds(tier=int(parameters["at_least"]))
        case "fresh":
            return AssumedNeeds(fresh=True)
        case "corroboration":
            return AssumedNeeds(weight=True)
        case "launch_ticket":
            return AssumedNeeds(ticket=True)
        case "transition" if parameters.get("type") == "trust" and "member" in parameters:
            return AssumedNeeds(trust=frozenset({str(parameters["member"])}))
        case _:
            return None


def assume_needs_met(needs: Iterable[Need]) -> AssumedNeeds:
    """The suppositions that meet all of these needs."""
    return reduce(merge_assumed, filter(None, map(assume_need_met, needs)), AssumedNeeds())


def merge_assumed(one: AssumedNeeds, other: AssumedNeeds) -> AssumedNeeds:
    """Merge two sets of suppositions. If the tiers differ, the higher one holds."""
    return AssumedNeeds(
        approvals=one.approvals | other.approvals,
        tier=max(one.tier, other.tier),
        fresh=one.fresh or other.fresh,
        weight=one.weight or other.weight,
        ticket=one.ticket or other.ticket,
        trust=one.trust | other.trust,
        reviews=one.reviews | other.reviews,
        inputs=one.inputs + other.inputs,
    )
