"""`comity coalition sign`: finds, shows and signs a coalition file or a proposal; `--undo` withdraws the signature."""

from __future__ import annotations

import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from comity.node.cli.membership.coalition_output import (
    RULE_WARNINGS_MAX,
    say_changes,
    say_governance,
    say_slow_draft,
    say_standing,
    say_warnings,
)
from comity.node.cli.membership.coalition_proposals import (
    newcomers_of,
    require_open,
    require_proposal_file,
    submit_draft,
)
from comity.node.cli.membership.draft_consequences import consequences
from comity.node.cli.membership.invitation_steps import expected_digits, key_line
from comity.node.cli.terminal.errors import naming, require_yes
from comity.node.cli.terminal.invocation import running
from comity.node.cli.terminal.options import SigningOptions
from comity.node.cli.terminal.output import Console, joined_messages, show, show_lines
from comity.node.client import NodeError
from comity.node.client.governance_responses import EpochProposal
from comity.node.coalition.cards import read_card
from comity.node.coalition.coalition_file import CoalitionFile, read_coalition, write_coalition
from comity.node.coalition.epoch_signing import epoch_of, sign_draft
from comity.node.coalition.epoch_view import bodies_missing, changes_of, governance_of, standing_of
from comity.node.coalition.file_verification import require_author, verified
from comity.node.coalition.memberships import home_coalitions, require_new_name
from comity.node.coalition.name_warnings import epoch_warnings, rule_warnings
from comity.node.coalition.signed_successors import keep_to_successor, take_back, unsent_signature
from comity.node.maintenance.proposal_files import proposal_file
from comity.node.messages.escaping import word
from comity.node.signing.context import SigningContext, is_prefix, now
from comity.protocol.bodies.governance import PublicKey
from comity.protocol.errors import ConfigError

FILE_WAIT_S: Final = 30.0
"""The node writes the file of a proposal in a task of its own, a moment after the proposal has arrived."""
LOOK_EVERY_S: Final = 0.1


def sign_named(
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
    expected, keys = expected_digits(at, expect_key), _keys_of(read_coalition(file), newcomer)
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
        *(key_line(newcomer, key) for key in keys),
        "Do the keys match, and do you want to sign this draft?",
    ]
    sign_file(at, file, days, out, yes=bool(expected), question="\n".join(lines))


def _keys_of(file: CoalitionFile, member: str) -> list[PublicKey]:
    members = epoch_of(file.newest).members if file.newest is not None else ()
    return [key for entry in members if entry.id == member for key in entry.keys]


