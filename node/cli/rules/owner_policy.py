"""`comity owner-policy publish`: an owner sets live or standing consent, and rules for the use of its data."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from comity.node.cli.rules.record import deliver
from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.options import OutOption, SigningOptions, StrictOption, option
from comity.node.cli.terminal.output import warn

app = new_app("owner-policy", "Set how your organization consents to the use of data that it owns.")


@command(
    app,
    "publish",
    "comity owner-policy publish --consent '*=live'",
    "comity owner-policy publish --consent released=standing:90 --consent '*=live' --rules own.cedar",
)
def publish_owner_policy(
    at: SigningOptions,
    consent: Annotated[
        list[str],
        option(
            "CLASS=MODE",
            "How your organization consents to the use of a data class. Use `*` as CLASS to match all"
            " classes that you don't list. MODE is `live` (each use requires your organization's vote) or"
            " `standing:DAYS` (consent is granted in advance for that many days). May be repeated.",
        ),
    ],
    rules: Annotated[
        Path | None, option("FILE", "A file of Cedar rules that apply to everyone who uses your data.")
    ] = None,
    strict: StrictOption = False,
    out: OutOption = None,
) -> None:
    """Publish how your organization consents to the use of data that it owns.

    Each owner policy that you publish replaces the previous one. If no --consent option matches a data class,
    either by name or with `*`, that class uses the `live` mode, in which each use of the data requires your
    organization's vote.
    """
    from comity.node.signing.known_names import known_names
    from comity.node.signing.owner_records import owner_policy_record, owner_rules_warnings

    hand = at.hand()
    author = hand.organization(at.organization_key, hand.coalition_id())
    signed = owner_policy_record(author, consent, rules)
    classes = [text.partition("=")[0] for text in consent]
    known = known_names(hand)
    warnings = known.data_class_warnings(classes) if known else []
    warnings += owner_rules_warnings(hand, rules)
    warn(warnings, strict=strict)
    others = "" if "*" in classes else "; all other classes are live, so each use requires your vote"
    sentence = f"Owner policy for {author.member}: {', '.join(consent)}{others}."
    deliver(hand, signed, out, sentence, as_json=at.as_json, warnings=warnings)
