"""`comity coalition sign`: finds, shows and signs a coalition file or a proposal; `--undo` withdraws the signature."""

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
"""The node writes the file of a proposal in a task of its own, a moment after the proposal has arrived."""
LOOK_EVERY_S: Final = 0.1


def sign_file_or_proposal(
    at: SigningOptions, named: Path, days: int, out: Path | None, expect_key: str, *, yes: bool
) -> None:
    """Sign a coalition file, or an open proposal that is named by its id or by the organization that it admits."""
    is_name = not named.exists() and named.suffix != ".toml" and len(named.parts) == 1
    file, newcomer = _find_proposal(at, named.name.lower()) if is_name else (named, "")
    if expect_key and not newcomer:
        raise ConfigError("--expect-key requires the invitee's domain as the argument instead of a file.")
    if not newcomer or (yes and not expect_key):
        sign_file(at, file, days, out, yes=yes)
        return
    expected, keys = parse_expected_key(at, expect_key), _get_member_keys(read_coalition_file(file), newcomer)
    # A second key could be the inviter's own.
    for key in keys:
        if not key.value.hex().startswith(expected):
            raise ConfigError(
                f"The key for {newcomer} is {key.value.hex()}, which does not match --expect-key. Nothing"
                " was signed."
            )
    lines = [
        (
            f"Ask {newcomer} to read you their key over a separate channel, such as a phone call. It must"
            " match:"
        )
    ]
    lines += [
        *(format_key_line(newcomer, key) for key in keys),
        "Do the keys match, and do you want to sign this draft?",
    ]
    sign_file(at, file, days, out, yes=bool(expected), question="\n".join(lines))


def _get_member_keys(file: CoalitionFile, member: str) -> list[PublicKey]:
    members = (
        decode_epoch(file.latest_epoch_or_draft).members if file.latest_epoch_or_draft is not None else ()
    )
    return [key for entry in members if entry.id == member for key in entry.keys]


def _find_proposal(at: SigningOptions, name: str) -> tuple[Path, str]:
    """The file of an open proposal in any coalition of the node, and the newcomer if `name` is its domain.

    Raises:
        ConfigError: there is none, or several; or the newcomer's name would stand for further changes.
    """
    hand = at.load_signing_context()
    matches: list[tuple[Path, EpochProposal]] = []
    for home, belonging in (list_all_coalitions(hand.home) if hand.home.config.exists() else {}).items():
        if at.coalition and home != hand.home:
            continue
        # A coalition that is out, or a node that is stopped, has no proposal to sign.
        with suppress(NodeError):
            matches += [
                (get_proposal_path(home, bytes.fromhex(entry["draft"])), entry)
                for entry in replace(hand, home=home, asks=belonging.coalition)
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
    ends = time.monotonic() + FILE_WAIT_S
    while not file.exists() and time.monotonic() < ends:
        time.sleep(LOOK_EVERY_S)
    if name not in get_joining_members(proposal):
        return file, ""
    # A raised quorum ends by itself when the number of members changes.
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
    question: str = "Sign this draft?",
) -> None:
    hand = at.load_signing_context()
    require_proposal_file(hand, file)
    before = read_coalition_file(file)
    hand = hand.with_coalition(before.coalition)
    get_running_command().home = hand.home
    with prefix_errors_with_path(file):
        verify_coalition_file(before)
        require_author_signature(before)
        require_unique_coalition_name(hand.home, before)
        require_open_draft(hand, before, "sign")
        changes = list_draft_changes(before)
        _require_rules_in_file(before)
    effects = describe_draft_consequences(hand, before)
    if not at.as_json:
        _print_draft_for_review(Console(), before, changes, hand, effects)
    if before.draft is not None and not yes and at.is_interactive:
        require_confirmation(question, afresh=True)
    author = hand.load_organization_identity(at.organization_key, before.coalition)
    with prefix_errors_with_path(file):
        signed = sign_draft(before, author, read_card(hand.home.card), now(), days=days)
        record_signed_draft(hand.home, author.member, before.draft, file=out or file)
        # A file that would not verify is never written: the members would be left without one.
        value = summarize_coalition_status(signed) | {
            "file": str(out or file),
            "changes": changes,
            "consequences": effects,
            "changed": signed != before,
            "warnings": check_epoch_policies(before) + lint_epoch_rules(before),
        }
    write_coalition_file(out or file, signed)
    is_proposed = before.draft is not None and get_proposal_path(hand.home, before.draft.id).exists()
    value["node_told"] = (value["ballot"] or is_proposed) and _submit_signature(hand, signed)

    print_output(value, at.as_json, lambda console: _print_signing_result(console, value, before, hand))


