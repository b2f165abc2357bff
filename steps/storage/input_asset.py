"""An input asset in any store: the version that is in place, and versions that writers have left unfinished.

This module does not import Dagster, because processes without an orchestrator use it, too.
"""

from __future__ import annotations

import base64
import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Any, Final, Generic, Protocol, TypeVar

from comity.node.client import NodeClient, ReadAnswer, ReadForm, TermForm
from comity.steps.storage.files import FileError, FileMissingError
from comity.steps.storage.unpromoted import IN_PLACE, is_kept_apart

C = TypeVar("C")


@dataclass(frozen=True, slots=True)
class Found(Generic[C]):
    """A version as it was read, once, with its sidecar. `C` is its content in the store's own form.

    Attributes:
        digest: SHA-256 (hex) of its bytes, or of the form that stands for them.
        where: its place, for people.
        recovered: this read has put the version in place.
        rows: the number of rows in its record, if it was verified.
        actuation: the id of that record.
    """

    content: C
    digest: str
    size: int
    where: str
    sidecar: bytes
    recovered: bool = False
    rows: int | None = None
    actuation: str = ""


class NotAdmittedError(FileError):
    """The node does not admit a version that was read.

    Attributes:
        causes: why.
        digest: the digest of the version.
    """

    def __init__(self, message: str, causes: list[TermForm], digest: str) -> None:
        super().__init__(message)
        self.causes, self.digest = causes, digest


def why_refused(answer: ReadAnswer, *, partners: bool) -> list[TermForm]:
    """The reasons why bytes are not admitted, with advice if the data of an own asset are not the wanted ones."""
    first, *others = answer.causes or [TermForm("read_refused")]
    helps = ""
    if answer.put_back:
        helps = "that version is not kept here any more, or was changed: make the asset anew"
    elif first.code == "content_changed":
        helps = "make the asset again, or restore the recorded data"
    if helps and not partners:
        first = replace(first, message=f"{first.message or first.code}; {helps}")
    return [first, *others]


class InputAsset(Protocol[C]):
    """An input asset in the store that keeps it."""

    @property
    def name(self) -> str:
        """The asset's id. For a partner's asset, it includes the member."""
        ...

    @property
    def partners(self) -> bool:
        """Whether the asset is a partner's. The store never changes the files of partners."""
        ...

    def apart(self, way: str) -> InputAsset[C]:
        """The same asset in the place for results of another way."""
        ...

    def find(self, partition: str) -> Found[C]:
        """The version of one partition that is in place. A recorded version of an own asset is put in place first.

        Raises:
            FileMissingError: there is no version.
            FileError: the version cannot be read, or there are several and nothing says which one counts.
        """
        ...

    def unfinished(self, partition: str) -> Iterator[Found[C]]:
        """Yield staged versions, at most `NEXT_MAX`, the oldest first. Each version is read on demand."""
        ...

    def finish(self, partition: str, found: Found[C], sidecar: bytes) -> None:
        """Put a recorded staged version in place. If a later version is in place, the recorded version is only kept.

        Raises:
            FileError: the disk refuses.
        """
        ...

    def sweep(self, partition: str, found: Found[C]) -> None:
        """Delete a staged version that the node does not know, if its writer must have ended.

        Raises:
            FileError: the disk refuses.
        """
        ...

    def put_back(self, partition: str, digest: str) -> bool:
        """Put an earlier version back in place, by its digest. Returns whether the version is kept.

        Raises:
            FileError: the disk refuses.
        """
        ...

    def words(self, partition: str) -> str:
        """The name of one partition of the asset, for people."""
        ...


