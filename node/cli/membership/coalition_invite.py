"""Checks the options of `comity coalition invite`, and runs `comity coalition fingerprint`.

An invitation founds a coalition with partners, or admits a member, without a file. `inviting` does the work.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Annotated

from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.options import (
    ClosedOption,
    JsonOption,
    SigningOptions,
    argument,
    number,
    option,
    wants_closed,
)
from comity.node.cli.terminal.output import show_lines
from comity.protocol.errors import ConfigError

app = new_app()

ExpectKeyOption = Annotated[
    str,
    option(
        "HEX",
        "For scripts, in place of the question: the digits of `organization_key` in the other side's card.toml, at"
        " least the first 32.",
    ),
]
AutomationOption = Annotated[
    str,
    option(
        "CLASS",
        "After joining, issue the credential for automation with this class of authority, without asking.",
    ),
]
MembersOption = Annotated[
    list[str] | None,
    option("DOMAIN", "With --name: a newcomer that gets a code of its own. May be repeated, for up to 12."),
]
AssetsOption = Annotated[
    list[str] | None,
    option(
        "PATTERN",
        "With --name: an asset that the coalition decides on, as an export. May be repeated.",
    ),
]
KeepOption = Annotated[
    list[str] | None,
    option("COLUMN", "With --asset: a column that may leave. May be repeated. It closes the export."),
]
PurposeOption = Annotated[
    str, option("NAME", "With --asset or --table: the purpose of the steps. Default: research.")
]
PoliciesOption = Annotated[
    list[Path] | None, option("FILE", "With --name: a policy file, in place of --asset. May be repeated.")
]
TaxonomyOption = Annotated[
    Path | None,
    option("FILE", "With --name: the taxonomy file. Default: that of `comity policy template`."),
]
TablesOption = Annotated[
    list[str] | None,
    option(
        "FILE",
        "With --name: a CSV or Parquet sample of a table for pooled queries, from which Comity proposes the terms."
        " NAME=FILE names the table. May be repeated.",
    ),
]
PersonsOption = Annotated[
    list[str] | None,
    option(
        "COLUMN",
        "With --table: the column that identifies a person, or `none` if each row is another person. Give it once,"
        " or once for each table.",
    ),
]
ApprovalOption = Annotated[
    str, option("CLASS", "With --table: the class of authority that approves each answer at its site.")
]
EncodingOption = Annotated[
    str, option("NAME", "With --table: the encoding of CSV samples that are not UTF-8. Default: cp1252.")
]
FingerprintOption = Annotated[
    str | None,
    option(
        "HEX", "With --member, for scripts, in place of the question: see `comity coalition fingerprint`."
    ),
]


@command(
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
    name: Annotated[str, option("NAME", "Found a new coalition with this name.")] = "",
    asset: AssetsOption = None,
    purpose: PurposeOption = "",
    policy: PoliciesOption = None,
    taxonomy: TaxonomyOption = None,
    minutes: Annotated[int, number(1, 10_080, "Minutes until the code expires.")] = 1_440,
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
) -> None:
    """Invite an organization: print a code for `comity coalition join`, and wait for the newcomer.

    With --name, the two of you found a coalition. Otherwise the newcomer enters a coalition that you have with
    partners, and the other members sign with `comity coalition sign DOMAIN`. The node has to run.

    The code is a secret, and works once. Compare the organization keys with the newcomer over another channel, such as
    a phone call. Only then does the newcomer get the members and the rules. Ctrl-C withdraws the invitation.

    With --name and --member, up to 13 organizations found a coalition. When all have used their codes, everybody
    compares one fingerprint of all keys. If one of them declines or does not come, nothing is founded.

    If a founder has Comity 0.4, the rules for --asset are open, and --closed fails.

    With --json, the command prints one line for each stage: invited, arrived, and then joined or proposed.
    With --member, the stages are invited, arrived, gathered, signed and joined.
    """
    from comity.node.cli.membership.invitation_rules import Founding
    from comity.node.cli.membership.invitation_steps import expected_fingerprint
    from comity.node.cli.membership.inviting import invite_founders, run_invitation
    from comity.node.cli.membership.sample_tables import proposed_tables

    if fingerprint is not None and not member:
        raise ConfigError("--fingerprint is for named founders: add --member, or give --expect-key instead")
    if not name and (asset or table or purpose or policy or taxonomy or automation):
        raise ConfigError(
            "--table, --asset, --purpose, --policy, --taxonomy and --automation are for a new coalition: add --name"
        )
    if name and (bool(asset or table) == bool(policy) or (policy and purpose)):
        raise ConfigError(
            "a new coalition needs rules. Either name the assets that it decides on, as in --asset partner_export"
            " --purpose research, or --table SAMPLE, or give --policy FILE"
        )
    closed = _closed_choice(asset, keep, closed=closed)
    tables, guesses = proposed_tables(table or [], person or [], approval, encoding)
    founding = None
    if name:
        rules = partial(Founding.of, name, asset or [], purpose or "research", policy or [], taxonomy, tables)
        founding = rules(is_closed=bool(asset) and wants_closed(closed, as_json=at.as_json), keep=keep or [])
        if asset and closed is None:
            founding = replace(founding, fallback=rules())
        founding.say_terms(at, 1 + len(member) if member else 2, guesses)
    if not member:
        run_invitation(at, founding, minutes, expect_key, automation)
    elif founding is None:
        raise ConfigError(
            "--member is for a new coalition: add --name. To admit one newcomer, leave out --member"
        )
    else:
        expected = expected_fingerprint(at, fingerprint, expect_key)
        invite_founders(at, founding, member, minutes, expected, automation)


@command(app, "fingerprint", "comity coalition fingerprint institute.toml clinic.toml registry.toml")
def fingerprint_of_cards(
    cards: Annotated[
        list[Path], argument("CARD", "The card.toml of each founder, including yours, in any order.")
    ],
    as_json: JsonOption = False,
) -> None:
    """Compute the fingerprint of all founders' keys, for scripts that found a coalition by invitation.

    Give it as --fingerprint to `invite --member` and to `join CODE`. Get the cards over a channel that you trust.
    """
    from comity.node.coalition.cards import read_card, require_distinct
    from comity.node.coalition.invitation_fingerprint import founders_fingerprint, in_groups

    founders = [read_card(path) for path in cards]
    require_distinct(founders)
    fingerprint = founders_fingerprint(card.entry().member() for card in founders)
    value = {"fingerprint": fingerprint.hex(), "members": sorted(card.member for card in founders)}
    show_lines(value, as_json, in_groups(fingerprint))


def _closed_choice(assets: list[str] | None, keep: list[str] | None, *, closed: bool | None) -> bool | None:
    """Whether the inviter has asked for closed rules, or for open ones; None if for neither."""
    if closed is not None and not assets:
        raise ConfigError("--closed and --open choose the rules for --asset: add --name and --asset")
    if not keep:
        return closed
    if closed is False or not assets:
        raise ConfigError("--keep lists the columns of a closed export: add --asset, and leave out --open")
    return True
