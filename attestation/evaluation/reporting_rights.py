"""Decides whose failed checks, disputes, and quarantines count against a version or another record.

These three kinds of record are called reports. A report by an organization or its node is attributed to the
organization. A person or an agent can report only within the scope of their credential. If that credential is revoked,
their reports stop counting, because otherwise one lost key could block an asset forever.

Spec: docs/spec/decision.md section 3.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field

from comity.attestation.authority.credentials import verify_credential_chain
from comity.attestation.authority.epochs import EpochState
from comity.attestation.authority.findings import Finding
from comity.protocol.bodies.execution import Intent, MaterializationRecord
from comity.protocol.bodies.governance import Credential, Taxonomy
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.limits import CHAIN_MAX
from comity.protocol.serialization.identifiers import matches_pattern
from comity.protocol.serialization.verified import AnyRecord


@dataclass(frozen=True, slots=True)
class ReportingRights:
    """The facts that determine whether an author may report a failed check, a dispute, or a quarantine.

    Attributes:
        observers: the members that a policy allows to report on other members' assets.
        links: the credentials of the people and agents who wrote reports, and of everyone who delegated to them, by ID.
        edition: the version of the evaluation rules to apply. A node's own checks use the newest version.
    """

    epoch: EpochState
    taxonomy: Taxonomy
    observers: frozenset[str] = frozenset()
    links: Mapping[bytes, AnyRecord] = field(default_factory=dict[bytes, AnyRecord])
    edition: Edition = Edition.FOURTH


def is_report(record: AnyRecord) -> bool:
    """Check whether `record` reports an adverse outcome, such as a failed check or a dispute.

    A revocation has no outcome, so it isn't a report.
    """
    return record.header.outcome is not None and record.is_adverse()


def collect_reporter_credentials(
    records: Iterable[AnyRecord], find: Callable[[bytes], AnyRecord | None]
) -> dict[bytes, AnyRecord]:
    """Return the credentials in the chains of the people and agents who wrote the reports in `records`, by ID.

    A credential is verified before the records that it authorizes, so a node that stores a report also stores these
    credentials.
    """
    return collect_author_credentials((r for r in records if is_report(r) and r.role == "subject"), find)


def collect_author_credentials(
    records: Iterable[AnyRecord], find: Callable[[bytes], AnyRecord | None]
) -> dict[bytes, AnyRecord]:
    """Return the credentials in the chains of the authors of `records`, by ID, as far as `find` can locate them."""
    links: dict[bytes, AnyRecord] = {}
    for record in records:
        credential_id = record.authority
        for _ in range(CHAIN_MAX):
            if credential_id is None or credential_id in links:
                break
            link = find(credential_id)
            if link is None or not isinstance(link.body, Credential):
                break
            links[credential_id] = link
            credential_id = link.authority
    return links


def trace_report_credentials(report: AnyRecord, links: Mapping[bytes, AnyRecord]) -> tuple[AnyRecord, ...]:
    """Return a report, such as a failed check, followed by the chain of credentials that authorizes its author.

    If an organization or a node signed the report, there is no such chain, and only the report is returned.
    """
    path = [report]
    while report.role == "subject" and len(path) <= CHAIN_MAX:
        link = links.get(path[-1].authority or b"")
        if link is None:
            break
        path.append(link)
    return tuple(path)


def may_report(record: AnyRecord, target: AnyRecord, reporting_rights: ReportingRights) -> bool:
    """Check whether the author of `record`, such as a failed check, may report on the record `target`.

    These members may report:

    - The member that signed `target`.
    - The data's owners, if `target` is a materialization record.
    - Members that a policy lists as observers.

    A person or an agent also needs a credential that covers the report.
    """
    entitled = {target.member} | reporting_rights.observers
    state = target.header.governance
    if isinstance(target.body, MaterializationRecord) and state is not None:
        entitled |= set(state.owners)
    if record.member not in entitled:
        return False
    return record.role != "subject" or _is_within_credential(record, target, reporting_rights)


def _is_within_credential(record: AnyRecord, target: AnyRecord, reporting_rights: ReportingRights) -> bool:
    """Check whether a person's or agent's credential allows them to report a failure of the record `target`.

    The credential chain must have been valid when the report was signed. The credential must allow observing or
    materializing every asset that `target` is about. That second condition is waived if the same key signed both the
    report and `target`.
    """
    if record.authority is None:
        return False
    chain = verify_credential_chain(
        record.authority,
        reporting_rights.links,
        reporting_rights.epoch,
        reporting_rights.taxonomy,
        record.header.at,
    )
    if isinstance(chain, Finding):
        return False
    if record.header.key == target.header.key:
        return True
    assets = _list_affected_assets(target)
    actions = ("observe", "materialize") if assets else ("observe",)
    return any(action in chain.subject_credential.actions for action in actions) and all(
        any(matches_pattern(pattern, asset) for pattern in chain.subject_credential.assets)
        for asset in assets
    )


def _list_affected_assets(target: AnyRecord) -> tuple[str, ...]:
    """Return the asset of a materialization record, or all the assets that an intent would write."""
    if isinstance(target.body, MaterializationRecord):
        return (target.body.asset,)
    return tuple(group.asset for group in target.body.classes) if isinstance(target.body, Intent) else ()