def admitted(
    asset: InputAsset[C],
    partition: str,
    ask: Callable[[Found[C]], ReadAnswer],
    folder: str = IN_PLACE,
) -> Found[C]:
    """The version of one partition that the node admits, with its record.

    Args:
        ask: asks the node about a version.
        folder: where the work keeps its results (`unpromoted.kept_in`). A version that earlier work has put there is
            preferred, if the node admits it.

    Raises:
        NotAdmittedError: the node admits no version.
        FileError: there is no version, or there are several.
    """
    if is_kept_apart(folder) and not asset.partners:
        with contextlib.suppress(FileMissingError):
            found = asset.apart(folder).find(partition)
            if (answer := ask(found)).admitted:
                return _vouched(found, answer)
    try:
        found = asset.find(partition)
    except FileMissingError:
        recorded = _recorded(asset, partition, ask)
        if recorded is None:
            raise
        return recorded
    answer = ask(found)
    if not answer.admitted:
        again = asset.find(partition)
        if (again.digest, again.sidecar) != (found.digest, found.sidecar):
            # The writer has just put a new version in place.
            found, answer = again, ask(again)
    if answer.put_back and not asset.partners and asset.put_back(partition, answer.put_back):
        # The node's organization has rolled back the version that was found.
        found = asset.find(partition)
        answer = ask(found)
    if answer.admitted:
        return _vouched(found, answer)
    recorded = _recorded(asset, partition, ask)
    if recorded is not None:
        return recorded
    causes = why_refused(answer, partners=asset.partners)
    reasons = "; ".join(cause.message or cause.code for cause in causes)
    message = f"{asset.words(partition)} is not admitted: {reasons} ({found.where})"
    raise NotAdmittedError(message, causes, found.digest)


def _recorded(asset: InputAsset[C], partition: str, ask: Callable[[Found[C]], ReadAnswer]) -> Found[C] | None:
    """Put in place a recorded version whose writer ended too early, and return it; None if there is none."""
    for staged in () if asset.partners else asset.unfinished(partition):
        answer = ask(staged)
        if not answer.admitted or not answer.sidecar:
            continue
        asset.finish(partition, staged, decoded_sidecar(answer.sidecar))
        found = asset.find(partition)
        if found.digest != staged.digest and asset.put_back(partition, staged.digest):
            # A later version is in place, but was rolled back before this version was put in place.
            found = asset.find(partition)
        if found.digest == staged.digest:
            return _vouched(found, answer)
    return None


def _vouched(found: Found[C], answer: ReadAnswer) -> Found[C]:
    return replace(found, rows=answer.rows, actuation=answer.actuation)


_UNKNOWN: Final = frozenset({"lineage_missing", "content_changed", "lineage_of_another"})
"""Causes that mean that the bytes are not the version that the node has recorded last."""


def finish_recorded(client: NodeClient, asset: InputAsset[Any], partition: str, realm: str = "") -> None:
    """Settle the staged versions of an own asset. Recorded versions are put in place.

    A version that the node does not know is deleted when its writer must have ended. Call this before anything else is
    staged, because the version that is recorded next follows the version that is recorded now.

    Args:
        realm: the realm of the versions, if it is not the node's usual one.

    Raises:
        FileError: the disk refuses.
        NodeError: the node gives no answer.
    """
    for staged in asset.unfinished(partition):
        form = ReadForm("", asset.name, staged.digest, staged.size, partition, realm=realm)
        answer = client.read(form)
        if _is_unknown(answer):
            # The writer's last request may have arrived at the same time as this one. The node handles it before the
            # next request.
            answer = client.read(form)
        if answer.admitted and answer.sidecar:
            asset.finish(partition, staged, decoded_sidecar(answer.sidecar))
        elif _is_unknown(answer):
            asset.sweep(partition, staged)


def _is_unknown(answer: ReadAnswer) -> bool:
    return any(cause.code in _UNKNOWN for cause in answer.causes)


def words_of(name: str, partition: str) -> str:
    """The name of one partition of an asset, for people."""
    return f"partition {partition} of {name}" if partition else name


def decoded_sidecar(sidecar: str) -> bytes:
    """The bytes of a sidecar that the node gave.

    Raises:
        FileError: it is not base64.
    """
    try:
        return base64.b64decode(sidecar, validate=True)
    except ValueError as exc:
        raise FileError(f"the node's sidecar is not base64: {exc}") from exc
