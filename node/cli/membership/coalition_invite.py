"""The `comity coalition invite` and `comity coalition fingerprint` commands.

An invitation creates a coalition with partners, or admits a member, without an exchange of files. This module validates
the options, and `node/cli/membership/inviter.py` runs the invitation.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Final

from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.options import (
    ClosedOption,
    JsonOption,
    SigningOptions,
    declare_argument,
    declare_number_option,
    declare_option,
)
from comity.node.cli.terminal.output import show_lines
from comity.protocol.errors import ConfigError

app = create_command_group()

_NAME_REQUIRED: Final = (
    "--table, --asset, --purpose, --policy, --taxonomy, and --automation apply only when creating a"
    " coalition. Add --name to create one."
)
_POLICY_REQUIRED: Final = (
    "A new coalition needs a policy. Either generate one with --asset or --table (for example,"
    " --asset partner_export --purpose research), or provide your own with --policy FILE. --policy"
    " cannot be combined with --asset, --table, or --purpose."
)

ExpectKeyOption = Annotated[
    str,
    declare_option(
        "HEX",
        "The key that you expect the other organization to have, so that a script can verify it without a"
        " prompt. Pass at least the first 32 hex digits of the `organization_key` value in that"
        " organization's public identity file (card.toml).",
    ),
]
AutomationOption = Annotated[
    str,
    declare_option(
        "CLASS",
        "After joining, issue a credential for your pipelines with this authority class, without prompting.",
    ),
]
MembersOption = Annotated[
    list[str] | None,
    declare_option(
        "DOMAIN",
        "An organization to invite to the new coalition. Each invitee receives its own invitation code."
        " Requires --name. Can be repeated up to 12 times.",
    ),
]
AssetsOption = Annotated[
    list[str] | None,
    declare_option(
        "PATTERN",
        "An asset that the new coalition's policy should treat as an export. Requires --name. Can be"
        " repeated.",
    ),
]
KeepOption = Annotated[
    list[str] | None,
    declare_option("COLUMN", "With --asset, a column to allowlist for export. Can be repeated."),
]
KeepPersonalOption = Annotated[
    list[str] | None,
    declare_option(
        "COLUMN",
        "With --asset, a column that contains personal data and may be exported unchanged. Can be repeated.",
    ),
]
PurposeOption = Annotated[
    str,
    declare_option(
        "NAME",
        "The purpose that steps run under in the policy generated from --asset or --table. Defaults to"
        " research.",
    ),
]
PoliciesOption = Annotated[
    list[Path] | None,
    declare_option(
        "FILE",
        "A policy file for the new coalition, to use instead of a policy generated from --asset. Requires"
        " --name. Can be repeated.",
    ),
]
TaxonomyOption = Annotated[
    Path | None,
    declare_option(
        "FILE",
        "The taxonomy file for the new coalition. Requires --name. Defaults to the taxonomy from `comity"
        " policy template`.",
    ),
]
TablesOption = Annotated[
    list[str] | None,
    declare_option(
        "FILE",
        "A sample CSV or Parquet file of a table for pooled queries. Comity uses the sample to define the"
        " table's columns in the new coalition's policy. Use NAME=FILE to set the table name. Requires"
        " --name. Can be repeated.",
    ),
]
PersonsOption = Annotated[
    list[str] | None,
    declare_option(
        "COLUMN",
        "With --table, the column that identifies a person, or `none` if every row represents a different"
        " person. Pass it once for all tables, or once per table.",
    ),
]
ApprovalOption = Annotated[
    str,
    declare_option(
        "CLASS",
        "Require someone with this authority class to approve each site's response to a pooled query."
        " Requires --table.",
    ),
]
EncodingOption = Annotated[
    str,
    declare_option("NAME", "With --table, the encoding of CSV samples that are not UTF-8, such as cp1252."),
]
FingerprintOption = Annotated[
    str | None,
    declare_option(
        "HEX",
        "With --member, verify the founding members' keys against this fingerprint without prompting, for"
        " use in scripts. See `comity coalition fingerprint`.",
    ),
]
MinutesOption = Annotated[
    int, declare_number_option(1, 10_080, "Number of minutes until the invitation code expires.")
]


@register_command(
    app,
    "invite",
    "comity coalition invite --name study --asset partner_export --keep ward --keep days",
    "comity coalition invite --name study --asset partner_export --member clinic.example --member registry.example",
    "comity coalition invite --name study --table visits.csv --person patient_id --member clinic.example",
    "comity coalition invite --name study --policy study.toml --taxonomy comity/taxonomy.toml",
    "comity coalition invite --coalition study --expect-key HEX --json",
)
def invite(
    at: SigningOptions,
    name: Annotated[str, declare_option("NAME", "Create a new coalition with this name.")] = "",
    asset: AssetsOption = None,
    purpose: PurposeOption = "",
    policy: PoliciesOption = None,
    taxonomy: TaxonomyOption = None,
    minutes: MinutesOption = 1_440,
    expect_key: ExpectKeyOption = "",
    automation: AutomationOption = "",
    member: MembersOption = None,
    fingerprint: FingerprintOption = None,
    table: TablesOption = None,
    person: PersonsOption = None,
    approval: ApprovalOption = "",
    encoding: EncodingOption = "",
    closed: ClosedOption = None,
    keep: KeepOption = None,
    keep_personal: KeepPersonalOption = None,
) -> None:
    """Invite an organization: print a code for `comity coalition join` and wait for it to be used.

    With --name, you and the invitee create a new coalition. Otherwise, the invitee joins a coalition that you
    already share with partners, and the other members approve with `comity coalition sign DOMAIN`. Your node
    must be running.

    The code is a single-use secret. Compare organization keys with the invitee over a separate channel, such
    as a phone call. The invitee receives the member list and rules only after you confirm the keys. Press
    Ctrl-C to cancel the invitation.

    Use --name with --member to create a coalition of up to 13 organizations. Once all invitees have used
    their codes, everyone compares a single fingerprint that covers all keys. If any invitee declines or does
    not respond, the coalition is not created.

    The policy generated from --asset is closed, so it exports only allowlisted columns. If a member of the
    new coalition runs Comity 0.4, which has no allowlists, the invitation fails.

    With --json, the command prints one line for each stage of the invitation: `invited`, `arrived`, and then
    either `joined` or `proposed`. If you also pass --member, the stages are `invited`, `arrived`, `gathered`,
    `signed`, and `joined`.
    """
    from comity.node.cli.membership.invitation_rules import NewCoalitionSpec
    from comity.node.cli.membership.invitation_steps import parse_expected_fingerprint
    from comity.node.cli.membership.inviter import invite_founders, run_invitation
    from comity.node.cli.membership.sample_tables import generate_table_definitions

    if fingerprint is not None and not member:
        raise ConfigError("--fingerprint requires --member. Add --member, or use --expect-key instead.")
    if not name and (asset or table or purpose or policy or taxonomy or automation):
        raise ConfigError(_NAME_REQUIRED)
    if name and (bool(asset or table) == bool(policy) or (policy and purpose)):
        raise ConfigError(_POLICY_REQUIRED)
    _validate_closed_option(asset, keep or keep_personal, closed=closed)
    tables, guesses = generate_table_definitions(table or [], person or [], approval, encoding)
    new_coalition = None
    if name:
        new_coalition = NewCoalitionSpec.from_options(
            name,
            asset or [],
            purpose or "research",
            policy or [],
            taxonomy,
            tables,
            is_closed=bool(asset) and closed is not False,
            keep=keep or [],
            keep_personal=keep_personal or [],
        )
        new_coalition.print_table_definitions(at, 1 + len(member) if member else 2, guesses)
    if not member:
        run_invitation(at, new_coalition, minutes, expect_key, automation)
    elif new_coalition is None:
        raise ConfigError(
            "--member applies only when creating a coalition. Add --name to create one, or omit --member to"
            " invite one organization to an existing coalition."
        )
    else:
        expected = parse_expected_fingerprint(at, fingerprint, expect_key)
        invite_founders(at, new_coalition, member, minutes, expected, automation)


@register_command(app, "fingerprint", "comity coalition fingerprint institute.toml clinic.toml registry.toml")
def print_founders_fingerprint(
    cards: Annotated[
        list[Path],
        declare_argument(
            "CARD",
            "The public identity files (card.toml) of all founding members, including your own, in any"
            " order.",
        ),
    ],
    as_json: JsonOption = False,
) -> None:
    """Compute the fingerprint of all founding members' keys, for use in scripted invitations.

    Pass the result to the --fingerprint option of `comity coalition invite` (with --member) and of `comity
    coalition join`. The fingerprint is computed from the members' public identity files (card.toml), so make
    sure that you obtain those files over a trusted channel.
    """
    from comity.node.coalition.cards import read_card, require_distinct_members
    from comity.node.coalition.invitation_fingerprint import compute_founders_fingerprint, format_fingerprint

    founders = [read_card(path) for path in cards]
    require_distinct_members(founders)
    fingerprint = compute_founders_fingerprint(card.to_member_entry().to_member() for card in founders)
    value = {"fingerprint": fingerprint.hex(), "members": sorted(card.member for card in founders)}
    show_lines(value, as_json, format_fingerprint(fingerprint))


def _validate_closed_option(assets: list[str] | None, keep: list[str] | None, *, closed: bool | None) -> None:
    if closed is not None and not assets:
        raise ConfigError(
            "--closed and --open apply only to the policy generated for --asset. Add --name and --asset."
        )
    if keep and (closed is False or not assets):
        raise ConfigError(
            "--keep and --keep-personal set the allowlist for a closed export, so they require --asset and"
            " cannot be combined with --open."
        )
