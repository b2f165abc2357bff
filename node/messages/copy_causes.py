"""Explains why a partner gets no copy of a version, and suggests fixes such as `comity release approve`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Final

from comity.attestation.state_machines.releases import ReleaseNeeds
from comity.node.client.consent_client import ConsentLoss
from comity.node.client.governance_schemas import ALL_MEMBERS
from comity.node.client.reason_schemas import CodedReason
from comity.node.messages.escaping import quote_for_shell
from comity.node.messages.pooled import PENDING_RESPONSE_HINT, suggest_rerunning_query
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.pooling.records import is_pooled_query_pattern, is_site_response_asset
from comity.protocol.serialization.identifiers import get_member_id
from comity.protocol.serialization.name_escaping import add_indefinite_article, unescape_asset_names

_PENDING_COPY_HINT: Final = (
    "this version is not shared with the partner through your node. If you publish it to a bucket or directory, the"
    " project's comity_copies sensor copies it within a minute. If no copy appears, check that the Dagster daemon and"
    " the sensor are running and that no other coalition is blocking the copy. Without Dagster, call"
    " Files.copy_approved"
)
OUT_OF_DATE_MESSAGE: Final = (
    "it is out of date because a consent or opt-out list changed after it was created"
)


def describe_pending_copy(asset: str, *, is_shared: bool) -> str:
    if is_shared:
        return (
            "the partner's steps can fetch this version within seconds. If they cannot, run `comity share` to see what"
            " is missing"
        )
    return PENDING_RESPONSE_HINT if is_site_response_asset(asset) else _PENDING_COPY_HINT


def suggest_rematerialization(asset: str, state: str) -> str:
    """Return advice on how to produce a new version, because the existing one will never be copied to a partner.

    `state` gives the reason why the copy won't be made, which is either `declined` or `outdated`.
    """
    if not is_pooled_query_pattern(asset):
        return "Materialize the asset again"
    if is_site_response_asset(asset) and state == "declined":
        return "This query remains declined"
    return suggest_rerunning_query(asset)


def explain_canceled_copy(
    body: MaterializationRecord, member: str, state: str, reason: str, *, is_result: bool
) -> CodedReason:
    """Explain that a version will never be copied to a member because its state is `declined` or `outdated`."""
    approval_text = (
        " and get the new version approved" if is_result and not is_site_response_asset(body.asset) else ""
    )
    text = (
        f"{_format_version(body)} will not be copied: {reason}."
        f" {suggest_rematerialization(body.asset, state)}{approval_text}"
    )
    code = "copy_declined" if state == "declined" else "copy_outdated"
    return CodedReason(code, {"asset": body.asset, "member": member}, message=text)


def explain_pending_copy(asset: str, *, is_result: bool) -> CodedReason:
    """Explain why a copy that is allowed has not been made yet."""
    if is_site_response_asset(asset):
        return CodedReason("copy_due", message=PENDING_RESPONSE_HINT)
    if is_result:
        return CodedReason("copy_due", message=f"the copy is approved, but {_PENDING_COPY_HINT}")
    return CodedReason(
        "copy_due",
        message="the copy is no longer blocked and will be made by the next run that reads or writes the asset",
    )


def explain_missing_transfer_consent(version: MaterializationRecord, member: str, owner: str) -> CodedReason:
    text = (
        f"{_format_version(version)} cannot be copied: its owner {owner} does not currently consent to the transfer of"
        " its data between coalitions"
    )
    return CodedReason(
        "copy_not_agreed", {"asset": version.asset, "member": member, "owner": owner}, message=text
    )


def explain_exclusion(
    asset: str, member: str, owner: str, source: str, coalition: str, *, is_member: bool
) -> CodedReason:
    """Explain that a partner can't receive a copy because a data owner has limited who may receive its data.

    Args:
        member: The partner that was denied the copy.
        source: The upstream asset on which the owner placed the limit. Empty if this node has lost its copy of the
            owner's lists of allowed recipients.
        is_member: Whether the partner belongs to the owner's coalition. The message suggests a command with which the
            owner can approve the copy. That command can't name a partner from another coalition, so it then uses
            `--to '*'`.
    """
    command = format_consent_command(asset, member if is_member else ALL_MEMBERS, coalition)
    text = f"{owner} must first run `{command}`, because it restricted who may receive data from {source}"
    if not source:
        text = (
            f"this version contains data from {owner}, and this node lost that owner's recipient lists because of a"
            f" restore or a corrupted file. The lists will be fetched again when the node for {owner} connects"
        )
    return CodedReason("copy_not_agreed", {"asset": asset, "member": member, "owner": owner}, message=text)


def format_consent_command(asset: str, member: str, coalition: str) -> str:
    return (
        f"comity release approve {quote_for_shell(asset)} --to {quote_for_shell(member)} --coalition"
        f" {quote_for_shell(coalition)}"
    )


def describe_consent_losses(asset: str, losses: Sequence[ConsentLoss]) -> list[str]:
    """Return a sentence for each of an owner's tables that loses a protection if it consents to copies of `asset`."""
    recipients = defaultdict[tuple[str, str], list[str]](list)
    for loss in losses:
        recipient = "every member" if loss.recipient == ALL_MEMBERS else loss.recipient
        recipients[loss.source, loss.data_class or "unclassified"].append(recipient)
    return [
        f"{unescape_asset_names(source)} ({data_class}) will lose a protection: {unescape_asset_names(asset)} is"
        f" derived from it, and the policy doesn't release {data_class} data to {' or '.join(names)} on the same terms."
        for (source, data_class), names in recipients.items()
    ]


