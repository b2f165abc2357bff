"""The work behind a version, whether the version counts as lineage here, and whether a report about it counts."""

from __future__ import annotations

from collections.abc import Iterable

from comity.attestation.authority.findings import Finding, refuse, version_named
from comity.attestation.judgement.lineage import Epochs, actuation_problem
from comity.attestation.judgement.reporting_rights import Speakers, may_report
from comity.attestation.machines.aftermath import weighed
from comity.attestation.machines.voter import adverse_to
from comity.node.client.problems import Refused
from comity.node.core.core import Core
from comity.protocol.execution import Actuation, Intent, Permit, RunReference, Start, Verification
from comity.protocol.relied import lineage_of
from comity.protocol.verified import AnyRecord, VerifiedRecord, is_a, only


def work_on(core: Core, intent: bytes) -> list[VerifiedRecord[Start | Actuation]]:
    """This organization's starts and actuations under all permits of an intent, the oldest first."""
    permits = only(Permit, core.holdings.about(intent))
    under = (each for permit in permits for each in core.holdings.under(permit.id))
    own = (r for r in under if (is_a(r, Start) or is_a(r, Actuation)) and r.member == core.identity.member)
    return sorted(own, key=lambda each: (each.header.at, each.body.attempt))


def run_behind(core: Core, made: Actuation) -> RunReference:
    """The run that began the work on a version, or empty names. It may continue the run of the intent."""
    started = core.holdings.get(made.start, Start)
    return started.body.run if started is not None else RunReference(orchestrator="", run="")


def verdicts_on(core: Core, staged: AnyRecord) -> list[VerifiedRecord[Verification]]:
    """The verifications in which the writer of a staged result says why it was not promoted."""
    about = (*core.holdings.about(staged.id), *core.holdings.adverse_about({staged.id}))
    return [each for each in only(Verification, about) if each.member == staged.member]


def lineage_problem(
    core: Core, actuation: VerifiedRecord[Actuation], passed_over: frozenset[str] = frozenset()
) -> Finding | None:
    """Why this node does not admit an actuation as lineage, or None.

    It checks the certificate, the promotion and adverse records.

    Args:
        passed_over: codes of findings that are ignored here.
    """
    body = actuation.body
    permit, intent = core.holdings.get(body.permit, Permit), core.holdings.get(body.intent, Intent)
    if actuation.header.outcome != "promoted" or permit is None or intent is None:
        return refuse("lineage_missing", asset=body.asset)
    epochs: Epochs = core.holdings.epochs
    held, _ = lineage_of((actuation.id,), core.holdings.get)
    problem = actuation_problem(actuation, permit, intent, held, epochs)
    if problem is not None:
        return problem
    adverse = weighed(core.holdings, actuation, core.clock.now())
    if adverse is None:
        raise Refused("governance_missing", "taxonomy or policies of the epoch have not arrived yet", 503)
    if actuation.id in adverse.struck:
        return refuse("input_struck", reason=adverse.struck[actuation.id], **version_named(actuation))
    against = (finding for findings in adverse.against.values() for finding in findings)
    return next((finding for finding in against if finding.cause.code not in passed_over), None)


def held_version(core: Core, target: bytes) -> VerifiedRecord[Actuation]:
    made = core.holdings.get(target, Actuation)
    if made is None:
        raise Refused("not_found", f"this node holds no version with the id {target.hex()[:16]}", 404)
    return made


def report_counts(core: Core, said: AnyRecord, made: AnyRecord) -> bool:
    """Whether voters listen to the author of a report about this version."""
    governance = core.holdings.governance()
    if governance is None:
        return False
    _, links = adverse_to({made.id}, core.holdings)
    speakers = Speakers(governance.epoch, governance.taxonomy, governance.observers, links)
    return may_report(said, made, speakers)


def revoked_by(records: Iterable[AnyRecord]) -> set[bytes]:
    """The ids that revocations among the records name."""
    return {subject for r in records if r.header.kind == "revocation" for subject in r.header.subject}
