"""Words why a partner gets no copy of a version, and what would help, such as `comity release approve`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from comity.attestation.machines.releasing import ReleaseNeeds
from comity.node.client.governance_forms import EVERYBODY
from comity.node.client.term_forms import TermForm
from comity.node.messages.escaping import word
from comity.node.messages.pooled import UNTIL_COLLECTED, asking_again
from comity.protocol.bodies.execution import Actuation
from comity.protocol.pooling.records import is_answer, is_for_questions
from comity.protocol.writing.spelling import with_article

_UNTIL_COPIED: Final = (
    "no share gives it to this partner. If it is published to a bucket or a folder, the project's sensor comity_copies"
    " makes the copy within a minute. If it does not, check that Dagster's daemon and the sensor run, and that no other"
    " coalition holds it back. Without Dagster, call Files.copy_approved"
)
OUT_OF_DATE_WORDS: Final = "it is out of date, because a list has changed since it was made"


def until_copied(asset: str, *, is_shared: bool) -> str:
    if is_shared:
        return "the partner's steps can fetch it within seconds. If they cannot, `comity share` says what is missing"
    return UNTIL_COLLECTED if is_answer(asset) else _UNTIL_COPIED


def making_again(asset: str, state: str) -> str:
    """The advice for a version that is `declined` or `outdated`."""
    if not is_for_questions(asset):
        return "Make the asset again"
    if is_answer(asset) and state == "declined":
        return "The decline stands for this question"
    return asking_again(asset)


def copy_ended(body: Actuation, member: str, state: str, reason: str, *, is_result: bool) -> TermForm:
    """Why a version will not be copied: it is `declined` or `outdated`."""
    approved = ", and have the new version approved" if is_result and not is_answer(body.asset) else ""
    text = f"{_version(body)} is not copied: {reason}. {making_again(body.asset, state)}{approved}"
    code = "copy_declined" if state == "declined" else "copy_outdated"
    return TermForm(code, {"asset": body.asset, "member": member}, message=text)


def copy_due(asset: str, *, is_result: bool) -> TermForm:
    """Why a copy that is cleared is not made yet."""
    if is_answer(asset):
        return TermForm("copy_due", message=UNTIL_COLLECTED)
    if is_result:
        return TermForm("copy_due", message=f"this version is approved; {_UNTIL_COPIED}")
    return TermForm(
        "copy_due", message="nothing holds it back any more: the next run that reads or writes it copies it"
    )


def crossing_ended(version: Actuation, member: str, owner: str) -> TermForm:
    text = f"{_version(version)} is not copied: no agreement of its owner {owner} to the crossing is in force"
    return TermForm(
        "copy_not_agreed", {"asset": version.asset, "member": member, "owner": owner}, message=text
    )


def explain_exclusion(
    asset: str, member: str, owner: str, source: str, coalition: str, *, is_member: bool
) -> TermForm:
    """Explain that an owner's recipient list blocks a copy.

    Args:
        source: the owner's restricted asset, or an empty string if this node has lost the owner's lists.
        is_member: whether `member` belongs to the owner's coalition. Otherwise, only `--to '*'` can cover it.
    """
    recipient = word(member if is_member else EVERYBODY)
    command = f"comity release approve {word(asset)} --to {recipient} --coalition {word(coalition)}"
    text = f"{owner} must first run `{command}`, because it restricted who may receive data from {source}"
    if not source:
        text = (
            f"it contains data from {owner}, whose recipient lists this node lost in a restore or a damaged file."
            f" They are fetched again when the node of {owner} connects"
        )
    return TermForm("copy_not_agreed", {"asset": asset, "member": member, "owner": owner}, message=text)


def not_shared(asset: str, member: str, coalitions: Sequence[str]) -> TermForm:
    """Why a copy is not made: its sidecar would show the records of a coalition to somebody outside of it."""
    whom = "partners" if member == EVERYBODY else member
    message = f"no coalition with {whom} has decided on this version of {asset}: its policy has to cover it"
    if coalitions:
        names = " and ".join(coalitions)
        message = f"{names} have each decided on {asset}, so name a location for each member"
        message += " instead of one for everybody"
    return TermForm("copy_not_shared", {"asset": asset, "member": member}, message=message)


def _version(body: Actuation) -> str:
    return f"version {body.generation} of {body.asset}" + (f"@{body.partition}" if body.partition else "")


def copy_lacks(asset: str, member: str, lacks: ReleaseNeeds, coalition: str = "") -> Iterator[TermForm]:
    """The permissions that a copy for a member lacks, and what would help."""
    to = "every member" if member == EVERYBODY else member
    about: dict[str, int | str] = {"asset": asset, "member": member}
    for name in lacks.withheld:
        data = f"data of class {name}" if name else "data without a class"
        policy = f"the policy of {coalition}" if coalition else "the policy"
        text = f"no release of {policy} gives {data} to {to}: the members can add one to `[[releases]]`"
        yield TermForm("copy_not_released", {**about, "data_class": name}, message=text)
    command = f"comity release approve {word(asset)} --to {word(member)}"
    command += f" --coalition {word(coalition)}" if coalition else ""
    for name in lacks.approvals:
        how_often = " for each version" if name in lacks.each_version else ""
        text = (
            f"a copy for {to} needs the approval of {with_article(name)}{how_often}:"
            f" `{command} --key KEY --credential CREDENTIAL`"
        )
        yield TermForm("copy_not_approved", {**about, "class": name}, message=text)
    for owner in lacks.owners:
        text = f"{owner} owns a part of the data and has not agreed to a copy for {to}: there, `{command}`"
        yield TermForm("copy_not_agreed", {**about, "owner": owner}, message=text)
