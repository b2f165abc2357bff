"""`comity transition`: publish, list and withdraw waivers, and consents to a lower tier or another coalition."""

from __future__ import annotations

import contextlib
from operator import itemgetter
from typing import Annotated, Literal

from comity.node.cli.rules.record import deliver
from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.listing import page_of, show_listed
from comity.node.cli.terminal.options import (
    DaysOption,
    ListOptions,
    OutOption,
    SigningOptions,
    StrictOption,
    argument,
    flag,
    number,
    option,
)
from comity.node.cli.terminal.output import warn
from comity.node.cli.terminal.words import minute, short
from comity.protocol.errors import ConfigError
from comity.protocol.writing.spelling import whole_pattern

app = new_app("transition", "Waive an owner's consent right over data, or allow a lower trust tier.")


@command(
    app,
    "publish",
    "comity transition publish --type trust --tier-to 0 --asset institute.example/pooled --days 30",
    "comity transition publish --type cross --to COALITION-ID --asset institute.example/report",
)
def publish_transition(
    at: SigningOptions,
    asset: Annotated[
        str, option("PATTERN", "The outputs that the transition covers, with the member that writes them.")
    ],
    kind: Annotated[
        Literal["waive", "release", "trust", "cross"],
        flag(
            "--type",
            "waive (in records: release): as `comity waive`; trust: allow a lower tier; cross: let them into a"
            " coalition that you are not in.",
        ),
    ] = "release",
    to: Annotated[str, option("ID", "With --type cross, the id of that coalition: all 64 digits.")] = "",
    purpose: Annotated[str, option("NAME", "The purpose of these outputs. Default: any purpose.")] = "",
    tier_to: Annotated[
        int, number(0, 3, "With --type trust, the lowest tier that the data may flow to.")
    ] = 0,
    days: DaysOption = 90,
    strict: StrictOption = False,
    out: OutOption = None,
) -> None:
    """Sign a transition: waive your consent right over outputs, or allow a lower tier or another coalition.

    The organization's key signs. If all owners of an input waive their right over an output, the classes of its
    columns end there, too.

    The owner of an input also owns the output, until it waives its consent right with such a record.
    """
    from comity.node.signing.hand import is_id
    from comity.node.signing.known_names import known_names
    from comity.node.signing.publications import transition_record

    kind = "release" if kind == "waive" else kind
    if (kind == "cross") != is_id(to) or (to and kind != "cross"):
        raise ConfigError(
            "--type cross needs --to with all 64 digits of a coalition's id, and only that type takes it. Its"
            " members see the id with `comity coalition list --json`"
        )
    hand = at.hand()
    author = hand.organization(at.organization_key, hand.coalition_id())
    # The writer of the output may join the coalition later.
    whole = whole_pattern(asset, member=author.member)
    if kind == "cross" and len(hand.coalition().members) == 1:
        raise ConfigError(
            "nobody else is in this coalition: name the one that has your data with --coalition"
        )
    # The names of a crossing are those of the other coalition.
    known = known_names(hand) if kind != "cross" else None
    warnings = known.asset_warnings((whole,)) + known.purpose_warnings((purpose,)) if known else []
    if asset not in (whole, "**"):
        warnings.append(f"{asset} is read as {whole}: to name another member's output, add its writer")
    warn(warnings, strict=strict)
    signed = transition_record(
        author, kind, whole, purpose=purpose, tier_to=tier_to, days=days, to=bytes.fromhex(to) or None
    )
    what = {
        "release": "waives its consent right over",
        "trust": f"lets its data flow to tier {tier_to} in",
        "cross": f"lets its data cross into the coalition {short(to)}, whose members then decide without it, in",
    }[kind]
    sentence = f"{author.member} {what} {whole}" + (f", made for {purpose}." if purpose else ".")
    deliver(hand, signed, out, sentence, as_json=at.as_json, warnings=warnings)


@command(app, "list", "comity transition list", "comity transition list --json", in_each=True)
def list_transitions(at: ListOptions) -> None:
    """List the transitions that the local node holds, with their owners and outputs, and whether they count."""
    show_listed(
        page_of(at, "transitions"),
        at,
        ("ASSET", "TYPE", "MEMBER", "PURPOSE", "TIER", "STATE", "UNTIL", "TRANSITION"),
        lambda transition: (
            transition["asset"],
            transition["type"],
            transition["member"],
            transition["purpose"] or "any",
            transition["tier_to"] if transition["type"] == "trust" else "-",
            transition["state"],
            minute(transition["not_after"]),
            short(transition["transition"]),
        ),
        "No transitions.",
    )


@command(app, "withdraw", "comity transition withdraw TRANSITION")
def withdraw_transition(
    at: SigningOptions,
    named: Annotated[
        str,
        argument(
            "TRANSITION",
            "The transition: its file, or its id at the local node or at least the first 6 digits.",
        ),
    ],
    out: OutOption = None,
) -> None:
    """Withdraw a transition with the organization's key. Decisions that used it stay valid."""
    from comity.node.client import NodeError
    from comity.node.signing.credentials import sign_revocation

    hand, warnings = at.hand().holding(named), list[str]()
    signed = sign_revocation(
        hand, named, "withdrawn", organization_key=at.organization_key, kinds=("transition",)
    )
    taken = signed.header.subject[0].hex()
    with contextlib.suppress(NodeError):
        rows = hand.reader().transitions()
        if any((row["transition"], row["state"]) == (taken, "revoked") for row in rows):
            warnings.append(f"{short(taken)} was withdrawn before: nothing changes")
        # A renewal leaves the earlier record in force until its end.
        terms = itemgetter("member", "type", "asset", "purpose", "tier_to")
        same = {terms(row) for row in rows if row["transition"] == taken}
        for row in (row for row in rows if terms(row) in same and row["transition"] != taken):
            if row["state"] == "in force":
                warnings.append(
                    f"one with the same outputs is still in force: comity transition withdraw {row['transition'][:16]}"
                )
    warn(warnings, strict=False)
    sentence = f"{signed.header.member} withdraws {short(taken)}."
    deliver(hand, signed, out, sentence, as_json=at.as_json, warnings=warnings)
