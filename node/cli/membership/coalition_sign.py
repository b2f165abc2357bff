"""Implements `comity coalition sign`, which finds, displays, and signs a coalition file or a proposal.

With `--undo`, the command withdraws a signature instead.
"""

from __future__ import annotations

import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from comity.node.cli.membership.coalition_output import (
    RULE_WARNINGS_MAX,
    print_coalition_status,
    print_coalition_warnings,
    print_draft_changes,
    print_epoch_rules,
    warn_if_draft_is_old,
)
from comity.node.cli.membership.coalition_proposals import (
    get_joining_members,
    require_open_draft,
    require_proposal_file,
    submit_draft,
)
from comity.node.cli.membership.draft_consequences import describe_draft_consequences
from comity.node.cli.membership.invitation_steps import format_key_line, parse_expected_key
from comity.node.cli.membership.protection_losses import require_accepted_losses
from comity.node.cli.terminal.errors import prefix_errors_with_path, require_confirmation
from comity.node.cli.terminal.invocation import get_running_command
from comity.node.cli.terminal.options import SigningOptions
from comity.node.cli.terminal.output import Console, join_messages, print_output, show_lines
from comity.node.client import NodeError
from comity.node.client.governance_responses import EpochProposal
from comity.node.coalition.cards import read_card
from comity.node.coalition.coalition_file import CoalitionFile, read_coalition_file, write_coalition_file
from comity.node.coalition.epoch_signing import decode_epoch, sign_draft
from comity.node.coalition.epoch_view import (
    list_draft_changes,
    list_missing_policy_records,
    summarize_coalition_status,
    summarize_epoch,
)
from comity.node.coalition.file_verification import require_author_signature, verify_coalition_file
from comity.node.coalition.memberships import list_all_coalitions, require_unique_coalition_name
from comity.node.coalition.name_warnings import check_epoch_policies, lint_epoch_rules
from comity.node.coalition.signed_successors import find_unsent_signature, record_signed_draft, undo_signature
from comity.node.maintenance.proposal_files import get_proposal_path
from comity.node.messages.escaping import quote_for_shell
from comity.node.signing.context import SigningContext, is_record_id_prefix, now
from comity.protocol.bodies.governance import PublicKey
from comity.protocol.errors import ConfigError

FILE_WAIT_S: Final = 30.0
"""How long to wait for a proposal's file, which the node writes in a separate task shortly after the proposal arrives.
"""
POLL_INTERVAL_S: Final = 0.1


def sign_file_or_proposal(
    at: SigningOptions,
    target: Path,
    days: int,
    out: Path | None,
    expect_key: str,
    *,
    yes: bool,
    accept_loss: bool,
) -> None:
    """Sign a coalition file or an open proposal for a new epoch.

    A proposal can be specified by its ID, or by the domain of the organization that it would add to the coalition.
    """
    is_name = not target.exists() and target.suffix != ".toml" and len(target.parts) == 1
    file, invitee = _find_proposal(at, target.name.lower()) if is_name else (target, "")
    if expect_key and not invitee:
        raise ConfigError("--expect-key requires the invitee's domain as the argument instead of a file.")
    if not invitee or (yes and not expect_key):
        sign_file(at, file, days, out, yes=yes, accept_loss=accept_loss)
        return
    expected = parse_expected_key(at, expect_key)
    keys = _get_member_keys(read_coalition_file(file), invitee)
    # Every key must match, because an additional key could belong to the inviter.
    for key in keys:
        if not key.value.hex().startswith(expected):
            raise ConfigError(
                f"The key for {invitee} is {key.value.hex()}, which does not match --expect-key. Nothing"
                " was signed."
            )
    lines = [
        (f"Ask {invitee} to read you their key over a separate channel, such as a phone call. It must match:")
    ]
    lines += [
        *(format_key_line(invitee, key) for key in keys),
        "Do the keys match, and do you want to sign this draft?",
    ]
    sign_file(at, file, days, out, yes=bool(expected), question="\n".join(lines))


def _get_member_keys(file: CoalitionFile, member: str) -> list[PublicKey]:
    members = (
        decode_epoch(file.latest_epoch_or_draft).members if file.latest_epoch_or_draft is not None else ()
    )
    return [key for entry in members if entry.id == member for key in entry.keys]


