"""The `comity release` commands: `approve`, `decline`, `withdraw`, and `list`.

They manage the approvals that allow partners to receive copies of an asset or of a single version.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from comity.node.cli.rules.release_show import show_result
from comity.node.cli.rules.release_versions import (
    confirm_versions,
    describe_next_step,
    format_release_entry,
    select_versions,
)
from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.errors import NEGATIVE, require_confirmation
from comity.node.cli.terminal.formatting import format_time_to_minute, shorten_id
from comity.node.cli.terminal.listing import fetch_page, show_page_as_table
from comity.node.cli.terminal.options import (
    ListOptions,
    OutOption,
    SigningOptions,
    declare_argument,
    declare_flag,
    declare_number_option,
    declare_option,
)
from comity.node.cli.terminal.output import Console, print_to_stderr, show_lines
from comity.node.clock import DAY_S
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.identifiers import get_member_id, matches_pattern
from comity.protocol.serialization.name_escaping import qualify_asset_pattern

if TYPE_CHECKING:
    from collections.abc import Iterator

    from comity.attestation.authority.authoring import SigningIdentity
    from comity.node.client.governance_responses import ReleaseEntry
    from comity.node.client.governance_schemas import ReleaseResponse
    from comity.node.signing.context import SigningContext
    from comity.protocol.serialization.envelope import SignedRecord

app = create_command_group(
    "release", "Approve, decline, and inspect releases, which allow partners to receive copies of an asset."
)

VERSION_APPROVAL_DAYS: Final = 7
"""The default lifetime of an approval for a single version, as in the web UI. The copy is made within a minute of
approval.
"""
ASSET_APPROVAL_DAYS: Final = 90
"""The default lifetime of an approval for all versions of an asset, which matches the default for a credential."""

DaysOption = Annotated[
    int | None,
    declare_number_option(
        1,
        3_650,
        f"Number of days until the approval expires. Defaults to {ASSET_APPROVAL_DAYS},"
        f" or {VERSION_APPROVAL_DAYS} for a"
        " single version.",
        "--days",
    ),
]
KeyOption = Annotated[
    Path | None,
    declare_option(
        "FILE",
        "Your private key, to sign as an individual. If omitted, the command signs on behalf of the"
        " organization.",
        "--key",
    ),
]
CredentialOption = Annotated[
    str, declare_option("CREDENTIAL", "Credential to use with --key, as a file or an ID.", "--credential")
]
VersionOption = Annotated[
    str,
    declare_option(
        "ID",
        "If the policy requires each version to be approved separately, the ID (or ID prefix) of the"
        " version to act on. Skips the confirmation prompt.",
        "--version",
    ),
]
PartitionOption = Annotated[
    str | None,
    declare_option(
        "KEY",
        "If the policy requires each version to be approved separately, the partition to act on. Defaults"
        " to all partitions that are awaiting approval.",
        "--partition",
    ),
]
YesOption = Annotated[
    bool,
    declare_flag(
        "--yes",
        "If the policy requires each version to be approved separately, act on the latest versions without"
        " prompting for confirmation.",
    ),
]


@register_command(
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
        declare_argument(
            "ASSET",
            "Asset to release. Prefix a partner's asset with the partner's domain, as in"
            " institute.example/report.",
        ),
    ],
    to: Annotated[
        str,
        declare_option(
            "MEMBER",
            "Member that may receive copies, or '*' for every member that the policy allows. When you"
            " approve a single version, defaults to the members that are waiting to receive it.",
        ),
    ] = "",
    key: KeyOption = None,
    credential: CredentialOption = "",
    days: DaysOption = None,
    out: OutOption = None,
    version: VersionOption = "",
    partition: PartitionOption = None,
    yes: YesOption = False,
    accept_loss: Annotated[
        bool,
        declare_flag(
            "--accept-loss",
            "Consent without a prompt, even if a partner's asset is derived from tables of yours that the policy"
            " releases on stricter terms.",
        ),
    ] = False,
) -> None:
    """Allow a member to receive copies of an asset's existing and future versions.

    If the policy requires approval from someone with a certain authority class, that person runs this command
    with --key and --credential. They must belong to the asset's writer or to another owner of the data, and
    not to the recipient, unless the release's `approvers` or the class's `issuers` lists their organization.
    Each required class needs a different person.

    To approve on behalf of an organization that owns part of the data, omit --key, so that the command signs
    with the organization key. An approval lasts until it expires or is withdrawn. Copies that partners have
    already received are not removed at that point. If a partner's asset is derived from tables of yours that
    the recipient couldn't get on the same terms, the command lists them and prompts for confirmation.

    If the policy sets `each_version` for the release, a person in the organization that wrote the asset must
    approve each version separately. By default, the command selects each partition's latest version that is
    awaiting approval, and lists those versions before signing. To inspect the rows first, use `comity release
    show`.

    If your approval does not count toward releasing the latest version, for example because you don't have
    the required authority class, the command explains why and exits with status 1. A recipient's approval of
    its own release is refused before signing, with status 2.
    """
    from comity.attestation.state_machines.releases import sign_version_release_approval
    from comity.node.signing.context import now

    signing = _select_common_coalition(at.load_signing_context().with_record_coalition(credential), asset)
    identity = _load_signing_identity(at, signing, key, credential)
    asset_id = _resolve_single_asset(signing, identity, asset)
    is_version_selected = bool(version) or partition is not None
    # An organization acts as an owner, so its approval covers all versions.
    if not is_version_selected and (key is None or not _needs_per_version_approval(signing, asset_id, to)):
        days = days or ASSET_APPROVAL_DAYS
        _approve_all_versions(
            at, signing, identity, credential, asset_id, to, days, out, accept_loss=accept_loss
        )
        return
    rows = select_versions(_list_version_releases(signing, asset_id), version, to, partition, ("waiting",))
    confirm_versions(at, rows, "Approve these copies?", yes=yes or bool(version))

    def sign_version_approval(row: ReleaseEntry) -> SignedRecord:
        version_id = bytes.fromhex(row.get("version", ""))
        digest = bytes.fromhex(row.get("digest", ""))
        return sign_version_release_approval(
            identity, version_id, digest, row["to"], now() + (days or VERSION_APPROVAL_DAYS) * DAY_S, now()
        )

    _deliver_version_decisions(
        at, signing, credential, rows, map(sign_version_approval, rows), out, "Approved"
    )


def _select_common_coalition(signing: SigningContext, asset: str) -> SigningContext:
    """If no coalition is selected, select the only one that this organization shares with a partner asset's writer."""
    from comity.node.coalition.coalition_file import read_coalition_file

    if signing.home.selection_error is None or signing.asks:
        return signing
    members = {signing.read_config().member, asset.partition("/")[0]}
    files = (read_coalition_file(home.coalition) for home in signing.home.list_coalitions())
    common = [file.coalition for file in files if members.issubset(file.current_members)]
    return signing.with_coalition(common[0]) if len(common) == 1 else signing


