"""Implements `comity coalition join`, which validates a coalition file and saves it in the node directory.

The file may describe a new coalition or a coalition's next epoch. The result says what remains to be done.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path

from comity.attestation.bundles.roots import require_fingerprint
from comity.libraries.os_utils.process_lock import is_node_process_running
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
from comity.node.signing.context import SigningContext, now
from comity.node.store.history import open_history
from comity.protocol.errors import ConfigError, StoreError, VerificationError


@dataclass(frozen=True, slots=True)
class UnsignedEpoch:
    """An epoch that can't be joined until `members` have signed it.

    `next_steps` tells the user what to do, including the commands.
    """

    epoch: int
    members: tuple[str, ...]
    next_steps: str

    def __str__(self) -> str:
        have = "has" if len(self.members) == 1 else "have"
        return f"epoch {self.epoch} is not active yet, because {', '.join(self.members)} {have} not signed it"

    def to_error(self, path: Path, suffix: str = "") -> VerificationError:
        """Build the error saying that a coalition file was not joined because this epoch lacks signatures.

        Use this if the file has no signed epoch that is new to the node, or none that lists the organization as a
        member.
        """
        return VerificationError(
            "epoch_unsigned", f"{path}: {self}. Nothing was changed{suffix}. {self.next_steps}"
        )


@dataclass(frozen=True, slots=True)
class JoinResult:
    """The result of joining a coalition.

    Attributes:
        file: The coalition file that is now in the node directory.
        unsigned_epoch: An epoch in the supplied file that was skipped because it lacks signatures, or `None`.
        is_sent_to_node: Whether the running node has received the coalition file's records.
        problem: Why the running node rejected those records. Empty if it accepted them or no node is running.
        is_additional: Whether the coalition was newly added to a node that already has other coalitions.
    """

    file: CoalitionFile
    changed: bool
    unsigned_epoch: UnsignedEpoch | None
    is_sent_to_node: bool
    problem: str
    is_additional: bool


def join_coalition(signing: SigningContext, path: Path, fingerprint: str | None) -> JoinResult:
    """Validate a coalition file and save its records in the node directory, except for an unsigned epoch.

    Raises:
        `ConfigError`: if the node can't join with this file.
        `VerificationError`: if the fingerprint doesn't match, or the only epoch that is new to this node lacks
            signatures.
        `NodeStartingError`: if the records were saved, but the node didn't finish starting in time.
    """
    file = finalize_draft_if_signed(read_coalition_file(path))
    old_card = read_card(signing.home.card)
    signing = signing.with_coalition(file.coalition)
    require_unique_coalition_name(signing.home, file)
    is_new = signing.home not in signing.home.list_coalitions_including_damaged()
    is_joined = signing.home.coalition.exists() and not _is_coalition_file_corrupt(signing.home)
    current_file = signing.read_coalition_file() if is_joined else file
    card = update_card_key(current_file, file, old_card)
    unsigned_epoch = _find_unsigned_epoch(file, path, signing, old_card.member)
    if unsigned_epoch is not None and (not file.epochs or old_card.member in get_new_members(file)):
        # The signed epochs don't include this organization as a member.
        verify_coalition_file(file)
        raise unsigned_epoch.to_error(path)
    require_joinable(file, card, now())
    require_successor(current_file, file)
    if unsigned_epoch is not None and is_joined and len(file.epochs) == len(current_file.epochs):
        raise unsigned_epoch.to_error(
            path, f", and this node remains at epoch {len(current_file.epochs) - 1}"
        )
    merged = merge_coalition_files(current_file, file)
    if fingerprint is not None:
        _verify_fingerprint(fingerprint, merged, path)
    # Reading the token may fail, so do it before writing anything.
    client = signing.create_operator_client()
    is_unchanged = is_joined and card == old_card and replace(merged, made=current_file.made) == current_file
    changed = (
        not is_unchanged
        or signing.home.left_marker.exists()
        or not signing.home.get_epoch_roots_path(len(merged.epochs) - 1).exists()
    )
    if changed:
        if card != old_card:
            write_card(signing.home.card, card)
        save_coalition(signing.home, merged)
        signing.home.left_marker.unlink(missing_ok=True)
        if signing.home.has_multiple_coalitions:
            for coalition_home in signing.home.list_coalitions():
                # Only the node updates the assets in an existing file of governed assets, and it may be doing so right
                # now.
                if not coalition_home.governed_assets_file.exists() or (
                    coalition_home == signing.home and not is_node_process_running(coalition_home.path)
                ):
                    write_coverage_file(coalition_home, load_coverage(coalition_home))
    # Wait only after writing, because a node that begins starting later reads the new files by itself.
    signing.wait_for_node_startup()
    is_sent, problem = _send_records_to_node(signing, client, merged)
    return JoinResult(
        merged,
        changed,
        unsigned_epoch,
        is_sent,
        problem,
        is_additional=is_new and bool(signing.home.coalition_dir_name),
    )


def _is_coalition_file_corrupt(home: NodeDirectory) -> bool:
    """Check whether a coalition file is invalid and must be replaced, on a node with several coalitions.

    Replacing the file loses no epochs, because the coalition's store also contains them.
    """
    if not home.has_multiple_coalitions:
        return False
    try:
        verify_coalition_file(read_coalition_file(home.coalition))
    except ConfigError:
        return True
    return False


def merge_coalition_files(current_file: CoalitionFile, file: CoalitionFile) -> CoalitionFile:
    """Merge an incoming coalition file (`file`) with the node's existing one (`current_file`).

    The result has the incoming file's signed epochs and records, plus any records that only the existing file has.
    """
    invitees = get_new_members(file)
    # The draft is left out, and without it nobody could verify the records that invitees have signed so far. An
    # invitee's commits are kept, because as a former member it may have helped to choose epochs that remain.
    established = tuple(
        r for r in file.records if r.header.member not in invitees or r.header.kind == "commit"
    )
    known = {record.id for record in established}
    additional = tuple(record for record in current_file.records if record.id not in known)
    return CoalitionFile(file.name, file.made, file.members, (*established, *additional))


def _verify_fingerprint(fingerprint: str, file: CoalitionFile, path: Path) -> None:
    """Check the coalition's fingerprint, and tell the user not to join if it doesn't match."""
    try:
        require_fingerprint(fingerprint, file.build_roots(), str(path))
    except VerificationError as exc:
        raise VerificationError(exc.reason, f"Don't join with this file: {exc.detail}") from exc


def _find_unsigned_epoch(
    file: CoalitionFile, path: Path, signing: SigningContext, member: str
) -> UnsignedEpoch | None:
    missing = list_missing_signers(file)
    if file.draft is None or not missing:
        return None
    steps: list[str] = []
    if member in missing:
        steps.append(f"run `comity coalition sign {quote_for_shell(path)} --home {signing.home.quoted_path}`")
    others = [name for name in missing if name != member]
    if others:
        steps.append(f"send {path} to {', '.join(others)} to sign with `comity coalition sign`")
    steps.append(f"run `comity coalition join {quote_for_shell(path)} --home {signing.home.quoted_path}`")
    return UnsignedEpoch(file.draft.header.number, missing, f"Next, {', then '.join(steps)}.")


def _send_records_to_node(
    signing: SigningContext, client: NodeClient, file: CoalitionFile
) -> tuple[bool, str]:
    """Send a coalition file's records to the node, if it is running.

    Epochs are sent first, because the node needs them to verify the other records. If an epoch was adopted by ballot,
    the members' votes (`commit` records) are sent just before it.

    Returns:
        Whether the node accepted the records, and its error message if it rejected one.
    """
    commits = file.get_records_by_kind("commit")
    epochs = [r for e in file.epochs for r in (*(c for c in commits if e.id in c.header.subject), e)]
    sent = {record.id for record in epochs}
    try:
        # This request also makes the node open a coalition that it hasn't seen before.
        client.get_coalition()
        stored = _find_stored_history(signing, file)
        for record in (*epochs, *(record for record in file.records if record.id not in sent)):
            if record.id not in stored:
                client.submit_record(record.to_bytes())
    except NodeNotRunningError:
        return False, ""
    except NodeError as exc:
        # The join has still succeeded. The node reads the missing records from its files when it next starts.
        return False, exc.message
    return True, ""


def _find_stored_history(signing: SigningContext, file: CoalitionFile) -> set[bytes]:
    """Return the IDs of the past epochs, commits, policies, and taxonomies that the node has already stored.

    Every configuration version adds to these records, and each would otherwise cost a request. The latest epoch is
    never included, so that the running node always confirms it.
    """
    path = signing.home.resolve_store_path(signing.read_config().store)
    try:
        with open_history(path, file.epochs[0].id) as store:
            records = store.list_governance_records("epoch", "commit", "policy", "taxonomy")
    except StoreError:
        return set()
    return {record.id for record in records} - {file.epochs[-1].id}
