"""The files of a governed process: inputs that are verified before it starts, and the outputs that it writes.

    <folder of the first output>/.next/work-<random>/inputs/<name>/<file>      the verified bytes of an input
    <folder of the first output>/.next/work-<random>/outputs/<name>/<file>     an output of the process

The process reads copies, so that it reads the verified bytes even if the files change meanwhile. The work folder is on
the disk of the first output, and only its owner can read it. The process that made it holds a lock on it, and deletes
it at the end. The next process deletes folders that are not locked.
"""

from __future__ import annotations

import base64
import contextlib
import secrets
import shutil
from collections.abc import Generator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import ClassVar, Final

from comity.node.client import NodeClient, PermittedOutput, ReadAnswer, ReadForm, TermForm
from comity.node.client.lineage_forms import DatasetForm
from comity.steps.exec.plan import VERSIONS_MAX, PlannedInput, PlannedOutput
from comity.steps.permits.obligations import limits
from comity.steps.storage import input_asset
from comity.steps.storage.dataset_names import file_dataset
from comity.steps.storage.declared import Declared
from comity.steps.storage.exchange import FolderExchange
from comity.steps.storage.files import (
    FILE_BYTES_MAX,
    NEXT_FOLDER,
    AssetFolder,
    FileError,
    FileMissingError,
    read_file,
)
from comity.steps.storage.files_input import FileInput, FoundFile, PartnerInput
from comity.steps.storage.files_storage import FilesStorage, StagedFile
from comity.steps.storage.large_files import LargeFile, ReadFile
from comity.steps.storage.locks import WriterLock, is_left
from comity.steps.storage.port import Measured, Slot
from comity.steps.storage.unpromoted import is_kept_apart
from comity.steps.tables.formats import FORMATS, MEDIA_TYPES, Format, UnwritableError

_WORK: Final = "work-"
_LOCK: Final = "lock"
_PRIVATE: Final = 0o700
_READ_ONLY: Final = 0o400


@dataclass(frozen=True, slots=True)
class NamedTable(FilesStorage):
    """A table in a file whose name does not follow from its asset. Implements `Storage`."""

    in_parts: ClassVar[bool] = False
    file: Path

    def path(self, slot: Slot) -> Path:
        del slot
        return self.file

    def dataset(self, slot: Slot) -> DatasetForm | None:
        return file_dataset(self.path(slot))


@dataclass(frozen=True, slots=True)
class NamedBytes(NamedTable):
    """A file that is not read as a table. It is made whole, or not at all. Implements `Storage`."""

    media_type: str

    def verify(self, staged: StagedFile, permitted: PermittedOutput, declared: Declared) -> Measured:
        del declared  # only tables have declarations
        staged.require_unchanged()
        require_whole(permitted)
        return self.describe(staged)

    def describe(self, staged: StagedFile) -> Measured:
        return Measured(staged.digest, staged.size, self.media_type, 0, ())


def require_whole(permitted: PermittedOutput) -> None:
    """Check that the permit withholds nothing of an output. Only a table can be held to a restriction.

    Raises:
        UnwritableError: it withholds something.
    """
    if limits(permitted):
        message = (
            f"{permitted.asset} is permitted only in part, or as a table, and only tables can be held to that"
        )
        raise UnwritableError(
            TermForm("restriction_not_enforceable", {"asset": permitted.asset}, message=message)
        )


def file_apart(file: Path, way: str) -> Path:
    """The path of a file in a preview, or in a way that keeps results apart; otherwise the file itself."""
    return AssetFolder(file.parent, shared=False).apart(way).root / file.name if is_kept_apart(way) else file


def storage_of(output: PlannedOutput, file: Path, way: str = "staged") -> FilesStorage:
    """The store of an output."""
    versions = 0 if is_kept_apart(way) else output.versions
    file = file_apart(file, way)
    place = AssetFolder(file.parent, shared=False, versions=versions)
    form = FORMATS.get(output.format)
    if form is None:
        # `NamedBytes` does not use the format.
        return NamedBytes(place, "parquet", file, output.media_type)
    return NamedTable(place, form, file)


@dataclass(frozen=True, slots=True)
class NamedInput(FileInput):
    """An own asset in a file whose name does not follow from the asset. Implements `InputAsset`."""

    file: Path

    def paths(self, partition: str) -> dict[Format, Path]:
        del partition
        return dict.fromkeys(self.forms, self.file)

    def apart(self, way: str) -> NamedInput:
        return replace(self, place=self.place.apart(way), file=file_apart(self.file, way))


