"""The store of one file whose path the caller names, as `comity exec` and `comity.Asset(file=...)` do."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import ClassVar, Self

from comity.node.client import PermittedOutput
from comity.node.client.step_schemas import DatasetLocation
from comity.steps.enforcement.obligations import has_output_constraints
from comity.steps.storage.dataset_names import build_file_dataset_name
from comity.steps.storage.declared_columns import DeclaredColumns
from comity.steps.storage.disk.asset_folder import AssetFolder
from comity.steps.storage.disk.large_files import FILE_BYTES_MAX
from comity.steps.storage.exchange.location import FolderExchange
from comity.steps.storage.files.storage import FilesStorage, StagedFile
from comity.steps.storage.files.store import Files, PartnerInput
from comity.steps.storage.input_asset import StoredAsset
from comity.steps.storage.interfaces import AssetPartition, MeasuredVersion
from comity.steps.storage.samples_and_previews import is_isolated_folder
from comity.steps.storage.store import VERSIONS_MAX
from comity.steps.tables.formats import build_unwritable_error


@dataclass(frozen=True, slots=True, kw_only=True)
class NamedTableStorage(FilesStorage):
    """A table in a file whose name does not follow from its asset."""

    streams_large_files: ClassVar[bool] = False
    name: str

    def with_isolated_storage(self, folder: str) -> Self:
        return (
            replace(self, asset_folder=self.asset_folder.get_isolated_folder(folder))
            if is_isolated_folder(folder)
            else self
        )

    def get_path(self, slot: AssetPartition) -> Path:
        del slot
        return self.asset_folder.root / self.name

    def _prepare_write_path(self, slot: AssetPartition) -> Path:
        return self.get_path(slot)

    def get_dataset_name(self, slot: AssetPartition) -> DatasetLocation | None:
        return build_file_dataset_name(self.get_path(slot))


@dataclass(frozen=True, slots=True, kw_only=True)
class NamedBytesStorage(NamedTableStorage):
    """A file that is not read as a table. It is made whole, or not at all."""

    media_type: str

    def verify(
        self, staged: StagedFile, permitted: PermittedOutput, declared: DeclaredColumns
    ) -> MeasuredVersion:
        del declared  # only tables have declarations
        staged.require_unchanged()
        require_unrestricted_permit(permitted)
        return replace(self.measure_staged(staged), seal=staged.seal, salted=bool(staged.prepared.salt))

    def measure_staged(self, staged: StagedFile) -> MeasuredVersion:
        return MeasuredVersion(staged.digest, staged.size, self.media_type, 0, ())


def require_unrestricted_permit(permitted: PermittedOutput) -> None:
    """Raise `UnwritableError` if the permit limits an output that is not a table. Only tables can be restricted."""
    if has_output_constraints(permitted):
        message = (
            f"The permit for {permitted.asset} restricts its data or requires a table, but the output is not"
            " a table. Comity can enforce such a permit only on tables."
        )
        raise build_unwritable_error("restriction_not_enforceable", message, asset=permitted.asset)


@dataclass(frozen=True, slots=True, kw_only=True)
class NamedFileStore(Files):
    """One file in the folder `base`, whichever asset it is. A partner's copy lies there with its sidecar.

    Attributes:
        bytes_of: the media type of a file that is not read as a table; empty for a table.
        narrows: as in `FilesStorage`.
    """

    makes_copies: ClassVar[bool] = False
    name: str
    raw_media_type: str = ""
    restricts_written: bool | None = None

    @property
    def file(self) -> Path:
        return Path(self.base, self.name)

    def get_file_for_mode(self, way: str) -> Path:
        """The path of the file in a preview, or in a way that keeps results apart; otherwise the file itself."""
        return self.primary_storage.with_isolated_storage(way).asset_folder.root / self.name

    @property
    def primary_storage(self) -> FilesStorage:
        asset_folder = AssetFolder(Path(self.base), shared=False, versions=self.versions)
        if self.raw_media_type:
            return NamedBytesStorage(
                asset_folder,
                self.file_format,
                self.restricts_written,
                name=self.name,
                media_type=self.raw_media_type,
            )
        return NamedTableStorage(asset_folder, self.file_format, self.restricts_written, name=self.name)

    def get_own_asset(self, name: str, path: Sequence[str]) -> StoredAsset:
        # The next writer says how many versions are kept. A reader deletes none.
        return StoredAsset(name, replace(self, versions=VERSIONS_MAX).primary_storage, tuple(path))

    def has_location_for(self, name: str) -> bool:
        del name
        return True

    def get_partner_asset(self, name: str) -> PartnerInput:
        return PartnerInput(
            name, FolderExchange(Path(self.base)), FILE_BYTES_MAX, {self.file_format: self.name}
        )
