"""Combines the responses of all coalitions that decide on one step into a joint decision.

This module writes nothing. `node/intents/deciding/decisions.py` acts on the result.

Spec: docs/spec/crossing.md section 3.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final, TypeAlias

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
from comity.node.derived_state.step_responses import PENDING_OUTCOMES, PERMITTED_OUTCOMES, WITHDRAWN_CAUSE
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
from comity.protocol.decision_inputs.value_obligations import LIST_FILTERS
from comity.protocol.serialization.name_escaping import unescape_column_name

OutputKey: TypeAlias = tuple[str, str]
"""An output of a step, identified as `(asset, partition)`."""
QUORUM_GRACE_S: Final = 15
"""How long permitted outputs wait for other outputs whose coalition has no reachable quorum.

A node restarts in less time than this.
"""
_VOTE_ORDER: Final = ("refuse", "defer", "restrict", "execute")


@dataclass(frozen=True)
class CoalitionDecision:
    """A step's intent in one coalition, together with the response from that coalition alone."""

    core: CoalitionCore
    tracked: TrackedIntent
    response: StepResponse

    @cached_property
    def requested_outputs(self) -> frozenset[OutputKey]:
        """The `(asset, partition)` pairs of the outputs that this coalition decides on."""
        classes = self.tracked.intent.body.classes
        return frozenset((group.asset, item.partition) for group in classes for item in group.items)

    @property
    def undecided_outputs(self) -> frozenset[OutputKey]:
        """The `(asset, partition)` pairs of the outputs that this coalition has neither permitted nor refused yet."""
        return (
            self.requested_outputs
            if self.response.outcome in PENDING_OUTCOMES
            else collect_output_keys(self.response.left_waiting)
        )

    @property
    def is_decision_imminent(self) -> bool:
        """Whether this coalition's votes may arrive soon.

        This is true while voting is under way, and for a short time after submission if a quorum is still missing.
        """
        is_recent = self.core.clock.now() < self.tracked.intent.header.at + QUORUM_GRACE_S
        return self.tracked.status == "asking" or (self.tracked.status == "held" and is_recent)


def collect_output_keys(outputs: Iterable[PermittedOutput | PartitionReference]) -> frozenset[OutputKey]:
    return frozenset((output.asset, output.partition) for output in outputs)


def combine_coalition_decisions(decisions: Sequence[CoalitionDecision], *, by_asset: bool) -> StepResponse:
    """Combine the coalitions' responses to a step into one response that allows only what all of them allow.

    The combined response has one intent ID and no permit ID. If the step is permitted, the ID is that of the first
    coalition's intent. Otherwise, it is the ID of an intent that is pending or was refused.
    """
    responses = [part.response for part in decisions]
    permitted, waiting = _find_permitted_and_pending_outputs(decisions)
    outcome = _compute_joint_outcome(decisions, permitted, waiting)
    is_permitted = outcome in PERMITTED_OUTCOMES
    is_pending = outcome in PENDING_OUTCOMES
    return replace(
        responses[0],
        intent=responses[0].intent
        if is_permitted
        else _select_decisive_responses(responses, outcome)[0].intent,
        outcome=outcome,
        outputs=list(permitted.values()) if is_permitted else [],
        permit="",
        expires=0,
        causes=_collect_decisive_causes(responses, outcome),
        needs=deduplicate_by_json(need for response in responses for need in response.needs)
        if is_pending
        else [],
        votes=_combine_member_votes(responses),
        left_waiting=[PartitionReference(*output_key) for output_key in sorted(waiting)]
        if is_permitted
        else [],
        left_out=[out for response in responses for out in response.left_out]
        if by_asset or not is_pending
        else [],
        attest=not is_permitted and any(response.attest for response in responses),
        records_unbound=all(response.records_unbound for response in responses),
        holds_sources=any(response.holds_sources for response in responses),
        approved=sorted({asset for response in responses for asset in response.approved}),
    )


def _find_permitted_and_pending_outputs(
    decisions: Sequence[CoalitionDecision],
) -> tuple[dict[OutputKey, PermittedOutput], set[OutputKey]]:
    """Return the outputs that all of their coalitions permit, and the outputs that are still pending.

    An output is pending if at least one coalition has not decided on it and none has refused it.
    """
    permitted = intersect_permitted_outputs(
        [part.requested_outputs for part in decisions], [part.response.outputs for part in decisions]
    )
    waiting = {output_key for part in decisions for output_key in part.undecided_outputs}
    for decision in decisions:
        refused = (
            decision.requested_outputs
            - decision.undecided_outputs
            - collect_output_keys(decision.response.outputs)
        )
        waiting -= refused
    # An output needs the outputs that it is derived from, and its coalition cannot know that another coalition excluded
    # one of them.
    parents = _map_output_dependencies(decisions)
    while True:
        assets = {asset for asset, _ in permitted}
        orphans = [(asset, partition) for asset, partition in permitted if not parents[asset] <= assets]
        if not orphans:
            return permitted, waiting
        pending_assets = {asset for asset, _ in waiting}
        for asset, partition in orphans:
            del permitted[asset, partition]
            if parents[asset] & pending_assets:
                waiting.add((asset, partition))


