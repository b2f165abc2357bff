"""Tallies votes into a permit, a refusal, or a deferral, and verifies the votes behind a permit or refusal.

- A permit states what each group of outputs may write. It needs a quorum of votes that each support the whole permit.
- A refusal needs a quorum of votes that each refuse every group of outputs.
- Otherwise the vote request is deferred. A deferral needs no supporting votes.

The node that assembles a permit may choose which votes to include. That gives the node no advantage, because every
included vote must approve the whole permit.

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
    """A tally that results in a permit: what each group of outputs may write, and the supporting votes."""

    claims: tuple[Claim, ...]
    votes: tuple[VoteRecord, ...]
    expires: int


@dataclass(frozen=True, slots=True)
class RefusalTally:
    """A tally that results in a refusal: a quorum of votes that each refuse all of the intent's outputs."""

    votes: tuple[VoteRecord, ...]
    causes: tuple[Cause, ...]


@dataclass(frozen=True, slots=True)
class UndecidedTally:
    """A tally that is neither a permit nor a refusal, with the causes so far and the unmet requirements (needs)."""

    votes: tuple[VoteRecord, ...]
    causes: tuple[Cause, ...]
    needs: tuple[Need, ...]


Tally: TypeAlias = PermitTally | RefusalTally | UndecidedTally


class _PermitRank(NamedTuple):
    """A sort key for how much a permit allows. Fields are compared in order, and a greater rank is better."""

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
    """Return the votes that count toward a decision, with at most one per organization and one per key.

    A vote must be well-formed, and valid at the time of the vote request. If an organization cast several votes, which
    is misbehavior, only the vote with the smallest ID counts.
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
    """Return why `vote` isn't a valid vote for this request and epoch, or `None` if it is valid.

    The epoch must have started by time `t` and must accept the vote's evaluation engine. The voter must be a member
    whose key is valid at `t`. The vote's outcomes aren't checked.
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
    """Check whether a member cast `vote` under `epoch` with a valid key, regardless of the vote's content."""
    return _find_epoch_problem(vote, epoch) is None


def _find_epoch_problem(vote: VoteRecord, epoch: EpochState) -> Finding | None:
    body = vote.body
    t = vote.body.t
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
    """Tally the votes received so far into a permit, a refusal, or an undecided result.

    The result is a refusal if a quorum refuses every group of outputs. Otherwise, it is the most permissive permit that
    one quorum supports and that has the votes of all owners who must consent. If there is no such permit, the request
    is undecided.

    The order of the votes doesn't matter, and only one valid vote counts per member and per key. The voters that
    support a group of outputs must agree on its governance state (owners, classes, and restrictions).

    Args:
        double_voters: the members that are proven to have cast two votes. They don't count toward a permit's quorum,
            because a node that has the proof would then block the permit. Their consent as owners is still required.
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
    """Return the indices of the intent's output groups that at least one of `votes` refuses."""
    refused: list[int] = []
    for vote in votes:
        for index, evaluation in enumerate(vote.body.judgements):
            if evaluation.outcome.mode is OutcomeKind.REFUSE:
                refused.append(index)
    return frozenset(refused)