def explain_pending_forward(
    asset: str, writer: str, member: str, owner: str, command: str, losses: Sequence[ConsentLoss]
) -> CodedReason:
    """Explain to an owner that a partner has shared derived data with a member that needs the owner's consent."""
    request = (
        f"{writer} has shared {asset}, which is derived from your data, but {member} cannot receive it without your"
        " consent."
    )
    text = " ".join([request, *describe_consent_losses(asset, losses), f"To consent, run `{command}`"])
    return CodedReason("copy_not_agreed", {"asset": asset, "member": member, "owner": owner}, message=text)


def explain_no_common_coalition(asset: str, member: str, coalitions: Sequence[str]) -> CodedReason:
    """Explain that a partner can't receive a copy because it isn't in a coalition that recorded the version.

    Every copy comes with the version's signed records, which must not be revealed to nonmembers.
    """
    recipient_text = "your partners" if member == ALL_MEMBERS else member
    message = (
        f"this version of {asset} is not recorded in any coalition that includes {recipient_text}."
        " Add the asset to the policy of"
        " a coalition that does"
    )
    if coalitions:
        names = " and ".join(coalitions)
        message = (
            f"{asset} is governed by the coalitions {names}, so configure a separate location for each member"
            " instead of one shared location"
        )
    return CodedReason("copy_not_shared", {"asset": asset, "member": member}, message=message)


def _format_version(body: MaterializationRecord) -> str:
    return f"version {body.generation} of {body.asset}" + (f"@{body.partition}" if body.partition else "")


def explain_missing_permissions(
    asset: str, member: str, missing: ReleaseNeeds, coalition: str = ""
) -> Iterator[CodedReason]:
    """Yield a cause, with a suggested fix, for each permission that is missing for a copy to a member."""
    to = "every member" if member == ALL_MEMBERS else member
    parameters: dict[str, int | str] = {"asset": asset, "member": member}
    for name in missing.withheld:
        data = f"data classified as {name}" if name else "unclassified data"
        policy = f"the {coalition} policy" if coalition else "the policy"
        text = f"{policy} does not release {data} to {to}. To allow this, the members can add a `[[releases]]` entry"
        text += " for that class" if name else ""
        yield CodedReason("copy_not_released", {**parameters, "data_class": name}, message=text)
    command = f"comity release approve {quote_for_shell(asset)} --to {quote_for_shell(member)}"
    command += f" --coalition {quote_for_shell(coalition)}" if coalition else ""
    for name in missing.approvals:
        how_often = " for each version" if name in missing.each_version else ""
        text = (
            f"sending a copy to {to} requires approval from {add_indefinite_article(name)}{how_often}. To approve,"
            f" someone at {get_member_id(asset)} runs `{command} --key KEY --credential CREDENTIAL`"
        )
        yield CodedReason("copy_not_approved", {**parameters, "class": name}, message=text)
    for owner in missing.owners:
        text = (
            f"{owner} owns part of the data and has not consented to sending a copy to {to}. Ask {owner} to run"
            f" `{command}`"
        )
        yield CodedReason("copy_not_agreed", {**parameters, "owner": owner}, message=text)
