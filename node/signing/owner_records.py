"""Signs an owner's consents, rules, waivers, and transitions, and decodes records for `comity record show`."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, Final, Literal

import msgspec

from comity.attestation.authority.authoring import NO_SALT, SigningIdentity
from comity.attestation.bundles.engine_ids import ENGINES
from comity.attestation.policy.lint import PolicyNames, lint_rules
from comity.attestation.policy.rules import compile_rules
from comity.node.client.json_values import to_json_value
from comity.node.clock import DAY_S
from comity.node.coalition.epoch_signing import decode_epoch
from comity.node.coalition.epoch_view import get_epoch_policies, get_epoch_taxonomy
from comity.node.coalition.governance_files import read_rules
from comity.node.coalition.policy_editions import require_supported_rules
from comity.node.coalition.rule_parameters import require_known_parameters
from comity.node.signing.context import CLOCK_SKEW_S, SigningContext, now
from comity.node.signing.credentials import generate_sequence_number
from comity.protocol.bodies.execution import Transition
from comity.protocol.bodies.governance import (
    OWNER_POLICY_NAME,
    Consent,
    OwnerPolicy,
)
from comity.protocol.decision_inputs.editions import select_engine
from comity.protocol.errors import ConfigError, DecodeError
from comity.protocol.limits import OWNER_RULES_BYTES_MAX
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import ClassName, matches_type
from comity.protocol.serialization.name_escaping import qualify_asset_pattern

STANDING_DAYS_MAX: Final = 3_650

_UNMATCHED_RULE_CODES: Final = (
    "never_satisfied",
    "name_unpublished",
    "comparison_constant",
    "like_without_wildcard",
)


def sign_transition(
    identity: SigningIdentity,
    kind: Literal["release", "trust", "cross"],
    asset: str,
    *,
    purpose: str,
    tier_to: int,
    days: int,
    to: bytes | None = None,
    waives_classes: bool = False,
) -> SignedRecord:
    """Sign a transition, in which an owner relaxes its control over outputs derived from its data.

    A transition waives the owner's right to consent, allows a lower trust tier, or allows a transfer to another
    coalition.

    Raises:
        ConfigError: if `asset` is not a valid pattern.
    """
    at = now()
    body = Transition(
        salt=NO_SALT,
        type=kind,
        asset=qualify_asset_pattern(asset, member=identity.member),
        not_before=at - CLOCK_SKEW_S,
        not_after=at + days * DAY_S,
        purpose=purpose,
        tier_to=tier_to,
        to=to,
        waives_classes=waives_classes,
    )
    return identity.create_record("transition", body, at)


def sign_owner_policy(
    identity: SigningIdentity, consents: Sequence[str], rules: Path | None, published: Iterable[str] = ()
) -> SignedRecord:
    """Sign an owner's consents and rules, with a higher sequence number than any earlier record.

    Args:
        published: the owner's current rules. They are read only if one of the new rules has an unknown parameter.

    Raises:
        ConfigError: if a consent is malformed or repeats a data class, the rules don't compile, or a new or edited
            rule has an unknown parameter.
    """
    entries = sorted((_parse_consent(text) for text in consents), key=lambda entry: entry.data_class)
    classes = [entry.data_class for entry in entries]
    if len(set(classes)) != len(classes):
        raise ConfigError(
            "The same data class was passed to --consent more than once. Specify each class only once."
        )
    text = ""
    if rules is not None:
        text = read_rules(rules)
        if len(text.encode()) > OWNER_RULES_BYTES_MAX:
            raise ConfigError(
                f"The rules in {rules} are {len(text.encode())} bytes long, but an owner's rules are limited"
                f" to {OWNER_RULES_BYTES_MAX} bytes."
            )
        try:
            compile_rules(text)
        except DecodeError as exc:
            raise ConfigError(
                f"The rules in {rules} don't compile (run `comity policy lint {rules}` for details): {exc}"
            ) from exc
        require_known_parameters(str(rules), text, published)
    body = OwnerPolicy(salt=NO_SALT, consents=tuple(entries), rules=text)
    return identity.create_record(
        "owner_policy", body, now(), name=OWNER_POLICY_NAME, number=generate_sequence_number()
    )


def lint_owner_rules(signing: SigningContext, rules: Path | None) -> dict[str, bool]:
    """Check an owner's rules against the active taxonomy, policies, and members.

    Returns:
        Each warning, with whether it means that a rule may not apply where its author intended.

    Raises:
        ConfigError: if the rules can't be read, if they need a newer policy engine than the coalition uses, or if the
            node doesn't belong to a coalition.
    """
    if rules is None:
        return {}
    file = signing.read_coalition_file()
    newest = file.epochs[-1]
    require_supported_rules(
        read_rules(rules), select_engine(decode_epoch(newest).engines, ENGINES)[1], str(rules)
    )
    policies = list(get_epoch_policies(file, newest).values())
    names = PolicyNames()
    if policies:
        # An owner's rules can apply to an asset that is classified by any of the policies, so merge their entries.
        merged_policy = msgspec.structs.replace(
            policies[0], assets=tuple(rule for body in policies for rule in body.assets)
        )
        names = PolicyNames.from_policy(
            merged_policy, get_epoch_taxonomy(file, newest), decode_epoch(newest), policies[1:]
        )
    warnings: dict[str, bool] = {}
    for problem in lint_rules(read_rules(rules), names):
        if problem.severity == "warning":
            hint = f" ({problem.hint})" if problem.hint else ""
            text = f"{rules}:{problem.line}:{problem.column}: {problem.message}{hint}"
            warnings[text] = problem.code in _UNMATCHED_RULE_CODES
    return warnings


def _parse_consent(text: str) -> Consent:
    expected_format = (
        "CLASS=live or CLASS=standing:DAYS, such as released=standing:90. Use * as the class to match all"
        " other classes."
    )
    name, _, terms = text.partition("=")
    mode, _, days = terms.partition(":")
    if name != "*" and not matches_type(name, ClassName):
        raise ConfigError(
            f"--consent {text!r}: {name!r} is not a valid data class. Expected {expected_format}"
        )
    if mode == "live" and not days:
        return Consent(data_class=name, mode="live")
    if mode == "standing" and days.isdecimal() and 1 <= int(days) <= STANDING_DAYS_MAX:
        return Consent(data_class=name, mode="standing", until=now() + int(days) * DAY_S)
    raise ConfigError(f"Invalid --consent {text!r}. Expected {expected_format}")


def convert_record_to_dict(signed: SignedRecord) -> dict[str, Any]:
    """Convert a signed record to a dictionary of plain values, for display."""
    try:
        body = to_json_value(decode_body(signed))
    except DecodeError as exc:
        body = {"unreadable": str(exc)}
    return {
        "id": signed.id.hex(),
        "kind": signed.header.kind,
        "header": to_json_value(signed.header),
        "body": body,
        "signatures": [{"key": s.key.hex(), "suite": s.suite} for s in signed.signatures],
    }
