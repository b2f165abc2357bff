"""`comity coalition join`: checks a coalition file or its next epoch, takes it into the home, and says what is left."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path

from comity.attestation.bundles.roots import require_fingerprint
from comity.node.client import NodeClient, NodeError, NodeNotRunningError
from comity.node.coalition.asset_coverage import load_coverage, write_coverage_file
from comity.node.coalition.cards import read_card, write_card
from comity.node.coalition.coalition_file import CoalitionFile, read_coalition_file
from comity.node.coalition.epoch_signing import finalize_draft_if_signed, list_missing_signers
from comity.node.coalition.file_verification import (
    get_new_members,
    require_joinable,
    require_successor,
    verify_coalition_file,
)
from comity.node.coalition.memberships import require_unique_coalition_name
from comity.node.coalition.next_epoch_drafts import update_card_key
from comity.node.maintenance.coalition_file_sync import save_coalition
from comity.node.messages.escaping import quote_for_shell
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.os_utils.process_lock import is_node_process_running
from comity.node.signing.context import SigningContext, now
from comity.protocol.errors import ConfigError, VerificationError


@dataclass(frozen=True, slots=True)
class UnsignedEpoch:
    """An epoch that cannot be joined until `members` sign it. `todo` has the next steps, with their commands."""

    epoch: int
    members: tuple[str, ...]
    todo: str

    def __str__(self) -> str:
        have = "has" if len(self.members) == 1 else "have"
        return f"epoch {self.epoch} is not active yet, because {', '.join(self.members)} {have} not signed it"

    def to_error(self, path: Path, stays: str = "") -> VerificationError:
        """Return the error for a file that has nothing else for this home."""
        return VerificationError("epoch_unsigned", f"{path}: {self}. Nothing was changed{stays}. {self.todo}")


@dataclass(frozen=True, slots=True)
class JoinResult:
    """The result of joining a coalition.

    Attributes:
        file: the coalition file that the home has now.
        left: the epoch of the file that was not joined; None if there is none.
        told: whether the running node has the records.
        problem: why the running node did not take them; empty if it did, or if no node runs.
        is_further: whether the coalition is new to a home that has others.
    """

    file: CoalitionFile
    changed: bool
    left: UnsignedEpoch | None
    told: bool
    problem: str
    is_further: bool


def join_coalition(hand: SigningContext, path: Path, fingerprint: str | None) -> JoinResult:
    """Check a coalition file, and take its records into the home, except an epoch that lacks signatures.

    Raises:
        ConfigError: the home cannot take part with this file.
        VerificationError: the fingerprint differs; or the file only has an epoch for this home that lacks signatures.
        NodeStartingError: the home has the records, and its node has not finished its start in time.
    """
    file, before = finalize_draft_if_signed(read_coalition_file(path)), read_card(hand.home.card)
    hand = hand.with_coalition(file.coalition)
    require_unique_coalition_name(hand.home, file)
    is_new = hand.home not in hand.home.list_coalitions_including_damaged()
    joined = hand.home.coalition.exists() and not _is_coalition_file_corrupt(hand.home)
    held = hand.read_coalition_file() if joined else file
    card = update_card_key(held, file, before)
    left = _find_unsigned_epoch(file, path, hand, before.member)
    if left is not None and (not file.epochs or before.member in get_new_members(file)):
        # According to the epochs in force, this home is not a member.
        verify_coalition_file(file)
        raise left.to_error(path)
    require_joinable(file, card, now())
    require_successor(held, file)
    if left is not None and joined and len(file.epochs) == len(held.epochs):
        raise left.to_error(path, f", and this node remains at epoch {len(held.epochs) - 1}")
    merged = merge_coalition_files(held, file)
    if fingerprint is not None:
        _verify_fingerprint(fingerprint, merged, path)
    # Reading the token may fail, so it comes before anything is written.
    client = hand.create_operator_client()
    same = joined and card == before and replace(merged, made=held.made) == held
    changed = (
        not same
        or hand.home.left.exists()
        or not hand.home.get_epoch_roots_path(len(merged.epochs) - 1).exists()
    )
    if changed:
        if card != before:
            write_card(hand.home.card, card)
        save_coalition(hand.home, merged)
        hand.home.left.unlink(missing_ok=True)
        if hand.home.has_multiple_coalitions:
            for place in hand.home.list_coalitions():
                # Only the node changes the assets in a note that exists, and it may be doing so now.
                if not place.reach.exists() or (
                    place == hand.home and not is_node_process_running(place.path)
                ):
                    write_coverage_file(place, load_coverage(place))
    # This follows the writing: a node that begins to start later reads the new files.
    hand.wait_for_node_startup()
    is_sent, problem = _send_records_to_node(client, merged)
    return JoinResult(merged, changed, left, is_sent, problem, is_further=is_new and bool(hand.home.within))


def _is_coalition_file_corrupt(home: NodeDirectory) -> bool:
    """Whether the file of a coalition that is out has to be replaced. Its store still knows the epochs."""
    if not home.has_multiple_coalitions:
        return False
    try:
        verify_coalition_file(read_coalition_file(home.coalition))
    except ConfigError:
        return True
    return False


def merge_coalition_files(held: CoalitionFile, file: CoalitionFile) -> CoalitionFile:
    """Return the founded part of the file, with the records that the home had already and the file lacks."""
    newcomers = get_new_members(file)
    # The draft is left out. Without it, nobody could verify the records that newcomers have signed so far. The commits
    # of a newcomer that was a member before have chosen epochs that stay.
    founded = tuple(r for r in file.records if r.header.member not in newcomers or r.header.kind == "commit")
    known = {record.id for record in founded}
    more = tuple(record for record in held.records if record.id not in known)
    return CoalitionFile(file.name, file.made, file.members, (*founded, *more))


def _verify_fingerprint(fingerprint: str, file: CoalitionFile, path: Path) -> None:
    """Check the coalition's fingerprint, and tell the user not to join if it doesn't match."""
    try:
        require_fingerprint(fingerprint, file.build_roots(), str(path))
    except VerificationError as exc:
        raise VerificationError(exc.reason, f"Don't join with this file: {exc.detail}") from exc


def _find_unsigned_epoch(
    file: CoalitionFile, path: Path, hand: SigningContext, member: str
) -> UnsignedEpoch | None:
    missing = list_missing_signers(file)
    if file.draft is None or not missing:
        return None
    steps: list[str] = []
    if member in missing:
        steps.append(f"run `comity coalition sign {quote_for_shell(path)} --home {hand.home.quoted_path}`")
    others = [name for name in missing if name != member]
    if others:
        steps.append(f"send {path} to {', '.join(others)} to sign with `comity coalition sign`")
    steps.append(f"run `comity coalition join {quote_for_shell(path)} --home {hand.home.quoted_path}`")
    return UnsignedEpoch(file.draft.header.number, missing, f"Next, {', then '.join(steps)}.")


def _send_records_to_node(client: NodeClient, file: CoalitionFile) -> tuple[bool, str]:
    """Send the file's records to the home's node, if it runs. Return whether it has them, and why it refused them.

    Epochs are sent first, because the node judges the other records under them. Each follows the commits that chose it.
    """
    commits = file.get_records_by_kind("commit")
    epochs = [r for e in file.epochs for r in (*(c for c in commits if e.id in c.header.subject), e)]
    sent = {record.id for record in epochs}
    try:
        # This also has the node open a coalition that is new to it.
        client.get_coalition()
        for record in (*epochs, *(record for record in file.records if record.id not in sent)):
            client.submit_record(record.to_bytes())
    except NodeNotRunningError:
        return False, ""
    except NodeError as exc:
        # The home has joined. The node reads the missing records from its files when it starts.
        return False, exc.message
    return True, ""