def find_pending_needs(
    permitted: PermitTally,
    votes: Sequence[VoteRecord],
    vote_request: VerifiedRecord[VoteRequest],
    intent: VerifiedRecord[Intent],
    epoch: EpochState,
    double_voters: frozenset[str] = frozenset(),
) -> UndecidedTally | None:
    """Return an undecided result if a permit covers only some outputs of a step that must write all or none.

    The step then waits for its remaining outputs to be permitted. Return `None` if there is nothing to wait for: either
    the permit covers all outputs, or one of its votes refuses an output that it doesn't cover.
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
    """Check whether the members that haven't voted yet could still produce a better permit than `permitted`.

    Without this check, the first quorum would decide. One dishonest member that responds quickly could then narrow a
    permit that all the others would have granted in full.

    Permits are compared by these criteria, in order: more partitions, more permissive outcomes, more columns, fewer
    obligations, and a later expiry.
    """
    valid_votes = select_countable_votes(votes, vote_request, intent, epoch)
    outstanding = len(pending_voters - double_voters)
    best = _find_best_permit(
        valid_votes, intent.body, max(epoch.quorum - outstanding, 1), pending_voters, double_voters
    )
    if outstanding >= epoch.quorum:
        # The members that haven't voted form a quorum on their own, so they could support any claim.
        return True
    return best is not None and _rank_permit(best) > _rank_permit(permitted)


def find_contradicted_voters(votes: Sequence[VoteRecord], epoch: EpochState) -> frozenset[str]:
    """Return the members whose votes may be dishonest because they differ from a provably honest vote.

    At most `epoch.faults` members are dishonest, so a vote is provably honest if more members than that cast it
    identically. A member is returned if both of the following are true:

    - Its own vote isn't provably honest.
    - A provably honest vote used the same evaluation engine, so the two votes should have matched.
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
    """Return the most permissive permit that some quorum of `votes` supports, or `None` if there is none.

    Permits are ranked by most partitions, most permissive outcome, most columns, fewest obligations, and latest expiry.
    For a group of outputs to be permitted, all supporting voters must allow it and agree on its governance state
    (owners, classes, and restrictions). Those voters must include the owners who must consent.

    Args:
        quorum: how many of `votes` are required.
        pending_voters: members that haven't voted. They are assumed to support anything, to show what their votes could
            change.
        double_voters: members that voted twice, whose votes don't count toward the quorum.
    """
    if len(votes) < quorum:
        return None
    group_extents = compute_full_extents(intent)
    votes_by_evaluations: dict[bytes, list[VoteRecord]] = {}
    for vote in votes:
        votes_by_evaluations.setdefault(encode_evaluations(vote.body), []).append(vote)
    # Identical votes are tried together as a bloc, because honest voters mostly agree and each dishonest voter adds one
    # bloc.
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
                best = claim
                best_rank = rank
    return best


def encode_evaluations(vote: Vote) -> bytes:
    """Return the canonical encoding of a vote's evaluations, which is identical for voters that agree."""
    return b"".join(encode(evaluation) for evaluation in vote.judgements)


def _build_joint_permit(
    votes: Sequence[VoteRecord],
    distinct_votes: Sequence[VoteRecord],
    group_extents: tuple[Extent, ...],
    quorum: int,
    pending_voters: frozenset[str],
    double_voters: frozenset[str],
) -> PermitTally | None:
    """Return the permit that all of `votes` support, or `None` if there is no group of outputs that they all allow.

    A group is permitted if every vote allows it, and all votes agree on its governance state (owners, classes, and
    restrictions). The owners who must consent must also be among the voters. The permit covers the partitions and
    columns that all votes allow, and has the obligations of every vote.

    Args:
        distinct_votes: one representative of each set of identical votes.
        group_extents: all partitions and columns of each output group.
        pending_voters: members that haven't voted, and are assumed to agree.
        double_voters: members that voted twice, and don't count toward the quorum.
    """
    voters = {vote.member for vote in votes} | pending_voters
    claims: list[Claim] = []
    for index, full in enumerate(group_extents):
        evaluations = [vote.body.judgements[index] for vote in distinct_votes]
        first = evaluations[0]
        states_differ = any(evaluation.state != first.state for evaluation in evaluations)
        if states_differ:
            continue
        # An owner must be among the voters if any supporter lists it in `live`.
        live = tuple(sorted({owner for evaluation in evaluations for owner in evaluation.live}))
        owners_have_voted = set(live) <= voters
        if not owners_have_voted or len(live) > OWNERS_MAX:
            continue
        outcome = build_execute_outcome(full)
        for evaluation in evaluations:
            outcome = combine_outcomes(outcome, evaluation.outcome, full)
        if has_too_many_restrictions(first.state, outcome.obligations):
            # Each vote's obligations fit on their own, but the output's state can't store the obligations of all votes.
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
    """Return the votes of all owners who must consent, plus only as many other votes as the quorum needs.

    The other votes are chosen by latest expiry and then by member name. If an owner voted twice (`double_voters`), its
    vote is included but doesn't count toward the quorum.
    """
    ordered = sorted(votes, key=lambda vote: (-vote.body.expires, vote.member))
    owner_votes = [vote for vote in ordered if vote.member in required_owners]
    other_votes = [
        vote for vote in ordered if vote.member not in required_owners and vote.member not in double_voters
    ]
    counted_owners = sum(vote.member not in double_voters for vote in owner_votes)
    return owner_votes + other_votes[: max(quorum - counted_owners, 0)]


