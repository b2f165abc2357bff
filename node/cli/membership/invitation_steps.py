"""Invitation logic that the inviter and the invitee share.

Both sides compare keys (`--expect-key`, `--fingerprint`), join the coalition, and can issue a credential for their
pipelines (`--automation`).
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import typer

from comity.attestation.bundles.roots import FINGERPRINT_DIGITS_MIN
from comity.node.cli.membership.coalition_output import print_first_step
from comity.node.cli.terminal.errors import describe_error, flush_and_confirm
from comity.node.cli.terminal.formatting import format_time
from comity.node.cli.terminal.invocation import get_running_command
from comity.node.cli.terminal.options import SigningOptions
from comity.node.cli.terminal.output import Console, print_json
from comity.node.client.node_errors import NodeNotRunningError
from comity.node.client.problems import RequestRefusedError
from comity.node.coalition.cards import Card, read_card
from comity.node.coalition.coalition_file import CoalitionFile, write_coalition_file
from comity.node.coalition.epoch_view import (
    get_epoch_policies,
    get_epoch_taxonomy,
    summarize_coalition_status,
)
from comity.node.coalition.invitation_fingerprint import (
    FINGERPRINT_DIGITS,
    compute_founders_fingerprint,
    format_fingerprint,
)
from comity.node.maintenance.joining import JoinResult, join_coalition
from comity.node.maintenance.new_coalition import AUTOMATION_SUBJECT
from comity.node.messages.escaping import quote_for_shell
from comity.node.node_dir.address import is_local
from comity.node.node_dir.worker_tokens import list_trusted_workloads
from comity.node.signing.context import SigningContext
from comity.node.signing.credentials import CredentialOptions, sign_credential
from comity.protocol.bodies.governance import Member, PublicKey, Taxonomy
from comity.protocol.errors import ComityError, ConfigError


def print_unless_json(at: SigningOptions, *lines: str) -> None:
    """Print lines to the console, unless the command is producing JSON output."""
    if not at.as_json:
        Console().print(*lines)


def parse_expected_key(at: SigningOptions, option_value: str) -> str:
    """Validate the value of `--expect-key`, and return its hex digits in lowercase.

    The value may be empty only if a user can compare the keys interactively.
    """
    digits = "".join(option_value.split()).lower()
    if not option_value and not at.is_interactive:
        raise ConfigError(
            "Nothing was signed, because the keys cannot be confirmed interactively. Run the command in a"
            " terminal without --json, or pass the other organization's key with --expect-key."
        )
    if option_value and not re.fullmatch(rf"[0-9a-f]{{{FINGERPRINT_DIGITS_MIN},}}", digits):
        raise ConfigError(
            f"--expect-key requires at least the first {FINGERPRINT_DIGITS_MIN} hex digits of the key."
        )
    return digits


def format_key_line(member: str, key: PublicKey) -> str:
    """Format a member's public key in groups of digits, so that it is easy to read aloud."""
    return f"  {key.value.hex(' ', -2)}  {member}"


def confirm_partner_key(at: SigningOptions, own: Card, other: Card, expected: str, question: str) -> None:
    """Print this organization's key and a partner's key, and require the partner's key to be confirmed.

    `expected` is the value of `--expect-key`, and the partner's key must start with it. If `expected` is empty, the
    user is prompted to confirm the key instead.

    Raises:
        `RequestRefusedError`: if the key doesn't match or the user declines.
    """
    print_unless_json(
        at,
        "Organization keys (yours is listed first):",
        *(format_key_line(c.member, c.organization_key) for c in (own, other)),
    )
    key = other.organization_key.value.hex()
    if expected and not key.startswith(expected):
        text = (
            f"The key for {other.member} is {key}, which does not match --expect-key. No configuration"
            " version was signed."
        )
        raise RequestRefusedError(
            "invitation_declined", text, hint=("Someone may have copied or replaced the invitation code.")
        )
    if not expected:
        print_unless_json(
            at, f"Ask {other.member} to read you their key over a separate channel, such as a phone call."
        )
        if not flush_and_confirm(f"Do the keys match, and {question}?"):
            raise RequestRefusedError(
                "invitation_declined", "You declined, so no configuration version was signed."
            )


