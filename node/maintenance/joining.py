"""`comity coalition join`: checks a coalition file or its next epoch, takes it into the home, and says what is left."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path

from comity.attestation.bundles.roots import require_fingerprint
from comity.node.client import NodeClient, NodeError, NodeNotRunningError
from comity.node.coalition.asset_coverage import reach_of, write_note
from comity.node.coalition.cards import read_card, write_card
from comity.node.coalition.coalition_file import CoalitionFile, read_coalition
from comity.node.coalition.epoch_signing import completed, draft_unsigned
from comity.node.coalition.file_verification import (
    newcomers_of,
    require_joinable,
    require_successor,
    verified,
)
from comity.node.coalition.memberships import require_new_name
from comity.node.coalition.next_epoch_drafts import card_with_new_key
from comity.node.maintenance.coalition_file_sync import keep_coalition
from comity.node.messages.escaping import word
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.os_utils.process_lock import has_process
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

    def refusal(self, path: Path, stays: str = "") -> VerificationError:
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
    file, before = completed(read_coalition(path)), read_card(hand.home.card)
    hand = hand.within(file.coalition)
    require_new_name(hand.home, file)
    is_new = hand.home not in hand.home.places()
    joined = hand.home.coalition.exists() and not _is_broken(hand.home)
    held = hand.coalition() if joined else file
    card = card_with_new_key(held, file, before)
    left = _unsigned(file, path, hand, before.member)
    if left is not None and (not file.epochs or before.member in newcomers_of(file)):
        # According to the epochs in force, this home is not a member.
        verified(file)
        raise left.refusal(path)
    require_joinable(file, card, now())
    require_successor(held, file)
    if left is not None and joined and len(file.epochs) == len(held.epochs):
        raise left.refusal(path, f", and this node remains at epoch {len(held.epochs) - 1}")
    merged = merged_records(held, file)
    if fingerprint is not None:
        _verify_fingerprint(fingerprint, merged, path)
    # Reading the token may fail, so it comes before anything is written.
    client = hand.operator()
    same = joined and card == before and replace(merged, made=held.made) == held
    changed = not same or hand.home.left.exists() or not hand.home.roots_of(len(merged.epochs) - 1).exists()
    if changed:
        if card != before:
            write_card(hand.home.card, card)
        keep_coalition(hand.home, merged)
        hand.home.left.unlink(missing_ok=True)
        if hand.home.has_several:
            for place in hand.home.coalitions():
                # Only the node changes the assets in a note that exists, and it may be doing so now.
                if not place.reach.exists() or (place == hand.home and not has_process(place.path)):
                    write_note(place, reach_of(place))
    # This follows the writing: a node that begins to start later reads the new files.
    hand.await_start()
    is_sent, problem = _tell_node(client, merged)
    return JoinResult(merged, changed, left, is_sent, problem, is_further=is_new and bool(hand.home.within))


def _is_broken(home: NodeDirectory) -> bool:
    """Whether the file of a coalition that is out has to be replaced. Its store still knows the epochs."""
    if not home.has_several:
        return False
    try:
        verified(read_coalition(home.coalition))
    except ConfigError:
        return True
    return False


def merged_records(held: CoalitionFile, file: CoalitionFile) -> CoalitionFile:
    """Return the founded part of the file, with the records that the home had already and the file lacks."""
    newcomers = newcomers_of(file)
    # The draft is left out. Without it, nobody could verify the records that newcomers have signed so far. The commits
    # of a newcomer that was a member before have chosen epochs that stay.
    founded = tuple(r for r in file.records if r.header.member not in newcomers or r.header.kind == "commit")
    known = {record.id for record in founded}
    more = tuple(record for record in held.records if record.id not in known)
    return CoalitionFile(file.name, file.made, file.members, (*founded, *more))


def _verify_fingerprint(fingerprint: str, file: CoalitionFile, path: Path) -> None:
    """Check the coalition's fingerprint, and tell the user not to join if it doesn't match."""
    try:
        require_fingerprint(fingerprint, file.roots(), str(path))
    except VerificationError as exc:
        raise VerificationError(exc.reason, f"Don't join with this file: {exc.detail}") from exc


def _unsigned(file: CoalitionFile, path: Path, hand: SigningContext, member: str) -> UnsignedEpoch | None:
    missing = draft_unsigned(file)
    if file.draft is None or not missing:
        return None
    steps: list[str] = []
    if member in missing:
        steps.append(f"run `comity coalition sign {word(path)} --home {hand.home.word}`")
    others = [name for name in missing if name != member]
    if others:
        steps.append(f"send {path} to {', '.join(others)} to sign with `comity coalition sign`")
    steps.append(f"run `comity coalition join {word(path)} --home {hand.home.word}`")
    return UnsignedEpoch(file.draft.header.number, missing, f"Next, {', then '.join(steps)}.")


def _tell_node(client: NodeClient, file: CoalitionFile) -> tuple[bool, str]:
    """Send the file's records to the home's node, if it runs. Return whether it has them, and why it refused them.

    Epochs are sent first, because the node judges the other records under them. Each follows the commits that chose it.
    """
    commits = file.of_kind("commit")
    epochs = [r for e in file.epochs for r in (*(c for c in commits if e.id in c.header.subject), e)]
    sent = {record.id for record in epochs}
    try:
        # This also has the node open a coalition that is new to it.
        client.coalition()
        for record in (*epochs, *(record for record in file.records if record.id not in sent)):
            client.submit_record(record.encoded())
    except NodeNotRunningError:
        return False, ""
    except NodeError as exc:
        # The home has joined. The node reads the missing records from its files when it starts.
        return False, exc.message
    return True, ""
