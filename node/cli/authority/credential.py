"""Implements `comity credential issue`, `list`, `revoke`, and `revocations`, which grant and revoke authority."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal

import typer

from comity.libraries.phrases import format_count
from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.formatting import format_time, format_time_to_minute, shorten_id
from comity.node.cli.terminal.listing import fetch_page, show_page_as_table
from comity.node.cli.terminal.options import (
    ListOptions,
    OutOption,
    SigningOptions,
    StrictOption,
    declare_argument,
    declare_flag,
    declare_number_option,
    declare_option,
)
from comity.node.cli.terminal.output import Console, print_output, print_warnings
from comity.node.cli.terminal.risks import confirm_risk

if TYPE_CHECKING:
    from comity.node.client.governance_responses import CredentialEntry, RevocationEntry, RevokedRecord
    from comity.node.signing.context import SigningContext
    from comity.node.signing.credentials import StateBeforeRevocation
    from comity.protocol.bodies.governance import Credential
    from comity.protocol.serialization.envelope import SignedRecord


class CredentialAction(StrEnum):
    """An action that a credential allows."""

    MATERIALIZE = "materialize"
    APPROVE = "approve"
    OBSERVE = "observe"


app = create_command_group(
    "credential", "Issue, list, and revoke credentials for people, agents, and code locations."
)

_STATE_LABELS: Final = {"in force": "active", "not yet": "not yet valid"}
"""Display labels for credential states. JSON output uses the keys."""

UnderOption = Annotated[
    str,
    declare_option(
        "CREDENTIAL",
        "The credential that authority is delegated from, if you are issuing or revoking a delegated"
        " credential. Pass a file path, or the ID of a credential stored on the node.",
        "--under",
    ),
]
HolderKeyOption = Annotated[
    Path | None,
    declare_option(
        "FILE",
        "Private key of the person or agent who is delegating authority, or revoking a delegation. Requires"
        " --under.",
        "--key",
    ),
]


LifetimeOption = Annotated[
    int | None,
    declare_number_option(
        1,
        3_650,
        "Number of days until the credential expires. Defaults to 90 or, with --node-key, to the lifetime"
        " of the node's certificate.",
    ),
]
ClassesOption = Annotated[
    list[str],
    declare_option(
        "CLASS",
        "An authority class from the taxonomy. Run `comity coalition show` to list the classes. Can be"
        " repeated.",
        "--class",
    ),
]
PublicOption = Annotated[
    Path | None, declare_option("FILE", "The holder's public key file, created by `comity key new`.")
]
ActionsOption = Annotated[
    list[CredentialAction] | None,
    typer.Option(help="An action that the credential allows. Defaults to materialize. Can be repeated."),
]
AssetsOption = Annotated[
    list[str] | None,
    declare_option(
        "PATTERN",
        "Assets that the credential's holder may act on, such as `partner_export` or `drafts/**`. Defaults"
        " to all of your organization's assets. To include a partner's assets, for example in an approver's"
        " credential, prefix the pattern with the partner's domain or with `*`, as in `*/report`. Can be"
        " repeated.",
    ),
]
PurposesOption = Annotated[
    list[str] | None,
    declare_option(
        "NAME", "Limit the credential to this purpose. By default, any purpose is allowed. Can be repeated."
    ),
]
RealmsOption = Annotated[
    list[str] | None,
    declare_option(
        "ENV",
        "Environment in which the credential is valid: production or preview/NAME. Can be repeated.",
        "--environment",
    ),
]
WaitOption = Annotated[
    int,
    declare_number_option(
        0,
        3_600,
        "Maximum time to wait for a quorum of members to acknowledge the revocation. Exits with status 1 on"
        " timeout.",
        metavar="SECONDS",
    ),
]
ReadsOption = Annotated[
    list[str] | None,
    declare_option(
        "PATTERN",
        "Assets that an agent can query through `comity mcp`. If you use this option, the agent can write"
        " only the assets that you explicitly list with --asset. Can be repeated.",
    ),
]
RequestsOption = Annotated[
    int,
    declare_number_option(
        0,
        1_000_000_000,
        "Maximum number of queries per day through `comity mcp`, including queries by anyone the agent has"
        " delegated to.",
    ),
]
RowsOption = Annotated[
    int,
    declare_number_option(
        0,
        10_000,
        "Maximum number of rows per query result through `comity mcp`.",
        "--max-rows",
    ),
]
PreviousOption = Annotated[
    str, declare_option("CREDENTIAL", "The holder's earlier credential, which the new credential replaces.")
]
NodeKeyOption = Annotated[
    bool,
    declare_flag(
        "--node-key",
        "Issue the credential to the node's own key, for runs that are not signed by a person or agent.",
    ),
]
RevokedArgument = Annotated[
    str, declare_argument("CREDENTIAL", "The credential or node certificate to revoke, as a file path or ID.")
]
ReasonOption = Annotated[
    str, declare_option("CODE", "A reason code consisting of lowercase letters, digits, and underscores.")
]
DelegationsOption = Annotated[
    int,
    declare_number_option(
        0,
        7,
        "Maximum length of the delegation chain below this credential. For example, 1 lets the holder"
        " delegate to an agent, but does not let that agent delegate further.",
    ),
]
SubjectOption = Annotated[
    str,
    declare_option(
        "NAME", "Name of the credential's holder, such as operator/7f3a. Do not use a person's real name."
    ),
]


@register_command(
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
    subject: SubjectOption,
    kind: Annotated[
        Literal["person", "agent", "automation"], typer.Option(help="The type of credential holder.")
    ],
    authority_class: ClassesOption,
    public: PublicOption = None,
    node_key: NodeKeyOption = False,
    action: ActionsOption = None,
    asset: AssetsOption = None,
    read: ReadsOption = None,
    requests_per_day: RequestsOption = 0,
    rows_per_answer: RowsOption = 0,
    purpose: PurposesOption = None,
    realm: RealmsOption = None,
    days: LifetimeOption = None,
    delegations: DelegationsOption = 0,
    previous: PreviousOption = "",
    under: UnderOption = "",
    key: HolderKeyOption = None,
    out: OutOption = None,
    publish: Annotated[
        bool, declare_flag("--publish", "With --out, also publish the credential through the local node.")
    ] = False,
    strict: StrictOption = False,
    allow_personal: Annotated[
        bool,
        declare_flag(
            "--allow-personal",
            "Issue an agent's credential even if no rule withholds personal columns from agents.",
        ),
    ] = False,
    yes: Annotated[
        bool, declare_flag("--yes", "With --previous: confirm that the new credential may allow more.")
    ] = False,
) -> None:
    """Issue a credential signed with the organization key, or delegate an existing credential.

    A credential holder can delegate part of their authority, for example to an agent. To do so, pass the
    holder's credential with --under and their private key with --key. The new credential cannot grant any
    authority class, action, asset, purpose, or environment that the original does not, and cannot outlast the
    original.

    The credential is published through the local node unless you write it to a file with --out. If you
    specify an authority class, purpose, or asset that the published taxonomy and policies don't cover, the
    command prints a warning, and that value has no effect.
    """
    from comity.node.signing.agent_rule import require_agent_rule
    from comity.node.signing.credentials import (
        CredentialOptions,
        list_dropped_limits,
        sign_credential,
    )

    signing = at.load_signing_context().with_record_coalition(under or previous)
    if kind == "agent" and not allow_personal:
        require_agent_rule(signing)
    options = CredentialOptions(
        subject=subject,
        kind=kind,
        classes=tuple(authority_class),
        public=public,
        node_key=node_key,
        actions=tuple(choice.value for choice in action or (CredentialAction.MATERIALIZE,)),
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
    record, body = sign_credential(
        signing, options, under=under, key=key, organization_key=at.organization_key
    )
    warnings = list_credential_warnings(signing, body, named=bool(asset or read))
    print_warnings(warnings, strict=strict)
    if not yes and (limits := list_dropped_limits(signing, previous, body)):
        risk = "The new credential would allow more than the previous one."
        confirm_risk(at, f"{risk} To keep the previous limits, use `{' '.join(limits)}`.")
    delivery = signing.deliver(record, out, publish=out is None or publish) | {"warnings": warnings}
    value = {"credential": record.id.hex(), "subject": body.subject, "not_after": body.not_after} | delivery

    print_output(value, at.as_json, lambda console: _print_issued_credential(console, record, body, value))


def list_credential_warnings(signing: SigningContext, body: Credential, *, named: bool) -> list[str]:
    """Return warnings about parts of a credential that have no effect, or may not have the intended effect.

    Args:
        named: whether the user specified which assets the credential covers. By default, a credential covers all of the
            organization's assets.
    """
    from comity.node.signing.known_names import load_known_names
    from comity.protocol.decision_inputs.extracts import get_extract_source

    known = load_known_names(signing)
    warnings: list[str] = []
    if known is not None:
        warnings += known.list_class_warnings(body.classes) + known.list_purpose_warnings(body.purposes)
        warnings += known.list_asset_warnings(
            get_extract_source(pattern) or pattern for pattern in body.assets
        )
    if "approve" in body.actions and not named:
        warnings.append(
            f"This credential can only approve intents for {', '.join(body.assets)}. To approve partners'"
            " intents, specify their assets with --asset, such as '*/pooled'."
        )
    return warnings


def _print_issued_credential(
    console: Console, record: SignedRecord, body: Credential, delivery: dict[str, Any]
) -> None:
    from comity.node.client.workload_schemas import parse_workload_name
    from comity.protocol.decision_inputs.extracts import get_extract_source

    asset_labels = [
        f"extracts of {get_extract_source(asset)}" if get_extract_source(asset) else asset
        for asset in body.assets
    ]
    console.print(f"Credential {record.id.hex()}")
    console.print(f"  {body.subject} can {', '.join(body.actions)} {', '.join(asset_labels)}")
    purposes = f", for {', '.join(body.purposes)} only" if body.purposes else ", for any purpose"
    console.print(
        f"  acting as {', '.join(body.classes)}{purposes}, in {', '.join(body.realms)},"
        f" until {format_time(body.not_after)}"
    )
    if "file" in delivery:
        console.print(f"  Saved to {delivery['file']}")
    if delivery["published"]:
        console.print("  Published. All members will receive it.")
    if workload := parse_workload_name(body.subject):
        console.print(f"  Only the trusted workload {workload} can use it. See `comity worker list`.")
    elif body.subject_kind == "automation" and "production" in body.realms:
        console.print("  If it was issued to the node's own key, runs without a launch ticket will use it.")
    elif body.subject_kind == "automation":
        console.print("  It is used only by runs that specify it. Production runs use other credentials.")


@register_command(
    app,
    "list",
    "comity credential list",
    "comity credential list --member clinic-south.example",
    per_coalition=True,
    option_help={
        "asset": "Only show credentials that cover assets matching this pattern.",
        "data_class": "Only show credentials with this authority class.",
        "outcome": (
            "Only show credentials with this status: `active`, `not yet valid`, `expired`, `revoked`,"
            " `suspended`, `replaced`, or `void`."
        ),
        "person": "Only show credentials held by this person or agent, such as operator/me.",
    },
)
def list_credentials(at: ListOptions) -> None:
    """List the credentials stored on the local node, with their subjects, permissions, and status.

    The status `replaced` means that a newer credential has been issued as a replacement. A replaced
    credential remains usable until it expires or is revoked. The status `void` means that the organization
    has removed the key that signed the credential.
    """
    states_by_label = {label: state for state, label in _STATE_LABELS.items()}
    show_page_as_table(
        fetch_page(replace(at, outcome=states_by_label.get(at.outcome, at.outcome)), "credentials"),
        at,
        ("SUBJECT", "CLASSES", "STATUS", "EXPIRES", "KIND", "ACTIONS", "CREDENTIAL"),
        lambda credential: (
            credential["subject"],
            _format_classes(credential),
            _format_credential_status(credential),
            format_time_to_minute(credential["not_after"]),
            credential["subject_kind"],
            " ".join(credential["actions"]),
            shorten_id(credential["credential"]),
        ),
        "No credentials found.",
    )


def get_state_label(state: str) -> str:
    """Return the display label for a credential state."""
    return _STATE_LABELS.get(state, state)


def _format_classes(row: CredentialEntry) -> str:
    certified = {f"{c['authority_class']} (by {c['member']})" for c in row["certifications"] if c["counts"]}
    return " ".join((*row["classes"], *sorted(certified)))


def _format_credential_status(row: CredentialEntry) -> str:
    state = get_state_label(row["state"])
    if row["replaced_at"]:
        since = f"replaced at {format_time(row['replaced_at'])}"
        state = since if state == "replaced" else f"{state}, {since}"
    return f"{state}, unknown class {' '.join(row['classes_unknown'])}" if row["classes_unknown"] else state


@register_command(
    app,
    "revoke",
    "comity credential revoke CREDENTIAL --reason key_lost",
    "comity credential revoke CREDENTIAL --wait 60",
    "comity credential revoke CREDENTIAL --under DELEGATORS-CREDENTIAL --key op.pem",
)
def revoke(
    at: SigningOptions,
    credential: RevokedArgument,
    reason: ReasonOption = "withdrawn",
    wait: WaitOption = 0,
    under: UnderOption = "",
    key: HolderKeyOption = None,
    out: OutOption = None,
) -> None:
    """Revoke a credential or node certificate, signing with the organization key or the delegator's key.

    Once a member receives the revocation, it stops accepting the credential and refuses any work that was
    permitted under the credential but has not started. Completed work remains valid.

    The revocation becomes effective for the whole coalition when a quorum has acknowledged it. From then on,
    no new permit can be issued under the credential, even if some members have not received the revocation.
    Ten minutes after the revocation becomes effective, steps that already had a permit can no longer start
    either.

    If the credential has been renewed with the same terms, the renewed credentials are also revoked. The
    holder's matching credentials in other coalitions are revoked too, unless you pass --coalition.
    """
    from comity.node.signing.credentials import (
        fetch_state_before_revocation,
        sign_revocation,
        wait_for_revocation,
    )

    signing = at.load_signing_context().with_record_coalition(credential)
    before = fetch_state_before_revocation(signing, credential)
    record = sign_revocation(
        signing, credential, reason, under=under, key=key, organization_key=at.organization_key
    )
    elsewhere, signed = _prepare_counterpart_revocations(
        signing, credential, reason, at, should_sign=not (out or key)
    )
    revoked_ids = {counterpart["record"] for counterpart in elsewhere if counterpart["revocation"]}
    before = replace(before, others=tuple(other for other in before.others if other not in revoked_ids))
    delivery = signing.deliver(record, out, publish=out is None)
    for revocation in signed:
        signing.with_coalition(revocation.header.coalition).deliver(revocation, None)
    value: dict[str, Any] = {
        "revocation": record.id.hex(),
        "revoked": record.header.subject[0].hex(),
        "subject": before.subject,
        "already": before.revoked,
        "left": list(before.others),
        "elsewhere": elsewhere,
    } | delivery
    acknowledgment = wait_for_revocation(signing, record, wait) if wait and out is None else None
    if acknowledgment is not None:
        fields: Mapping[str, object] = acknowledgment
        value |= {name: fields[name] for name in ("acknowledged", "missing", "quorum", "effective")}

    def print_revocation(console: Console) -> None:
        again = " (it had already been revoked)" if before.revoked else ""
        whose = f" for {before.subject}" if before.subject else ""
        console.print(f"Revoked credential {value['revoked']}{whose}{again}")
        members = ", ".join(value.get("told", ())) or "no other members"
        where = f"saved to {out}" if out is not None else f"published and sent to {members}"
        console.print(f"  Revocation record {record.id.hex()} was {where}.")
        for counterpart in elsewhere:
            state = (
                "was also revoked"
                if counterpart["revocation"]
                else "is still active and must be revoked separately"
            )
            console.print(
                f"  The matching credential {shorten_id(counterpart['record'])} in {counterpart['coalition']} {state}."
            )
        _print_remaining_credentials(console, before)
        if acknowledgment is not None:
            console.print(f"  {_format_revocation_progress(acknowledgment)}")

    print_output(value, at.as_json, print_revocation)
    if acknowledgment is not None and not acknowledgment["effective"]:
        raise typer.Exit(1)


def _print_remaining_credentials(console: Console, before: StateBeforeRevocation) -> None:
    """After a credential is revoked, print the other credentials that the same key still has.

    For example, the key may still have a credential from before a renewal.
    """
    from comity.node.client.workload_schemas import parse_workload_name

    others = before.others
    if workload := parse_workload_name(before.subject):
        console.print(
            f"  The workload {workload} uses only its newest credential, and never falls back to an earlier one."
            " To see its status, run: comity worker list"
        )
    elif not before.automation:
        for other in others:
            console.print(
                "  The same key has another credential. To revoke it, run: comity credential revoke"
                f" {other[:16]}"
            )
    elif others:
        console.print(
            "  Runs without a launch ticket now use the newest remaining credential:"
            f" {', '.join(map(shorten_id, others))}"
        )
    else:
        console.print("  This node has no other credential for runs without a launch ticket.")


def _prepare_counterpart_revocations(
    signing: SigningContext, credential: str, reason: str, at: SigningOptions, *, should_sign: bool
) -> tuple[list[dict[str, str]], list[SignedRecord]]:
    """When revoking a credential, find the holder's related credentials, and optionally sign revocations for them.

    There are two kinds of related credential:

    - Counterparts, which have the same holder and key in another coalition.
    - Renewals of the credential. These are looked up only if `should_sign` is true.

    If `should_sign` is true, a revocation is signed for each credential found. However, if the user passed
    `--coalition`, counterparts are only listed and not revoked.

    Returns:
        A pair: a summary of each credential found, and the signed revocations.
    """
    from comity.node.signing.counterparts import find_counterpart_records, find_linked_renewals
    from comity.node.signing.credentials import sign_record_revocation

    record = signing.load_record(credential)
    renewed = find_linked_renewals(signing, record) if should_sign else []
    others = [
        *renewed,
        *(find_counterpart_records(signing, record) if signing.home.has_multiple_coalitions else ()),
    ]
    chosen = renewed if at.coalition or not should_sign else others
    identity = signing.load_organization_identity(at.organization_key, None) if chosen else None
    rows = list[dict[str, str]]()
    signed = list["SignedRecord"]()
    for counterpart in others:
        coalition = counterpart.header.coalition
        revocation = ""
        if identity is not None and counterpart in chosen:
            signed.append(sign_record_revocation(replace(identity, coalition=coalition), counterpart, reason))
            revocation = signed[-1].id.hex()
        name = signing.with_coalition(coalition).read_coalition_file().name
        rows.append({"coalition": name, "record": counterpart.id.hex(), "revocation": revocation})
    return rows, signed


def _format_revocation_progress(row: RevocationEntry) -> str:
    members = format_count(len(row["acknowledged"]) + len(row["missing"]), "member")
    count = f"acknowledged by {len(row['acknowledged'])} of {members}"
    if row["effective"] and len(row["acknowledged"]) < row["quorum"]:
        return "effective: the voucher has expired"
    if row["effective"]:
        return f"effective: {count} ({row['quorum']} required)"
    return f"not yet effective: {count} ({row['quorum']} required); waiting for {', '.join(row['missing'])}"


@register_command(
    app,
    "revocations",
    "comity credential revocations",
    "comity credential revocations --json",
    per_coalition=True,
    option_help={
        "data_class": "Only show revocations and suspensions of credentials with this authority class.",
        "outcome": "Only show entries of this kind: `revocation` or `suspension`.",
        "person": (
            "Only show revocations and suspensions of credentials held by this person or agent, such as"
            " operator/me."
        ),
    },
)
def list_revocations(at: ListOptions) -> None:
    """List revocations and suspensions, and whether they have taken effect.

    A revocation or suspension becomes effective when a quorum has acknowledged it. A member acknowledges a
    revocation automatically once all of its nodes have written it to disk.
    """
    show_page_as_table(
        fetch_page(at, "revocations"),
        at,
        ("REVOKES", "REASON", "TIME", "EFFECTIVE", "KIND", "RECORD"),
        lambda revocation: (
            " ".join(_format_revocation_target(target) for target in revocation["takes_back"]),
            revocation["reason"],
            format_time_to_minute(revocation["at"]),
            _format_revocation_progress(revocation),
            revocation["kind"],
            shorten_id(revocation["record"]),
        ),
        "No revocations found.",
    )


def _format_revocation_target(target: RevokedRecord) -> str:
    name = target["subject"] or shorten_id(target["record"])
    if not target["kind"]:
        return f"{name} (not stored on this node)"
    return name if target["counts"] else f"{name} (no effect)"