def _approve_all_versions(
    at: SigningOptions,
    signing: SigningContext,
    identity: SigningIdentity,
    credential: str,
    asset_id: str,
    to: str,
    days: int,
    out: Path | None,
    *,
    accept_loss: bool,
) -> None:
    from comity.attestation.state_machines.releases import sign_asset_release_approval
    from comity.node.coalition.epoch_view import get_epoch_policies
    from comity.node.signing.context import now

    file = signing.read_coalition_file()
    members = sorted(file.current_members)
    policies = get_epoch_policies(file, file.epochs[-1]).values()
    # A release can list a member of another coalition to which the data is transferred.
    policy_recipients = (
        name for policy in policies for release in policy.releases for name in release.recipients
    )
    if to not in (*members, *policy_recipients, "*"):
        raise ConfigError(
            f"--to {f'{to} is not a known member' if to else 'is required'}. Specify one of"
            f" {', '.join(members)}, or '*' for all members. To release to a member of another coalition,"
            " first add that member to `[[releases]]` in the policy. '*' then includes that member too."
        )
    if to == identity.member != get_member_id(asset_id):
        _require_listed_approver(signing, credential, asset_id, to)
    is_consent = not credential and get_member_id(asset_id) != identity.member
    accepted = _confirm_losses(at, signing, asset_id, to, accept_loss=accept_loss) if is_consent else []
    signed = sign_asset_release_approval(identity, asset_id, to, now() + days * DAY_S, now(), accepted)
    causes_before = _fetch_release_status(signing, asset_id, to).causes if out is None else []
    result = signing.deliver(signed, out, publish=out is None)
    status_after = _fetch_release_status(signing, asset_id, to) if out is None else None
    unmet_needs = status_after.causes if status_after else []
    problem = (
        _explain_ineffective_approval(signing, credential, asset_id, status_after)
        if status_after and unmet_needs and unmet_needs == causes_before
        else ""
    )
    rows = signing.create_reader_client().list_releases() if out is None else []
    entry = next((row for row in rows if row["record"] == signed.id.hex()), None)
    problem = problem or (entry.get("reason", "") if entry else "")
    result |= {
        "asset": asset_id,
        "to": to,
        "lacking": [need.message for need in unmet_needs],
        "problem": problem,
    }
    recipient = "every member" if to == "*" else to
    lines = [
        f"{identity.member} approved sending copies of {asset_id} to {recipient}. Record {signed.id.hex()}"
    ]
    if problem:
        lines = [f"Signed {signed.id.hex()}", f"This record has no effect: {problem}."]
    elif to == "*":
        lines.append(
            "  If the data is transferred to another coalition, this also covers that coalition's members,"
            " where the policy allows."
        )
    if entry and not entry["asset"]:
        lines.append(
            "  This node has no version of the asset, so it could not check whether the approval counts."
        )
    lines += [f"  still missing: {need.message}" for need in unmet_needs]
    if not unmet_needs and not problem:
        lines.append(f"  If all other requirements are met, {_describe_delivery(signing, asset_id, to)}.")
    show_lines(result, at.as_json, *lines)
    if problem:
        raise typer.Exit(NEGATIVE)


