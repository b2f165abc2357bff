"""`comity owner-policy publish`: an owner sets live or standing consent, and rules for the use of its data."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from comity.node.cli.rules.record import deliver
from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.options import OutOption, SigningOptions, StrictOption, option
from comity.node.cli.terminal.output import warn

app = new_app("owner-policy", "Say how an owner consents to the use of its data.")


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
            "The consent for a data class, or for * as every other class: `live` (our vote is needed each "
            "time) or `standing:DAYS`. May be repeated.",
        ),
    ],
    rules: Annotated[
        Path | None, option("FILE", "A file with Cedar rules that bind everybody who uses our data.")
    ] = None,
    strict: StrictOption = False,
    out: OutOption = None,
) -> None:
    """Publish how this organization consents to the use of data that it owns.

    Only the newest such record counts. A data class that is neither named nor covered by `*` is live.
    """
    from comity.node.signing.known_names import known_names
    from comity.node.signing.publications import owner_policy_record, owner_rules_warnings

    hand = at.hand()
    author = hand.organization(at.organization_key, hand.coalition_id())
    signed = owner_policy_record(author, consent, rules)
    classes = [text.partition("=")[0] for text in consent]
    known = known_names(hand)
    warnings = known.data_class_warnings(classes) if known else []
    warnings += owner_rules_warnings(hand, rules)
    warn(warnings, strict=strict)
    others = "" if "*" in classes else "; every other class is live: our vote is needed each time"
    sentence = f"Owner policy of {author.member}: {', '.join(consent)}{others}."
    deliver(hand, signed, out, sentence, as_json=at.as_json, warnings=warnings)
