"""`comity release approve`, `decline`, `withdraw` and `list`: agree that partners get copies of an asset or version."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from comity.node.cli.rules.release_show import show_result
from comity.node.cli.rules.release_versions import chosen_versions, confirm, in_words, what_next
from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.errors import NEGATIVE
from comity.node.cli.terminal.listing import page_of, show_listed
from comity.node.cli.terminal.options import (
    ListOptions,
    OutOption,
    SigningOptions,
    argument,
    flag,
    number,
    option,
)
from comity.node.cli.terminal.output import Console, show_lines, tell
from comity.node.cli.terminal.words import minute, short
from comity.node.clock import DAY_S
from comity.protocol.errors import ConfigError
from comity.protocol.writing.identifiers import member_of, pattern_matches
from comity.protocol.writing.spelling import whole_pattern

if TYPE_CHECKING:
    from collections.abc import Iterator

    from comity.attestation.authority.authoring import Author
    from comity.node.client.forms import TermForm
    from comity.node.client.governance_answers import ReleaseEntry
    from comity.node.client.governance_forms import ReleaseAnswer
    from comity.node.signing.hand import Hand
    from comity.protocol.writing.envelope import SignedRecord

app = new_app("release", "Agree to share an asset: partners then get copies of it.")

VERSION_DAYS: Final = 7
"""Days for which the approval of one version holds by default, as in the page. The copy follows within a minute."""
ASSET_DAYS: Final = 90
"""Days for which an agreement to all versions holds by default, as a credential does."""

DaysOption = Annotated[
    int | None,
    number(
        1,
        3_650,
        f"Days for which it holds. Without it, {ASSET_DAYS}, or {VERSION_DAYS} for one version.",
        "--days",
    ),
]
KeyOption = Annotated[
    Path | None,
    option(
        "FILE", "Your own private key, to agree as a person. Without it, the organization agrees.", "--key"
    ),
]
CredentialOption = Annotated[
    str, option("CREDENTIAL", "With --key: the credential to act under, as a file or an id.", "--credential")
]
VersionOption = Annotated[
    str,
    option(
        "ID",
        "With each_version: the version, or the beginning of its id. Nothing is asked then.",
        "--version",
    ),
]
PartitionOption = Annotated[
    str | None,
    option("KEY", "With each_version: one partition. Without it, all partitions that wait.", "--partition"),
]
YesOption = Annotated[bool, flag("--yes", "With each_version: sign for the newest versions without asking.")]


@command(
    app,
    "approve",
    "comity release approve released --to institute.example --key dpo.pem --credential CREDENTIAL",
    "comity release approve institute.example/pooled --to '*' --days 30",
    "comity release approve released --version 5e1f02ab --key dpo.pem --credential CREDENTIAL",
)
def approve(
    at: SigningOptions,
    asset: Annotated[
        str,
        argument(
            "ASSET", "The asset. Name another member's asset with its member, as in institute.example/pooled."
        ),
    ],
    to: Annotated[
        str,
        option(
            "MEMBER",
            "The member that may get copies, or '*' for all that policy allows. A waiting version has its own.",
        ),
    ] = "",
    key: KeyOption = None,
    credential: CredentialOption = "",
    days: DaysOption = None,
    out: OutOption = None,
    version: VersionOption = "",
    partition: PartitionOption = None,
    yes: YesOption = False,
) -> None:
    """Agree that a member gets copies of an asset's existing and later versions, until the agreement ends.

    Somebody with a class of authority that the policy's releases ask for agrees with their own key. An organization
    that owns a part of the data agrees with its own key. Existing copies stay when the agreement ends.

    If the release has each_version, a person of the writer's organization approves one version: by default the newest
    that waits, of each partition. The command shows the versions before it signs. `comity release show` has the rows.

    If the agreement changes nothing for the newest version, the command says why, and ends with status 1.
    """
    from comity.attestation.machines.releasing import version_agreement
    from comity.node.signing.hand import now

    hand = at.hand().holding(credential)
    author = _author(at, hand, key, credential)
    whole, is_named = _one_asset(hand, author, asset), bool(version) or partition is not None
    # An organization agrees to all versions, as an owner.
    if not is_named and (key is None or not _needs_version(hand, whole, to)):
        _agree_to_all(at, hand, author, credential, whole, to, days or ASSET_DAYS, out)
        return
    rows = chosen_versions(_versions(hand, whole), version, to, partition, ("waiting",))
    confirm(at, rows, "Approve these copies?", yes=yes or bool(version))

    def sign(row: ReleaseEntry) -> SignedRecord:
        version_id, digest = bytes.fromhex(row.get("version", "")), bytes.fromhex(row.get("digest", ""))
        return version_agreement(
            author, version_id, digest, row["to"], now() + (days or VERSION_DAYS) * DAY_S, now()
        )

    _deliver_each(at, hand, credential, rows, map(sign, rows), out, "Approved")


def _agree_to_all(
    at: SigningOptions,
    hand: Hand,
    author: Author,
    credential: str,
    whole: str,
    to: str,
    days: int,
    out: Path | None,
) -> None:
    from comity.attestation.machines.releasing import agreement
    from comity.node.coalition.epoch_view import policies_of
    from comity.node.signing.hand import now

    file = hand.coalition()
    members, policies = sorted(file.in_force), policies_of(file, file.epochs[-1]).values()
    # A release can name the member of another coalition, into which the data cross.
    named = (name for policy in policies for release in policy.releases for name in release.recipients)
    if to not in (*members, *named, "*"):
        raise ConfigError(
            f"--to {to or 'is missing'}: the members are {', '.join(members)}; or write '*' for all of them."
            " The policy's `[[releases]]` must name a member of another coalition first, and '*' then covers it, too"
        )
    signed = agreement(author, whole, to, now() + days * DAY_S, now())
    before = _releasable(hand, whole, to).causes if out is None else []
    done = hand.deliver(signed, out, publish=out is None)
    lacking = _releasable(hand, whole, to).causes if out is None else []
    problem = _why_without_effect(hand, credential, whole, lacking) if lacking and lacking == before else ""
    done |= {"asset": whole, "to": to, "lacking": [need.message for need in lacking], "problem": problem}
    who = "every member" if to == "*" else to
    lines = [f"{author.member} agrees that {who} gets copies of {whole}. Record {signed.id.hex()}"]
    if problem:
        lines = [f"Signed {signed.id.hex()}", f"It changes nothing: {problem}."]
    elif to == "*":
        lines.append(
            "  If the data cross into another coalition, that includes the members there that policy allows."
        )
    lines += [f"  still missing: {need.message}" for need in lacking]
    if not lacking:
        lines.append(f"  {_how_it_leaves(hand, whole, to)}, if nothing else is missing")
    show_lines(done, at.as_json, *lines)
    if problem:
        raise typer.Exit(NEGATIVE)


def _how_it_leaves(hand: Hand, asset: str, to: str) -> str:
    """Only the writer's running node knows whether an asset is shared."""
    from comity.node.client import NodeError, share_client

    with suppress(NodeError, ConfigError):
        shares = (share for share in share_client.shares(hand.reader()) if share.asset == asset)
        if any(to in ("*", recipient.member) for share in shares for recipient in share.recipients):
            return "the steps of the share's recipients can fetch the asset"
        if member_of(asset) == hand.config().member:
            return "the next run that materializes or reads the asset writes the copy"
    return "its writer may now share or publish the asset"