def _map_output_dependencies(decisions: Sequence[CoalitionDecision]) -> dict[str, set[str]]:
    """Map each output of a step to the other outputs that it is derived from, including across coalitions."""
    groups = [group for part in decisions for group in part.tracked.intent.body.classes]
    outputs = {(group.asset, item.partition, item.generation) for group in groups for item in group.items}
    parents: dict[str, set[str]] = {group.asset: set() for group in groups}
    for decision in decisions:
        intent = decision.tracked.intent
        crossed = get_crossing_slots(decision.core, intent.id)
        for group in intent.body.classes:
            slots = (slot for crossing in group.crossings for slot in crossed.get(crossing.origin, ()))
            parents[group.asset].update(intent.body.classes[i].asset for i in group.parents)
            parents[group.asset].update(slot[1] for slot in slots if slot[1:] in outputs)
    return parents


def _compute_joint_outcome(
    decisions: Sequence[CoalitionDecision],
    permitted: Mapping[OutputKey, PermittedOutput],
    waiting: set[OutputKey],
) -> StepOutcome:
    """Compute a step's overall outcome when several coalitions decide on its outputs.

    If some outputs are still undecided, the step waits for them only if at least one of the following is true:

    - No output is permitted yet.
    - The step's outputs must be written together.
    - More votes may arrive soon.
    """
    unsettled = {part.response.outcome for part in decisions} & PENDING_OUTCOMES
    is_indivisible = decisions[0].tracked.together
    is_worth_waiting = not permitted or is_indivisible or any(part.is_decision_imminent for part in decisions)
    if waiting and unsettled and is_worth_waiting:
        return "held" if "held" in unsettled else "defer"
    if not permitted:
        return "refuse"
    covers_all_outputs = all(part.requested_outputs <= permitted.keys() for part in decisions)
    is_unrestricted = all(output.mode == "execute" for output in permitted.values())
    return "execute" if covers_all_outputs and is_unrestricted else "restrict"


def _select_decisive_responses(
    responses: Sequence[StepResponse], outcome: StepOutcome
) -> Sequence[StepResponse]:
    """Select, from the coalitions' responses to a step, those responsible for the step's overall outcome.

    Responses whose intent was withdrawn come last.
    """
    decisive = [
        response
        for response in responses
        if (response.outcome in PENDING_OUTCOMES) == (outcome in PENDING_OUTCOMES)
    ]
    if outcome == "refuse":
        decisive = [response for response in responses if response.outcome == "refuse"] or decisive
    return sorted(decisive, key=lambda response: WITHDRAWN_CAUSE in response.causes) or responses


def _collect_decisive_causes(responses: Sequence[StepResponse], outcome: StepOutcome) -> list[CodedReason]:
    """Return the causes from the coalitions whose responses led to an outcome."""
    causes = deduplicate_by_json(
        cause for response in _select_decisive_responses(responses, outcome) for cause in response.causes
    )
    # Omit withdrawals, because the node itself withdraws the other intents of a step that is refused or proceeds
    # without them.
    voted_causes = [cause for cause in causes if cause != WITHDRAWN_CAUSE]
    if outcome != "refuse":
        return voted_causes
    if any(response.outcome == "refuse" for response in responses):
        return voted_causes or causes
    # No coalition refused, but their permits have nothing in common.
    return [*(voted_causes or causes), convert_cause_to_reason(Cause(code="extent_empty"))]


def _combine_member_votes(responses: Sequence[StepResponse]) -> dict[str, str]:
    """Return each member's most restrictive vote across all coalitions.

    A missing vote counts as more restrictive than any actual vote.
    """

    def rank_vote(vote: str) -> int:
        return _VOTE_ORDER.index(vote) if vote in _VOTE_ORDER else -1

    members = sorted({member for part in responses for member in part.votes})
    return {m: min((part.votes[m] for part in responses if m in part.votes), key=rank_vote) for m in members}


def deduplicate_by_json[T](values: Iterable[T]) -> list[T]:
    """Remove duplicate values while preserving order, comparing them as JSON because they are not hashable."""
    return list({msgspec.json.encode(value): value for value in values}.values())