def has_too_many_restrictions(state: GovernanceState, obligations: tuple[Obligation, ...]) -> bool:
    """Check whether an output's existing restrictions plus `obligations` are more than its record can store."""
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
    """Return the reasons why a vote request is undecided, and the requirements (needs) that would help decide it.

    They come from the content of the votes and from which members have voted. Members that voted twice
    (`double_voters`) are reported only if the other voters don't form a quorum.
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
            # A member that has left no longer votes, so it can consent only after it rejoins.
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
    """Check whether the votes for some group of outputs together require more obligations than a record can store."""
    for index in range(max((len(vote.body.judgements) for vote in votes), default=0)):
        evaluations = [vote.body.judgements[index] for vote in votes if index < len(vote.body.judgements)]
        permitting = [
            evaluation
            for evaluation in evaluations
            if evaluation.outcome.mode.rank >= OutcomeKind.RESTRICT.rank
        ]
        obligations = merge_reasons(*(evaluation.outcome.obligations for evaluation in permitting))
        if any(has_too_many_restrictions(evaluation.state, obligations) for evaluation in permitting):
            return True
    return False


def find_decisive_double_voters(
    votes: Sequence[VoteRecord], epoch: EpochState, double_voters: frozenset[str]
) -> tuple[str, ...]:
    """Return the members that voted twice if `votes` has no quorum without them, or else an empty tuple.

    A permit that depends on such members is still valid (docs/spec/decision.md section 7), but a node that has proof of
    the double vote doesn't start work under it.
    """
    voters = {vote.member for vote in votes}
    return tuple(sorted(voters & double_voters)) if len(voters - double_voters) < epoch.quorum else ()


def find_permit_problem(
    permit: VerifiedRecord[Permit],
    intent: VerifiedRecord[Intent],
    records: Mapping[bytes, AnyRecord],
    epoch: EpochState,
) -> Finding | None:
    """Return why a permit's votes don't justify it, or `None` if they do.

    A quorum must have voted, and so must all owners whose consent is required. Each vote must:

    - Be for the permit's vote request and epoch, and not expire before the permit.
    - Come from an evaluation engine that the epoch accepts.
    - Be signed with a member's key that was valid at the time of the request.
    - Support the permit for every group of outputs that the permit covers.

    A vote supports the permit for a group if both have the same governance state (owners, classes, and restrictions),
    and the permit allows no more than the vote. The permit must also include all of the vote's obligations and required
    owners.

    See docs/spec/decision.md section 5.4.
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
    """Return a refusal if a permit's own terms are invalid, or else `None`.

    The terms are invalid in any of these cases:

    - The groups of outputs are listed out of order or more than once.
    - The vote of an owner who must consent is missing.
    - The permit expires later than one of its votes.
    - An output would have more restrictions than its record can store.
    """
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
    """Check whether `permit` was issued more than `late_s` seconds after the next epoch was drafted.

    Members keep issuing permits under the old epoch until they have signed the new one, so a late permit is still valid
    in a lineage. However, the evaluation rules limit how late it may be. If a permit exceeds that limit, voters don't
    let later steps read the outputs that were written under it.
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
    """Return why a refusal's votes don't justify it, or `None` if they do.

    A refusal needs a quorum of votes that each refuse every output group. The votes must be for the same vote request
    and epoch, come from an accepted evaluation engine, and be signed with members' keys that were valid at the
    request's time.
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