def _confirm_losses(
    at: SigningOptions, signing: SigningContext, asset: str, to: str, *, accept_loss: bool
) -> list[str]:
    """Report what an owner's consent would give up, and return the data classes whose loss the user accepts."""
    from comity.node.client import NodeError
    from comity.node.client.consent_client import list_consent_losses
    from comity.node.messages.copy_causes import describe_consent_losses

    try:
        losses = list_consent_losses(signing.create_reader_client(), asset, to)
    except (NodeError, ConfigError):
        # A consent can be signed without a node. It then covers no version that would lose a protection.
        return []
    if not losses:
        return []
    text = " ".join(describe_consent_losses(asset, losses))
    if not (accept_loss or at.is_interactive):
        raise ConfigError(f"Nothing was signed. {text} If you intend this, add --accept-loss.")
    print_to_stderr(text)
    if not accept_loss:
        require_confirmation("Consent anyway?")
    return sorted({loss.data_class for loss in losses})


def _require_listed_approver(signing: SigningContext, credential: str, asset: str, recipient: str) -> None:
    """Refuse a recipient's approval of its own release, unless the coalition explicitly allows it."""
    from comity.attestation.policy.releases import is_listed_approver
    from comity.node.coalition.epoch_view import get_epoch_policies, get_epoch_taxonomy
    from comity.node.signing.context import decode_credential_body

    file = signing.read_coalition_file()
    policies = get_epoch_policies(file, file.epochs[-1]).values()
    taxonomy = get_epoch_taxonomy(file, file.epochs[-1])
    classes = decode_credential_body(signing.load_credential(credential)).classes if credential else ()
    if taxonomy is None or not is_listed_approver(policies, taxonomy, classes, recipient):
        raise ConfigError(
            f"{recipient} can't approve a release to itself, because the approval must come from the data's owner."
            f" Ask someone at {get_member_id(asset)} to run this command with their own key and credential."
        )


