"""Remembers the steps that cross between a node's coalitions, and tells each coalition when a version is wrong.

Spec: docs/spec/crossing.md section 5.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.judgement.passed_checks import ASSET_CHECK
from comity.attestation.machines.aftermath import FAILED, against, is_wrong
from comity.node.core.coalitions import BaseCore, C
from comity.node.core.intent_state import IntentState, decode_state
from comity.protocol.contradictions import Slot, slot_of
from comity.protocol.encoding import encode
from comity.protocol.execution import Actuation, Intent, Observation, Verification
from comity.protocol.identifiers import sha256
from comity.protocol.outcome import Cause
from comity.protocol.verified import VerifiedRecord, is_a

ELSEWHERE: Final = Cause(code="found_wrong_elsewhere")
"""The only reason that one coalition is told for what was found in another."""


def state_of(core: BaseCore, intent: bytes) -> IntentState:
    row = core.store.intent(intent)
    return decode_state(row.state) if row is not None else IntentState()


def together(core: C, intent: bytes) -> list[tuple[C, bytes]]:
    """All intents of the step of an intent, each with the core of its coalition, beginning with the first."""
    if not core.coalitions.are_several:
        # There can be no link, which saves each request a read of the store.
        return [(core, intent)]
    core = core.coalitions.holder(intent, core)
    ids = map(bytes.fromhex, state_of(core, intent).together_with)
    return [(core.coalitions.holder(each, core), each) for each in ids] or [(core, intent)]


def crossed_by(core: BaseCore, intent: bytes) -> dict[bytes, list[Slot]]:
    """The versions behind each origin that an intent of this node names."""
    asked = core.holdings.get(intent, Intent)
    if asked is None or not any(group.crossings for group in asked.body.classes):
        return {}
    return {bytes.fromhex(origin): slots for origin, slots in state_of(core, intent).crossed.items()}


def crossed_into(core: BaseCore, made: VerifiedRecord[Actuation]) -> Iterator[tuple[bytes, Slot]]:
    """The versions of other coalitions that a version of this organization is made from, each with its origin."""
    is_own = made.member == core.identity.member
    intent = core.holdings.get(made.body.intent, Intent) if is_own else None
    groups = (group for group in intent.body.classes if group.asset == made.body.asset) if intent else ()
    origins = {crossing.origin for group in groups for crossing in group.crossings}
    for origin, slots in crossed_by(core, made.body.intent).items() if origins else ():
        yield from ((origin, slot) for slot in slots if origin in origins)


def key_of(coalition: bytes, slot: Slot) -> bytes:
    """Stands for a version of another coalition among the inputs in the store of `coalition`."""
    return sha256(encode([coalition, sha256(encode(list(slot)))]))


def wrong_origin(core: BaseCore, made: VerifiedRecord[Actuation]) -> bytes | None:
    """The origin of a version that was found wrong in another coalition, and that a version is made from."""
    now, others = core.clock.now(), core.coalitions.beside(core)
    return next(
        (
            origin
            for origin, slot in crossed_into(core, made)
            if any(is_wrong(c.holdings, i, now) for c in others for i in c.holdings.promoted_in(slot))
        ),
        None,
    )


def pass_on(core: BaseCore, version: VerifiedRecord[Actuation]) -> None:
    """Have the other coalitions look at what was made from a version. If it failed here, say so of its twins."""
    slot, now = slot_of(version), core.clock.now()
    if slot is None or not core.coalitions.are_several or not core.holdings.adverse_about({version.id}):
        return
    for other in core.coalitions.beside(core):
        other.unsettled.add_used(
            key_of(other.coalition, slot), wrong=is_wrong(core.holdings, version.id, now)
        )
    _pass_on_checks(core, version)
    if not _has_failed(core, version):
        return
    for other, twin in core.coalitions.twins(core, version):
        if not _has_failed(other, twin):
            body, realm = Verification(salt=NO_SALT, checks=(ELSEWHERE,)), twin.header.realm
            said = other.identity.author.write(
                "verification", body, now, subject=(twin.id,), outcome="failed", realm=realm
            )
            other.publish([said])


def checks_of(
    core: BaseCore, version: VerifiedRecord[Actuation]
) -> dict[str, list[VerifiedRecord[Observation]]]:
    """The results that this organization's node has recorded for a version, by check, also the withdrawn ones."""
    found: dict[str, list[VerifiedRecord[Observation]]] = {}
    for each in (*core.holdings.about(version.id), *core.holdings.adverse_about({version.id})):
        is_own = each.member == core.identity.member and each.role == "node"
        if is_own and is_a(each, Observation) and each.body.claim == ASSET_CHECK:
            found.setdefault(str(each.body.parameters.get("check", "")), []).append(each)
    return found


def _pass_on_checks(core: BaseCore, version: VerifiedRecord[Actuation]) -> None:
    """Record a failed check for the twins that lack it. After a restore, only a partner may have sent it back."""
    for other, twin in core.coalitions.twins(core, version):
        there = checks_of(other, twin)
        for check, results in checks_of(core, version).items():
            failed, known = ([r for r in some if r.is_adverse()] for some in (results, there.get(check, [])))
            standing = _standing(core, failed)
            if standing and len(known) < len(failed) and not _standing(other, known):
                body, now = msgspec.structs.replace(standing[0].body, salt=NO_SALT), core.clock.now()
                said = other.identity.author.write(
                    "observation", body, now, subject=(twin.id,), outcome="failed", realm=twin.header.realm
                )
                other.publish([said])


def _standing(
    core: BaseCore, reports: list[VerifiedRecord[Observation]]
) -> list[VerifiedRecord[Observation]]:
    """The reports that were not withdrawn."""
    against = core.holdings.adverse_about
    return [r for r in reports if all(each.header.kind != "revocation" for each in against({r.id}))]


def _has_failed(core: BaseCore, version: VerifiedRecord[Actuation]) -> bool:
    found = against(core.holdings, version, core.clock.now())
    return found is not None and FAILED in found.codes
