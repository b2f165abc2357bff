"""Joins the answers of the coalitions that decide on one step. Nothing is written here; `decisions` acts on the result.

Spec: docs/spec/crossing.md section 3.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final, TypeAlias, TypeVar

import msgspec

from comity.attestation.state_machines.tracked_intent import TrackedIntent
from comity.node.client.step_schemas import (
    CodedReason,
    PartitionReference,
    PermittedOutput,
    StepOutcome,
    StepResponse,
)
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import get_crossing_slots
from comity.node.derived_state.exports import merge_export_terms
from comity.node.derived_state.step_responses import PERMITTED, UNSETTLED, WITHDRAWN
from comity.node.messages.coded_reasons import convert_cause_to_reason
from comity.protocol.bodies.execution import Claim, PartitionGroup
from comity.protocol.bodies.outcome import (
    Cause,
    Extent,
    Obligation,
    Outcome,
    build_full_extent,
    combine_outcomes,
    convert_indices_to_ranges,
    convert_ranges_to_indices,
    merge_reasons,
)
from comity.protocol.decision_inputs.column_classes import KEY_BYTES
from comity.protocol.decision_inputs.value_obligations import LISTS
from comity.protocol.serialization.name_escaping import unescape_column_name

T = TypeVar("T")
OutputKey: TypeAlias = tuple[str, str]
"""An asset and a partition."""
PATIENCE_S: Final = 15
"""How long permitted outputs wait for others whose coalition has no quorum in reach. A node restarts in less."""
_VOTES: Final = ("refuse", "defer", "restrict", "execute")


@dataclass(frozen=True)
class CoalitionDecision:
    """The intent of a step in one coalition, with the answer of that coalition alone."""

    core: CoalitionCore
    tracked: TrackedIntent
    answer: StepResponse

    @cached_property
    def requested_outputs(self) -> frozenset[OutputKey]:
        """The outputs that the coalition decides on."""
        classes = self.tracked.intent.body.classes
        return frozenset((group.asset, item.partition) for group in classes for item in group.items)

    @property
    def undecided_outputs(self) -> frozenset[OutputKey]:
        """The outputs that the coalition has neither permitted nor refused yet."""
        return (
            self.requested_outputs
            if self.answer.outcome in UNSETTLED
            else collect_output_keys(self.answer.left_waiting)
        )

    @property
    def is_decision_imminent(self) -> bool:
        """Whether its votes may come soon."""
        is_recent = self.core.clock.now() < self.tracked.intent.header.at + PATIENCE_S
        return self.tracked.standing == "asking" or (self.tracked.standing == "held" and is_recent)


def collect_output_keys(outputs: Iterable[PermittedOutput | PartitionReference]) -> frozenset[OutputKey]:
    return frozenset((output.asset, output.partition) for output in outputs)


def combine_coalition_decisions(decided: Sequence[CoalitionDecision], *, by_asset: bool) -> StepResponse:
    """The meet of the answers. It names the first intent, or the one that waits or was refused, and no permit."""
    answers = [part.answer for part in decided]
    permitted, waiting = _find_permitted_and_pending_outputs(decided)
    outcome = _compute_joint_outcome(decided, permitted, waiting)
    goes_on, waits = outcome in PERMITTED, outcome in UNSETTLED
    return replace(
        answers[0],
        intent=answers[0].intent if goes_on else _select_decisive_responses(answers, outcome)[0].intent,
        outcome=outcome,
        outputs=list(permitted.values()) if goes_on else [],
        permit="",
        expires=0,
        causes=_collect_decisive_causes(answers, outcome),
        needs=deduplicate_by_json(need for answer in answers for need in answer.needs) if waits else [],
        votes=_combine_member_votes(answers),
        left_waiting=[PartitionReference(*place) for place in sorted(waiting)] if goes_on else [],
        left_out=[out for answer in answers for out in answer.left_out] if by_asset or not waits else [],
        attest=not goes_on and any(answer.attest for answer in answers),
        records_unbound=all(answer.records_unbound for answer in answers),
        holds_sources=any(answer.holds_sources for answer in answers),
    )


def _find_permitted_and_pending_outputs(
    decided: Sequence[CoalitionDecision],
) -> tuple[dict[OutputKey, PermittedOutput], set[OutputKey]]:
    """The outputs that all of their deciders permit, and those that one leaves open and none has refused."""
    permitted = intersect_permitted_outputs(
        [part.requested_outputs for part in decided], [part.answer.outputs for part in decided]
    )
    waiting = {place for part in decided for place in part.undecided_outputs}
    for decision in decided:
        refused = (
            decision.requested_outputs
            - decision.undecided_outputs
            - collect_output_keys(decision.answer.outputs)
        )
        waiting -= refused
    # An output needs the outputs that it is made from. Its coalition cannot know that another one has left one out.
    parents = _map_output_dependencies(decided)
    while True:
        assets = {asset for asset, _ in permitted}
        orphans = [(asset, partition) for asset, partition in permitted if not parents[asset] <= assets]
        if not orphans:
            return permitted, waiting
        awaited = {asset for asset, _ in waiting}
        for asset, partition in orphans:
            del permitted[asset, partition]
            if parents[asset] & awaited:
                waiting.add((asset, partition))


def _map_output_dependencies(decided: Sequence[CoalitionDecision]) -> dict[str, set[str]]:
    """The outputs of a step that each of its outputs is made from, also across a border."""
    groups = [group for part in decided for group in part.tracked.intent.body.classes]
    outputs = {(group.asset, item.partition, item.generation) for group in groups for item in group.items}
    parents: dict[str, set[str]] = {group.asset: set() for group in groups}
    for decision in decided:
        intent = decision.tracked.intent
        crossed = get_crossing_slots(decision.core, intent.id)
        for group in intent.body.classes:
            slots = (slot for crossing in group.crossings for slot in crossed.get(crossing.origin, ()))
            parents[group.asset].update(intent.body.classes[i].asset for i in group.parents)
            parents[group.asset].update(slot[1] for slot in slots if slot[1:] in outputs)
    return parents


def _compute_joint_outcome(
    decided: Sequence[CoalitionDecision],
    permitted: Mapping[OutputKey, PermittedOutput],
    waiting: set[OutputKey],
) -> StepOutcome:
    """Wait for open outputs only if none is permitted, the step is indivisible, or votes may come soon."""
    unsettled = {part.answer.outcome for part in decided} & UNSETTLED
    is_indivisible = decided[0].tracked.together
    is_worth_waiting = not permitted or is_indivisible or any(part.is_decision_imminent for part in decided)
    if waiting and unsettled and is_worth_waiting:
        return "held" if "held" in unsettled else "defer"
    if not permitted:
        return "refuse"
    is_whole = all(part.requested_outputs <= permitted.keys() for part in decided)
    is_unrestricted = all(output.mode == "execute" for output in permitted.values())
    return "execute" if is_whole and is_unrestricted else "restrict"


def _select_decisive_responses(
    answers: Sequence[StepResponse], outcome: StepOutcome
) -> Sequence[StepResponse]:
    """The answers that have led to an outcome. Those that the node has only withdrawn come last."""
    leading = [answer for answer in answers if (answer.outcome in UNSETTLED) == (outcome in UNSETTLED)]
    if outcome == "refuse":
        leading = [answer for answer in answers if answer.outcome == "refuse"] or leading
    return sorted(leading, key=lambda answer: WITHDRAWN in answer.causes) or answers


def _collect_decisive_causes(answers: Sequence[StepResponse], outcome: StepOutcome) -> list[CodedReason]:
    """The causes of the coalitions whose answers have led to an outcome."""
    causes = deduplicate_by_json(
        cause for answer in _select_decisive_responses(answers, outcome) for cause in answer.causes
    )
    # The node itself withdraws the other intents of a step that is refused, or that goes on without them.
    judged = [cause for cause in causes if cause != WITHDRAWN]
    if outcome != "refuse":
        return judged
    if any(answer.outcome == "refuse" for answer in answers):
        return judged or causes
    # No coalition refuses, but their permits have nothing in common.
    return [*(judged or causes), convert_cause_to_reason(Cause(code="extent_empty"))]


def _combine_member_votes(answers: Sequence[StepResponse]) -> dict[str, str]:
    """For each member its lowest vote in any coalition. A missing vote is the lowest."""

    def rank_vote(vote: str) -> int:
        return _VOTES.index(vote) if vote in _VOTES else -1

    members = sorted({member for part in answers for member in part.votes})
    return {m: min((part.votes[m] for part in answers if m in part.votes), key=rank_vote) for m in members}


def deduplicate_by_json(terms: Iterable[T]) -> list[T]:
    """Forms in their order, each once. They are compared as JSON, because they cannot be hashed."""
    return list({msgspec.json.encode(term): term for term in terms}.values())


def intersect_permitted_outputs(
    asked: Sequence[frozenset[OutputKey]], outputs: Sequence[Iterable[PermittedOutput]]
) -> dict[OutputKey, PermittedOutput]:
    """The outputs that all coalitions permit, from the places that each decides on and the outputs that it permits."""
    permitted = [{(output.asset, output.partition): output for output in listed} for listed in outputs]
    met: dict[OutputKey, PermittedOutput] = {}
    known: dict[tuple[int, ...], PermittedOutput | None] = {}
    for place in dict.fromkeys(place for by_place in permitted for place in by_place):
        parts = [by_place[place] for by_place in permitted if place in by_place]
        if len(parts) == sum(place in places for places in asked):
            # The items of one claim share their list of columns, and there may be thousands of each.
            claims = tuple(id(part.columns) for part in parts)
            if claims not in known:
                known[claims] = _intersect_output_permissions(parts)
            if (output := known[claims]) is not None:
                met[place] = replace(output, partition=place[1])
    return met


def _intersect_output_permissions(parts: Sequence[PermittedOutput]) -> PermittedOutput | None:
    """The meet of what several coalitions permit of one output; None if no column is left."""
    # A list takes a name in any letter case, and a definition only as it is spelled there.
    declaring = sorted((part for part in parts if part.columns), key=lambda part: part.has_allowlist)
    declared = declaring[0].columns if declaring else []
    export = merge_export_terms([part.export for part in parts if part.export is not None])
    if export is not None and not all(part.all_columns for part in parts if not part.has_allowlist):
        export = replace(export, is_whole=False)
    is_without_list = export is not None and export.kind in ("unplaced", "unlisted")
    columns = declared
    for part in parts:
        columns = part.filter_allowed_columns(columns)
    if declared and not columns and not is_without_list:
        return None
    is_all = all(part.all_columns and len(part.columns) in (0, len(columns)) for part in parts)
    withheld, digits = "".join(part.withheld_keys for part in parts), 2 * KEY_BYTES
    keys = {withheld[at : at + digits] for at in range(0, len(withheld), digits)}
    exempt = (name for part in parts for name in part.exempt)
    return replace(
        parts[0],
        mode="execute" if is_all and all(part.mode == "execute" for part in parts) else "restrict",
        columns=columns,
        all_columns=is_all,
        obligations=deduplicate_by_json(term for part in parts for term in part.obligations),
        withheld_keys="" if columns else "".join(sorted(keys)),
        exempt=[name for name in exempt if all(part.filter_allowed_columns([name]) for part in parts)],
        classed=deduplicate_by_json(keys for part in parts for keys in part.classed),
        ended={name: classes for part in parts for name, classes in part.ended.items()},
        copied=[name for output in parts for name in output.copied],
        export=export,
        unbound=all(part.unbound for part in parts),
    )


def iter_narrowed_claims(
    decided: Sequence[CoalitionDecision], outputs: Sequence[PermittedOutput]
) -> Iterator[tuple[CoalitionDecision, tuple[Claim, ...]]]:
    """The permits that allow more than the meet, each with the claims that it has to have instead."""
    permitted = {(output.asset, output.partition): output for output in outputs}
    claimed = [
        (part, part.tracked.intent.body.classes, permit.body.claims)
        for part in decided
        if (permit := part.tracked.current_permit) is not None
    ]
    obligations: dict[str, tuple[Obligation, ...]] = {}
    for _, classes, claims in claimed:
        for claim in claims:
            asset = classes[claim.index].asset
            # A class means something only beside its own state. Every record has to name a list, for withdrawals.
            shared = tuple(
                term for term in claim.obligations if "class" not in term.parameters or term.code in LISTS
            )
            obligations[asset] = merge_reasons(obligations.get(asset, ()), shared)
    for decision, classes, claims in claimed:
        narrower = tuple(
            _narrow_claim(claim, classes[claim.index], permitted, obligations) for claim in claims
        )
        if narrower != claims:
            yield decision, narrower


def _narrow_claim(
    claim: Claim,
    group: PartitionGroup,
    permitted: Mapping[OutputKey, PermittedOutput],
    obligations: Mapping[str, tuple[Obligation, ...]],
) -> Claim:
    """A claim with only the items and columns of the meet, and the obligations of all coalitions.

    A claim without an item in the meet stays as it is. `decisions.require_permitted` lets nothing of it begin.
    """
    places = {
        i: (group.asset, group.items[i].partition) for i in convert_ranges_to_indices(claim.extent.items)
    }
    items = {i for i, place in places.items() if place in permitted}
    if not items:
        return claim
    output, names = permitted[places[min(items)]], list(map(unescape_column_name, group.columns))
    # An export without a list stores no table, so no claim on its columns is used.
    kept = set(names if output.has_allowlist and not output.columns else output.filter_allowed_columns(names))
    columns = {i for i, name in enumerate(names) if name in kept}
    allowed = Outcome(
        claim.mode,
        Extent(convert_indices_to_ranges(items), convert_indices_to_ranges(columns)),
        obligations[group.asset],
    )
    met = combine_outcomes(
        claim.to_outcome(), allowed, build_full_extent(len(group.items), len(group.columns))
    )
    return msgspec.structs.replace(claim, mode=met.mode, extent=met.extent, obligations=met.obligations)
