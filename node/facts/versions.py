"""Looks up a version's work and twins, and whether its permit, reports or audit mode keep it from being lineage."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from typing import Final

from comity.attestation.authority.epochs import EpochState
from comity.attestation.authority.findings import Finding, refuse, version_named
from comity.attestation.judgement.lineage import actuation_problem
from comity.attestation.judgement.reporting_rights import ReportingRights, may_report
from comity.attestation.judgement.tally import permit_problem
from comity.attestation.machines.holdings import Holdings
from comity.attestation.machines.invalidation import adverse_effects
from comity.attestation.machines.stricter_policies import columns_withheld, stricter_since
from comity.attestation.machines.voter import adverse_to
from comity.node.client.audit_mode_file import Observed
from comity.node.client.problems import Refused, first_of
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import standing_heads
from comity.node.core.own_log import placed_controls
from comity.node.facts.assets import governance_in
from comity.node.facts.audit_mode_records import audit_modes
from comity.node.facts.newly_masked_columns import columns_replaced
from comity.node.messages.terms import obligation_form
from comity.protocol.bodies.execution import Actuation, Intent, Permit, RunReference, Start, Verification
from comity.protocol.deciding.relied_records import lineage_of
from comity.protocol.writing.spelling import column_as_written
from comity.protocol.writing.verified import AnyRecord, VerifiedRecord, is_a, only

VERSIONS_KEPT_MAX: Final = 16_384
"""Versions whose columns are remembered. A step can read 10,000, and a held run looks at its inputs each second."""


def work_on(core: CoalitionCore, intent: bytes) -> list[VerifiedRecord[Start | Actuation]]:
    """This organization's starts and actuations under all permits of an intent, the oldest first."""
    permits = only(Permit, core.holdings.about(intent))
    under = (record for permit in permits for record in core.holdings.under(permit.id))
    own = (r for r in under if (is_a(r, Start) or is_a(r, Actuation)) and r.member == core.identity.member)
    return sorted(own, key=lambda record: (record.header.at, record.body.attempt))


def was_in_audit_mode(core: CoalitionCore, version: VerifiedRecord[Actuation]) -> bool:
    """Whether the asset of an own version has been in audit mode since. Then it may have been written without a record.

    Such steps also run while the node is down, so the node never knows that there was none.
    """
    asset = version.body.asset
    if version.member != core.identity.member:
        return False
    records = dict(with_twins(core, version))
    for coalition in core.coalitions:
        signed = list(placed_controls(coalition.store, "audit_mode"))
        place = coalition.store.place(records[coalition].id) if coalition in records else 0
        modes = audit_modes(body.parameters for _, _, body in signed)
        was_covered = False
        for (stored, at, _), mode in zip(signed, modes, strict=True):
            covers = mode is not None and Observed(mode.patterns).covers(asset)
            # The order in a store is exact. For a coalition that lacks the version, only the time is left.
            is_later = stored > place if place else at > version.header.at
            was_covered = (was_covered or covers) if is_later else (bool(place) and covers)
        if was_covered:
            return True
    return core.observed().covers(asset)


def run_behind(core: CoalitionCore, version: Actuation) -> RunReference:
    """The run that began the work on a version, or empty names. It may continue the run of the intent."""
    started = core.holdings.get(version.start, Start)
    return started.body.run if started is not None else RunReference(orchestrator="", run="")


def verdicts_on(core: CoalitionCore, staged: AnyRecord) -> list[VerifiedRecord[Verification]]:
    """The verifications in which the writer of a staged result says why it was not promoted."""
    about = (*core.holdings.about(staged.id), *core.holdings.adverse_about({staged.id}))
    return [verdict for verdict in only(Verification, about) if verdict.member == staged.member]


def with_twins(
    core: CoalitionCore, version: VerifiedRecord[Actuation]
) -> list[tuple[CoalitionCore, VerifiedRecord[Actuation]]]:
    """The records of a version in all coalitions that the organization takes part in, beginning with the given one."""
    return [(core, version), *core.coalitions.twins(core, version)]


def certificate_problems(
    versions: Iterable[tuple[CoalitionCore, VerifiedRecord[Actuation]]],
) -> Iterator[tuple[tuple[CoalitionCore, VerifiedRecord[Actuation]], Finding]]:
    """The versions that no sound permit has allowed. Each permit is checked once: it may cover thousands."""
    checked: dict[bytes, Finding | None] = {}

    def once(
        permit: VerifiedRecord[Permit],
        intent: VerifiedRecord[Intent],
        held: Mapping[bytes, AnyRecord],
        epoch: EpochState,
    ) -> Finding | None:
        if permit.id + intent.id not in checked:
            checked[permit.id + intent.id] = permit_problem(permit, intent, held, epoch)
        return checked[permit.id + intent.id]

    for core, version in versions:
        permit = core.holdings.get(version.body.permit, Permit)
        intent = core.holdings.get(version.body.intent, Intent)
        if version.header.outcome != "promoted" or permit is None or intent is None:
            yield (core, version), refuse("lineage_missing", asset=version.body.asset)
            continue
        held, _ = lineage_of((version.id,), core.holdings.get)
        problem = actuation_problem(version, permit, intent, held, core.holdings.epochs, once)
        if problem is not None:
            yield (core, version), problem