def _describe_delivery(signing: SigningContext, asset: str, to: str) -> str:
    """Describe how an asset whose release was approved will reach its recipient.

    The answer depends on whether the asset is shared with `comity share`, and only the writer's node knows that. The
    description is therefore generic if another member wrote the asset, or if the local node isn't running.
    """
    from comity.node.client import NodeError, share_client

    with suppress(NodeError, ConfigError):
        shares = (
            share
            for share in share_client.list_shares(signing.create_reader_client())
            if share.asset == asset
        )
        if any(to in ("*", recipient.member) for share in shares for recipient in share.recipients):
            return "the share's recipients can fetch the asset in their steps"
        if get_member_id(asset) == signing.read_config().member:
            return "the copy will be written by the next run that materializes or reads the asset"
    return "the asset's writer can now share or publish it"


@register_command(
    app,
    "decline",
    "comity release decline released --reason 'groups too small' --key dpo.pem --credential CREDENTIAL",
)
def decline(
    at: SigningOptions,
    asset: Annotated[str, declare_argument("ASSET", "Asset whose release you are declining.")],
    reason: Annotated[
        str,
        declare_option(
            "TEXT",
            "Your reason, as a single line that other members can read. Not recorded when you decline a"
            " pooled query response.",
        ),
    ] = "",
    key: KeyOption = None,
    credential: CredentialOption = "",
    version: VersionOption = "",
    partition: PartitionOption = None,
    yes: YesOption = False,
) -> None:
    """Decline to release a version that is awaiting approval.

    Use this command when the policy requires each version to be approved separately (`each_version`).
    Declining a version cancels any approvals that it has already received, and the version is no longer
    retained in storage. Newer versions still wait for approval as usual.
    """
    from comity.attestation.state_machines.releases import sign_version_release_decline
    from comity.node.signing.approvals_and_tickets import validate_decline_reason
    from comity.node.signing.context import now
    from comity.protocol.pooling.records import NO_REASON, is_site_response_asset

    signing = at.load_signing_context().with_record_coalition(credential)
    identity = _load_signing_identity(at, signing, key, credential)
    asset_id = _resolve_single_asset(signing, identity, asset)
    if is_site_response_asset(asset_id):
        if reason:
            print_to_stderr("Your reason was not recorded, because the requester would be able to read it.")
        reason = NO_REASON
    if not reason:
        raise typer.BadParameter("A reason is required to decline a release.", param_hint="--reason")
    validate_decline_reason(reason)
    rows = select_versions(
        _list_version_releases(signing, asset_id), version, "", partition, ("waiting", "approved")
    )
    confirm_versions(at, rows, "Decline these copies?", yes=yes or bool(version))
    signed = (
        sign_version_release_decline(
            identity, bytes.fromhex(row.get("version", "")), row["to"], reason, now()
        )
        for row in rows
    )
    _deliver_version_decisions(at, signing, credential, rows, signed, None, "Declined")


def _resolve_single_asset(signing: SigningContext, identity: SigningIdentity, asset: str) -> str:
    asset_id = qualify_asset_pattern(asset, member=identity.member, domains=signing.read_member_domains())
    if "*" in asset_id:
        raise ConfigError(
            f"{asset}: Patterns are not supported, because each asset is released separately. Specify a"
            " single asset."
        )
    return asset_id


def _list_version_releases(signing: SigningContext, asset: str) -> list[ReleaseEntry]:
    return [
        row
        for row in signing.create_reader_client().list_releases()
        if row["asset"] == asset and "version" in row
    ]


def _needs_per_version_approval(signing: SigningContext, asset: str, to: str) -> bool:
    """Check whether a person must approve each version of an asset separately.

    This can't be determined without a running node, in which case the result is `False`.
    """
    from comity.node.client import NodeError

    with suppress(NodeError, ConfigError):
        if any(to in ("", "*") or row["to"] in (to, "*") for row in _list_version_releases(signing, asset)):
            return True
    return _fetch_release_status(signing, asset, to or "*").each_version


