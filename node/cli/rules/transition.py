"""The `comity transition` commands: `publish`, `list`, and `withdraw`.

A transition waives an owner's consent right, allows a lower trust tier, or allows a transfer to another coalition.
"""

from __future__ import annotations

import contextlib
from operator import itemgetter
from typing import TYPE_CHECKING, Annotated, Literal

from comity.node.cli.rules.record import deliver_and_report
from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.errors import require_confirmation
from comity.node.cli.terminal.formatting import format_time_to_minute, shorten_id
from comity.node.cli.terminal.listing import fetch_page, show_page_as_table
from comity.node.cli.terminal.options import (
    DaysOption,
    ListOptions,
    OutOption,
    SigningOptions,
    StrictOption,
    declare_argument,
    declare_flag,
    declare_number_option,
    declare_option,
)
from comity.node.cli.terminal.output import Console, print_warnings
from comity.node.messages.escaping import quote_for_shell
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import qualify_asset_pattern, unescape_asset_names

if TYPE_CHECKING:
    from comity.node.coalition.coalition_file import CoalitionFile

app = create_command_group(
    "transition", "Waive your consent right over derived data, or allow its use at a lower trust tier."
)

KindOption = Annotated[
    Literal["waive", "release", "trust", "cross"],
    declare_flag(
        "--type",
        "What to allow. Use `waive` to give up your right to consent to uses of the outputs, as `comity"
        " waive` does (`release` is a synonym, and is the name stored in the record). Use `trust` to let a"
        " step with a lower trust tier process your data. Use `cross` to let the outputs be imported into a"
        " coalition that you are not a member of.",
    ),
]
MinTierOption = Annotated[
    int,
    declare_number_option(
        0,
        3,
        "With --type trust: the lowest trust tier at which the data may be processed.",
        "--min-tier",
    ),
]
ColumnClassesOption = Annotated[
    bool,
    declare_flag(
        "--column-classes",
        "Also waive the column classes of your data, such as `personal`, so that the outputs don't inherit them.",
    ),
]
AcceptLossOption = Annotated[
    bool, declare_flag("--accept-loss", "Skip the confirmation prompt for a waiver over a partner's outputs.")
]
AssetOption = Annotated[
    str,
    declare_option(
        "PATTERN",
        "Output assets that the statement applies to. Start the pattern with the domain of the member that"
        " writes them, as in institute.example/report.",
    ),
]


@register_command(
    app,
    "publish",
    "comity transition publish --type trust --min-tier 0 --asset institute.example/pooled --days 30",
    "comity transition publish --type cross --to COALITION-ID --asset institute.example/report",
)
def publish_transition(
    at: SigningOptions,
    asset: AssetOption,
    kind: KindOption = "release",
    to: Annotated[
        str, declare_option("ID", "With --type cross: the full 64-character ID of the destination coalition.")
    ] = "",
    purpose: Annotated[
        str,
        declare_option("NAME", "Only apply to outputs created for this purpose. Defaults to any purpose."),
    ] = "",
    tier_to: MinTierOption = 0,
    waives_classes: ColumnClassesOption = False,
    accept_loss: AcceptLossOption = False,
    days: DaysOption = 90,
    strict: StrictOption = False,
    out: OutOption = None,
) -> None:
    """Sign a transition, which relaxes your control over outputs derived from your data.

    By default, the owner of an input also owns every output derived from it. A transition is a statement,
    signed with your organization key, that relaxes your control over specific outputs. It can waive your
    right to consent to their use, allow a step with a lower trust tier to produce them, or allow them to be
    transferred to another coalition.

    For what a waiver gives up and what it keeps, see `comity waive --help`.
    """
    from comity.node.signing.context import is_record_id
    from comity.node.signing.known_names import load_known_names
    from comity.node.signing.owner_records import sign_transition

    kind = "release" if kind == "waive" else kind
    if (kind == "cross") != is_record_id(to) or (to and kind != "cross"):
        raise ConfigError(
            "--type cross requires --to with the coalition's full 64-character ID, and --to cannot be used"
            " with other types. Members of that coalition can look up the ID with `comity coalition list"
            " --json`."
        )
    if waives_classes and kind != "release":
        raise ConfigError("--column-classes applies only to a waiver. Remove it, or use --type waive.")
    signing = at.load_signing_context()
    identity = signing.load_organization_identity(at.organization_key, signing.read_coalition_id())
    if kind == "release" and not waives_classes:
        _require_classes_kept(signing.read_coalition_file())
    # Don't validate the domain, because the output's writer may join the coalition later.
    full_pattern = qualify_asset_pattern(asset, member=identity.member)
    if kind == "cross" and len(signing.read_coalition_file().members) == 1:
        raise ConfigError(
            "This coalition has no other members. Use --coalition to select the coalition in which your"
            " data is shared."
        )
    # A cross-coalition transfer uses the other coalition's names, which can't be checked here.
    known = load_known_names(signing) if kind != "cross" else None
    warnings: list[str] = []
    if known is not None:
        # A partner's export may be listed only in that partner's own policy, which this node doesn't have.
        warnings += known.list_asset_warnings((full_pattern,), near_only=kind == "release")
        warnings += known.list_purpose_warnings((purpose,))
    if asset not in (full_pattern, "**"):
        warnings.append(
            f"{asset} is interpreted as {full_pattern}. To refer to another member's output, prefix it with that"
            " member's name."
        )
    print_warnings(warnings, strict=strict)
    is_own = full_pattern.startswith(f"{identity.member}/")
    if kind == "release" and not (accept_loss or is_own) and len(signing.read_coalition_file().members) > 1:
        _confirm_waiver(at, full_pattern, waives_classes=waives_classes)
    signed = sign_transition(
        identity,
        kind,
        full_pattern,
        purpose=purpose,
        tier_to=tier_to,
        days=days,
        to=bytes.fromhex(to) or None,
        waives_classes=waives_classes,
    )
    action = {
        "release": f"waives {'its column classes and ' if waives_classes else ''}its consent right over",
        "trust": f"allows its data to be processed at trust tier {tier_to} for",
        "cross": (
            f"allows its data to be imported into the coalition {shorten_id(to)}, whose members then decide"
            " without its vote, as part of"
        ),
    }[kind]
    message = f"{identity.member} {action} {full_pattern}" + (
        f", when created for {purpose}." if purpose else "."
    )
    deliver_and_report(signing, signed, out, message, as_json=at.as_json, warnings=warnings)