def intersect_permitted_outputs(
    requested: Sequence[frozenset[OutputKey]], outputs: Sequence[Iterable[PermittedOutput]]
) -> dict[OutputKey, PermittedOutput]:
    """Return the outputs that are permitted by every coalition that decides on them.

    Args:
        requested: For each coalition, the outputs that it decides on.
        outputs: For each coalition, the outputs that it permits.
    """
    permitted = [
        {(output.asset, output.partition): output for output in coalition_outputs}
        for coalition_outputs in outputs
    ]
    intersection: dict[OutputKey, PermittedOutput] = {}
    cache: dict[tuple[int, ...], PermittedOutput | None] = {}
    for output_key in dict.fromkeys(output_key for by_key in permitted for output_key in by_key):
        parts = [by_key[output_key] for by_key in permitted if output_key in by_key]
        if len(parts) == sum(output_key in output_keys for output_keys in requested):
            # Cache by list identity, because a claim's partitions share one list of columns and there may be thousands
            # of both.
            claims = tuple(id(part.columns) for part in parts)
            if claims not in cache:
                cache[claims] = intersect_output_permissions(parts)
            if (output := cache[claims]) is not None:
                intersection[output_key] = replace(output, partition=output_key[1])
    return intersection


def intersect_output_permissions(parts: Sequence[PermittedOutput]) -> PermittedOutput | None:
    """Intersect what several coalitions permit for one output, or return `None` if no column remains."""
    # Prefer the spelling from a definition, because definitions match names exactly while allowlists are
    # case-insensitive.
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
    withheld = "".join(part.withheld_keys for part in parts)
    digits = 2 * KEY_BYTES
    keys = {withheld[at : at + digits] for at in range(0, len(withheld), digits)}
    exempt = (name for part in parts for name in part.exempt)
    return replace(
        parts[0],
        mode="execute" if is_all and all(part.mode == "execute" for part in parts) else "restrict",
        columns=columns,
        all_columns=is_all,
        obligations=deduplicate_by_json(obligation for part in parts for obligation in part.obligations),
        withheld_keys="" if columns else "".join(sorted(keys)),
        exempt=[name for name in exempt if all(part.filter_allowed_columns([name]) for part in parts)],
        classed=deduplicate_by_json(keys for part in parts for keys in part.classed),
        classified_keys=_merge_classified_keys(parts),
        ended={name: classes for part in parts for name, classes in part.ended.items()},
        copied=[name for output in parts for name in output.copied],
        export=export,
        allowed_upstream=[allowance for part in parts for allowance in part.allowed_upstream],
        unbound=all(part.unbound for part in parts),
    )


def iter_narrowed_claims(
    decisions: Sequence[CoalitionDecision], outputs: Sequence[PermittedOutput]
) -> Iterator[tuple[CoalitionDecision, tuple[Claim, ...]]]:
    """Find the permits that allow a step more than all of its coalitions agree on, and yield narrower terms.

    Each result pairs one coalition's decision with new claims that should replace those in its permit. A claim is the
    part of a permit that says what is allowed for one group of output partitions.
    """
    permitted = {(output.asset, output.partition): output for output in outputs}
    claimed = [
        (part, part.tracked.intent.body.classes, permit.body.claims)
        for part in decisions
        if (permit := part.tracked.current_permit) is not None
    ]
    obligations: dict[str, tuple[Obligation, ...]] = {}
    for _, classes, claims in claimed:
        for claim in claims:
            asset = classes[claim.index].asset
            # An obligation that refers to a class is meaningful only with its own coalition's state, so it is not
            # shared. Filter lists are the exception, because withdrawals rely on every record listing them.
            shared = tuple(
                obligation
                for obligation in claim.obligations
                if "class" not in obligation.parameters or obligation.code in LIST_FILTERS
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
    """Restrict one entry of a permit (a claim) to the partitions and columns that all coalitions allow.

    The obligations of all coalitions are added to the claim. If none of the claim's partitions is allowed, the claim is
    returned unchanged. This is safe because `decisions.require_permitted` prevents work on those partitions from
    starting.
    """
    output_keys = {
        i: (group.asset, group.items[i].partition) for i in convert_ranges_to_indices(claim.extent.items)
    }
    items = {i for i, output_key in output_keys.items() if output_key in permitted}
    if not items:
        return claim
    output = permitted[output_keys[min(items)]]
    names = list(map(unescape_column_name, group.columns))
    # An export without an allowlist stores no table, so the claim's columns are never used.
    allowed_names = set(
        names if output.has_allowlist and not output.columns else output.filter_allowed_columns(names)
    )
    columns = {i for i, name in enumerate(names) if name in allowed_names}
    allowed = Outcome(
        claim.mode,
        Extent(convert_indices_to_ranges(items), convert_indices_to_ranges(columns)),
        obligations[group.asset],
    )
    intersection = combine_outcomes(
        claim.to_outcome(), allowed, build_full_extent(len(group.items), len(group.columns))
    )
    return msgspec.structs.replace(
        claim, mode=intersection.mode, extent=intersection.extent, obligations=intersection.obligations
    )


def _merge_classified_keys(parts: Sequence[PermittedOutput]) -> str | None:
    if any(part.columns and part.classified_keys is None for part in parts):
        return None
    return "".join(part.classified_keys or part.withheld_keys for part in parts)