def _deliver_version_decisions(
    at: SigningOptions,
    signing: SigningContext,
    credential: str,
    rows: list[ReleaseEntry],
    records: Iterator[SignedRecord],
    out: Path | None,
    verb: str,
) -> None:
    """Publish approvals or declines for the release of individual asset versions, and print the result.

    Each approval or decline is a separate record. The first record is signed and published on its own. If it turns out
    to have no effect, the remaining records aren't signed.
    """
    from comity.node.client import ReleaseRequest
    from comity.node.messages.copy_causes import describe_pending_copy

    if not credential:
        raise ConfigError(
            "Individual versions must be approved or declined by a person, not by the organization. Pass"
            " --key and --credential."
        )
    if out is not None and len(rows) > 1:
        raise ConfigError(
            "--out can write only one record. Select a single version with --version and a single member"
            " with --to."
        )
    asset = rows[0]["asset"]
    to = rows[0]["to"]
    first_request = ReleaseRequest(rows[0].get("version", ""), to)
    causes_before = signing.create_bridge_client().check_release(first_request).causes
    results = [signing.deliver(next(records), out, publish=out is None)]
    status_after = signing.create_bridge_client().check_release(first_request)
    unmet_needs = status_after.causes
    problem = (
        _explain_ineffective_approval(signing, credential, asset, status_after)
        if unmet_needs == causes_before and not out
        else ""
    )
    results += [signing.deliver(record, None) for record in (() if problem else records)]
    ids = [sent["record"] for sent in results]
    missing = [need.message for need in unmet_needs if verb == "Approved"]
    subject = (
        f"{format_release_entry(rows[0])}. Record {ids[0]}" if len(ids) == 1 else f"{len(ids):,} copies."
    )
    lines = [f"{verb} {subject}", *(f"  still missing: {need}" for need in missing)]
    if problem:
        lines = [f"Signed {ids[0]}", f"This record has no effect: {problem}."]
    elif verb == "Approved" and not missing:
        lines += sorted(
            {f"  {describe_pending_copy(asset, is_shared=row.get('shared', False))}" for row in rows}
        )
    value = results[0] | {"asset": asset, "to": to, "lacking": missing, "problem": problem}
    value |= {"records": ids, "versions": [row.get("version") for row in rows[: len(ids)]]}
    show_lines(value, at.as_json, *lines)
    if problem:
        raise typer.Exit(NEGATIVE)


register_command(app, "show", "comity release show released --key dpo.pem --credential CREDENTIAL")(
    show_result
)


@register_command(app, "withdraw", "comity release withdraw RECORD")
def withdraw(
    at: SigningOptions,
    named: Annotated[
        str, declare_argument("RECORD", "ID of the record printed by `comity release approve`.")
    ],
    key: KeyOption = None,
    credential: CredentialOption = "",
    out: OutOption = None,
) -> None:
    """Withdraw a release approval, using the key that signed it or the key of the signer's organization.

    Existing copies are not removed.
    """
    from comity.node.client import NodeError
    from comity.node.signing.approvals_and_tickets import sign_withdrawal
    from comity.node.signing.credentials import require_allowed_revoker

    signing = at.load_signing_context().with_record_coalition(named)
    identity = _load_signing_identity(at, signing, key, credential)
    record = signing.resolve_record_id(named, "observation")
    # A withdrawal can be written to a file on a machine that has no running node.
    with suppress(*([NodeError] if out else [])):
        target = signing.load_record(record)
        if target.header.kind != "observation":
            raise ConfigError(
                f"{shorten_id(record)} is not a release approval. To list the approvals, run:",
                command="comity release list",
            )
        require_allowed_revoker(signing, identity, target)
    result = signing.deliver(sign_withdrawal(identity, record), out, publish=out is None)
    message = f"{identity.member} withdrew {shorten_id(record)}."
    if out:
        message = (
            f"Wrote a withdrawal of {shorten_id(record)} to {out}. To publish it, use `comity record submit`."
        )
    show_lines(result | {"withdrawn": record}, at.as_json, message)


