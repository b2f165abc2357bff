"""Prevents signing two drafts of the same epoch, and withdraws a signature for `coalition sign --undo`.

If all members signed two different drafts of the next epoch, the coalition would split into two coalitions with the
same name. A draft needs every existing member's signature, so the split can't happen if at least one member refuses to
sign a second draft. Each node directory therefore has a file that records which draft of each epoch was signed there.

There are two exceptions:

- If the nodes choose the next epoch by voting on it (a ballot), members may sign several drafts.
- A member may replace a draft that it created itself. This is safe because each of the other members signs at most one
  of the two drafts (docs/spec/epochs.md section 5).
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Generator, Iterable, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from comity.node.coalition.coalition_file import CoalitionFile, read_coalition_file
from comity.node.coalition.epoch_signing import decode_epoch, requires_ballot
from comity.node.coalition.warnings import FileWarning, build_file_warning
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.private_files import (
    OWNER_ONLY,
    read_file,
    sync_folder,
    translate_os_errors,
    write_file,
)
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.envelope import SignedRecord

SIGNED_BYTES_MAX: Final = 1_048_576
"""The size limit for the file of signed drafts. It fits about 5,000 epochs, or over ten years of daily changes."""


class SignedDraftEntry(msgspec.Struct, frozen=True):
    """An entry that tracks which draft of an epoch was signed from this node directory.

    Attributes:
        draft: the draft's ID.
        drafter: the member that the draft claims as its author. Anyone can create a draft that claims any author.
        here: whether the draft was really created by a command in this node directory, which `drafter` can't prove. The
            draft counts as signed even if `here` is false.
        files: the files that the signature was written to.
        sent: whether the signature was submitted to the node, which forwards it to other members.
        replaced: the earlier drafts from this node directory that this one replaced, oldest first.
    """

    draft: str
    drafter: str
    here: bool = False
    files: tuple[str, ...] = ()
    sent: bool = False
    replaced: tuple[SignedDraftEntry, ...] = ()


def record_signed_draft(
    home: NodeDirectory,
    member: str,
    draft: SignedRecord | None,
    *,
    drafted_now: bool = False,
    file: Path | None = None,
) -> bool:
    """Save to disk which draft epoch is about to be signed, and refuse a second draft of the same epoch.

    Call this function before the signature is written or sent anywhere. The function does nothing in these cases:

    - There is no draft.
    - The draft is the coalition's first epoch.
    - The nodes will choose the epoch by voting on it (a ballot), in which case members may sign several drafts.

    Args:
        drafted_now: whether the current command created the draft. If so, the draft may replace an earlier draft that
            was also created in this node directory. A draft that was read from a file can never replace another,
            regardless of its author.
        file: the file that the signature will be written to.

    Returns:
        Whether the draft replaces one that was created earlier in this node directory.

    Raises:
        `ConfigError`: if a different draft of the same epoch was already signed from this node directory, if another
            member has already proposed its own draft, or if the draft's ID can't be saved.
    """
    previous_epoch = decode_epoch(draft).previous if draft is not None else None
    if draft is None or previous_epoch is None or requires_ballot(draft):
        return False
    path = home.signed_successors
    new_entry = SignedDraftEntry(draft.id.hex(), draft.header.member, here=drafted_now)
    with _lock_signed_drafts(path):
        signed = _read_signed_drafts(path)
        stored_entry = signed.get(previous_epoch.hex(), new_entry)
        if drafted_now and stored_entry is new_entry:
            _require_no_rival_proposal(home, member, previous_epoch)
        if stored_entry.draft == new_entry.draft:
            new_entry = stored_entry
        elif not (drafted_now and stored_entry.here):
            fix = (
                f"Agree with {new_entry.drafter} on which draft to use. If you choose this one, remove"
                f" your own draft's entry from {path} and sign again. Only one of you may do this."
                if stored_entry.here
                else f"Finish signing the first draft. Remove its entry from {path} only if every copy of"
                " that draft has been destroyed."
            )
            if not any(entry.sent for entry in _list_entries(stored_entry)):
                fix += (
                    " If your signature has never left this machine, you can withdraw it with: comity"
                    f" coalition sign {stored_entry.draft[:16]} --undo --home {home.quoted_path}"
                )
            raise ConfigError(
                f"Can't sign draft {new_entry.draft[:16]}, because {member} has already signed a different"
                f" draft of epoch {draft.header.number} from this node directory ({stored_entry.draft[:16]}, by"
                f" {stored_entry.drafter}). A member may sign only one draft of each epoch, because the coalition"
                f" would split in two if all members signed both. {fix}"
            )
        if file is not None:
            new_entry = replace(
                new_entry, files=tuple(dict.fromkeys((*new_entry.files, str(file.absolute()))))
            )
        # The earlier drafts are still signed, so they count again if the replacement is withdrawn.
        is_replaced = stored_entry.draft != new_entry.draft
        if is_replaced:
            new_entry = _combine_entries([*_list_entries(stored_entry), new_entry])
        _write_signed_drafts(path, signed | {previous_epoch.hex(): new_entry})
        return is_replaced


def record_new_draft(home: NodeDirectory, member: str, file: CoalitionFile, out: Path) -> list[FileWarning]:
    """Record a draft epoch that a command has just created and will write to `out`.

    Returns a warning if the draft replaces an earlier one.

    Raises:
        `ConfigError`: in the same cases as `record_signed_draft`.
    """
    if not record_signed_draft(home, member, file.draft, drafted_now=True, file=out):
        return []
    message = (
        f"a different draft of epoch {len(file.epochs)} was created earlier from this node directory, and"
        " each member can sign only one of them"
    )
    hint = "if another member has already signed the earlier draft, finish signing that draft instead"
    return [build_file_warning(str(out), "draft_replaced", message, hint)]


def mark_signature_sent(home: NodeDirectory, draft: SignedRecord) -> None:
    """Mark the signature on a draft epoch as sent. Call this before submitting the signature to the node.

    Raises:
        `ConfigError`: if the entry can't be saved.
    """
    path = home.signed_successors
    if path.exists():
        with _lock_signed_drafts(path):
            signed = _read_signed_drafts(path)
            for previous_epoch, latest in signed.items():
                entries = [
                    replace(entry, sent=True) if entry.draft == draft.id.hex() else entry
                    for entry in _list_entries(latest)
                ]
                signed[previous_epoch] = _combine_entries(entries)
            _write_signed_drafts(path, signed)


def _list_entries(latest: SignedDraftEntry) -> list[SignedDraftEntry]:
    """Return the entries for all drafts of one epoch that are signed, oldest first."""
    return [*latest.replaced, replace(latest, replaced=())]


def _combine_entries(entries: Sequence[SignedDraftEntry]) -> SignedDraftEntry:
    return replace(entries[-1], replaced=tuple(entries[:-1]))


def find_unsent_signature(home: NodeDirectory, member: str, file_or_id: Path | str) -> tuple[str, list[Path]]:
    """Return the ID of a draft epoch that was signed here but not sent, and the files known to contain the signature.

    Args:
        file_or_id: a file that contains the draft, or a prefix of the draft's ID.

    Raises:
        `ConfigError`: if no matching draft was signed here, or the node directory shows that the signature was already
            sent.
    """
    id_prefix = file_or_id if isinstance(file_or_id, str) else _read_latest_epoch_id(file_or_id)
    matches = list[SignedDraftEntry]()
    for latest in _read_signed_drafts(home.signed_successors).values():
        matches += (
            entry for entry in _list_entries(latest) if id_prefix and entry.draft.startswith(id_prefix)
        )
    if not matches and isinstance(file_or_id, Path) and _is_own_ballot_draft(file_or_id, member):
        matches = [SignedDraftEntry(id_prefix, member)]
    if len(matches) != 1:
        raise ConfigError(
            f"{file_or_id}: this node directory has no recorded signature by {member} that uniquely matches this"
            " draft, so there is nothing to withdraw."
        )
    (stored_entry,) = matches
    directories = home.list_coalitions()
    joined = {
        epoch.id.hex()
        for directory in directories
        for epoch in read_coalition_file(directory.coalition).epochs
    }
    proposed = {
        _read_latest_epoch_id(path)
        for directory in directories
        for path in directory.proposals.glob("*.toml")
    }
    refusal = f"Can't withdraw your signature from draft {stored_entry.draft[:16]}"
    if stored_entry.draft in joined:
        raise ConfigError(f"{refusal}, because this node has already joined that epoch.")
    if stored_entry.sent or stored_entry.draft in proposed:
        raise ConfigError(f"{refusal}, because other members may already have received the signature.")
    files = [
        *map(Path, stored_entry.files),
        *([file_or_id.absolute()] if isinstance(file_or_id, Path) else []),
    ]
    return stored_entry.draft, [
        path for path in dict.fromkeys(files) if _read_latest_epoch_id(path) == stored_entry.draft
    ]


def _is_own_ballot_draft(path: Path, member: str) -> bool:
    """Check whether a file contains a draft by `member` that has no entry because it needs a ballot."""
    with suppress(ConfigError):
        draft = read_coalition_file(path).draft
        return draft is not None and draft.header.member == member and requires_ballot(draft)
    return False


def undo_signature(home: NodeDirectory, draft: str, files: Iterable[Path]) -> str:
    """Withdraw an unsent signature by deleting the draft's signed files and then its tracking entry.

    Returns:
        The ID of another draft of the same epoch that is still signed, or an empty string.

    Raises:
        `ConfigError`: if the signature has been sent in the meantime, or the tracking file can't be saved.
    """
    path = home.signed_successors
    with _lock_signed_drafts(path):
        signed = _read_signed_drafts(path)
        previous_epoch = ""
        entries = list[SignedDraftEntry]()
        for key, latest in signed.items():
            if any(entry.draft == draft for entry in _list_entries(latest)):
                previous_epoch = key
                entries = _list_entries(latest)
        if any(entry.sent for entry in entries if entry.draft == draft):
            raise ConfigError(
                f"Can't withdraw your signature from draft {draft[:16]}, because the signature was just"
                " submitted to the node."
            )
        for file in files:
            file.unlink(missing_ok=True)
            sync_folder(file.parent)
        signed.pop(previous_epoch, None)
        if remaining := [entry for entry in entries if entry.draft != draft]:
            signed[previous_epoch] = _combine_entries(remaining)
        _write_signed_drafts(path, signed)
        return remaining[-1].draft if remaining else ""


def _read_latest_epoch_id(path: Path) -> str:
    """Return the ID of the draft in a coalition file, or of its last epoch if all members have signed.

    Returns an empty string if the file can't be read.
    """
    with suppress(ConfigError):
        newest = read_coalition_file(path).latest_epoch_or_draft
        return newest.id.hex() if newest is not None else ""
    return ""


def _read_signed_drafts(path: Path) -> dict[str, SignedDraftEntry]:
    if not path.exists():
        return {}
    try:
        return msgspec.json.decode(read_file(path, SIGNED_BYTES_MAX)[0], type=dict[str, SignedDraftEntry])
    except msgspec.MsgspecError as exc:
        raise ConfigError(f"{path} is not a valid list of signed epochs: {exc}") from exc


def _write_signed_drafts(path: Path, signed: dict[str, SignedDraftEntry]) -> None:
    write_file(path, msgspec.json.format(msgspec.json.encode(signed), indent=2))


def _require_no_rival_proposal(home: NodeDirectory, member: str, previous_epoch: bytes) -> None:
    """Reject a new draft if another member has already proposed a draft of the same epoch.

    That member may sign only its own draft, so it could never sign the new one.
    """
    for path in sorted(home.proposals.glob("*.toml")):
        draft = None
        with suppress(ConfigError):
            draft = read_coalition_file(path).draft
        if (
            draft is not None
            and draft.header.member != member
            and decode_epoch(draft).previous == previous_epoch
        ):
            drafter = draft.header.member
            raise ConfigError(
                f"{drafter} has already proposed epoch {draft.header.number}. Without ballots, each member"
                f" can sign only one draft of an epoch, so {drafter} would be unable to sign yours. Ask"
                f" {drafter} to replace its draft with one that includes your change."
            )


@contextmanager
def _lock_signed_drafts(path: Path) -> Generator[None]:
    """Lock the file of signed drafts, so that only one command at a time reads and writes it.

    Without the lock, two concurrent commands would each see that nothing has been signed yet.
    """
    lock = path.with_name(f".{path.name}.lock")
    with translate_os_errors(lock, "opened"):
        descriptor = os.open(lock, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, OWNER_ONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)