def parse_expected_fingerprint(at: SigningOptions, option_value: str | None, expect_key: str) -> bytes | None:
    """Validate the value of `--fingerprint`, and return it as bytes.

    Return `None` if the option was omitted, which is allowed only if a user can compare the fingerprint interactively.
    """
    hint = (
        "To compute the fingerprint from all founding members' card files, run `comity coalition"
        " fingerprint`."
    )
    if expect_key:
        raise ConfigError(
            "--expect-key verifies only one key, but an invitation created with --member requires verifying"
            f" all keys. Use --fingerprint instead. {hint}"
        )
    if option_value is None:
        if at.is_interactive:
            return None
        raise ConfigError(
            "Nothing was signed, because the fingerprint cannot be confirmed interactively. Run the command"
            f" in a terminal without --json, or pass --fingerprint. {hint}"
        )
    digits = "".join(option_value.split()).lower()
    if not re.fullmatch(rf"[0-9a-f]{{{FINGERPRINT_DIGITS}}}", digits):
        raise ConfigError(f"--fingerprint requires all {FINGERPRINT_DIGITS} hex digits. {hint}")
    return bytes.fromhex(digits)


def print_founders(at: SigningOptions, members: Sequence[Member]) -> bytes:
    """Print the founding members and the fingerprint of their keys, and return the fingerprint."""
    fingerprint = compute_founders_fingerprint(members)
    print_unless_json(
        at,
        f"All {len(members)} founding members have connected:",
        *(f"  {member.id} (asset namespaces: {', '.join(member.namespaces)})" for member in members),
        f"Fingerprint of all keys: {format_fingerprint(fingerprint)}",
        "Compare the entire fingerprint with every founding member over a separate channel, such as a"
        " conference call.",
    )
    return fingerprint


def confirm_fingerprint(fingerprint: bytes, expected: bytes | None, question: str) -> None:
    """Require the founding members' fingerprint to equal `expected`, or prompt the user if that is `None`.

    Raises:
        `RequestRefusedError`: if the fingerprint doesn't match or the user declines.
    """
    if expected is None:
        if not flush_and_confirm(
            f"Does every founding member see {format_fingerprint(fingerprint)}, and {question}?"
        ):
            raise RequestRefusedError(
                "invitation_declined", "You declined, so no configuration version was signed."
            )
    elif fingerprint != expected:
        raise RequestRefusedError(
            "invitation_declined",
            f"The fingerprint of the founding members' keys is {format_fingerprint(fingerprint)}, which does not"
            " match --fingerprint. No configuration version was signed.",
            hint=(
                "Check the card files that you used to compute the fingerprint. If they are correct,"
                " someone may have copied or replaced an invitation code."
            ),
        )


def build_own_card(signing: SigningContext, key: PublicKey, other_addresses: Sequence[str]) -> Card:
    """Return the card that this node presents when it joins a coalition.

    This node's loopback addresses are normally left off the card. They are included only if the other organization's
    node also has nothing but loopback addresses, which are passed as `other_addresses`.

    Raises:
        `ConfigError`: if the signing key, `key`, isn't the organization key on the card.
    """
    card = read_card(signing.home.card)
    if key != card.organization_key:
        raise ConfigError(
            f"The signing key does not match the organization key in {signing.home.card}. Specify the matching"
            " key with --organization-key."
        )
    are_others_local = all(map(is_local, other_addresses))
    return replace(
        card,
        addresses=tuple(address for address in card.addresses if are_others_local or not is_local(address)),
    )


def list_issuable_classes(member: str, taxonomy: Taxonomy | None, requested_class: str) -> Sequence[str]:
    """Return the authority classes for which a member may issue credentials.

    Raises:
        `ConfigError`: if `requested_class`, the value of `--automation`, is set and isn't one of those classes.
    """
    classes = [c.name for c in (taxonomy.classes if taxonomy else ()) if not c.issuers or member in c.issuers]
    if requested_class and requested_class not in classes:
        raise ConfigError(
            f"--automation: {member} is not allowed to issue the authority class {requested_class} in this coalition."
            f" Allowed classes: {', '.join(classes) or 'none'}."
        )
    return classes


def join_with_file(signing: SigningContext, file: CoalitionFile) -> JoinResult:
    """Join a coalition from an in-memory coalition file, as `comity coalition join FILE` does."""
    with TemporaryDirectory(dir=signing.home.invitations) as folder:
        write_coalition_file(path := Path(folder) / "coalition.toml", file)
        return join_coalition(signing, path, None)