def _print_signing_result(console: Console, value: Any, before: CoalitionFile, hand: SigningContext) -> None:
    print_coalition_status(console, value)
    if value["node_told"]:
        console.print("The running node has received your signature and will send it to the other members.")
    if before.draft is not None:
        if not value["changed"]:
            signed = f"{hand.read_config().member} has already signed epoch {before.draft.header.number}"
            console.print(f"Nothing changed, because {signed}.")
    elif value["changed"]:
        console.print(
            "Added a new certificate for this node to the file. The node will use it after its next start."
        )
        console.print(
            "Next, install the updated file:",
            f"  comity coalition join {value['file']} --home {hand.home.quoted_path}",
        )
        if hand.home.has_multiple_coalitions:
            console.print(
                "To also renew the certificate in your other coalitions, run:",
                f"  comity coalition sign --home {hand.home.quoted_path}",
            )
        console.print("Then restart the node.")
    else:
        done = (
            f"Epoch {value['epoch']} is fully signed, and the file already contains this node's certificate"
        )
        console.print(f"Nothing changed. {done}.")


def _submit_signature(hand: SigningContext, file: CoalitionFile) -> bool:
    """Give the signature to the running node. Return whether it has it."""
    if not hand.home.coalition.exists():
        return False
    newest = file.latest_epoch_or_draft
    try:
        hand.wait_for_node_startup()
        submit_draft(hand, file)
    except NodeError:
        # The node reads the folder `proposals`, too. With the last signature, the epoch may be in force already.
        with suppress(NodeError):
            return (
                newest is not None
                and hand.create_reader_client().get_coalition()["epoch_id"] == newest.id.hex()
            )
        return False
    return True


def _require_rules_in_file(file: CoalitionFile) -> None:
    """Refuse a draft whose rules are missing from the file, so that nobody signs rules that cannot be seen."""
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
    hand: SigningContext,
    effects: list[str],
) -> None:
    """Print what is about to be signed: all rules for a new member, otherwise what changes in them."""
    if file.draft is None:
        return
    if hand.read_config().member not in file.current_members:
        print_epoch_rules(console, summarize_epoch(file, file.draft))
    if file.epochs:
        print_draft_changes(console, changes, len(file.epochs) - 1)
    for sentence in effects:
        console.print(sentence)
    print_coalition_warnings(console, check_epoch_policies(file))
    print_coalition_warnings(console, lint_epoch_rules(file), RULE_WARNINGS_MAX)
    warn_if_draft_is_old(console, file.draft)
    console.print("")


def undo_unsent_signature(at: SigningOptions, named: Path, *, yes: bool) -> None:
    """Delete a signed file that was never sent, and forget its signature. `named` is the file, or the draft's id."""
    hand = at.load_signing_context()
    member = hand.read_config().member
    is_id = is_record_id_prefix(str(named)[:63]) and not named.exists()
    draft, files = find_unsent_signature(hand.home, member, str(named) if is_id else named)
    claim = (
        "no signed copy has left this machine and no other copy exists. If a copy does exist and all"
        " members sign both drafts, the coalition will split in two"
    )
    if not yes and not at.is_interactive:
        raise ConfigError(
            "Nothing was changed, because withdrawing a signature requires confirmation. Rerun the command"
            f" with --yes only if {claim}."
        )
    if not yes:
        require_confirmation(f"Continue only if {claim}. Withdraw the signature?")
    undo_signature(hand.home, draft, files)
    deleted = f" and deleted {', '.join(map(str, files))}" if files else ""
    line = f"Withdrew your signature from draft {draft[:16]}{deleted}. You can now sign a different draft."
    show_lines({"draft": draft, "deleted": list(map(str, files))}, at.as_json, line)