def _find_proposal(at: SigningOptions, name: str) -> tuple[Path, str]:
    """Find an open proposal for a new epoch, in any of the node's coalitions.

    `name` is either a prefix of the proposal's ID, or the domain of an organization that the proposal would admit.

    Returns:
        The path of the proposal's file, and that organization's domain. The domain is empty if `name` is an ID.

    Raises:
        `ConfigError`: if there isn't exactly one match. Also raised if `name` is a domain and the proposal does more
            than admit that organization.
    """
    signing = at.load_signing_context()
    matches: list[tuple[Path, EpochProposal]] = []
    for home, membership in (
        list_all_coalitions(signing.home) if signing.home.config.exists() else {}
    ).items():
        if at.coalition and home != signing.home:
            continue
        # An unavailable coalition or a stopped node has no proposal to sign.
        with suppress(NodeError):
            matches += [
                (get_proposal_path(home, bytes.fromhex(entry["draft"])), entry)
                for entry in replace(signing, home=home, asks=membership.coalition)
                .create_reader_client()
                .list_proposals()
                if (is_record_id_prefix(name[:63]) and entry["draft"].startswith(name))
                or (entry["state"] in ("signing", "ballot") and name in get_joining_members(entry))
            ]
    if not matches:
        raise ConfigError(
            f"{name} does not match a file, the ID of an open proposal, or an invitee's domain. Check that"
            " the node is running. A new proposal can take a few seconds to arrive. To list open proposals,"
            " run:",
            command="comity coalition proposals",
        )
    if len(matches) > 1:
        files = ", ".join(quote_for_shell(file) for file, _ in matches)
        raise ConfigError(f"{name} matches {len(matches)} proposals. Specify one of these files: {files}")
    ((file, proposal),) = matches
    deadline = time.monotonic() + FILE_WAIT_S
    while not file.exists() and time.monotonic() < deadline:
        time.sleep(POLL_INTERVAL_S)
    if name not in get_joining_members(proposal):
        return file, ""
    # Ignore quorum changes, because a raised quorum is reset automatically when the number of members changes.
    if others := [c["message"] for c in proposal["changes"] if c["member"] != name and c["what"] != "quorum"]:
        raise ConfigError(
            f"The proposal that admits {name} also makes other changes:"
            f" {join_messages(others).removesuffix('.')}. To review and sign the whole proposal, run:",
            command=f"comity coalition sign {quote_for_shell(file)}",
        )
    return file, name


def sign_file(
    at: SigningOptions,
    file: Path,
    days: int,
    out: Path | None,
    *,
    yes: bool,
    accept_loss: bool = False,
    question: str = "Sign this draft?",
) -> None:
    signing = at.load_signing_context()
    require_proposal_file(signing, file)
    original = read_coalition_file(file)
    signing = signing.with_coalition(original.coalition)
    get_running_command().home = signing.home
    with prefix_errors_with_path(file):
        verify_coalition_file(original)
        require_author_signature(original)
        require_unique_coalition_name(signing.home, original)
        require_open_draft(signing, original, "sign")
        changes = list_draft_changes(original)
        _require_rules_in_file(original)
    effects = describe_draft_consequences(signing, original)
    if not at.as_json:
        _print_draft_for_review(Console(), original, changes, signing, effects)
    require_accepted_losses(at, signing, original, yes=yes, accept_loss=accept_loss)
    if original.draft is not None and not (yes or accept_loss) and at.is_interactive:
        require_confirmation(question, flush_input=True)
    identity = signing.load_organization_identity(at.organization_key, original.coalition)
    with prefix_errors_with_path(file):
        signed = sign_draft(original, identity, read_card(signing.home.card), now(), days=days)
        record_signed_draft(signing.home, identity.member, original.draft, file=out or file)
        # Verify the file before writing it, so that the members are never left without a valid file.
        value = summarize_coalition_status(signed) | {
            "file": str(out or file),
            "changes": changes,
            "consequences": effects,
            "changed": signed != original,
            "warnings": check_epoch_policies(original) + lint_epoch_rules(original),
        }
    write_coalition_file(out or file, signed)
    is_proposed = original.draft is not None and get_proposal_path(signing.home, original.draft.id).exists()
    value["node_told"] = (value["ballot"] or is_proposed) and _submit_signature(signing, signed)

    print_output(value, at.as_json, lambda console: _print_signing_result(console, value, original, signing))