@command(
    app,
    "decline",
    "comity release decline released --reason 'groups too small' --key dpo.pem --credential CREDENTIAL",
)
def decline(
    at: SigningOptions,
    asset: Annotated[str, argument("ASSET", "The asset.")],
    reason: Annotated[
        str,
        option(
            "TEXT", "Why, in one line. The other members can read it. Not for an answer to a pooled query."
        ),
    ] = "",
    key: KeyOption = None,
    credential: CredentialOption = "",
    version: VersionOption = "",
    partition: PartitionOption = None,
    yes: YesOption = False,
) -> None:
    """Decline the copy of a version that waits for its approval (each_version).

    No approval of this version counts any more, and the store stops keeping it. Newer versions wait as before.
    """
    from comity.attestation.machines.releasing import version_decline
    from comity.node.signing.asking import require_reason
    from comity.node.signing.hand import now
    from comity.protocol.pooling.records import NO_REASON, is_answer

    hand = at.hand().holding(credential)
    author = _author(at, hand, key, credential)
    whole = _one_asset(hand, author, asset)
    if is_answer(whole):
        if reason:
            tell("Your reason is not recorded, because the asker would read it.")
        reason = NO_REASON
    if not reason:
        raise typer.BadParameter("say why you decline", param_hint="--reason")
    require_reason(reason)
    rows = chosen_versions(_versions(hand, whole), version, "", partition, ("waiting", "approved"))
    confirm(at, rows, "Decline these copies?", yes=yes or bool(version))
    signed = (
        version_decline(author, bytes.fromhex(row.get("version", "")), row["to"], reason, now())
        for row in rows
    )
    _deliver_each(at, hand, credential, rows, signed, None, "Declined")


