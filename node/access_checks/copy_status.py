"""Explains why a copy for a partner is blocked, and computes the status of versions that need approval.

Some asset versions must be approved individually before a partner receives them. The code calls such a version a
*result*. Its status is waiting, approved, copied, declined, or outdated. Stores, commands, and the web UI display this
status.

The status is derived from the node's stored records, using the conditions in `node/access_checks/condition_table.py`,
so it is the same after a restart.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from typing import Literal

from comity.attestation.evaluation.adverse import OUT_OF_DATE
from comity.attestation.state_machines.releases import ReleaseNeeds, list_recipients_awaiting_approval
from comity.node.access_checks.authorization import iter_unmet_conditions
from comity.node.access_checks.receiver_conditions import check_result_was_copied
from comity.node.access_checks.request import AccessRequest, Remedy, UnmetCondition
from comity.node.client.problems import RequestRefusedError, format_clause
from comity.node.client.step_schemas import CodedReason
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import format_local_asset_name
from comity.node.derived_state.results import (
    PENDING_VERSIONS_MAX,
    VersionRecord,
    find_last_copied_version,
    is_copied,
    iter_heads_needing_approval,
    iter_versions_from_head,
    merge_release_blockers,
)
from comity.node.messages.copy_causes import OUT_OF_DATE_MESSAGE, explain_canceled_copy
from comity.node.store.rows import Head


def build_copy_request(
    core: CoalitionCore, record: VersionRecord, receiver: str, *, is_unencrypted: bool = False
) -> AccessRequest[Literal["copy"]]:
    return AccessRequest("copy", core, [(core, record)], receiver=receiver, is_unencrypted=is_unencrypted)


def _find_permanent_blocker(unmet: Sequence[UnmetCondition]) -> UnmetCondition | None:
    """Return the unmet condition that permanently prevents copying a version, or `None` if there is none.

    If there are several, an approver's decision to decline the copy is returned in preference to the others.
    """
    blockers = (condition for condition in unmet if condition.remedy is Remedy.NEW_VERSION)
    return min(blockers, key=lambda condition: condition.cause.code != "copy_declined", default=None)


def describe_unmet_condition(unmet: UnmetCondition) -> str:
    """Describe an unmet access condition as a clause about the affected version, such as "it is no longer valid"."""
    if unmet.cause.code == OUT_OF_DATE:
        return OUT_OF_DATE_MESSAGE
    if unmet.remedy is not Remedy.NEW_VERSION or unmet.cause.code.startswith("copy_"):
        return unmet.cause.message
    return f"it is no longer valid ({unmet.cause.describe()})"


def _get_blocked_state(blocker: UnmetCondition) -> Literal["declined", "outdated"]:
    return "declined" if blocker.cause.code == "copy_declined" else "outdated"


def list_copy_blockers(
    request: AccessRequest[Literal["copy"]], unmet: Sequence[UnmetCondition], *, has_copy: bool = False
) -> list[CodedReason]:
    """Return the causes that block copying a version to a partner, limited to those that should be fixed first.

    If one cause blocks the copy permanently, return only that cause. Otherwise, someone might be asked to approve a
    version that can never be copied.
    """
    ((_, version),) = request.versions
    if (blocker := _find_permanent_blocker(unmet)) is not None:
        state = _get_blocked_state(blocker)
        reason = describe_unmet_condition(blocker)
        final_cause = explain_canceled_copy(
            version.body, request.receiver, state, reason, is_result=bool(request.results)
        )
        return [replace(final_cause, message=reason) if has_copy else final_cause]
    hinted = ((condition.cause, condition.hint) for condition in unmet if condition.remedy is unmet[0].remedy)
    causes = (
        replace(cause, message=format_clause(cause.message, hint)) if hint else cause
        for cause, hint in hinted
    )
    return list({cause.message: cause for cause in causes}.values())


@dataclass(frozen=True, slots=True)
class CopyStatus:
    """Whether one asset version has been approved for copying to one member, or to all members (`EVERYBODY`).

    Attributes:
        missing_approvals: the approvals and owner consents that are still missing. This covers only the coalition that
            the caller asked about.
        causes: why the copy is not allowed. This covers all of the node's coalitions.
        reason: the explanation for a status of `declined` or `outdated`.
        last_approved: the newest version of the same partition that has been copied to the recipient.
    """

    version: VersionRecord
    recipient: str
    state: Literal["waiting", "approved", "copied", "declined", "outdated"]
    missing_approvals: ReleaseNeeds
    causes: Sequence[CodedReason] = ()
    reason: str = ""
    last_approved: VersionRecord | None = None


def iter_all_copy_statuses(core: CoalitionCore) -> Iterator[CopyStatus]:
    """Yield the copy status of the versions that need approval, across all of this organization's asset partitions."""
    for head in iter_heads_needing_approval(core):
        yield from iter_partition_copy_statuses(core, head)


