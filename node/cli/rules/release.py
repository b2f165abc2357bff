"""`comity release`: agree that partners get copies of an asset."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.errors import NEGATIVE
from comity.node.cli.terminal.listing import page_of, show_listed
from comity.node.cli.terminal.options import DaysOption, Lister, OutOption, Signer, argument, option
from comity.node.cli.terminal.output import Console, show, show_lines
from comity.node.cli.terminal.words import minute, short
from comity.node.clock import DAY_S
from comity.protocol.errors import ConfigError
from comity.protocol.identifiers import pattern_matches
from comity.protocol.spelling import whole_pattern

if TYPE_CHECKING:
    from comity.attestation.authority.authoring import Author
    from comity.node.client.forms import TermForm
    from comity.node.signing.hand import Hand

app = new_app("release", "Agree to share an asset: partners then get copies of it.")

KeyOption = Annotated[
    Path | None,
    option(
        "FILE", "Your own private key, to agree as a person. Without it, the organization agrees.", "--key"
    ),
]
CredentialOption = Annotated[
    str, option("CREDENTIAL", "With --key: the credential to act under, as a file or an id.", "--credential")
]


@command(
    app,
    "approve",
    "comity release approve released --to institute.example --key dpo.pem --credential CREDENTIAL",
    "comity release approve institute.example/pooled --to '*' --days 30",
)
def approve(
    at: Signer,
    asset: Annotated[
        str,
        argument(
            "ASSET", "The asset. Name another member's asset with its member, as in institute.example/pooled."
        ),
    ],
    to: Annotated[str, option("MEMBER", "The member that may get copies, or '*' for every member.")],
    key: KeyOption = None,
    credential: CredentialOption = "",
    days: DaysOption = 90,
    out: OutOption = None,
) -> None:
    """Agree that a member gets copies of an asset's existing and later versions, until the agreement ends.

    Somebody with a class of authority that the policy's releases ask for agrees with their own key. An organization
    that owns a part of the data agrees with its own key. Existing copies stay when the agreement ends.

    If the agreement changes nothing for the newest version, the command says why, and ends with status 1.
    """
    from comity.attestation.machines.releasing import agreement
    from comity.node.signing.hand import now

    hand = at.hand()
    author = _author(at, hand, key, credential)
    whole = whole_pattern(asset, member=author.member, domains=hand.domains())
    if "*" in whole:
        raise ConfigError(f"{asset}: name one asset, because each asset is released by itself")
    members = sorted(hand.coalition().in_force)
    if to not in (*members, "*"):
        raise ConfigError(f"--to {to}: the members are {', '.join(members)}; or write '*' for all of them")
    signed = agreement(author, whole, to, now() + days * DAY_S, now())
    before = _lacking(hand, whole, to) if out is None else []
    done = hand.deliver(signed, out, publish=out is None)
    lacking = _lacking(hand, whole, to) if out is None else []
    problem = _why_in_vain(hand, credential, whole, lacking) if lacking and lacking == before else ""
    done |= {"asset": whole, "to": to, "lacking": [each.message for each in lacking], "problem": problem}
    who = "every member" if to == "*" else to

    def say(console: Console) -> None:
        if problem:
            console.print(f"Signed {signed.id.hex()}")
            console.print(f"It changes nothing: {problem}.")
        else:
            console.print(
                f"{author.member} agrees that {who} gets copies of {whole}. Record {signed.id.hex()}"
            )
        for each in lacking:
            console.print(f"  still missing: {each.message}")
        if not lacking:
            console.print("  the next run that materializes or reads the asset writes the copy")

    show(done, at.as_json, say)
    if problem:
        raise typer.Exit(NEGATIVE)


@command(app, "withdraw", "comity release withdraw RECORD")
def withdraw(
    at: Signer,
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
def list_releases(at: Lister) -> None:
    """List the agreements to share, and the copies that wait for one.

    A copy waits if policy gives an asset of yours to a partner, but a class of authority or another owner of the data
    has not agreed yet.
    """
    show_listed(
        page_of(at, "releases"),
        at,
        ("ASSET", "TO", "STATE", "BY", "UNTIL", "RECORD"),
        lambda each: (
            each["asset"] or "not held here",
            each["to"],
            each["state"],
            ", ".join(each["who"]),
            minute(each["until"]),
            short(each["record"]) or "-",
        ),
        "No releases.",
    )


def _lacking(hand: Hand, asset: str, to: str) -> list[TermForm]:
    """The reasons why a copy of the newest version may not be made.

    It is empty if the node cannot say: another member made the asset, or nobody yet.
    """
    from comity.node.client import NodeError, ReleaseForm

    try:
        version = hand.reader().said_of_version(asset)["actuation"]
        return hand.bridge().releasable(ReleaseForm(version, to)).causes
    except (NodeError, ConfigError):
        return []


def _why_in_vain(hand: Hand, credential: str, asset: str, lacking: list[TermForm]) -> str:
    """Why an agreement has not helped a copy that still lacks something."""
    from comity.node.signing.hand import credential_body

    classes = sorted({str(each.parameters["class"]) for each in lacking if "class" in each.parameters})
    if not classes:
        return "the copy does not wait for this agreement"
    wanted = f"somebody who holds {' or '.join(classes)}"
    if not credential:
        return f"the organization has agreed, but {wanted} has to, with --key and --credential"
    body = credential_body(hand.credential(credential))
    if "approve" not in body.actions:
        return f"the credential of {body.subject} does not allow approvals: issue one with --action approve"
    if not any(pattern_matches(each, asset) for each in body.assets):
        return f"the credential of {body.subject} does not cover {asset}"
    return (
        f"{wanted} has to agree, but the credential of {body.subject} has another class, environment or purpose, or"
        " the version is its own work"
    )


def _author(at: Signer, hand: Hand, key: Path | None, credential: str) -> Author:
    if (key is None) != (not credential):
        raise ConfigError(
            "--key and --credential go together: give both, or neither to sign for the organization"
        )
    if key is None:
        return hand.organization(at.organization_key, hand.coalition_id())
    return hand.holder(key, hand.credential(credential))