def _one_asset(hand: Hand, author: Author, asset: str) -> str:
    whole = whole_pattern(asset, member=author.member, domains=hand.domains())
    if "*" in whole:
        raise ConfigError(f"{asset}: name one asset, because each asset is released by itself")
    return whole


def _versions(hand: Hand, asset: str) -> list[ReleaseEntry]:
    return [row for row in hand.reader().releases() if row["asset"] == asset and "version" in row]


def _needs_version(hand: Hand, asset: str, to: str) -> bool:
    """Whether a person's approval has to name a version. Without a node that is not known."""
    from comity.node.client import NodeError

    with suppress(NodeError, ConfigError):
        if any(to in ("", "*") or row["to"] in (to, "*") for row in _versions(hand, asset)):
            return True
    return _releasable(hand, asset, to or "*").each_version


def _deliver_each(
    at: SigningOptions,
    hand: Hand,
    credential: str,
    rows: list[ReleaseEntry],
    records: Iterator[SignedRecord],
    out: Path | None,
    verb: str,
) -> None:
    """Publish the answers to some versions. If the first changes nothing, the others are not signed."""
    from comity.node.client import ReleaseForm
    from comity.node.messages.copy_causes import until_copied

    if not credential:
        raise ConfigError("a person answers for a version, not the organization: give --key and --credential")
    if out is not None and len(rows) > 1:
        raise ConfigError("--out holds one record: name the version with --version, and the member with --to")
    asset, to = rows[0]["asset"], rows[0]["to"]
    first = ReleaseForm(rows[0].get("version", ""), to)
    before = hand.bridge().releasable(first).causes
    done = [hand.deliver(next(records), out, publish=out is None)]
    lacking = hand.bridge().releasable(first).causes
    problem = _why_without_effect(hand, credential, asset, lacking) if lacking == before and not out else ""
    done += [hand.deliver(record, None) for record in (() if problem else records)]
    ids, missing = [sent["record"] for sent in done], [need.message for need in lacking if verb == "Approved"]
    subject = f"{in_words(rows[0])}. Record {ids[0]}" if len(ids) == 1 else f"{len(ids):,} copies."
    lines = [f"{verb} {subject}", *(f"  still missing: {need}" for need in missing)]
    if problem:
        lines = [f"Signed {ids[0]}", f"It changes nothing: {problem}."]
    elif verb == "Approved" and not missing:
        lines += sorted({f"  {until_copied(asset, is_shared=row.get('shared', False))}" for row in rows})
    value = done[0] | {"asset": asset, "to": to, "lacking": missing, "problem": problem}
    value |= {"records": ids, "versions": [row.get("version") for row in rows[: len(ids)]]}
    show_lines(value, at.as_json, *lines)
    if problem:
        raise typer.Exit(NEGATIVE)


