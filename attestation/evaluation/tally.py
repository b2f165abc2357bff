"""Counts votes into a permit, a refusal or a deferral, and verifies that votes justify a given permit or refusal.

- A permit is a claim with a quorum of votes that each support all of it.
- A refusal is a quorum of votes that each refuse every class.
- Otherwise the ask is deferred. A deferral has no certificate.

The node that assembles a permit may choose the votes. It gains nothing by that: each vote alone approves the claim.

Spec: docs/spec/decision.md section 5.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations
from typing import NamedTuple, TypeAlias

from comity.attestation.authority.epochs import EpochState
from comity.attestation.authority.findings import Finding, refuse, shorten_record_id
from comity.protocol.bodies.execution import Claim, Intent, Permit, Refusal, Vote, VoteRequest
from comity.protocol.bodies.outcome import (
    Cause,
    Extent,
    Need,
    Obligation,
    OutcomeKind,
    build_execute_outcome,
    build_full_extent,
    combine_outcomes,
    count_range_indices,
    merge_reasons,
    supports_claim,
)
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.limits import LEASE_S, OWNERS_MAX, STATE_ENTRIES_MAX
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord, has_body_type

VoteRecord: TypeAlias = VerifiedRecord[Vote]


@dataclass(frozen=True, slots=True)
class PermitTally:
    """A claim and the votes that carry it."""

    claims: tuple[Claim, ...]
    votes: tuple[VoteRecord, ...]
    expires: int


@dataclass(frozen=True, slots=True)
class RefusalTally:
    """A quorum of votes, each of which refuses every class."""

    votes: tuple[VoteRecord, ...]
    causes: tuple[Cause, ...]


@dataclass(frozen=True, slots=True)
class UndecidedTally:
    """Neither a permit nor a refusal: the causes that the votes in hand state, and the needs that would help."""

    votes: tuple[VoteRecord, ...]
    causes: tuple[Cause, ...]
    needs: tuple[Need, ...]


Tally: TypeAlias = PermitTally | RefusalTally | UndecidedTally


class _PermitRank(NamedTuple):
    """How much a permit allows. Ranks compare field by field, and the greater rank is the better one."""

    items: int
    modes: int
    columns: int
    negated_obligations: int
    expires: int


class _VoteContent(NamedTuple):
    engine: bytes
    trace: bytes
    adverse: tuple[bytes, ...]
    expires: int
    evaluations: bytes


def compute_full_extents(intent: Intent) -> tuple[Extent, ...]:
    return tuple(build_full_extent(len(group.items), len(group.columns)) for group in intent.classes)


def select_countable_votes(
    votes: Sequence[VoteRecord],
    vote_request: VerifiedRecord[VoteRequest],
    intent: VerifiedRecord[Intent],
    epoch: EpochState,
) -> tuple[VoteRecord, ...]:
    """The votes that may count for an ask: one per organization and per key, well-formed, in force at t.

    If an organization cast several votes, the vote with the smallest id counts. A second vote proves misbehaviour.
    """
    by_member: dict[str, VoteRecord] = {}
    for vote in sorted(votes, key=lambda vote: vote.id):
        if find_vote_problem(vote, vote_request.id, intent, vote_request.body.t, epoch) is None:
            by_member.setdefault(vote.member, vote)
    by_key: dict[bytes, VoteRecord] = {}
    for vote in by_member.values():
        by_key.setdefault(vote.header.key, vote)
    return tuple(sorted(by_key.values(), key=lambda vote: vote.member))


def find_vote_problem(
    vote: AnyRecord, vote_request_id: bytes, intent: VerifiedRecord[Intent], t: int, epoch: EpochState
) -> Finding | None:
    """Why a record is not a valid vote for this ask under this epoch, or None. Its outcomes are not checked.

    The epoch must have begun at t and accept the vote's engine. The voter must be a member, with a key in force at t.
    """
    if not has_body_type(vote, Vote):
        return refuse("vote_wrong", id=shorten_record_id(vote.id))
    body = vote.body
    if body.ask != vote_request_id or body.intent != intent.id or body.t != t:
        return refuse("vote_spliced", id=shorten_record_id(vote.id), member=vote.member)
    problem = _find_epoch_problem(vote, epoch)
    if problem is not None:
        return problem
    if body.engine not in epoch.body.engines:
        return refuse("engine_unknown", member=vote.member)
    if len(body.judgements) != len(intent.body.classes):
        return refuse("vote_wrong", id=shorten_record_id(vote.id), member=vote.member)
    if not t < body.expires <= t + LEASE_S:
        return refuse("vote_wrong", id=shorten_record_id(vote.id), member=vote.member)
    return None


def is_cast_under(vote: VoteRecord, epoch: EpochState) -> bool:
    """Whether a member cast a vote under an epoch, with a key in force. The content of the vote does not matter."""
    return _find_epoch_problem(vote, epoch) is None


def _find_epoch_problem(vote: VoteRecord, epoch: EpochState) -> Finding | None:
    body, t = vote.body, vote.body.t
    if body.epoch != epoch.id or body.scope != epoch.coalition or vote.header.coalition != epoch.coalition:
        return refuse("vote_of_another_epoch", id=shorten_record_id(vote.id), member=vote.member)
    if t < epoch.body.started:
        return refuse("vote_before_epoch", id=shorten_record_id(vote.id), member=vote.member)
    if vote.member not in epoch.members:
        return refuse("vote_by_stranger", member=vote.member)
    if vote.root_key not in epoch.get_organization_key_ids(vote.member) or not vote.is_in_force(t):
        return refuse("vote_key_not_in_force", member=vote.member)
    return None


def tally_votes(
    votes: Sequence[VoteRecord],
    vote_request: VerifiedRecord[VoteRequest],
    intent: VerifiedRecord[Intent],
    epoch: EpochState,
    double_voters: frozenset[str] = frozenset(),
) -> Tally:
    """Decide what the votes in hand allow. Deterministic in the set of votes.

    A quorum that refuses every class (group of outputs) is a refusal. Otherwise the result permits the most that one
    quorum supports, together with the owners who must consent. If that is nothing, the ask is undecided.
    One valid vote counts for each member and key. Supporters of a class must agree on the output's governance state.

    Args:
        discounted: members shown to have cast two votes. A permit carries a quorum of votes by other members, so
            nobody who holds the proof stops it. As owners these members are still heard.
    """
    valid_votes = select_countable_votes(votes, vote_request, intent, epoch)
    refusing_votes = [vote for vote in valid_votes if _refuses_all_groups(vote)]
    if len(refusing_votes) >= epoch.quorum:
        causes = merge_reasons(
            *(evaluation.outcome.causes for vote in refusing_votes for evaluation in vote.body.judgements)
        )
        return RefusalTally(tuple(refusing_votes), causes)
    best = _find_best_permit(valid_votes, intent.body, epoch.quorum, double_voters=double_voters)
    if best is not None:
        return best
    return UndecidedTally(valid_votes, *_collect_causes_and_needs(valid_votes, epoch, double_voters))


def _refuses_all_groups(vote: VoteRecord) -> bool:
    return all(evaluation.outcome.mode is OutcomeKind.REFUSE for evaluation in vote.body.judgements)


def find_refused_groups(votes: Iterable[VoteRecord]) -> frozenset[int]:
    """The indices of the classes that at least one of these votes refuses."""
    return frozenset(
        index
        for vote in votes
        for index, evaluation in enumerate(vote.body.judgements)
        if evaluation.outcome.mode is OutcomeKind.REFUSE
    )


def find_pending_needs(
    permitted: PermitTally,
    votes: Sequence[VoteRecord],
    vote_request: VerifiedRecord[VoteRequest],
    intent: VerifiedRecord[Intent],
    epoch: EpochState,
    double_voters: frozenset[str] = frozenset(),
) -> UndecidedTally | None:
    """The causes and needs to wait for, if outputs must be made together and a permit leaves out some classes of them.

    None if the permit covers all classes, or if one of its votes refuses a class that is left out.
    """
    omitted_groups = set(range(len(intent.body.classes))) - {claim.index for claim in permitted.claims}
    if not omitted_groups or omitted_groups & find_refused_groups(permitted.votes):
        return None
    valid_votes = select_countable_votes(votes, vote_request, intent, epoch)
    return UndecidedTally(valid_votes, *_collect_causes_and_needs(valid_votes, epoch, double_voters))


def can_permit_improve(
    permitted: PermitTally,
    votes: Sequence[VoteRecord],
    vote_request: VerifiedRecord[VoteRequest],
    intent: VerifiedRecord[Intent],
    epoch: EpochState,
    pending_voters: frozenset[str],
    double_voters: frozenset[str] = frozenset(),
) -> bool:
    """Whether the votes of members that have not answered could carry a better claim than the one in hand.

    Without this check the first quorum would decide. One liar that answers quickly could then narrow a claim that all
    others would have permitted in full.
    Better means, in this order: more items, higher modes, more columns, fewer obligations, a later end.
    """
    valid_votes = select_countable_votes(votes, vote_request, intent, epoch)
    outstanding = len(pending_voters - double_voters)
    best = _find_best_permit(
        valid_votes, intent.body, max(epoch.quorum - outstanding, 1), pending_voters, double_voters
    )
    if outstanding >= epoch.quorum:
        # The silent members are a quorum by themselves, and could support any claim.
        return True
    return best is not None and _rank_permit(best) > _rank_permit(permitted)


def find_contradicted_voters(votes: Sequence[VoteRecord], epoch: EpochState) -> frozenset[str]:
    """The members whose votes may be lies.

    At most `epoch.faults` members lie, so a larger group with equal votes includes an honest member. A vote is
    contradicted if it belongs to no such group, while such a group exists for the same engine.
    """
    voters: dict[_VoteContent, list[str]] = {}
    for vote in votes:
        body = vote.body
        content = _VoteContent(
            body.engine, body.working, body.adverse, body.expires, encode_evaluations(body)
        )
        voters.setdefault(content, []).append(vote.member)
    confirmed_engines = {content.engine for content, members in voters.items() if len(members) > epoch.faults}
    suspects: set[str] = set()
    for content, members in voters.items():
        if content.engine in confirmed_engines and len(members) <= epoch.faults:
            suspects.update(members)
    return frozenset(suspects)


def _find_best_permit(
    votes: tuple[VoteRecord, ...],
    intent: Intent,
    quorum: int,
    pending_voters: frozenset[str] = frozenset(),
    double_voters: frozenset[str] = frozenset(),
) -> PermitTally | None:
    """The widest claim that some quorum supports, or None: by items, mode, columns, fewest obligations, latest end.

    A class is claimed only if all supporters permit it with the same state, and include the owners who must consent.

    Args:
        quorum: how many of these votes are needed.
        silent: members without a vote. They count as supporting any claim, to show what their answers could change.
        discounted: members whose votes do not count towards the quorum.
    """
    if len(votes) < quorum:
        return None
    group_extents = compute_full_extents(intent)
    votes_by_evaluations: dict[bytes, list[VoteRecord]] = {}
    for vote in votes:
        votes_by_evaluations.setdefault(encode_evaluations(vote.body), []).append(vote)
    # Equal votes are tried together, as a bloc: honest voters mostly agree, and each liar adds one bloc.
    largest_first = sorted(
        votes_by_evaluations, key=lambda evaluations: (-len(votes_by_evaluations[evaluations]), evaluations)
    )
    blocs = [votes_by_evaluations[evaluations] for evaluations in largest_first]
    best: PermitTally | None = None
    best_rank: _PermitRank | None = None
    for count in range(1, len(blocs) + 1):
        for chosen_blocs in combinations(blocs, count):
            supporters = [vote for bloc in chosen_blocs for vote in bloc]
            has_quorum = sum(vote.member not in double_voters for vote in supporters) >= quorum
            if not has_quorum:
                continue
            distinct_votes = [bloc[0] for bloc in chosen_blocs]
            claim = _build_joint_permit(
                supporters, distinct_votes, group_extents, quorum, pending_voters, double_voters
            )
            if claim is None:
                continue
            rank = _rank_permit(claim)
            if best_rank is None or rank > best_rank:
                best, best_rank = claim, rank
    return best


def encode_evaluations(vote: Vote) -> bytes:
    """The judgements of a vote in canonical bytes. They are equal if the voters agree."""
    return b"".join(encode(evaluation) for evaluation in vote.judgements)


def _build_joint_permit(
    votes: Sequence[VoteRecord],
    distinct_votes: Sequence[VoteRecord],
    group_extents: tuple[Extent, ...],
    quorum: int,
    pending_voters: frozenset[str],
    double_voters: frozenset[str],
) -> PermitTally | None:
    """The claim that all of these votes support together; None if they support no class together.

    A class (group of outputs) is claimed if all votes permit it with the same state, and its `live` owners, who must
    consent, are among the voters. The claim has the items and columns that all allow, and the obligations of each.

    Args:
        distinct_votes: one vote from each bloc of votes with equal judgements.
        fulls: the full extent of each class.
        silent, discounted: members that are assumed to agree, and members that do not count towards the quorum.
    """
    voters = {vote.member for vote in votes} | pending_voters
    claims: list[Claim] = []
    for index, full in enumerate(group_extents):
        evaluations = [vote.body.judgements[index] for vote in distinct_votes]
        first = evaluations[0]
        states_differ = any(evaluation.state != first.state for evaluation in evaluations)
        if states_differ:
            continue
        # An owner has to be among the voters if any supporter names it as live.
        live = tuple(sorted({owner for evaluation in evaluations for owner in evaluation.live}))
        owners_have_voted = set(live) <= voters
        if not owners_have_voted or len(live) > OWNERS_MAX:
            continue
        outcome = build_execute_outcome(full)
        for evaluation in evaluations:
            outcome = combine_outcomes(outcome, evaluation.outcome, full)
        if has_too_many_restrictions(first.state, outcome.obligations):
            # Each vote can carry its own obligations, but the output cannot carry the obligations of all votes.
            continue
        if outcome.mode.rank >= OutcomeKind.RESTRICT.rank:
            claims.append(Claim(index, outcome.mode, outcome.extent, first.state, outcome.obligations, live))
    if not claims:
        return None
    required_owners = {owner for claim in claims for owner in claim.live} - pending_voters
    chosen_votes = _select_minimal_votes(votes, required_owners, quorum, double_voters)
    expires = min(vote.body.expires for vote in chosen_votes)
    return PermitTally(tuple(claims), tuple(sorted(chosen_votes, key=lambda vote: vote.id)), expires)


def _select_minimal_votes(
    votes: Sequence[VoteRecord], required_owners: set[str], quorum: int, double_voters: frozenset[str]
) -> list[VoteRecord]:
    """The votes of all live owners, and as many others as the quorum needs: those that expire last, then by name.

    The vote of a discounted owner is included, but does not count towards the quorum.
    """
    ordered = sorted(votes, key=lambda vote: (-vote.body.expires, vote.member))
    owner_votes = [vote for vote in ordered if vote.member in required_owners]
    other_votes = [
        vote for vote in ordered if vote.member not in required_owners and vote.member not in double_voters
    ]
    counted_owners = sum(vote.member not in double_voters for vote in owner_votes)
    return owner_votes + other_votes[: max(quorum - counted_owners, 0)]


def has_too_many_restrictions(state: GovernanceState, obligations: tuple[Obligation, ...]) -> bool:
    """Whether an output under these obligations has more restrictions than a governance state can carry."""
    if len(state.restrictions) + len(obligations) <= STATE_ENTRIES_MAX:
        return False
    return len(merge_reasons(state.restrictions, obligations)) > STATE_ENTRIES_MAX


def _rank_permit(permitted: PermitTally) -> _PermitRank:
    return _PermitRank(
        items=sum(count_range_indices(claim.extent.items) for claim in permitted.claims),
        modes=sum(claim.mode.rank for claim in permitted.claims),
        columns=sum(count_range_indices(claim.extent.columns) for claim in permitted.claims),
        negated_obligations=-sum(len(claim.obligations) for claim in permitted.claims),
        expires=permitted.expires,
    )


def _collect_causes_and_needs(
    votes: tuple[VoteRecord, ...], epoch: EpochState, double_voters: frozenset[str]
) -> tuple[tuple[Cause, ...], tuple[Need, ...]]:
    """Why an ask is undecided, and what would help: as the votes state it, and as follows from who has voted.

    Members that voted twice (`discounted`) are named only if the other voters are fewer than a quorum.
    """
    evaluations = [evaluation for vote in votes for evaluation in vote.body.judgements]
    causes = [cause for evaluation in evaluations for cause in evaluation.outcome.causes]
    needs = [need for evaluation in evaluations for need in evaluation.outcome.needs]
    voters = {vote.member for vote in votes}
    for name in {owner for evaluation in evaluations for owner in evaluation.live} - voters:
        if name in epoch.members:
            causes.append(Cause(code="owner_silent", parameters={"member": name}))
            needs.append(Need(code="consent", parameters={"member": name}))
        else:
            # A member that has left casts no more votes. It can only be heard again once it is a member again.
            causes.append(Cause(code="owner_departed", parameters={"member": name}))
            needs.append(Need(code="membership", parameters={"member": name}))
    if _has_too_many_joint_obligations(votes):
        causes.append(Cause(code="classes_many", parameters={"classes_max": STATE_ENTRIES_MAX}))
    for name in find_decisive_double_voters(votes, epoch, double_voters):
        causes.append(Cause(code="voted_twice", parameters={"member": name}))
        needs.append(Need(code="epoch", parameters={"member": name}))
    if len(votes) < epoch.quorum:
        causes.append(Cause(code="no_quorum", parameters={"votes": len(votes), "quorum": epoch.quorum}))
    return merge_reasons(tuple(causes)), merge_reasons(tuple(needs))


def _has_too_many_joint_obligations(votes: tuple[VoteRecord, ...]) -> bool:
    """Whether votes that permit a class have, all together, more obligations than its state can carry."""
    for index in range(max((len(vote.body.judgements) for vote in votes), default=0)):
        permitting = [
            evaluation
            for vote in votes
            for evaluation in vote.body.judgements[index : index + 1]
            if evaluation.outcome.mode.rank >= OutcomeKind.RESTRICT.rank
        ]
        obligations = merge_reasons(*(evaluation.outcome.obligations for evaluation in permitting))
        if any(has_too_many_restrictions(evaluation.state, obligations) for evaluation in permitting):
            return True
    return False


def find_decisive_double_voters(
    votes: Sequence[VoteRecord], epoch: EpochState, double_voters: frozenset[str]
) -> tuple[str, ...]:
    """The members shown to have cast two votes, if a permit has no quorum without them; otherwise empty.

    Such a permit is still valid (docs/spec/decision.md section 7). But a node that holds the proof does not start work
    under it.
    """
    voters = {vote.member for vote in votes}
    return tuple(sorted(voters & double_voters)) if len(voters - double_voters) < epoch.quorum else ()


def find_permit_problem(
    permit: VerifiedRecord[Permit],
    intent: VerifiedRecord[Intent],
    records: Mapping[bytes, AnyRecord],
    epoch: EpochState,
) -> Finding | None:
    """Why a permit's votes do not justify it, or None (docs/spec/decision.md section 5.4).

    Each vote must support every claim and last as long as the permit. A quorum and all live owners must have voted.
    A vote supports a claim with the same state that allows no more, and has all its obligations and live owners. It
    must be for this ask and epoch, by an accepted engine, under a member's key that was in force at the ask's time.
    """
    body = permit.body
    if body.intent != intent.id or permit.member != intent.member:
        return refuse("permit_foreign", id=shorten_record_id(permit.id))
    if permit.header.coalition != epoch.coalition or body.scope != epoch.coalition or body.epoch != epoch.id:
        return refuse("permit_of_another_epoch", id=shorten_record_id(permit.id))
    voters: dict[str, VoteRecord] = {}
    keys: set[bytes] = set()
    for vote_id in body.votes:
        vote = records.get(vote_id)
        if vote is None:
            return refuse("vote_missing", id=shorten_record_id(vote_id))
        problem = find_vote_problem(vote, body.ask, intent, body.t, epoch)
        if problem is not None:
            return problem
        if vote.member in voters or vote.header.key in keys:
            return refuse("vote_twice", member=vote.member)
        vote = vote.as_type(Vote)
        problem = _find_unsupported_claim(body, vote)
        if problem is not None:
            return problem
        voters[vote.member] = vote
        keys.add(vote.header.key)
    if len(voters) < epoch.quorum:
        return refuse("no_quorum", votes=len(voters), quorum=epoch.quorum)
    return _find_permit_terms_problem(permit, voters)


def _find_permit_terms_problem(
    permit: VerifiedRecord[Permit], voters: Mapping[str, VoteRecord]
) -> Finding | None:
    """Refuse unsorted or repeated claims, a needed owner's missing vote, an end after a vote's, excess restrictions."""
    body = permit.body
    indices = [claim.index for claim in body.claims]
    if indices != sorted(set(indices)):
        return refuse("permit_wrong", id=shorten_record_id(permit.id))
    for claim in body.claims:
        missing_owners = sorted(set(claim.live) - set(voters))
        if missing_owners:
            return refuse("owner_silent", member=missing_owners[0])
    if body.expires > min(vote.body.expires for vote in voters.values()):
        return refuse("permit_wrong", id=shorten_record_id(permit.id))
    if any(has_too_many_restrictions(claim.state, claim.obligations) for claim in body.claims):
        return refuse("classes_many", classes_max=STATE_ENTRIES_MAX)
    return None


def is_superseded(permit: Permit, successor: EpochState | None, late_s: int = LEASE_S) -> bool:
    """Whether a permit was given more than `late_s` seconds after the next epoch was drafted.

    The permit is still sound lineage: members may sign the next epoch slowly, and work under the old epoch meanwhile.
    Votes refuse its outputs as inputs if that took longer than their edition allows.
    """
    return successor is not None and permit.t > successor.body.started + late_s


def _find_unsupported_claim(permit: Permit, vote: VoteRecord) -> Finding | None:
    for claim in permit.claims:
        if claim.index >= len(vote.body.judgements):
            return refuse("claim_unsupported", member=vote.member, index=claim.index)
        evaluation = vote.body.judgements[claim.index]
        agreed = evaluation.state == claim.state and set(evaluation.live) <= set(claim.live)
        if not (agreed and supports_claim(evaluation.outcome, claim.to_outcome())):
            return refuse("claim_unsupported", member=vote.member, index=claim.index)
    return None


def find_refusal_problem(
    refusal: VerifiedRecord[Refusal],
    intent: VerifiedRecord[Intent],
    records: Mapping[bytes, AnyRecord],
    epoch: EpochState,
) -> Finding | None:
    """Why a refusal's votes do not justify it, or None. It needs a quorum, and each vote must refuse every class.

    Votes must be for this ask and epoch, by an accepted engine, under members' keys in force at the ask's time.
    """
    body = refusal.body
    if body.intent != intent.id or body.scope != epoch.coalition or body.epoch != epoch.id:
        return refuse("refusal_foreign", id=shorten_record_id(refusal.id))
    voters: set[str] = set()
    keys: set[bytes] = set()
    for vote_id in body.votes:
        vote = records.get(vote_id)
        if vote is None:
            return refuse("vote_missing", id=shorten_record_id(vote_id))
        problem = find_vote_problem(vote, body.ask, intent, body.t, epoch)
        if problem is not None:
            return problem
        if not _refuses_all_groups(vote.as_type(Vote)):
            return refuse("claim_unsupported", member=vote.member)
        if vote.header.key in keys:
            return refuse("vote_twice", member=vote.member)
        voters.add(vote.member)
        keys.add(vote.header.key)
    if len(voters) < epoch.quorum:
        return refuse("no_quorum", votes=len(voters), quorum=epoch.quorum)
    return None
