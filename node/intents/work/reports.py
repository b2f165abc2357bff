"""Signs and withdraws this organization's reports about versions: verifications, and the results of checks."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.judgement.passed_checks import ASSET_CHECK
from comity.attestation.machines.voter import adverse_to
from comity.node.client.forms import (
    CheckAnswer,
    CheckForm,
    VerificationAnswer,
    VerificationForm,
    WithdrawalAnswer,
)
from comity.node.client.problems import Refused, id_in_form
from comity.node.core.core import Core
from comity.node.facts.assets import asset_id
from comity.node.facts.targets import target_of
from comity.node.facts.versions import held_version, report_counts, revoked_by
from comity.node.messages.terms import cause_of
from comity.protocol.envelope import SignedRecord
from comity.protocol.errors import DecodeError, LocalProtocolError
from comity.protocol.execution import Actuation, Observation, Verification
from comity.protocol.governance import Revocation
from comity.protocol.verified import AnyRecord, only

if TYPE_CHECKING:
    pass


def verify_version(core: Core, form: VerificationForm) -> VerificationAnswer:
    """Sign and publish what this organization found in a version.

    If a failed verification counts, the writer's node reacts to it: see `comity.node.core.aftermath`.

    Raises:
        Refused: `not_found`, `form_invalid`, `not_promoted`.
    """
    made = held_version(core, target_of(core, form.name, form.partition))
    if made.header.outcome != "promoted":
        raise Refused("not_promoted", f"{made.id.hex()[:16]} is {made.header.outcome}, so nobody can read it")
    checks = tuple(cause_of(term) for term in form.checks)
    try:
        record = core.identity.author.write(
            "verification",
            Verification(salt=NO_SALT, checks=checks),
            core.clock.now(),
            subject=(made.id,),
            outcome=form.outcome,
            realm=made.header.realm,
        )
    except (LocalProtocolError, DecodeError) as exc:
        raise Refused("form_invalid", str(exc), 422) from exc
    core.publish([record])
    said = core.holdings.get(record.id)
    counts = said is not None and form.outcome == "failed" and report_counts(core, said, made)
    return VerificationAnswer(
        verification=record.id.hex(),
        actuation=made.id.hex(),
        asset=made.body.asset,
        partition=made.body.partition,
        outcome=form.outcome,
        counts=counts,
    )


def checked_everywhere(core: Core, form: CheckForm, since: int | None = None) -> CheckAnswer:
    """Record the result of a check in each coalition that has a record of the version, as `checked` does."""
    version = id_in_form(form.actuation, "actuation")
    core = core.coalitions.holder(version, core)
    said = checked(core, form, since)
    for other, twin in core.coalitions.twins(core, held_version(core, version)):
        checked(other, replace(form, actuation=twin.id.hex()), since)
    return said


def checked(core: Core, form: CheckForm, since: int | None = None) -> CheckAnswer:
    """Sign and publish the result of a check on a version.

    If the same check had the opposite result for this version before, and this node's key signed it, that is
    withdrawn.

    Args:
        since: if the request may have been answered before, the time from which on. The record of that answer is the
            answer again.

    Raises:
        Refused: `not_found`, `form_invalid`.
    """
    made = core.holdings.get(id_in_form(form.actuation, "actuation"), Actuation)
    slot = (asset_id(core, form.asset), form.partition)
    if made is None or (made.body.asset, made.body.partition) != slot:
        raise Refused("not_found", f"this node holds no version {form.actuation[:16]} of {slot[0]}", 404)
    outcome = "passed" if form.passed else "failed" if form.severity == "error" else "observed"
    parameters: dict[str, int | str] = {"check": form.check, "severity": form.severity}
    now = core.clock.now()
    if since is not None and (same := _said_since(core, made, outcome, parameters, since)) is not None:
        return CheckAnswer(same.id.hex(), report_counts(core, same, made))
    before = _said_otherwise(core, made, form)
    try:
        body = Observation(salt=NO_SALT, claim=ASSET_CHECK, parameters=parameters)
        record = core.identity.author.write(
            "observation", body, now, subject=(made.id,), outcome=outcome, realm=made.header.realm
        )
    except (LocalProtocolError, DecodeError) as exc:
        raise Refused("form_invalid", str(exc), 422) from exc
    reason = "check_passed" if form.passed else "check_failed"
    core.publish([record, *(_revocation(core, each, reason) for each in before)])
    said = core.holdings.get(record.id)
    return CheckAnswer(record.id.hex(), said is not None and report_counts(core, said, made))


def _said_since(
    core: Core, made: AnyRecord, outcome: str, parameters: Mapping[str, int | str], since: int
) -> AnyRecord | None:
    """The newest report of this node, not older than `since`, with the same result of the same check."""
    against, _ = adverse_to({made.id}, core.holdings)
    same = [
        r
        for r in only(Observation, (*core.holdings.about(made.id), *against.values()))
        if r.header.at >= since
        and r.header.key == core.identity.author.signer.key_id
        and r.header.outcome == outcome
        and (r.body.claim, dict(r.body.parameters)) == (ASSET_CHECK, parameters)
    ]
    return max(same, key=lambda r: (r.header.at, r.id), default=None)


def _said_otherwise(core: Core, made: AnyRecord, form: CheckForm) -> list[AnyRecord]:
    """The opposite results of the same check that this node has signed and not withdrawn."""
    if form.passed:
        said, _ = adverse_to({made.id}, core.holdings)
        gone = revoked_by(said.values())
    else:
        said = {r.id: r for r in core.holdings.about(made.id) if r.header.outcome == "passed"}
        gone = revoked_by(core.holdings.adverse_about(said))
    return [
        r
        for r in only(Observation, said.values())
        if r.header.key == core.identity.author.signer.key_id
        and r.body.claim == ASSET_CHECK
        and r.body.parameters.get("check") == form.check
        and r.id not in gone
    ]


def _revocation(core: Core, said: AnyRecord, reason: str) -> SignedRecord:
    back = Revocation(salt=NO_SALT, reason=reason)
    return core.identity.author.write("revocation", back, core.clock.now(), subject=(said.id,))


def withdraw(core: Core, record_id: bytes) -> WithdrawalAnswer:
    """Withdraw a report of this node about a version. If it is withdrawn already, the answer is the same revocation.

    Raises:
        Refused: `not_found`, or `not_its_author`: another key signed the report.
    """
    said = core.holdings.get(record_id)
    if said is None or not isinstance(said.body, Verification | Observation):
        raise Refused("not_found", f"this node holds no verification {record_id.hex()[:16]}", 404)
    if said.header.key != core.identity.author.signer.key_id:
        raise Refused(
            "not_its_author",
            f"another key of {said.member} signed it",
            hint="its organization can withdraw it: run `comity credential revoke` with the id of the record",
        )
    by = core.identity.author.signer.key_id
    before = [
        r
        for r in core.holdings.adverse_about({said.id})
        if r.header.kind == "revocation" and r.header.key == by
    ]
    if before:
        return WithdrawalAnswer(revocation=min(r.id for r in before).hex(), record=said.id.hex())
    record = _revocation(core, said, "verification_withdrawn")
    core.publish([record])
    return WithdrawalAnswer(revocation=record.id.hex(), record=said.id.hex())