def findings_against(core: CoalitionCore, version: VerifiedRecord[Actuation]) -> list[Finding]:
    """The adverse records that count against a version now. Raises: Refused: `governance_missing`."""
    adverse = adverse_effects(core.holdings, version, core.clock.now())
    if adverse is None:
        raise Refused("governance_missing", "taxonomy or policies of the epoch have not arrived yet", 503)
    findings = [finding for findings in adverse.against.values() for finding in findings]
    if version.id in adverse.struck:
        reason = adverse.struck[version.id]
        return [refuse("input_struck", reason=reason, **version_named(version)), *findings]
    return findings


def held_version(core: CoalitionCore, target: bytes) -> VerifiedRecord[Actuation]:
    version = core.holdings.get(target, Actuation)
    if version is None:
        raise Refused("not_found", f"this node holds no version with the id {target.hex()[:16]}", 404)
    return version


def report_counts(core: CoalitionCore, report: AnyRecord, version: AnyRecord) -> bool:
    """Whether voters listen to the author of a report about this version."""
    governance = core.holdings.governance()
    if governance is None:
        return False
    _, links = adverse_to({version.id}, core.holdings)
    speakers = ReportingRights(governance.epoch, governance.taxonomy, governance.observers, links)
    return may_report(report, version, speakers)


def revoked_by(records: Iterable[AnyRecord]) -> set[bytes]:
    """The ids that revocations among the records name."""
    return {subject for r in records if r.header.kind == "revocation" for subject in r.header.subject}


def columns_outdated(core: CoalitionCore, version: bytes, kept: frozenset[str] | None) -> tuple[str, ...]:
    """The columns of a version that policy has come to withhold, and that a step which reads the version could pass on.

    Args:
        kept: the columns that the step makes; None if it may make any.
    """
    dropped, replaced = _newly_dropped_and_replaced(core.holdings, core.holdings.epoch.id, version)
    passed_on = dropped if kept is None else (name for name in dropped if name in kept)
    # No class would follow a replaced column into one of another name.
    return tuple(dict.fromkeys((*passed_on, *replaced)))


@lru_cache(maxsize=VERSIONS_KEPT_MAX)
def _newly_dropped_and_replaced(
    holdings: Holdings, epoch: bytes, version: bytes
) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """The columns of a version that the policies of an epoch, the newest one, have come to drop, and to replace."""
    governance, record = holdings.governance(), holdings.get(version, Actuation)
    if governance is None or governance.epoch.id != epoch or record is None:
        return (), ()
    return columns_withheld(holdings, governance, record), columns_replaced(holdings, governance, record)


def outdated_message(core: CoalitionCore, version: bytes, kept: frozenset[str] | None = None) -> str:
    """Name the columns as in `columns_outdated`, and who makes the version again. Empty if there are none."""
    record, columns = core.holdings.get(version, Actuation), columns_outdated(core, version, kept)
    if record is None or not columns:
        return ""
    slot = record.body.asset + (f"@{record.body.partition}" if record.body.partition else "")
    names = first_of([*map(column_as_written, columns)])
    return (
        f"{slot} was made under an earlier policy, and the policy in force withholds some of its columns. Nobody reads"
        f" it in this coalition until {record.member} makes it again. The columns are: {names}"
    )


def why_stricter(core: CoalitionCore, version: VerifiedRecord[Actuation]) -> str:
    """How today's rules would withhold more of a version than those of its permit; empty if they would not."""
    holdings = core.holdings
    permit, intent = holdings.get(version.body.permit, Permit), holdings.get(version.body.intent, Intent)
    if permit is None or intent is None or permit.body.epoch not in holdings.epochs:
        return "this node does not hold its permit, so it cannot compare the rules"
    stricter = stricter_since(holdings, governance_in(core), version, intent, permit)
    rules = f"it was made under earlier rules, and those of {core.name} now"
    if stricter.columns:
        return (
            f"{rules} withhold some of its columns: {first_of([*map(column_as_written, stricter.columns)])}"
        )
    if stricter.obligations:
        return f"{rules} ask to {first_of([obligation_form(one).in_words() for one in stricter.obligations])}"
    return f"{rules} refuse it" if stricter.refuses else ""


def require_up_to_date(
    core: CoalitionCore, asset: str, partition: str, realm: str, kept: frozenset[str] | None
) -> None:
    """Check that the newest version of an input holds no column that policy withholds today.

    A version stays as it was made when policies become stricter. If it holds columns that they withhold, the node asks
    for no step that reads it until its writer makes it again. This is the node's own check: voters do not repeat it.

    Raises:
        Refused: `input_without_lineage`. The message names the columns, and who makes the version again.
    """
    heads = standing_heads(core, asset, partition, realm)
    message = outdated_message(core, heads[0].actuation, kept) if heads else ""
    if not message:
        return
    writer = core.holdings.epoch.writer_of(asset)
    hint = "materialize it again"
    if writer != core.identity.member:
        hint = f"ask {writer} to {hint}, and then run this step again"
    raise Refused("input_without_lineage", message, 409, hint)
