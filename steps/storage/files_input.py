"""Input assets that are kept in files: those of the organization, and those that partners share."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TypeAlias

from comity.steps.storage.exchange import Exchange, name_of
from comity.steps.storage.files import (
    NEXT_MAX,
    SIDECAR_BYTES_MAX,
    AssetFolder,
    FileError,
    FileMissingError,
    is_over,
    read_file,
    read_own,
    sidecar_of,
    unfinished,
)
from comity.steps.storage.input_asset import Found, words_of
from comity.steps.storage.large_files import LargeFile, ReadFile
from comity.steps.storage.locks import take_away
from comity.steps.tables.formats import Format


@dataclass(frozen=True, slots=True)
class FormattedFile:
    """A file with its format.

    `is_left`: the file is staged, and its writer had ended before it was read.
    """

    file: ReadFile | LargeFile
    form: Format
    is_left: bool = False


FoundFile: TypeAlias = Found[FormattedFile]


@dataclass(frozen=True, slots=True)
class FileInput:
    """An own asset with the folder and the formats that its files can have. Implements `InputAsset`."""

    name: str
    place: AssetFolder
    path: Sequence[str]
    forms: tuple[Format, ...]

    @property
    def partners(self) -> bool:
        return False

    def paths(self, partition: str) -> dict[Format, Path]:
        """The path that the file of one partition has in each format."""
        return {form: self.place.path(self.path, partition, form) for form in self.forms}

    def apart(self, way: str) -> FileInput:
        return replace(self, place=self.place.apart(way))

    def find(self, partition: str) -> FoundFile:
        found: list[FoundFile] = []
        for form, path in self.paths(partition).items():
            recovered = self.place.finish(path)
            file = self._read(path, form)
            if file is not None:
                sidecar = read_file(sidecar_of(path), SIDECAR_BYTES_MAX)
                beside = sidecar.data if sidecar is not None else b""
                found.append(_found(FormattedFile(file, form), beside, recovered=recovered))
        return _only(found, self.words(partition), map(str, self.paths(partition).values()), "its step has")

    def _read(self, path: Path, form: Format) -> ReadFile | LargeFile | None:
        return read_file(path) if form == "csv" else read_own(path)

    def unfinished(self, partition: str) -> Iterator[FoundFile]:
        for form, path in self.paths(partition).items():
            for beside in unfinished(path)[-NEXT_MAX:]:
                # Check this before the node is asked: a running writer may get its record only after the answer.
                is_left = is_over(beside, time.time())
                file = self._read(beside, form)
                if file is not None:
                    yield _found(FormattedFile(file, form, is_left), b"")

    def finish(self, partition: str, found: FoundFile, sidecar: bytes) -> None:
        content = found.content
        path = self.paths(partition)[content.form]
        if content.is_left:
            self.place.promote(path, content.file.path, sidecar)
        else:
            # The record may belong to another staged file with the same bytes.
            self.place.promote_copy(path, content.file, sidecar)

    def sweep(self, partition: str, found: FoundFile) -> None:
        del partition
        if found.content.is_left:
            with contextlib.suppress(OSError):
                take_away(found.content.file.path)

    def put_back(self, partition: str, digest: str) -> bool:
        return any(self.place.put_back(path, digest) for path in self.paths(partition).values())

    def words(self, partition: str) -> str:
        return words_of(self.name, partition)


@dataclass(frozen=True, slots=True)
class PartnerInput:
    """A partner's asset, in the location that is shared with the partner. Implements `InputAsset`.

    It never changes anything.

    Attributes:
        name: the member, and the asset's path.
        forms: the formats that the partner may have chosen.
        bytes_max: the largest file that is downloaded.
    """

    name: str
    exchange: Exchange
    forms: tuple[Format, ...]
    bytes_max: int

    @property
    def partners(self) -> bool:
        return True

    def names(self, partition: str) -> dict[Format, str]:
        """The name that the copy of one partition has in each format."""
        return {form: name_of(self.name.split("/"), partition, form) for form in self.forms}

    def apart(self, way: str) -> PartnerInput:
        del way
        return self

    def find(self, partition: str) -> FoundFile:
        names = self.names(partition)
        found: list[FoundFile] = []
        for form, name in names.items():
            read = self.exchange.read(name, self.bytes_max)
            if read is not None:
                file, sidecar = read
                where = self.exchange.where(name)
                found.append(Found(FormattedFile(file, form), file.digest, file.size, where, sidecar))
        places = map(self.exchange.where, names.values())
        return _only(found, self.words(partition), places, "its writer has published it")

    def unfinished(self, partition: str) -> Iterator[FoundFile]:
        del partition
        return iter(())

    def finish(self, partition: str, found: FoundFile, sidecar: bytes) -> None:
        del partition, found, sidecar

    def sweep(self, partition: str, found: FoundFile) -> None:
        del partition, found

    def put_back(self, partition: str, digest: str) -> bool:
        del partition, digest
        return False

    def words(self, partition: str) -> str:
        return words_of(self.name, partition)


def _only(found: Sequence[FoundFile], asset: str, places: Iterable[str], until: str) -> FoundFile:
    """The only file that was found.

    Args:
        until: the end of the message if there is none: what the reader can wait for.

    Raises:
        FileMissingError: there is none.
        FileError: there are several.
    """
    if len(found) == 1:
        return found[0]
    where = " and ".join(places)
    if not found:
        raise FileMissingError(f"there is no file of {asset} yet, at {where}: make it, or wait until {until}")
    raise FileError(f"{len(found)} files for {asset} at {where}")


def _found(content: FormattedFile, sidecar: bytes, *, recovered: bool = False) -> FoundFile:
    file = content.file
    return Found(content, file.digest, file.size, str(file.path), sidecar, recovered)
