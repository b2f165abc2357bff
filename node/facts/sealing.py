"""Which versions are sealed, and whether a step may get the key of one now. Functions of the core.

Spec: docs/spec/sealing.md.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator

from comity.attestation.authority.signing import ED25519, verify_signature
from comity.attestation.judgement.claims import PermittedClass, permitted_classes
from comity.attestation.judgement.tally import permit_problem
from comity.attestation.machines.releasing import lacking, released
from comity.attestation.policy.releases import class_within
from comity.node.client.key_forms import Recipient
from comity.node.client.problems import Refused
from comity.node.core.core import Core
from comity.node.core.crossed import crossed_by
from comity.node.facts.assets import ADOPTION, governance_in
from comity.node.facts.permit_use import doubtful, require_nothing_adverse
from comity.node.facts.results import Made
from comity.node.facts.versions import lineage_problem, said_outdated
from comity.node.messages.copy_causes import copy_lacks
from comity.node.messages.terms import cause_form
from comity.protocol.execution import Actuation, Ask, Intent, Permit, Vote
from comity.protocol.extracts import source_of
from comity.protocol.governance import OwnerPolicy, PublicKey
from comity.protocol.governance_state import GovernanceState
from comity.protocol.limits import KEYS_MAX
from comity.protocol.outcome import indices_of
from comity.protocol.sealing import recipient_statement
from comity.protocol.verified import VerifiedRecord


def seals(core: Core, asset: str, state: GovernanceState | None) -> bool:
    """Whether a policy of a coalition seals a class that some data have, or that their asset has today."""
    sealed = [name for each in core.policies for name in each.policy.sealed]
    if not sealed:
        return False
    classes = [rule.data_class for each in core.policies if (rule := each.rule_for(asset)) is not None]
    classes += state.data_classes if state is not None else ()
    return any(class_within(inner, outer) for inner in classes for outer in sealed)


def _with_twins(core: Core, made: Made) -> list[tuple[Core, Made]]:
    return [(core, made), *core.coalitions.twins(core, made)]


def must_be_sealed(core: Core, made: Made) -> bool:
    """Whether a policy in force seals a version, in any coalition that has a record of it."""
    if not any(bundle.policy.sealed for each in core.coalitions for bundle in each.policies):
        return False
    return any(seals(each, made.body.asset, twin.header.governance) for each, twin in _with_twins(core, made))


def is_sealed(core: Core, made: Made) -> bool:
    """Whether a version was written sealed, or may have been sealed in place."""
    return bool(made.body.seal) or must_be_sealed(core, made)


def with_same_bytes(core: Core, made: Made) -> tuple[list[Made], bool]:
    """The versions whose files can stand in for that of a version, and whether a file that was sealed in place can.

    A step can record any digest. So an earlier version that has ended is never reached through a later one.
    """
    body, slot = made.body, (made.member, made.body.asset, made.body.partition)
    near = range(max(0, body.generation - KEYS_MAX // 2), body.generation + KEYS_MAX // 2)
    ids = (each for number in near for each in sorted(core.holdings.promoted_in((*slot, number))))
    same = [
        each
        for each in core.holdings.get_all(ids, Actuation)
        if (each.header.realm, each.body.content.digest) == (made.header.realm, body.content.digest)
        and each.id != made.id
    ]
    ended = [
        each
        for each in same
        if each.body.generation < body.generation
        and any(lineage_problem(*twin) is not None for twin in _with_twins(core, each))
    ]
    return [each for each in same if each not in ended], not ended


def sealed_outputs(core: Core, intent: Intent, permit: Permit) -> list[PermittedClass]:
    """The permitted outputs to write sealed. An adoption writes nothing, and an extract is no version."""
    if (intent.run.orchestrator, intent.run.step) == ADOPTION:
        return []
    classes = permitted_classes(intent, permit.claims)
    return [c for c in classes if not source_of(c.group.asset) and seals(core, c.group.asset, c.claim.state)]


def inputs_permitted(
    core: Core, intent: VerifiedRecord[Intent], classes: Iterable[PermittedClass]
) -> Iterator[tuple[Core, Made]]:
    """The versions that some permitted outputs read, each with its coalition, also those that have crossed."""
    ids, origins = set[bytes](), set[bytes]()
    for each in classes:
        ids.update(
            each.group.inputs, *(each.group.items[i].inputs for i in indices_of(each.claim.extent.items))
        )
        origins.update(crossing.origin for crossing in each.group.crossings)
    yield from ((core, made) for made in core.holdings.get_all(sorted(ids), Actuation))
    for origin, slots in crossed_by(core, intent.id).items() if origins else ():
        yield from (held for slot in slots if origin in origins for held in core.coalitions.versions_in(slot))


def has_lapsed(core: Core, permit: VerifiedRecord[Permit]) -> bool:
    """Whether a permit has expired, or rules have changed since. A new decision on its intent may get keys again."""
    body, ask = permit.body, core.holdings.get(permit.body.ask, Ask)
    if (
        core.clock.now() >= body.expires
        or body.epoch != core.holdings.epoch.id
        or doubtful(core.holdings, permit)
    ):
        return True
    owners = {owner for claim in body.claims for owner in claim.state.owners}
    policies = sorted(core.holdings.every(OwnerPolicy), key=lambda each: each.header.number)
    newest = {each.member: each for each in policies if each.member in owners}
    relied = ask.body.relied if ask is not None else ()
    return any(each.header.at >= body.t and each.id not in relied for each in newest.values())


def require_in_force(core: Core, intent: VerifiedRecord[Intent], permit: VerifiedRecord[Permit]) -> None:
    """Check a permit of any member against all that this node holds now.

    Raises:
        Refused: `permit_expired`, `key_refused`, `adverse_held`, `governance_missing`.
    """
    holdings = core.holdings
    if has_lapsed(core, permit):
        raise Refused("permit_expired", "the permit has expired, or rules have changed since it was given")
    votes = {vote.id: vote for vote in holdings.get_all(permit.body.votes, Vote)}
    if (problem := permit_problem(permit, intent, votes, holdings.epoch)) is not None:
        raise Refused("key_refused", f"the permit does not count: {cause_form(problem.cause).in_words()}")
    ask = holdings.get(permit.body.ask, Ask)
    # A reader could leave out the record that was revoked.
    if ask is None or any(holdings.get(each) is None for each in ask.body.relied):
        raise Refused("key_refused", "records on which the permit rests are missing")
    require_nothing_adverse(holdings, intent, permit)


def require_attested(classes: Iterable[PermittedClass], recipient: Recipient) -> None:
    """Raises: Refused: `key_refused`: voters have attested a process, and it has not signed the recipient's key."""
    for key in {each.claim.state.context_key for each in classes} - {b""}:
        if not verify_signature(
            PublicKey(ED25519, key), recipient_statement(recipient.key), recipient.signature
        ):
            raise Refused("key_refused", "only the process that was attested for this permit gets keys")