def _print_signing_result(
    console: Console, value: Any, original: CoalitionFile, signing: SigningContext
) -> None:
    # The nodes adopt a signed proposal automatically.
    print_coalition_status(console, value, suggests_join=not value["node_told"])
    if value["node_told"]:
        console.print("The running node has received your signature and will send it to the other members.")
    if original.draft is not None:
        if not value["changed"]:
            signed = f"{signing.read_config().member} has already signed epoch {original.draft.header.number}"
            console.print(f"Nothing changed, because {signed}.")
    elif value["changed"]:
        console.print(
            "Added a new certificate for this node to the file. The node will use it after its next start."
        )
        console.print(
            "Next, install the updated file:",
            f"  comity coalition join {value['file']} --home {signing.home.quoted_path}",
        )
        if signing.home.has_multiple_coalitions:
            console.print(
                "To also renew the certificate in your other coalitions, run:",
                f"  comity coalition sign --home {signing.home.quoted_path}",
            )
        console.print("Then restart the node.")
    else:
        done = (
            f"Epoch {value['epoch']} is fully signed, and the file already contains this node's certificate"
        )
        console.print(f"Nothing changed. {done}.")


def _submit_signature(signing: SigningContext, file: CoalitionFile) -> bool:
    """Send the signed draft to the running node, and return whether the node has received the signature."""
    if not signing.home.coalition.exists():
        return False
    newest = file.latest_epoch_or_draft
    try:
        signing.wait_for_node_startup()
        submit_draft(signing, file)
    except NodeError:
        # The node also reads the `proposals` directory, so if this was the last signature, the epoch may already be
        # active.
        with suppress(NodeError):
            return (
                newest is not None
                and signing.create_reader_client().get_coalition()["epoch_id"] == newest.id.hex()
            )
        return False
    return True


def _require_rules_in_file(file: CoalitionFile) -> None:
    """Reject a draft whose rules are missing from the file, so that nobody signs rules that they can't review."""
    missing = list_missing_policy_records(file, file.draft) if file.draft is not None else []
    if missing:
        raise ConfigError(
            f"The draft cannot be reviewed, because the file is missing {', '.join(missing)}. Ask the member"
            " that created the draft to send it again."
        )


def _print_draft_for_review(
    console: Console,
    file: CoalitionFile,
    changes: list[dict[str, Any]],
    signing: SigningContext,
    effects: list[str],
) -> None:
    """Print the draft that is about to be signed: its changes and warnings, plus all rules for a new member."""
    if file.draft is None:
        return
    if signing.read_config().member not in file.current_members:
        print_epoch_rules(console, summarize_epoch(file, file.draft))
    if file.epochs:
        print_draft_changes(console, changes, len(file.epochs) - 1)
    for effect in effects:
        console.print(effect)
    print_coalition_warnings(console, check_epoch_policies(file))
    print_coalition_warnings(console, lint_epoch_rules(file), RULE_WARNINGS_MAX)
    warn_if_draft_is_old(console, file.draft)
    console.print("")


def undo_unsent_signature(at: SigningOptions, target: Path, *, yes: bool) -> None:
    """Withdraw a signature that was never sent, and delete the signed file.

    `target` is the path of the file or the ID of the draft.
    """
    signing = at.load_signing_context()
    member = signing.read_config().member
    is_id = is_record_id_prefix(str(target)[:63]) and not target.exists()
    draft, files = find_unsent_signature(signing.home, member, str(target) if is_id else target)
    safety_condition = (
        "no signed copy has left this machine and no other copy exists. If a copy does exist and all"
        " members sign both drafts, the coalition will split in two"
    )
    if not yes and not at.is_interactive:
        raise ConfigError(
            "Nothing was changed, because withdrawing a signature requires confirmation. Rerun the command"
            f" with --yes only if {safety_condition}."
        )
    if not yes:
        require_confirmation(f"Continue only if {safety_condition}. Withdraw the signature?")
    remaining = undo_signature(signing.home, draft, files)
    deleted = f" and deleted {', '.join(map(str, files))}" if files else ""
    line = f"Withdrew your signature from draft {draft[:16]}{deleted}."
    if remaining:
        line += f" Your signature on draft {remaining[:16]} of the same epoch still stands."
    else:
        line += " You can now sign a different draft."
    show_lines({"draft": draft, "deleted": list(map(str, files))}, at.as_json, line)