def finish_joining(
    at: SigningOptions, signing: SigningContext, join_result: JoinResult, automation: str
) -> None:
    """Report that the organization has joined, and offer to issue a credential for its pipelines."""
    file = join_result.file
    member = signing.read_config().member
    signing = signing.with_coalition(file.coalition)
    get_running_command().home = signing.home
    value: dict[str, Any] = summarize_coalition_status(file) | {
        "stage": "joined",
        "credential": "",
        "home": str(signing.home.path),
    }
    value |= {
        "roots": str(signing.home.roots),
        "node_told": join_result.is_sent_to_node,
        "node_problem": join_result.problem,
    }
    if not at.as_json:
        _print_membership(Console(), join_result, value["tolerance"])
    issuable = list_issuable_classes(member, get_epoch_taxonomy(file, file.epochs[-1]), "")
    # Any caller can use the default credential, so never propose the class that is meant for trusted workloads.
    authority_class = automation or next((name for name in issuable if name != "production"), "")
    issue_command = (
        f"comity credential issue --coalition {quote_for_shell(file.name)} --kind automation --node-key"
        f" --subject {AUTOMATION_SUBJECT}"
        f" --class {authority_class or 'CLASS'}"
    )
    question = (
        "Your pipelines need a credential in this coalition. Issue one to this node with the authority"
        f" class {authority_class}?"
    )
    credential_step: list[str] = []
    if automation or (authority_class and at.is_interactive and typer.confirm(question, default=True)):
        try:
            value["credential"] = _issue_automation_credential(at, signing, authority_class)
        except ComityError as exc:
            code, message, _ = describe_error(exc)
            raise RequestRefusedError(
                code,
                f"You joined the coalition, but the credential could not be issued: {message}",
                hint=issue_command,
            ) from exc
    else:
        credential_step = [
            "Your pipelines need a credential in this coalition. To issue one, run:",
            f"  {issue_command}",
        ]
    if at.as_json:
        print_json(value)
    else:
        _print_next_steps(Console(), signing, join_result, credential_step)


def _print_membership(out: Console, join_result: JoinResult, tolerance: str) -> None:
    file = join_result.file
    out.print(f"You are now a member of {file.name} (members: {', '.join(file.current_members)}).")
    out.print_details(f"{tolerance.capitalize()}.")
    if join_result.is_sent_to_node and not join_result.problem:
        out.print_details("The running node has loaded the coalition.")


def describe_node_step(signing: SigningContext, join_result: JoinResult) -> list[str]:
    """Return the lines that tell a new member to start or restart its node, unless the node has loaded the file."""
    if join_result.problem:
        return [
            f"Restart the node, because it could not apply the change while running: {join_result.problem}"
        ]
    if join_result.is_sent_to_node:
        return []
    return ["Next, start the node:", f"  comity node start --home {signing.home.quoted_path} --detach"]


def list_workload_hints(signing: SigningContext) -> list[str]:
    """Return the lines that explain how to give the trusted workloads credentials in a newly joined coalition."""
    home = signing.home
    options = f"--home {home.quoted_path}{signing.format_key_option()}"
    commands = [f"  comity worker trust {worker.name} {options}" for worker in list_trusted_workloads(home)]
    return (
        ["Trusted workloads don't use the default credential. To issue theirs, run:", *commands]
        if commands
        else []
    )


def _print_next_steps(
    out: Console, signing: SigningContext, join_result: JoinResult, credential_step: list[str]
) -> None:
    file = join_result.file
    steps = [describe_node_step(signing, join_result), [*credential_step, *list_workload_hints(signing)]]
    policies = get_epoch_policies(file, file.epochs[-1]).values()
    if tables := [terms.name for policy in policies for terms in policy.tables]:
        offers = [f"  comity offer FILE --as {quote_for_shell(name)}" for name in tables]
        steps.append(["To make your data available for pooled queries, run:", *offers])
    print_first_step(out, steps)


def _issue_automation_credential(at: SigningOptions, signing: SigningContext, authority_class: str) -> str:
    options = CredentialOptions(AUTOMATION_SUBJECT, "automation", (authority_class,), node_key=True)
    record, body = sign_credential(signing, options, organization_key=at.organization_key)
    try:
        signing.wait_for_node_startup()
        signing.deliver(record, None)
    except NodeNotRunningError:
        # Add the credential to the coalition file, which the node reads when it starts.
        file = signing.read_coalition_file()
        join_with_file(signing, replace(file, records=(*file.records, record)))
    print_unless_json(
        at,
        f"Issued credential {record.id.hex()[:16]} to {AUTOMATION_SUBJECT}, valid until {format_time(body.not_after)}.",
    )
    return record.id.hex()