@dataclass(frozen=True, slots=True)
class NamedCopy(PartnerInput):
    """A partner's asset in a file whose name does not follow from the asset. Implements `InputAsset`."""

    file: str

    def names(self, partition: str) -> dict[Format, str]:
        del partition
        return dict.fromkeys(self.forms, self.file)


def _own(asset: str, file: Path) -> NamedInput:
    # The next writer says how many versions are kept. None is deleted here. The format is not used here.
    place = AssetFolder(file.parent, shared=False, versions=VERSIONS_MAX)
    return NamedInput(asset, place=place, path=(asset,), forms=("parquet",), file=file)


def finish_recorded(client: NodeClient, asset: str, partition: str, file: Path) -> None:
    """Put a recorded version of an own asset in place, if its writer ended before it did so.

    Raises:
        FileError: the disk refuses.
        NodeError: the node gives no answer.
    """
    own = _own(asset, file)
    own.place.finish(file)
    input_asset.finish_recorded(client, own, partition)


def read_input(
    client: NodeClient, intent: str, read: PlannedInput, file: Path, *, verified: bool, way: str = "staged"
) -> tuple[ReadFile | LargeFile, str]:
    """Read an input once, and have those bytes verified.

    Returns the file, and the actuation that vouches for it. That is empty if no policy covers the input.

    Args:
        verified: whether a policy covers the input; otherwise it is only read.
        way: the way in which the process works. If the decision rests on a version that an earlier process kept apart
            in the same way, that version is read.

    Raises:
        NotAdmittedError: the bytes are not admitted.
        FileError: there is no file, or it cannot be read.
        NodeError: the node gives no answer.
    """
    if not verified:
        plain = read_file(file)
        if plain is None:
            raise FileMissingError(f"{file}: there is no such file: an input of the process")
        return plain, ""
    asset: FileInput | PartnerInput = _own(read.asset, file)
    if read.partners:
        exchange = FolderExchange(file.parent)
        asset = NamedCopy(read.asset, exchange, ("parquet",), FILE_BYTES_MAX, file.name)

    def ask(found: FoundFile) -> ReadAnswer:
        beside = base64.b64encode(found.sidecar).decode("ascii")
        return client.read(ReadForm(intent, read.asset, found.digest, found.size, read.partition, beside))

    found = input_asset.admitted(asset, read.partition, ask, way)
    return found.content.file, found.actuation


@dataclass(frozen=True, slots=True)
class WorkFolder:
    """The folder for the inputs and outputs of the process."""

    path: Path

    def put_input(self, name: str, file: Path, read: ReadFile | LargeFile) -> Path:
        """Write the copy of a verified input for the process.

        Raises:
            FileError: the disk refuses.
        """
        return self._lay("inputs", name, file, read)

    def output(self, name: str, file: Path) -> Path:
        """Make the folder for an output, and return the path that the process writes to.

        Raises:
            FileError: the disk refuses.
        """
        return self._lay("outputs", name, file, None)

    def _lay(self, kind: str, name: str, file: Path, read: ReadFile | LargeFile | None) -> Path:
        path = self.path / kind / name / file.name
        try:
            path.parent.mkdir(_PRIVATE, parents=True)
            if read is not None:
                path.write_bytes(read.data)
                path.chmod(_READ_ONLY)
        except OSError as exc:
            raise FileError(f"{path} cannot be written: {exc.strerror or exc}") from exc
        return path


@contextlib.contextmanager
def work_folder(near: Path) -> Generator[WorkFolder, None, None]:
    """A work folder on the disk of a file, for as long as the context lasts.

    Raises:
        FileError: the disk refuses.
    """
    root = near.parent / NEXT_FOLDER
    path = root / f"{_WORK}{secrets.token_hex(16)}"
    try:
        root.mkdir(_PRIVATE, parents=True, exist_ok=True)
        for old in root.glob(f"{_WORK}*"):
            # The process that made the folder holds this lock until it ends.
            if is_left(old / _LOCK):
                shutil.rmtree(old, ignore_errors=True)
        path.mkdir(_PRIVATE)
        lock = WriterLock(path / _LOCK)
    except OSError as exc:
        raise FileError(f"{path} cannot be made: {exc.strerror}") from exc
    try:
        yield WorkFolder(path)
    finally:
        shutil.rmtree(path, ignore_errors=True)
        lock.leave()


def media_type_of(output: PlannedOutput) -> str:
    """The media type of an output in the intent."""
    form = FORMATS.get(output.format)
    return output.media_type or (MEDIA_TYPES[form] if form is not None else "")
