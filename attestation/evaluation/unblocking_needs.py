"""Evaluates a vote request and, if it is deferred, finds the smallest sets of requirements that would unblock it.

A requirement, such as an approval, is called a *need*. A set of needs unblocks a request if meeting all of them permits
every deferred output. Each set is confirmed by evaluating the request again as if its needs were met. The source text
of the rules isn't analyzed.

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
from comity.protocol.limits import UNBLOCK_SEARCH_MAX, UNBLOCK_SET_MAX
from comity.protocol.serialization.encoding import encode

_TIERS: Final = range(1, 4)


@dataclass(frozen=True, slots=True)
class DeferralExplanation:
    """The evaluation of a vote request, with the requirements (such as approvals) that would unblock a deferral.

    Attributes:
        unblocking_sets: minimal sets of requirements, smallest first. Meeting any one set unblocks the step. Empty if
            nothing is deferred, or if none of the requirements that can be simulated would help.
        complete: whether all sets of up to `UNBLOCK_SET_MAX` requirements were tried within the limit of
            `UNBLOCK_SEARCH_MAX` evaluations.
    """

    evaluation: Evaluation | EvaluationFault
    unblocking_sets: tuple[tuple[Need, ...], ...] = ()
    complete: bool = True


def explain_deferral(context: EvaluationContext) -> DeferralExplanation:
    """Evaluate a vote request and, if it is deferred, find the smallest sets of requirements that would unblock it.

    A requirement is something like an approval or a code review. Any dry-run assumptions that are already in `context`
    apply to every evaluation.
    """
    evaluation = evaluate_vote_request(context)
    if isinstance(evaluation, EvaluationFault) or not _list_deferred_groups(evaluation):
        return DeferralExplanation(evaluation)
    search = _UnblockingSearch(context, _list_deferred_groups(evaluation))
    search.collect_needs(evaluation)
    search.run()
    return DeferralExplanation(evaluation, tuple(search.unblocking_sets), complete=not search.exhausted)


def _list_deferred_groups(evaluation: Evaluation) -> tuple[int, ...]:
    return tuple(
        i
        for i, group_evaluation in enumerate(evaluation.classes)
        if group_evaluation.outcome.mode is OutcomeKind.DEFER
    )


class _UnblockingSearch:
    """A search for the minimal sets of needs, such as approvals, that would unblock a deferred step.

    Sets are tried by increasing size and then in the order of their encoded bytes, so every peer finds the same
    results.
    """

    def __init__(self, context: EvaluationContext, deferred: tuple[int, ...]) -> None:
        self.unblocking_sets: list[tuple[Need, ...]] = []
        self.exhausted = False
        self._context = context
        self._deferred_groups = deferred
        self._known_needs: tuple[Need, ...] = ()
        self._tried: set[frozenset[bytes]] = set()

    def collect_needs(self, evaluation: Evaluation) -> None:
        """Add an evaluation's unmet requirements, such as approvals, to the candidates for the search.

        Meeting one requirement may reveal another, so later evaluations can add candidates too.
        """
        needs = merge_reasons(*(group_evaluation.outcome.needs for group_evaluation in evaluation.classes))
        self._known_needs = merge_reasons(
            self._known_needs, tuple(need for need in needs if assume_need_met(need) is not None)
        )

    def run(self) -> None:
        size = 1
        while size <= UNBLOCK_SET_MAX:
            before = self._known_needs
            for candidate in combinations(before, size):
                if not self._try_need_set(candidate):
                    return
            # Restart from size 1 if new needs were found, because the smaller sets that contain them haven't been
            # tried.
            size = 1 if self._known_needs != before else size + 1

    def _try_need_set(self, candidate: tuple[Need, ...]) -> bool:
        """Evaluate the vote request as if the requirements in `candidate`, such as approvals, were met.

        Return whether the search may continue. The candidate is skipped if it was already tried, or if a subset of it
        is known to unblock the step.
        """
        key = frozenset(encode(need) for need in candidate)
        if key in self._tried or any(
            {encode(n) for n in need_set} <= key for need_set in self.unblocking_sets
        ):
            return True
        if len(self._tried) == UNBLOCK_SEARCH_MAX - 1:
            # The initial evaluation also counts toward the limit.
            self.exhausted = True
            return False
        self._tried.add(key)
        evaluation = evaluate_vote_request(
            replace(
                self._context,
                assumed_needs=merge_assumed(self._context.assumed_needs, assume_needs_met(candidate)),
            )
        )
        if isinstance(evaluation, EvaluationFault):
            return True
        if all(
            evaluation.classes[i].outcome.mode.rank >= OutcomeKind.RESTRICT.rank
            for i in self._deferred_groups
        ):
            self._add_unblocking_set(candidate, key)
        else:
            self.collect_needs(evaluation)
        return True

    def _add_unblocking_set(self, candidate: tuple[Need, ...], key: frozenset[bytes]) -> None:
        """Record a set of requirements that would unblock the step, and drop any recorded supersets of that set."""
        self.unblocking_sets = [
            need_set for need_set in self.unblocking_sets if not key <= {encode(need) for need in need_set}
        ]
        self.unblocking_sets.append(candidate)
        self.unblocking_sets.sort(key=lambda need_set: (len(need_set), [encode(need) for need in need_set]))


def assume_need_met(need: Need) -> AssumedNeeds | None:
    """Return the assumption under which a dry run treats one requirement (`need`), such as an approval, as met.

    Return `None` if the requirement can't be simulated, as with a missing record or an owner's vote.
    """
    parameters = need.parameters
    match need.code:
        case "approval" if isinstance(parameters.get("class"), str):
            return AssumedNeeds(approvals=frozenset({str(parameters["class"])}))
        case "code_review":
            reviewer = str(parameters.get("class", "")), str(parameters.get("member", ""))
            return AssumedNeeds(reviews=frozenset({reviewer}))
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
    """Return the assumptions under which a dry run treats the given requirements, such as approvals, as met."""
    return reduce(merge_assumed, filter(None, map(assume_need_met, needs)), AssumedNeeds())


def merge_assumed(first: AssumedNeeds, second: AssumedNeeds) -> AssumedNeeds:
    """Merge two sets of requirements, such as approvals, that a dry run assumes are met.

    If the sets assume different trust tiers, the higher tier is used.
    """
    return AssumedNeeds(
        approvals=first.approvals | second.approvals,
        tier=max(first.tier, second.tier),
        fresh=first.fresh or second.fresh,
        weight=first.weight or second.weight,
        ticket=first.ticket or second.ticket,
        trust=first.trust | second.trust,
        reviews=first.reviews | second.reviews,
        inputs=first.inputs + second.inputs,
    )
