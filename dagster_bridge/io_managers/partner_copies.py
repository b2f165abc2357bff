"""Copies of a version for partners: first the node says whether a partner may have one, and then it is made.

A copy that was refused, or interrupted, is due: the next read of the asset tries it again. A note beside the own file
says so. For object stores the note also holds the digest of the sidecar that was copied last, so that reading an own
asset asks no network.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path
from typing import Final

import dagster as dg

from comity.dagster_bridge.gate.failures import Metadata, term_values
from comity.dagster_bridge.io_managers.given_away import GivenAway, Publication, tell_published
from comity.node.client import NodeClient, NodeError, NotFoundError, RefusalForm, ReleaseForm, TermForm
from comity.protocol.errors import DecodeError
from comity.protocol.sidecar import decode_sidecar
from comity.steps.storage.exchange import EVERYBODY, Exchange, FolderExchange, in_turn
from comity.steps.storage.files import NEXT_FOLDER, AssetFolder, FileError, read_file
from comity.steps.storage.input_asset import decoded_sidecar
from comity.steps.storage.large_files import Written
from comity.steps.storage.shared_locations import Shared

NOT_COPIED: Final = "comity/not_copied"
"""Metadata of a materialization: why partners get no copy of it."""
NOTE_BYTES_MAX: Final = 64
_NOTE_ENDING: Final = ".copied"


@dataclass(frozen=True, slots=True)
class Copied:
    """The outcome for the copies of one version.

    Attributes:
        given: set if partners can read the version because of a wildcard in `publish`.
        refused: why some partners, or all, get no copy.
    """

    given: GivenAway | None = None
    refused: Sequence[TermForm] = ()


NOT_PUBLISHED: Final = Copied()


class CopyFailedError(FileError):
    """The own version is made, but a location refuses the copy for partners. The copy is due."""


@dataclass(frozen=True, slots=True)
class PartnerCopies:
    """The copies of one partition of a published asset.

    Attributes:
        asset: the whole id.
        pattern: the entry of `publish` that matches the asset.
        name: the name of the copies in each location.
        listed: the name that stands for all partitions together.
        own: the own file.
    """

    asset: str
    pattern: str
    name: str
    listed: str
    own: Path
    shared: Shared

    def make(self, client: NodeClient, actuation: str, data: bytes | None, sidecar: bytes) -> Copied:
        """Make the copies that are released. Each release is on record before its copy is made.

        Args:
            data: the bytes of the own file; None if it is large. Then it is copied from its place.

        Raises:
            CopyFailedError: a location refuses. The copy is due.
        """
        local = all(isinstance(each, FolderExchange) for each in self.shared.locations.values())
        if not local:
            self._note(b"")
        given: GivenAway | None = None
        refused: list[TermForm] = []
        for member, exchange in self.shared.locations.items():
            beside, lacking = _released(client, actuation, member)
            if lacking:
                refused += lacking
                continue
            given = given or tell_published(client, self.asset, actuation, self._publication(exchange))
            with in_turn(self.own, sidecar, data) as content:
                if content is not None:
                    self._write(exchange, content, beside or sidecar)
        self._note(b"" if refused else None if local else _digest(sidecar))
        return Copied(given, refused)

    def _write(self, exchange: Exchange, content: bytes | Written, sidecar: bytes) -> None:
        try:
            exchange.write(self.name, content, sidecar)
        except FileError as exc:
            raise CopyFailedError(f"{exc}; the next run that makes or reads it tries again") from exc

    def are_due(self, sidecar: bytes, *, recovered: bool) -> bool:
        """Whether partners have another version than the own one, or were to get their first copy.

        Reading an asset that was never published does not publish it.

        Args:
            recovered: whether this read has put the version in place, because its writer had ended.
        """
        note = read_file(self._note_path(), NOTE_BYTES_MAX)
        if note is not None:
            return note.data != _digest(sidecar)
        for exchange in self.shared.locations.values():
            if isinstance(exchange, FolderExchange):
                there = exchange.sidecar(self.name)
                if _vouched(there) != _vouched(sidecar) and (
                    there is not None or recovered or exchange.has(self.name)
                ):
                    return True
            elif recovered:
                return True
        return False

    def _publication(self, exchange: Exchange) -> Publication:
        return Publication(self.pattern, exchange.where(self.listed), exchange.address)

    def _note_path(self) -> Path:
        return self.own.parent / NEXT_FOLDER / f"{self.own.name}{_NOTE_ENDING}"

    def _note(self, said: bytes | None) -> None:
        path = self._note_path()
        if said is None:
            with contextlib.suppress(OSError):
                path.unlink()
            return
        AssetFolder(self.own.parent, shared=False).write(path, said)


def _released(client: NodeClient, actuation: str, member: str) -> tuple[bytes, Sequence[TermForm]]:
    """The sidecar for a member's copy of a version, or why the member may not get one. Without an answer it may not."""
    try:
        said = client.releasable(ReleaseForm(actuation, member, copying=True))
    except NodeError as exc:
        if isinstance(exc, NotFoundError) and exc.message == HTTPStatus.NOT_FOUND.phrase:
            # A node of an earlier release has no such path, and says it in these words. Its policy has no releases.
            # Any other 404 is no leave: a proxy's, or that of a node which does not hold the version.
            return b"", ()
        message = f"whether {_named(member)} may have it is not decided ({exc}); the next run that reads it asks again"
        return b"", [TermForm("copy_undecided", {"member": member}, message=message)]
    if said.allowed:
        return decoded_sidecar(said.sidecar), ()
    return b"", said.causes or [TermForm("copy_undecided", {"member": member})]


def _vouched(sidecar: bytes | None) -> bytes | None:
    """The actuation that a sidecar points at; None if there is none. Bytes that are no sidecar stand for themselves."""
    try:
        return decode_sidecar(sidecar or b"").actuation
    except DecodeError:
        return sidecar


def _named(member: str) -> str:
    return "every member" if member == EVERYBODY else member


def _digest(sidecar: bytes) -> bytes:
    return hashlib.sha256(sidecar).hexdigest().encode()


def say_refused(
    run_log: dg.DagsterLogManager, client: NodeClient, form: RefusalForm, refused: Iterable[TermForm]
) -> Metadata:
    """Say in the run's log, and to the node, why partners get no copy. Returns the metadata for the materialization.

    Args:
        form: the run, the step and the asset.
    """
    causes = list({(each.code, each.message): each for each in refused}.values())
    if not causes:
        return {}
    (asset,) = form.assets
    reasons = "; ".join(each.message or each.code for each in causes)
    message = f"{asset} is made, and partners get no copy of it: {reasons}"
    run_log.warning(f"Comity: {message}")
    codes = sorted({each.code for each in causes})
    with contextlib.suppress(NodeError):
        client.refused(RefusalForm(form.run, form.step, form.assets, message, codes))
    return {NOT_COPIED: dg.MetadataValue.json(term_values(causes))}
