"""`comity credential issue`, `list`, `revoke` and `revocations`: give, delegate and end the authority to act."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.listing import page_of, show_listed
from comity.node.cli.terminal.options import (
    ListOptions,
    OutOption,
    SigningOptions,
    StrictOption,
    argument,
    flag,
    number,
    option,
)
from comity.node.cli.terminal.output import Console, show, warn
from comity.node.cli.terminal.words import minute, short, when

if TYPE_CHECKING:
    from comity.node.client.governance_answers import CredentialEntry, RevocationEntry, RevokedRecord
    from comity.node.signing.hand import Hand
    from comity.protocol.bodies.governance import Credential
    from comity.protocol.writing.envelope import SignedRecord


class Action(StrEnum):
    """An action that a credential allows."""

    MATERIALIZE = "materialize"
    APPROVE = "approve"
    OBSERVE = "observe"


app = new_app("credential", "Issue, list and revoke the authority of people, agents and code locations.")

UnderOption = Annotated[
    str, option("CREDENTIAL", "The delegator's credential: its file, or its id at the node.", "--under")
]
HolderKeyOption = Annotated[
    Path | None, option("FILE", "The delegator's own private key. Goes with --under.", "--key")
]


LifeOption = Annotated[
    int | None,
    number(
        1, 3_650, "Days for which it is valid. Default: 90, or with --node-key as long as the certificate."
    ),
]
ClassesOption = Annotated[
    list[str],
    option(
        "CLASS", "A class of the taxonomy. `comity coalition show` lists them. May be repeated.", "--class"
    ),
]
PublicOption = Annotated[
    Path | None, option("FILE", "The file with the subject's public key, as `comity key new` writes it.")
]
ActionsOption = Annotated[
    list[Action] | None,
    typer.Option(help="An action that the credential allows. Default: materialize. May be repeated."),
]
AssetsOption = Annotated[
    list[str] | None,
    option(
        "PATTERN",
        "The assets: `released`, `drafts/**`, `*/pooled`. Without it, all assets of the organization. With "
        "--action approve these are the assets of the intents that may be approved; name partners' assets "
        "with their member or `*`. May be repeated.",
    ),
]
PurposesOption = Annotated[
    list[str] | None,
    option("NAME", "A purpose that the credential is for; without it, any. May be repeated."),
]
RealmsOption = Annotated[
    list[str] | None, option("REALM", "The environment: production, or preview/NAME. May be repeated.")
]
WaitOption = Annotated[
    int,
    number(
        0,
        3_600,
        "Wait at most this long until a quorum of members has acknowledged the revocation. Status 1 if it "
        "has not by then.",
        metavar="SECONDS",
    ),
]
ReadsOption = Annotated[
    list[str] | None,
    option(
        "PATTERN",
        "Assets that an agent may query through `comity mcp`. It then materializes only those of --asset. May be"
        " repeated.",
    ),
]
RequestsOption = Annotated[
    int,
    number(
        0,
        1_000_000_000,
        "The maximum number of queries a day through `comity mcp`, including those of its delegates.",
    ),
]
RowsOption = Annotated[
    int, number(0, 10_000, "The maximum number of rows in one answer through `comity mcp`.")
]
PreviousOption = Annotated[
    str, option("CREDENTIAL", "The credential of the same subject that the new one continues.")
]


@command(
    app,
    "issue",
    "comity credential issue --subject node/n1 --kind automation --node-key --class data-steward",
    "comity credential issue --subject operator/7f3a --kind person --public op.pub.json"
    " --class analyst --class analyst/agent --action materialize --asset '**' --delegations 1",
    "comity credential issue --subject agent/a1 --kind agent --public agent.pub.json --class analyst/agent"
    " --read patients --asset 'drafts/**' --days 30 --under CREDENTIAL --key op.pem",
)
def issue(
    at: SigningOptions,
    subject: Annotated[
        str, option("NAME", "The subject's name, such as operator/7f3a. Do not use a person's real name.")
    ],
    kind: Annotated[Literal["person", "agent", "automation"], typer.Option(help="The kind of subject.")],
    authority_class: ClassesOption,
    public: PublicOption = None,
    node_key: Annotated[
        bool, flag("--node-key", "Issue it to the node's own key, for runs without a signer.")
    ] = False,
    action: ActionsOption = None,
    asset: AssetsOption = None,
    read: ReadsOption = None,
    requests_per_day: RequestsOption = 0,
    rows_per_answer: RowsOption = 0,
    purpose: PurposesOption = None,
    realm: RealmsOption = None,
    days: LifeOption = None,
    delegations: Annotated[
        int, number(0, 7, "The number of further delegations that are allowed below it.")
    ] = 0,
    previous: PreviousOption = "",
    under: UnderOption = "",
    key: HolderKeyOption = None,
    out: OutOption = None,
    publish: Annotated[
        bool, flag("--publish", "With --out, publish it through the local node, too.")
    ] = False,
    strict: StrictOption = False,
) -> None:
    """Issue a credential, signed by the organization's key; or delegate one with --under and the delegator's own key.

    A delegated credential can only narrow the delegator's: its classes, actions, assets, purposes, environments and
    time. The credential is published through the local node, or written to a file with --out. A class, purpose or
    asset that nobody has published has no effect, and you are warned.
    """
    from comity.node.signing.credentials import CredentialOptions, sign_credential, wider_than_before

    hand = at.hand().holding(under or previous)
    options = CredentialOptions(
        subject=subject,
        kind=kind,
        classes=tuple(authority_class),
        public=public,
        node_key=node_key,
        actions=tuple(choice.value for choice in action or (Action.MATERIALIZE,)),
        assets=tuple(asset or ()),
        purposes=tuple(purpose or ()),
        realms=tuple(realm or ("production",)),
        days=days or 0,
        delegations=delegations,
        previous=previous,
        reads=tuple(read or ()),
        requests_max=requests_per_day,
        rows_max=rows_per_answer,
    )
    record, body = sign_credential(hand, options, under=under, key=key, organization_key=at.organization_key)
    warnings = credential_warnings(hand, body, named=bool(asset or read))
    warnings += wider_than_before(hand, previous, body)
    warn(warnings, strict=strict)
    done = hand.deliver(record, out, publish=out is None or publish) | {"warnings": warnings}
    value = {"credential": record.id.hex(), "subject": body.subject, "not_after": body.not_after} | done

    show(value, at.as_json, lambda console: _say_issued(console, record, body, value))


def credential_warnings(hand: Hand, body: Credential, *, named: bool) -> list[str]:
    """Return warnings about parts of a credential that have no effect, or perhaps not the intended one.

    Args:
        named: whether the user named the assets. By default they are all assets of the organization.
    """
    from comity.node.signing.known_names import known_names
    from comity.protocol.deciding.extracts import source_of

    known = known_names(hand)
    warnings: list[str] = []
    if known is not None:
        warnings += known.class_warnings(body.classes) + known.purpose_warnings(body.purposes)
        warnings += known.asset_warnings(source_of(pattern) or pattern for pattern in body.assets)
    if "approve" in body.actions and not named:
        warnings.append(
            f"it approves only intents for {', '.join(body.assets)}: to approve partners' intents, name their assets "
            "with --asset, e.g. '*/pooled'"
        )
    return warnings


def _say_issued(console: Console, record: SignedRecord, body: Credential, done: dict[str, Any]) -> None:
    from comity.protocol.deciding.extracts import source_of

    named = [f"extracts of {source_of(asset)}" if source_of(asset) else asset for asset in body.assets]
    console.print(f"Credential {record.id.hex()}")
    console.print(f"  {body.subject} may {', '.join(body.actions)} {', '.join(named)}")
    purposes = f", for {', '.join(body.purposes)} only" if body.purposes else ", for any purpose"
    console.print(
        f"  as {', '.join(body.classes)}{purposes}, in {', '.join(body.realms)}, until {when(body.not_after)}"
    )
    if "file" in done:
        console.print(f"  written to {done['file']}")
    if done["published"]:
        console.print("  published: every member learns of it")
    if body.subject_kind == "automation" and "production" in body.realms:
        console.print("  runs without a ticket use it, if it is issued to the node's own key")
    elif body.subject_kind == "automation":
        console.print("  only runs that name it use it; runs in production use other credentials")


@command(
    app,
    "list",
    "comity credential list",
    "comity credential list --member clinic-south.example",
    in_each=True,
)
def list_credentials(at: ListOptions) -> None:
    """List the credentials that the local node holds: the subject, what it may do, and whether it is in force.

    A credential is `replaced` if a newer one continues it. It stays usable until it ends or is revoked. A credential
    is `void` if the organization has dropped the key that signed it.
    """
    show_listed(
        page_of(at, "credentials"),
        at,
        ("SUBJECT", "CLASSES", "STATE", "UNTIL", "KIND", "ACTIONS", "CREDENTIAL"),
        lambda credential: (
            credential["subject"],
            " ".join(credential["classes"]),
            _state_of(credential),
            minute(credential["not_after"]),
            credential["subject_kind"],
            " ".join(credential["actions"]),
            short(credential["credential"]),
        ),
        "No credentials.",
    )


def _state_of(row: CredentialEntry) -> str:
    state: str = row["state"]
    if row["replaced_at"]:
        since = f"replaced since {when(row['replaced_at'])}"
        state = since if state == "replaced" else f"{state}, {since}"
    return f"{state}, no class {' '.join(row['classes_unknown'])}" if row["classes_unknown"] else state


@command(
    app,
    "revoke",
    "comity credential revoke CREDENTIAL --reason key_lost",
    "comity credential revoke CREDENTIAL --wait 60",
    "comity credential revoke CREDENTIAL --under DELEGATORS-CREDENTIAL --key op.pem",
)
def revoke(
    at: SigningOptions,
    credential: Annotated[
        str, argument("CREDENTIAL", "The credential, or the certificate of a node: its file, or its id.")
    ],
    reason: Annotated[
        str, option("CODE", "The reason, as a code: lower-case letters, digits and underscores.")
    ] = "withdrawn",
    wait: WaitOption = 0,
    under: UnderOption = "",
    key: HolderKeyOption = None,
    out: OutOption = None,
) -> None:
    """Revoke a credential or the certificate of a node, with the organization's key or with the delegator's.

    A member that holds the revocation no longer accepts the credential, and refuses work that it permitted and that
    has not begun. Finished work stays valid.

    The revocation is effective once a quorum has acknowledged it. From then on nothing new is permitted under the
    credential, even by members that have not received the revocation. Ten minutes later no permitted work can begin.

    Its renewals on the same terms are revoked, too. So are its holder's in other coalitions, without --coalition.
    """
    from comity.node.signing.credentials import awaited_revocation, sign_revocation, standing_before

    hand = at.hand().holding(credential)
    before = standing_before(hand, credential)
    record = sign_revocation(
        hand, credential, reason, under=under, key=key, organization_key=at.organization_key
    )
    elsewhere, signed = _counterparts(hand, credential, reason, at, signs=not (out or key))
    gone = {twin["record"] for twin in elsewhere if twin["revocation"]}
    before = replace(before, others=tuple(other for other in before.others if other not in gone))
    done = hand.deliver(record, out, publish=out is None)
    for revocation in signed:
        hand.within(revocation.header.coalition).deliver(revocation, None)
    value: dict[str, Any] = {
        "revocation": record.id.hex(),
        "revoked": record.header.subject[0].hex(),
        "subject": before.subject,
        "already": before.revoked,
        "left": list(before.others),
        "elsewhere": elsewhere,
    } | done
    reach = awaited_revocation(hand, record, wait) if wait and out is None else None
    if reach is not None:
        fields: Mapping[str, object] = reach
        value |= {name: fields[name] for name in ("acknowledged", "missing", "quorum", "effective")}

    def say(console: Console) -> None:
        again = " again: it was revoked before" if before.revoked else ""
        whose = f" of {before.subject}" if before.subject else ""
        console.print(f"Revoked the credential{whose} {value['revoked']}{again}")
        members = ", ".join(value.get("told", ())) or "nobody else"
        where = f"written to {out}" if out is not None else f"published, told {members}"
        console.print(f"  the revocation is record {record.id.hex()}, {where}")
        for twin in elsewhere:
            state = "revoked, too" if twin["revocation"] else "still in force: revoke it, too"
            console.print(f"  its counterpart {short(twin['record'])} in {twin['coalition']} is {state}")
        _say_others(console, before.others, is_automation=before.automation)
        if reach is not None:
            console.print(f"  {_revocation_progress(reach)}")

    show(value, at.as_json, say)
    if reach is not None and not reach["effective"]:
        raise typer.Exit(1)


def _say_others(console: Console, others: tuple[str, ...], *, is_automation: bool) -> None:
    """Name the credentials that the key of a revoked one still holds, such as the one before a renewal."""
    if not is_automation:
        for other in others:
            console.print(
                f"  the same key still holds another credential: comity credential revoke {other[:16]}"
            )
    elif others:
        console.print(
            f"  runs without a ticket now use the newest credential that is left: {', '.join(map(short, others))}"
        )
    else:
        console.print("  this node has no other credential for runs without a ticket")


def _counterparts(
    hand: Hand, named: str, reason: str, at: SigningOptions, *, signs: bool
) -> tuple[list[dict[str, str]], list[SignedRecord]]:
    """List the renewals of a credential, and the records for the same holder and key in other coalitions.

    With `signs`, sign their revocations. With `--coalition`, those in other coalitions stay.
    """
    from comity.node.signing.counterparts import counterparts, renewals
    from comity.node.signing.credentials import revocation_of

    record = hand.record(named)
    renewed = renewals(hand, record) if signs else []
    others = [*renewed, *(counterparts(hand, record) if hand.home.has_several else ())]
    chosen = renewed if at.coalition or not signs else others
    author = hand.organization(at.organization_key, None) if chosen else None
    rows, signed = list[dict[str, str]](), list["SignedRecord"]()
    for counterpart in others:
        coalition, revocation = counterpart.header.coalition, ""
        if author is not None and counterpart in chosen:
            signed.append(revocation_of(replace(author, coalition=coalition), counterpart, reason))
            revocation = signed[-1].id.hex()
        name = hand.within(coalition).coalition().name
        rows.append({"coalition": name, "record": counterpart.id.hex(), "revocation": revocation})
    return rows, signed


def _revocation_progress(row: RevocationEntry) -> str:
    count = f"{len(row['acknowledged'])} of {len(row['acknowledged']) + len(row['missing'])} members acknowledged it"
    if row["effective"] and len(row["acknowledged"]) < row["quorum"]:
        return "effective: the voucher has ended"
    if row["effective"]:
        return f"effective: {count}, {row['quorum']} are needed"
    return f"not effective yet: {count}, {row['quorum']} are needed; missing: {', '.join(row['missing'])}"


@command(
    app, "revocations", "comity credential revocations", "comity credential revocations --json", in_each=True
)
def list_revocations(at: ListOptions) -> None:
    """List the revocations and suspensions. Each is effective once a quorum has acknowledged it.

    A member acknowledges a revocation by itself, when each of its nodes has it on disk.
    """
    show_listed(
        page_of(at, "revocations"),
        at,
        ("REVOKES", "REASON", "AT", "EFFECTIVE", "KIND", "RECORD"),
        lambda revocation: (
            " ".join(_holder_or_id(target) for target in revocation["takes_back"]),
            revocation["reason"],
            minute(revocation["at"]),
            _revocation_progress(revocation),
            revocation["kind"],
            short(revocation["record"]),
        ),
        "Nothing was revoked.",
    )


def _holder_or_id(target: RevokedRecord) -> str:
    name = target["subject"] or short(target["record"])
    if not target["kind"]:
        return f"{name} (not held here)"
    return name if target["counts"] else f"{name} (without effect)"
