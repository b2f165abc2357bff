"""Decides whose failed check, dispute or quarantine counts against a version or another record.

A report is an adverse record with an outcome: a failed check, a dispute, a quarantine. A report by an organization or
its node counts as the organization's word. A person or an agent can report only within its credential. If its authority
is taken back, its reports stop counting. Otherwise one lost key could block an asset for ever.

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
    """The facts that decide whether a report counts.

    Attributes:
        observers: members whose reports policy admits for assets that are not theirs.
        links: the credentials above the keys of persons and agents that report, by id.
        edition: that of a judgement. A node's own checks follow the newest.
    """

    epoch: EpochState
    taxonomy: Taxonomy
    observers: frozenset[str] = frozenset()
    links: Mapping[bytes, AnyRecord] = field(default_factory=dict[bytes, AnyRecord])
    edition: Edition = Edition.FOURTH


def is_report(record: AnyRecord) -> bool:
    """Whether a record is adverse by its outcome. A revocation has no outcome, so it is not a report."""
    return record.header.outcome is not None and record.is_adverse()


def collect_reporter_credentials(
    records: Iterable[AnyRecord], find: Callable[[bytes], AnyRecord | None]
) -> dict[bytes, AnyRecord]:
    """The credentials above the keys of the persons and agents that report, by id.

    A credential is verified before the records that it vouches for. So a node that holds a report holds these, too.
    """
    return collect_author_credentials((r for r in records if is_report(r) and r.role == "subject"), find)


def collect_author_credentials(
    records: Iterable[AnyRecord], find: Callable[[bytes], AnyRecord | None]
) -> dict[bytes, AnyRecord]:
    """The credentials above the keys of the authors of records, by id, if they are held."""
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
    """A report and the credentials that it rests on. Reports by organizations and nodes rest on no credential."""
    path = [report]
    while report.role == "subject" and len(path) <= CHAIN_MAX:
        link = links.get(path[-1].authority or b"")
        if link is None:
            break
        path.append(link)
    return tuple(path)


def may_report(record: AnyRecord, target: AnyRecord, reporting_rights: ReportingRights) -> bool:
    """Whether a report counts for a record: its member is entitled, and its author's credential covers the report.

    Entitled are the record's own member, the owners of an actuation, and the observers that policy names.
    """
    entitled = {target.member} | reporting_rights.observers
    state = target.header.governance
    if isinstance(target.body, MaterializationRecord) and state is not None:
        entitled |= set(state.owners)
    if record.member not in entitled:
        return False
    return record.role != "subject" or _is_within_credential(record, target, reporting_rights)


def _is_within_credential(record: AnyRecord, target: AnyRecord, reporting_rights: ReportingRights) -> bool:
    """Whether the author's chain was sound at the time that the report states, and covers the assets concerned.

    A credential that allows to observe or make all these assets covers the report. The key that signed a record may
    always report on that record.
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
    """The assets that a record is about: the asset of an actuation, or all assets that an intent would make."""
    if isinstance(target.body, MaterializationRecord):
        return (target.body.asset,)
    return tuple(group.asset for group in target.body.classes) if isinstance(target.body, Intent) else ()