@register_command(
    app,
    "list",
    "comity release list",
    "comity release list --json",
    per_coalition=True,
    option_help={
        "outcome": (
            "Only show releases with this status: `approved`, `ignored`, `waiting`, `declined`, or `outdated`."
        ),
        "member": "Only show releases for which this member is the recipient.",
    },
)
def list_releases(at: ListOptions) -> None:
    """List release approvals, and the copies that are awaiting approval.

    A copy has the status `waiting` if the policy allows a partner to receive one of your assets, but a
    required approver or another owner of the data has not approved the release yet. If the policy requires
    each version to be approved separately, each version is listed until it has been copied to the partner.
    An approval has the status `ignored` if its signer can't approve the asset's latest version.
    """
    page = fetch_page(at, "releases")
    show_page_as_table(
        page,
        at,
        ("ASSET", "TO", "STATE", "BY", "EXPIRES", "RECORD"),
        lambda release: (
            format_release_entry(release),
            release["to"],
            release["state"],
            ", ".join(release["who"]),
            format_time_to_minute(release["until"]),
            shorten_id(release["record"]) or "-",
        ),
        "No releases.",
    )
    version_rows = (row for row in reversed(page.rows) if "version" in row and describe_next_step(row))
    notes = {(row["asset"], describe_next_step(row)): row for row in version_rows if not at.as_json}
    for (_, note), row in notes.items():
        Console().print(f"{format_release_entry(row)} is {row['state']}: {note.removesuffix('.')}.")
    for row in (row for row in page.rows if row["state"] == "ignored" and not at.as_json):
        Console().print(f"{shorten_id(row['record'])} is ignored: {row.get('reason')}.")


def _fetch_release_status(signing: SigningContext, asset: str, to: str) -> ReleaseResponse:
    """Ask the node whether the latest version of an asset may be copied to the member `to`.

    If another member wrote the asset, or if the asset has no version yet, the node can't answer. In those cases, the
    result is "not allowed", with no causes.
    """
    from comity.node.client import NodeError, ReleaseRequest, ReleaseResponse

    try:
        version = signing.create_reader_client().list_version_reports(asset)["actuation"]
        return signing.create_bridge_client().check_release(ReleaseRequest(version, to))
    except (NodeError, ConfigError):
        return ReleaseResponse(allowed=False)


def _explain_ineffective_approval(
    signing: SigningContext, credential: str, asset: str, status: ReleaseResponse
) -> str:
    """Explain why an approval had no effect on a release that still has unmet requirements."""
    from comity.node.signing.context import decode_credential_body

    classes = sorted({str(need.parameters["class"]) for need in status.causes if "class" in need.parameters})
    if not classes:
        return "the copy is not waiting for this approval"
    required_approver = f"someone in the authority class {' or '.join(classes)}"
    if not credential:
        return (
            f"the organization has approved, but the release requires approval from {required_approver}, using --key"
            " and --credential"
        )
    body = decode_credential_body(signing.load_credential(credential))
    if "approve" not in body.actions:
        return (
            f"the credential for {body.subject} does not allow approvals. Issue a new one with --action"
            " approve"
        )
    if body.subject_kind != "person":
        return f"only a person can approve a release, and {body.subject} is not a person"
    if not any(matches_pattern(pattern, asset) for pattern in body.assets):
        return f"the credential for {body.subject} does not cover {asset}"
    return (
        f"the release requires approval from {required_approver}. The credential for {body.subject} is for a different"
        " class, environment, purpose, or coalition, or its holder produced this version, has already approved in"
        " another role, or doesn't belong to an owner of the data"
    )


def _load_signing_identity(
    at: SigningOptions, signing: SigningContext, key: Path | None, credential: str
) -> SigningIdentity:
    if (key is None) != (not credential):
        raise ConfigError(
            "--key and --credential must be used together. Pass both to sign as an individual, or neither"
            " to sign for the organization."
        )
    if key is None:
        return signing.load_organization_identity(at.organization_key, signing.read_coalition_id())
    return signing.load_holder_identity(key, signing.load_credential(credential))
