"""The `comity owner-policy publish` command, which sets how an owner consents to the use of its data.

Consent is either live (a vote on each use) or standing (granted in advance). The owner can also add usage rules.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from comity.node.cli.rules.record import deliver_and_report
from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.options import (
    OutOption,
    SigningOptions,
    StrictOption,
    declare_flag,
    declare_option,
)
from comity.node.cli.terminal.output import join_messages, print_warnings
from comity.node.cli.terminal.risks import confirm_risk
from comity.protocol.errors import ConfigError, StoreError

if TYPE_CHECKING:
    from comity.node.signing.context import SigningContext
    from comity.protocol.serialization.envelope import SignedRecord

app = create_command_group(
    "owner-policy", "Set how your organization consents to the use of data that it owns."
)


@register_command(
    app,
    "publish",
    "comity owner-policy publish --consent '*=live'",
    "comity owner-policy publish --consent released=standing:90 --consent '*=live' --rules own.cedar",
)
def publish_owner_policy(
    at: SigningOptions,
    consent: Annotated[
        list[str],
        declare_option(
            "CLASS=MODE",
            "How your organization consents to the use of a data class. Use `*` as CLASS to match all"
            " classes that you don't list. MODE is `live` (each use requires your organization's vote) or"
            " `standing:DAYS` (consent is granted in advance for that many days). May be repeated.",
        ),
    ],
    rules: Annotated[
        Path | None,
        declare_option("FILE", "A file of Cedar rules that apply to everyone who uses your data."),
    ] = None,
    strict: StrictOption = False,
    yes: Annotated[
        bool, declare_flag("--yes", "Publish even if this drops your rules, or a name looks misspelled.")
    ] = False,
    out: OutOption = None,
) -> None:
    """Publish how your organization consents to the use of data that it owns.

    Each owner policy that you publish replaces the previous one. If no --consent option matches a data class,
    either by name or with `*`, that class uses the `live` mode, in which each use of the data requires your
    organization's vote.
    """
    from comity.node.signing.known_names import load_known_names
    from comity.node.signing.owner_records import lint_owner_rules, sign_owner_policy

    signing = at.load_signing_context()
    identity = signing.load_organization_identity(at.organization_key, signing.read_coalition_id())
    signed = sign_owner_policy(identity, consent, rules, _iter_published_rules(signing, identity.member))
    classes = [text.partition("=")[0] for text in consent]
    known = load_known_names(signing)
    warnings = known.list_data_class_warnings(classes) if known else []
    # The consent for `*` applies to a class whose name is misspelled.
    is_standing_by_default = any(text.startswith("*=standing") for text in consent)
    risks = list(warnings) if is_standing_by_default else []
    rule_warnings = lint_owner_rules(signing, rules)
    warnings += rule_warnings
    risks += (text for text, is_unmatched in rule_warnings.items() if is_unmatched)
    print_warnings(warnings, strict=strict)
    _require_permit_rules(signed, rules)
    if risks and not yes:
        confirm_risk(
            at, f"This policy may not protect what you intend: {join_messages(risks).removesuffix('.')}."
        )
    if rules is None and not yes and any(_iter_published_rules(signing, identity.member)):
        confirm_risk(
            at, "This would remove the rules of your current owner policy. To keep them, pass --rules FILE."
        )
    default_note = "" if "*" in classes else "; all other classes are live, so each use requires your vote"
    message = f"Owner policy for {identity.member}: {', '.join(consent)}{default_note}."
    deliver_and_report(signing, signed, out, message, as_json=at.as_json, warnings=warnings)


def _require_permit_rules(signed: SignedRecord, path: Path | None) -> None:
    """Raise `ConfigError` if an owner policy has rules but permits no step, as happens if all rules are `forbid`."""
    from comity.attestation.policy.rules import compile_rules
    from comity.protocol.bodies.governance import OwnerPolicy
    from comity.protocol.serialization.body_decoding import decode_body

    text = decode_body(signed, OwnerPolicy).rules
    if text and not any(rule.effect == "permit" for rule in compile_rules(text).materialize.rules):
        raise ConfigError(
            f"No rule in {path} permits a step, so every step that uses your data would be refused, including"
            " your own. To allow whatever your `forbid` rules and the coalition's policies don't forbid, add this"
            ' line to the file: `@id("owner-default") permit(principal, action, resource);`'
        )


def _iter_published_rules(signing: SigningContext, member: str) -> Iterator[str]:
    """Yield the rules of the organization's current owner policy, from the running node or its store."""
    from comity.node.client import NodeError
    from comity.node.offline_signing import open_stopped_node
    from comity.protocol.bodies.governance import OwnerPolicy

    with suppress(NodeError, ConfigError):
        client = signing.create_reader_client()
        for entry in client.list_owner_policies():
            if entry["member"] == member:
                body: dict[str, str] = client.get_record(entry["owner_policy"])["body"] or {}
                yield body.get("rules", "")
        return
    with suppress(ConfigError, StoreError), open_stopped_node(signing.home) as cores:
        for core in cores.values():
            own = [record for record in core.record_set.list_by_type(OwnerPolicy) if record.member == member]
            if own and core.coalition == signing.read_coalition_id():
                yield max(own, key=lambda record: record.header.number).body.rules