def iter_partition_copy_statuses(core: CoalitionCore, head: Head) -> Iterator[CopyStatus]:
    """Yield the approval status of a partition's recent versions, once for each partner that would receive them.

    For each recipient, this covers the last version that was copied to that recipient and all newer versions. A version
    that can never be copied is `declined` or `outdated`. Any other uncopied version is `waiting` until every condition
    for the copy is met, and is then `approved`.
    """
    last_by_recipient: dict[str, VersionRecord | None] = {}
    for version in islice(iter_versions_from_head(core, head), PENDING_VERSIONS_MAX):
        for recipient in list_recipients_awaiting_approval(core.record_set, version):
            if recipient not in last_by_recipient:
                last = last_by_recipient[recipient] = find_last_copied_version(core, version, recipient)
                if last is not None:
                    yield CopyStatus(last, recipient, "copied", ReleaseNeeds(), last_approved=last)
            if (
                last := last_by_recipient[recipient]
            ) is None or last.body.generation < version.body.generation:
                yield _build_uncopied_status(core, version, recipient, last)
        if last_by_recipient and all(
            last and last.body.generation >= version.body.generation for last in last_by_recipient.values()
        ):
            return


def list_version_copy_statuses(core: CoalitionCore, record: VersionRecord) -> list[CopyStatus]:
    """Return the copy status of one of this organization's asset versions for each recipient.

    Raises:
        `RequestRefusedError`: with the code `not_found`, if the version belongs to another organization or was never
            held for approval.
    """
    recipients = (
        list_recipients_awaiting_approval(core.record_set, record)
        if record.member == core.identity.member
        else []
    )
    if not recipients:
        text = (
            f"Version {record.body.generation} of {format_local_asset_name(core, record.body.asset)} was never held for"
            " approval."
        )
        raise RequestRefusedError(
            "not_found", text, 404, "To see which results are awaiting approval, run `comity release list`."
        )
    return [get_copy_status(core, record, recipient) for recipient in recipients]


def get_copy_status(core: CoalitionCore, record: VersionRecord, recipient: str) -> CopyStatus:
    last = find_last_copied_version(core, record, recipient)
    if is_copied(core, record, recipient):
        return CopyStatus(record, recipient, "copied", ReleaseNeeds(), last_approved=last)
    return _build_uncopied_status(core, record, recipient, last)


def reopen_withdrawn_copy(core: CoalitionCore, status: CopyStatus) -> CopyStatus:
    """Return a copied version as uncopied if its approval was withdrawn. Fetches and keys then need a new approval."""
    if status.state != "copied":
        return status
    if not any(check_result_was_copied(build_copy_request(core, status.version, status.recipient))):
        return status
    return _build_uncopied_status(core, status.version, status.recipient, status.last_approved)


def _build_uncopied_status(
    core: CoalitionCore, version: VersionRecord, recipient: str, last: VersionRecord | None
) -> CopyStatus:
    request = build_copy_request(core, version, recipient)
    unmet = list(iter_unmet_conditions(request))
    missing_approvals = merge_release_blockers(
        missing.needs for missing in request.missing_releases if missing.core is core
    )
    causes = list_copy_blockers(request, unmet)
    if (blocker := _find_permanent_blocker(unmet)) is not None:
        return CopyStatus(
            version,
            recipient,
            _get_blocked_state(blocker),
            missing_approvals,
            causes,
            describe_unmet_condition(blocker),
            last,
        )
    return CopyStatus(
        version, recipient, "waiting" if unmet else "approved", missing_approvals, causes, last_approved=last
    )


def build_view_request(core: CoalitionCore, version: VersionRecord) -> AccessRequest[Literal["look"]]:
    """Build the access request that lets an approver view the rows of a version that was held for approval.

    The request names one recipient of the version. If there are several, a recipient that may still receive the version
    is preferred.

    Raises:
        `RequestRefusedError`: with the code `not_found`, if the version belongs to another organization or was never
            held for approval.
    """
    requests = [
        AccessRequest("look", core, [(core, version)], receiver=result.recipient)
        for result in list_version_copy_statuses(core, version)
    ]
    return min(requests, key=lambda request: any(iter_unmet_conditions(request)))


def explain_view_denial(core: CoalitionCore, version: VersionRecord) -> str:
    """Return why nobody may currently view the rows of a version held for approval, or `""` if an approver may."""
    unmet = next(iter_unmet_conditions(build_view_request(core, version)), None)
    return "" if unmet is None else describe_unmet_condition(unmet)
