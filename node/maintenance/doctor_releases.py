"""The doctor's list of the members that a broad release would cover, but that a class's own releases leave out."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from comity.attestation.policy.releases import EVERYBODY, get_release_terms_for_classes, is_class_within
from comity.node.coalition.epoch_view import get_epoch_policies
from comity.node.maintenance.doctor_findings import DoctorContext, DoctorFinding, build_warning_finding
from comity.protocol.bodies.governance import Policy
from comity.protocol.serialization.identifiers import get_member_id


def check_narrower_releases(context: DoctorContext) -> Iterator[DoctorFinding]:
    """Report each data class that some members can't receive, although a broader class is released to them."""
    if context.file is None or context.epoch is None:
        return
    for policy in get_epoch_policies(context.file, context.file.epochs[-1]).values():
        for data_class in sorted({release.data_class for release in policy.releases}):
            if members := _list_excluded_members(policy, data_class, context.epoch.members):
                text = (
                    f"{', '.join(members)} can't receive this data class, because it has its own [[releases]]"
                    " entries, so the release of a broader class doesn't cover it. If they should receive it, add"
                    f" them to the `recipients` of an entry for {data_class}."
                )
                yield build_warning_finding("policies", text, about=data_class)


def _list_excluded_members(policy: Policy, data_class: str, members: Iterable[str]) -> list[str]:
    recipients = {
        member
        for release in policy.releases
        if is_class_within(data_class, release.data_class)
        for member in release.recipients
    }
    if EVERYBODY in recipients:
        recipients = recipients.union(members) - {EVERYBODY}
    # A member needs no release if it writes all the assets of the class.
    writers = {
        get_member_id(entry.pattern)
        for entry in policy.assets
        if is_class_within(entry.data_class, data_class)
    }
    return sorted(
        member
        for member in recipients
        if writers != {member} and get_release_terms_for_classes([policy], [data_class], member).withheld
    )
