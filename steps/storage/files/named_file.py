"""A store for a single file at a caller-specified path, used by `comity exec` and `comity.Asset(file=...)`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import ClassVar, Self

from comity.node.client import PermittedOutput, StepResponse
from comity.node.client.step_schemas import DatasetLocation
from comity.steps.enforcement.obligations import requires_table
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
    """Storage for a table in a file whose name is given explicitly instead of derived from the asset key."""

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

    def find_leftover_data(self, slot: AssetPartition) -> None:
        """Return nothing, because the file's name doesn't depend on whether the asset is partitioned."""
        del slot

    def _prepare_write_path(self, slot: AssetPartition) -> Path:
        return self.get_path(slot)

    def get_dataset_location(self, slot: AssetPartition) -> DatasetLocation | None:
        return build_file_dataset_name(self.get_path(slot))


@dataclass(frozen=True, slots=True, kw_only=True)
class NamedBytesStorage(NamedTableStorage):
    """Storage for a single file that is not parsed as a table, and is therefore written in full or not at all."""

    media_type: str

    def verify(
        self, staged: StagedFile, permitted: PermittedOutput, declared: DeclaredColumns
    ) -> MeasuredVersion:
        del declared  # only tables have declared columns
        staged.require_unchanged()
        require_unrestricted_permit(permitted)
        return replace(self.measure_staged(staged), seal=staged.seal, salted=bool(staged.prepared.salt))

    def measure_staged(self, staged: StagedFile) -> MeasuredVersion:
        return MeasuredVersion(staged.digest, staged.size, self.media_type, 0, ())


def require_unrestricted_permit(permitted: PermittedOutput) -> None:
    """Raise `UnwritableError` if the permit restricts a non-table output, since only tables can be restricted."""
    if requires_table(permitted) or permitted.columns:
        message = (
            f"The permit for {permitted.asset} restricts its data or requires a table, but the output is not"
            " a table. Comity can enforce such a permit only on tables."
        )
        raise build_unwritable_error("restriction_not_enforceable", message, asset=permitted.asset)


@dataclass(frozen=True, slots=True, kw_only=True)
class NamedFileStore(Files):
    """A store that maps every asset to the single file `name` in the directory `base`.

    For a partner's asset, that file is the copy received from the partner, with a file of signed records next to it.

    Attributes:
        raw_media_type: the media type of a file that is not parsed as a table, or an empty string for a table.
        restricts_written: whether a file that exceeds its permit is reduced to the permitted part instead of discarded.
            See `FilesStorage`.
    """

    makes_copies: ClassVar[bool] = False
    name: str
    raw_media_type: str = ""
    restricts_written: bool | None = None

    @property
    def file(self) -> Path:
        return Path(self.base, self.name)

    def with_retention_for(self, response: StepResponse, permitted: PermittedOutput) -> Self:
        """Return the store that writes an output. It retains no earlier versions of an export that a list filters.

        Their directory may be sent as a whole, and they contain people who have opted out since.
        """
        return replace(self, versions=0) if permitted.export is not None and response.filter_lists else self

    def get_file_for_mode(self, way: str) -> Path:
        """Return the file's path for a preview or execution mode.

        This is the file's regular path, unless the preview or mode stores its results in a separate directory.
        """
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
        # A reader must not prune versions. The next writer decides how many versions to retain.
        return StoredAsset(name, replace(self, versions=VERSIONS_MAX).primary_storage, tuple(path))

    def has_location_for(self, name: str) -> bool:
        del name
        return True

    def get_partner_asset(self, name: str) -> PartnerInput:
        return PartnerInput(
            name, FolderExchange(Path(self.base)), FILE_BYTES_MAX, {self.file_format: self.name}
        )
