"""Refuses to sign a second draft of the same epoch, and takes a signature back for `coalition sign --undo`.

Remembers which successor of each epoch an organization has signed from its home, and refuses to sign another one.
If all members signed two successors of one epoch, there would be two coalitions with one name. Every old member has to
sign a successor, so one member that keeps to the first rules out the second. The member that drafts may draft again,
because the others have signed at most one of its drafts (docs/spec/epochs.md section 5).
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Generator, Iterable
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
"""Some five thousand epochs: a coalition that changes every day has one for more than ten years."""


class SignedDraftEntry(msgspec.Struct, frozen=True):
    """The successor of one epoch that was signed here, by its id.

    Attributes:
        drafter: the member that the successor names as its author.
        here: whether a command drafted it in this home. The draft itself cannot show that: a draft from a file may name
            this member and still be made by somebody else. It was signed once all the same.
        files: files that the signature was written to.
        sent: whether the signature was given to the node, which passes it on.
    """

    draft: str
    drafter: str
    here: bool = False
    files: tuple[str, ...] = ()
    sent: bool = False


def record_signed_draft(
    home: NodeDirectory,
    member: str,
    draft: SignedRecord | None,
    *,
    drafted_now: bool = False,
    file: Path | None = None,
) -> bool:
    """Note on disk which successor is about to be signed, before its signature leaves. Refuse a second successor.

    Nothing is noted if there is no draft, or if the draft is a genesis, which has no epoch before it. If a ballot
    chooses the epoch, members may sign several drafts.

    Args:
        drafted_now: whether this command has made the draft. The draft may then replace one that this home drafted
            before. A draft from a file may not, whichever author it names.
        file: the file that gets the signature.

    Returns:
        whether the draft replaces another one that this home drafted before.

    Raises:
        ConfigError: another successor of the same epoch was signed here before, or another member has proposed one and
            cannot sign this one; or the note cannot be kept.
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
            if not stored_entry.sent:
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
        # An earlier draft of this home may have left, so the note of a later one is never taken back.
        is_replaced = stored_entry.draft != new_entry.draft
        _write_signed_drafts(
            path, signed | {previous_epoch.hex(): replace(new_entry, sent=new_entry.sent or is_replaced)}
        )
        return is_replaced


def record_new_draft(home: NodeDirectory, member: str, file: CoalitionFile, out: Path) -> list[FileWarning]:
    """Note a draft that a command has just made, and will write to `out`. Warn if it replaces another one.

    Raises:
        ConfigError: as `record_signed_draft`.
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
    """Note that the signature under a draft leaves through the node, before it does.

    Raises:
        ConfigError: the note cannot be kept.
    """
    path = home.signed_successors
    if path.exists():
        with _lock_signed_drafts(path):
            signed = _read_signed_drafts(path)
            sent = {
                k: replace(entry, sent=True) for k, entry in signed.items() if entry.draft == draft.id.hex()
            }
            _write_signed_drafts(path, signed | sent)


def find_unsent_signature(home: NodeDirectory, member: str, file_or_id: Path | str) -> tuple[str, list[Path]]:
    """The id of a draft that was signed here, and the files that are known to have the signature.

    Args:
        named: a file with the draft, or the beginning of its id.

    Raises:
        ConfigError: no such draft was signed here; or the home shows that the signature has left it.
    """
    id_prefix = file_or_id if isinstance(file_or_id, str) else _read_latest_epoch_id(file_or_id)
    matches = [
        entry
        for entry in _read_signed_drafts(home.signed_successors).values()
        if id_prefix and entry.draft.startswith(id_prefix)
    ]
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


def undo_signature(home: NodeDirectory, draft: str, files: Iterable[Path]) -> None:
    """Delete the signed files of a draft, and then its note.

    Raises:
        ConfigError: the signature has left meanwhile, or the note cannot be kept.
    """
    path = home.signed_successors
    with _lock_signed_drafts(path):
        signed = _read_signed_drafts(path)
        if any(entry.sent for entry in signed.values() if entry.draft == draft):
            raise ConfigError(
                f"Can't withdraw your signature from draft {draft[:16]}, because the signature was just"
                " submitted to the node."
            )
        for file in files:
            file.unlink(missing_ok=True)
            sync_folder(file.parent)
        _write_signed_drafts(
            path, {previous_epoch: entry for previous_epoch, entry in signed.items() if entry.draft != draft}
        )


def _read_latest_epoch_id(path: Path) -> str:
    """The id of the draft in a file, or of its last epoch if all have signed; empty if it cannot be read."""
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
    """Refuse a draft if another member has proposed a successor of the same epoch, because it may sign no other."""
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
    """Let only one command at a time read and write the note.

    Two commands at once would each see that nothing was signed yet.
    """
    lock = path.with_name(f".{path.name}.lock")
    with translate_os_errors(lock, "opened"):
        descriptor = os.open(lock, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, OWNER_ONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)