def _confirm_waiver(at: SigningOptions, pattern: str, *, waives_classes: bool) -> None:
    classes = (
        "Your column classes, such as `personal`, will no longer apply to it."
        if waives_classes
        else "Your column classes still apply, but the writer's own policy can allow those columns in an export."
    )
    loss = (
        f"{unescape_asset_names(pattern)} will lose a protection: Comity will no longer apply your owner policy or"
        " require your consent when it, or anything derived from it, is used or sent to another member. Its writer can"
        f" export it under the writer's own policy, unless this coalition's policy seals it. {classes}"
    )
    if not at.is_interactive:
        raise ConfigError(f"Nothing was signed. {loss} If you intend this, add --accept-loss.")
    Console().print(loss)
    require_confirmation("Waive anyway?")


def _require_classes_kept(file: CoalitionFile) -> None:
    """Refuse a waiver of consent alone if the coalition's edition would also remove the column classes."""
    from comity.attestation.bundles.engine_ids import ENGINES
    from comity.node.coalition.epoch_signing import decode_epoch
    from comity.protocol.decision_inputs.editions import Edition, select_engine

    if not file.epochs:
        return
    edition = select_engine(decode_epoch(file.epochs[-1]).engines, ENGINES)[1]
    if Edition.THIRD <= edition < Edition.SEVENTH:
        raise ConfigError(
            f"Nothing was signed. {file.name} uses edition {edition} of the evaluation rules, in which a waiver"
            " also removes your data's column classes, such as `personal`, from the outputs. If you intend this,"
            " add --column-classes. To waive only your consent, upgrade the coalition first:",
            command=f"comity coalition upgrade --coalition {quote_for_shell(file.name)}",
        )


@register_command(
    app,
    "list",
    "comity transition list",
    "comity transition list --json",
    per_coalition=True,
    option_help={
        "outcome": (
            "Only show entries with this status: `active`, `not yet valid`, `expired`, `revoked`, or"
            " `suspended`."
        ),
        "person": (
            "Only show entries with this signer. Transitions are signed by organizations, so pass a member's"
            " domain, as for --member."
        ),
    },
)
def list_transitions(at: ListOptions) -> None:
    """List the owners' consent waivers, trust downgrades, and transfer permissions stored on this node."""
    show_page_as_table(
        fetch_page(at, "transitions"),
        at,
        ("ASSET", "TYPE", "MEMBER", "PURPOSE", "TIER", "STATE", "EXPIRES", "TRANSITION"),
        lambda transition: (
            transition["asset"],
            transition["type"],
            transition["member"],
            transition["purpose"] or "any",
            transition["tier_to"] if transition["type"] == "trust" else "-",
            "active" if transition["state"] == "in force" else transition["state"],
            format_time_to_minute(transition["not_after"]),
            shorten_id(transition["transition"]),
        ),
        "No transitions.",
    )


@register_command(app, "withdraw", "comity transition withdraw TRANSITION")
def withdraw_transition(
    at: SigningOptions,
    named: Annotated[
        str,
        declare_argument(
            "TRANSITION",
            "The statement to withdraw. Pass its ID from `comity transition list` (a prefix of at least 6"
            " characters is enough), or a file that contains the signed statement.",
        ),
    ],
    out: OutOption = None,
) -> None:
    """Withdraw a consent waiver, trust downgrade, or transfer permission, using your organization key.

    Past decisions that relied on the withdrawn statement remain valid.
    """
    from comity.node.client import NodeError
    from comity.node.signing.credentials import sign_revocation

    signing = at.load_signing_context().with_record_coalition(named)
    warnings = list[str]()
    signed = sign_revocation(
        signing, named, "withdrawn", organization_key=at.organization_key, kinds=("transition",)
    )
    withdrawn_id = signed.header.subject[0].hex()
    is_waiver = False
    with contextlib.suppress(NodeError):
        rows = signing.create_reader_client().list_transitions()
        is_waiver = any((row["transition"], row["type"]) == (withdrawn_id, "release") for row in rows)
        if any((row["transition"], row["state"]) == (withdrawn_id, "revoked") for row in rows):
            warnings.append(f"{shorten_id(withdrawn_id)} has already been withdrawn, so this has no effect.")
        # After a renewal, the earlier record remains active until it expires.
        get_scope = itemgetter("member", "type", "asset", "purpose", "tier_to")
        withdrawn_scopes = {get_scope(row) for row in rows if row["transition"] == withdrawn_id}
        for row in (
            row for row in rows if get_scope(row) in withdrawn_scopes and row["transition"] != withdrawn_id
        ):
            if row["state"] == "in force":
                warnings.append(
                    "Another transition for the same outputs is still active. To withdraw it too, run:"
                    f" comity transition withdraw {row['transition'][:16]}"
                )
    print_warnings(warnings, strict=False)
    message = f"{signed.header.member} withdrew {shorten_id(withdrawn_id)}."
    if is_waiver:
        message += " Versions that were written while the waiver was active stay waived."
    deliver_and_report(signing, signed, out, message, as_json=at.as_json, warnings=warnings)
