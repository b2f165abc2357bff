"""The store of one file whose path the caller names, as `comity exec` and `comity.Asset(file=...)` do."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import ClassVar

from comity.node.client import PermittedOutput, TermForm
from comity.node.client.forms import DatasetForm
from comity.steps.permits.obligations import limits
from comity.steps.storage.dataset_names import file_dataset
from comity.steps.storage.declared import Declared
from comity.steps.storage.exchange import FolderExchange
from comity.steps.storage.files import FILE_BYTES_MAX, AssetFolder
from comity.steps.storage.files_input import FileInput, PartnerInput
from comity.steps.storage.files_storage import FilesStorage, PreparedFile, StagedFile
from comity.steps.storage.files_store import Files
from comity.steps.storage.port import Measured, Slot, WrittenFile
from comity.steps.storage.store import VERSIONS_MAX
from comity.steps.storage.unpromoted import is_kept_apart
from comity.steps.tables.formats import Format, UnwritableError


@dataclass(frozen=True, slots=True)
class NamedTable(FilesStorage):
    """A table in a file whose name does not follow from its asset. Implements `Storage`."""

    in_parts: ClassVar[bool] = False
    file: Path
    narrows: bool | None
    """As in `FilesStorage.adopt`."""

    def adopt(
        self, written: WrittenFile, permitted: PermittedOutput | None = None, *, narrows: bool | None = None
    ) -> PreparedFile:
        return FilesStorage.adopt(
            self, written, permitted, narrows=self.narrows if narrows is None else narrows
        )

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


@dataclass(frozen=True, slots=True, kw_only=True)
class NamedFile(Files):
    """One file in the folder `base`, whichever asset it is. A partner's copy lies there with its sidecar.

    Attributes:
        bytes_of: the media type of a file that is not read as a table; empty for a table.
        narrows: as in `FilesStorage.adopt`.
    """

    name: str
    bytes_of: str = ""
    narrows: bool | None = None

    @property
    def file(self) -> Path:
        return Path(self.base, self.name)

    def storage(self, folder: str) -> FilesStorage:
        file = file_apart(self.file, folder)
        place = AssetFolder(file.parent, shared=False, versions=0 if is_kept_apart(folder) else self.versions)
        if self.bytes_of:
            return NamedBytes(place, self.form, file, self.narrows, self.bytes_of)
        return NamedTable(place, self.form, file, self.narrows)

    def input(self, name: str, path: Sequence[str], *, partners: bool = False) -> FileInput | PartnerInput:
        if partners:
            return NamedCopy(name, FolderExchange(Path(self.base)), (self.form,), FILE_BYTES_MAX, self.name)
        # The next writer says how many versions are kept. A reader deletes none.
        place = AssetFolder(Path(self.base), shared=False, versions=VERSIONS_MAX)
        return NamedInput(name, place=place, path=path, forms=(self.form,), file=self.file)