def _find_proposal(at: SigningOptions, name: str) -> tuple[Path, str]:
    """The file of an open proposal in any coalition of the node, and the newcomer if `name` is its domain.

    Raises:
        ConfigError: there is none, or several; or the newcomer's name would stand for further changes.
    """
    hand = at.hand()
    matches: list[tuple[Path, EpochProposal]] = []
    for home, belonging in (home_coalitions(hand.home) if hand.home.config.exists() else {}).items():
        if at.coalition and home != hand.home:
            continue
        # A coalition that is out, or a node that is stopped, has no proposal to sign.
        with suppress(NodeError):
            matches += [
                (proposal_file(home, bytes.fromhex(entry["draft"])), entry)
                for entry in replace(hand, home=home, asks=belonging.coalition).reader().proposals()
                if (is_prefix(name[:63]) and entry["draft"].startswith(name))
                or (entry["state"] in ("signing", "ballot") and name in newcomers_of(entry))
            ]
    if not matches:
        raise ConfigError(
            f"{name} does not match a file, the ID of an open proposal, or an invitee's domain. Check that"
            " the node is running. A new proposal can take a few seconds to arrive. To list open proposals,"
            " run:",
            command="comity coalition proposals",
        )
    if len(matches) > 1:
        files = ", ".join(word(file) for file, _ in matches)
        raise ConfigError(f"{name} matches {len(matches)} proposals. Specify one of these files: {files}")
    ((file, proposal),) = matches
    ends = time.monotonic() + FILE_WAIT_S
    while not file.exists() and time.monotonic() < ends:
        time.sleep(LOOK_EVERY_S)
    if name not in newcomers_of(proposal):
        return file, ""
    # A raised quorum ends by itself when the number of members changes.
    if others := [c["message"] for c in proposal["changes"] if c["member"] != name and c["what"] != "quorum"]:
        raise ConfigError(
            f"The proposal that admits {name} also makes other changes:"
            f" {joined_messages(others).removesuffix('.')}. To review and sign the whole proposal, run:",
            command=f"comity coalition sign {word(file)}",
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
    hand = at.hand()
    require_proposal_file(hand, file)
    before = read_coalition(file)
    hand = hand.within(before.coalition)
    running().home = hand.home
    with naming(file):
        verified(before)
        require_author(before)
        require_new_name(hand.home, before)
        require_open(hand, before, "sign")
        changes = changes_of(before)
        _require_rules_in_file(before)
    effects = consequences(hand, before)
    if not at.as_json:
        _say_draft(Console(), before, changes, hand, effects)
    if before.draft is not None and not yes and at.can_ask:
        require_yes(question, afresh=True)
    author = hand.organization(at.organization_key, before.coalition)
    with naming(file):
        signed = sign_draft(before, author, read_card(hand.home.card), now(), days=days)
        keep_to_successor(hand.home, author.member, before.draft, file=out or file)
        # A file that would not verify is never written: the members would be left without one.
        value = standing_of(signed) | {
            "file": str(out or file),
            "changes": changes,
            "consequences": effects,
            "changed": signed != before,
            "warnings": epoch_warnings(before) + rule_warnings(before),
        }
    write_coalition(out or file, signed)
    is_proposed = before.draft is not None and proposal_file(hand.home, before.draft.id).exists()
    value["node_told"] = (value["ballot"] or is_proposed) and _submit_signature(hand, signed)

    show(value, at.as_json, lambda console: _say_signed(console, value, before, hand))


def _say_signed(console: Console, value: Any, before: CoalitionFile, hand: SigningContext) -> None:
    say_standing(console, value)
    if value["node_told"]:
        console.print("The running node has received your signature and will send it to the other members.")
    if before.draft is not None:
        if not value["changed"]:
            signed = f"{hand.config().member} has already signed epoch {before.draft.header.number}"
            console.print(f"Nothing changed, because {signed}.")
    elif value["changed"]:
        console.print(
            "Added a new certificate for this node to the file. The node will use it after its next start."
        )
        console.print(
            "Next, install the updated file:",
            f"  comity coalition join {value['file']} --home {hand.home.word}",
        )
        if hand.home.has_several:
            console.print(
                "To also renew the certificate in your other coalitions, run:",
                f"  comity coalition sign --home {hand.home.word}",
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
    newest = file.newest
    try:
        hand.await_start()
        submit_draft(hand, file)
    except NodeError:
        # The node reads the folder `proposals`, too. With the last signature, the epoch may be in force already.
        with suppress(NodeError):
            return newest is not None and hand.reader().coalition()["epoch_id"] == newest.id.hex()
        return False
    return True


def _require_rules_in_file(file: CoalitionFile) -> None:
    """Refuse a draft whose rules are missing from the file, so that nobody signs rules that cannot be seen."""
    missing = bodies_missing(file, file.draft) if file.draft is not None else []
    if missing:
        raise ConfigError(
            f"The draft cannot be reviewed, because the file is missing {', '.join(missing)}. Ask the member"
            " that created the draft to send it again."
        )


def _say_draft(
    console: Console,
    file: CoalitionFile,
    changes: list[dict[str, Any]],
    hand: SigningContext,
    effects: list[str],
) -> None:
    """Print what is about to be signed: all rules for a new member, otherwise what changes in them."""
    if file.draft is None:
        return
    if hand.config().member not in file.in_force:
        say_governance(console, governance_of(file, file.draft))
    if file.epochs:
        say_changes(console, changes, len(file.epochs) - 1)
    for sentence in effects:
        console.print(sentence)
    say_warnings(console, epoch_warnings(file))
    say_warnings(console, rule_warnings(file), RULE_WARNINGS_MAX)
    say_slow_draft(console, file.draft)
    console.print("")


def undo_signature(at: SigningOptions, named: Path, *, yes: bool) -> None:
    """Delete a signed file that was never sent, and forget its signature. `named` is the file, or the draft's id."""
    hand = at.hand()
    member = hand.config().member
    is_id = is_prefix(str(named)[:63]) and not named.exists()
    draft, files = unsent_signature(hand.home, member, str(named) if is_id else named)
    claim = (
        "no signed copy has left this machine and no other copy exists. If a copy does exist and all"
        " members sign both drafts, the coalition will split in two"
    )
    if not yes and not at.can_ask:
        raise ConfigError(
            "Nothing was changed, because withdrawing a signature requires confirmation. Rerun the command"
            f" with --yes only if {claim}."
        )
    if not yes:
        require_yes(f"Continue only if {claim}. Withdraw the signature?")
    take_back(hand.home, draft, files)
    deleted = f" and deleted {', '.join(map(str, files))}" if files else ""
    line = f"Withdrew your signature from draft {draft[:16]}{deleted}. You can now sign a different draft."
    show_lines({"draft": draft, "deleted": list(map(str, files))}, at.as_json, line)