def require_readable(core: Core, made: Made, member: str, passed_over: Collection[str] = ()) -> None:
    """Check that an own version still counts in all of its coalitions, and that a partner may have a copy of it.

    Args:
        passed_over: as in `lineage_problem`.

    Raises:
        Refused: `key_refused`, `governance_missing`.
    """
    for each, twin in _with_twins(core, made):
        problem = lineage_problem(each, twin, frozenset(passed_over))
        why = cause_form(problem.cause).in_words() if problem is not None else ""
        if member != made.member:
            why = why or said_outdated(each, twin.id) or _why_not_released(each, twin, member)
        if why:
            # A partner learns no reason from a coalition that it is not in.
            told = (
                why
                if each is core or member == made.member
                else "its writer's other rules allow none. Ask it why"
            )
            raise Refused("key_refused", f"{made.body.asset} gets no key: {told}")


def _why_not_released(core: Core, made: Made, member: str) -> str:
    governance = governance_in(core)
    lacks = lacking(core.holdings, governance, made, member, core.clock.now())
    if (
        lacks.each_version
        and not lacks.withheld
        and not lacks.owners
        and set(lacks.approvals) <= set(lacks.each_version)
    ):
        # The approval of one version ends within days. It had to stand when the copy was made, and not be taken back.
        copies = (
            each.holdings.get(released(each.holdings, twin, member)) for each, twin in _with_twins(core, made)
        )
        if any(
            not lacking(core.holdings, governance, made, member, copy.header.at) for copy in copies if copy
        ):
            return ""
    return "; ".join(term.in_words() for term in copy_lacks(made.body, member, lacks))