command(app, "show", "comity release show released --key dpo.pem --credential CREDENTIAL")(show_result)


@command(app, "withdraw", "comity release withdraw RECORD")
def withdraw(
    at: SigningOptions,
    named: Annotated[str, argument("RECORD", "The record that `comity release approve` named.")],
    key: KeyOption = None,
    credential: CredentialOption = "",
    out: OutOption = None,
) -> None:
    """Withdraw an agreement with the key that signed it. Copies that were made stay where they are."""
    from comity.node.signing.asking import withdrawal

    hand = at.hand().holding(named)
    author = _author(at, hand, key, credential)
    record = hand.id_of(named, "observation")
    done = hand.deliver(withdrawal(author, record), out, publish=out is None) | {"withdrawn": record}
    show_lines(done, at.as_json, f"{author.member} withdraws {short(record)}.")


@command(app, "list", "comity release list", "comity release list --json", in_each=True)
def list_releases(at: ListOptions) -> None:
    """List the agreements to share, and the copies that wait for one.

    A copy waits if policy gives an asset of yours to a partner, but a class of authority or another owner of the data
    has not agreed yet. With each_version, each version has an entry until it is copied.
    """
    page = page_of(at, "releases")
    show_listed(
        page,
        at,
        ("ASSET", "TO", "STATE", "BY", "UNTIL", "RECORD"),
        lambda release: (
            in_words(release),
            release["to"],
            release["state"],
            ", ".join(release["who"]),
            minute(release["until"]),
            short(release["record"]) or "-",
        ),
        "No releases.",
    )
    single = (row for row in reversed(page.rows) if "version" in row and what_next(row))
    notes = {(row["asset"], what_next(row)): row for row in single if not at.as_json}
    for (_, note), row in notes.items():
        Console().print(f"{in_words(row)} is {row['state']}: {note}.")


def _releasable(hand: Hand, asset: str, to: str) -> ReleaseAnswer:
    """Whether a copy of the newest version may be made.

    It has no causes if the node cannot say: another member made the asset, or nobody yet.
    """
    from comity.node.client import NodeError, ReleaseAnswer, ReleaseForm

    try:
        version = hand.reader().said_of_version(asset)["actuation"]
        return hand.bridge().releasable(ReleaseForm(version, to))
    except (NodeError, ConfigError):
        return ReleaseAnswer(allowed=False)


def _why_without_effect(hand: Hand, credential: str, asset: str, lacking: list[TermForm]) -> str:
    """Why an agreement has not helped a copy that still lacks something."""
    from comity.node.signing.hand import credential_body

    classes = sorted({str(need.parameters["class"]) for need in lacking if "class" in need.parameters})
    if not classes:
        return "the copy does not wait for this agreement"
    wanted = f"somebody who holds {' or '.join(classes)}"
    if not credential:
        return f"the organization has agreed, but {wanted} has to, with --key and --credential"
    body = credential_body(hand.credential(credential))
    if "approve" not in body.actions:
        return f"the credential of {body.subject} does not allow approvals: issue one with --action approve"
    if body.subject_kind != "person" and any("for each version" in need.message for need in lacking):
        return f"only a person can approve a version, and {body.subject} is not one"
    if not any(pattern_matches(pattern, asset) for pattern in body.assets):
        return f"the credential of {body.subject} does not cover {asset}"
    return (
        f"{wanted} has to agree, but the credential of {body.subject} has another class, environment or purpose, or"
        " the version is its own work. It also has to be a credential of this coalition"
    )


def _author(at: SigningOptions, hand: Hand, key: Path | None, credential: str) -> Author:
    if (key is None) != (not credential):
        raise ConfigError(
            "--key and --credential go together: give both, or neither to sign for the organization"
        )
    if key is None:
        return hand.organization(at.organization_key, hand.coalition_id())
    return hand.holder(key, hand.credential(credential))
