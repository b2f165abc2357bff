"""An IO manager for tables in files that keeps to the permit on write and verifies lineage on read.

It puts each file in place atomically, and writes the records that prove the file's lineage next to it.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from pathlib import Path
from typing import Any, ClassVar, Final

import dagster as dg
from pydantic import Field, field_validator

from comity.dagster_bridge.dagster_facts.asset_facts import asset_name, is_partners
from comity.dagster_bridge.gate.verified_read import Reader
from comity.dagster_bridge.io_managers.given_away import published_by, say_given_away
from comity.dagster_bridge.io_managers.governed_io_manager import GovernedIOManager, Publish
from comity.dagster_bridge.io_managers.governed_write import WrittenVersion
from comity.dagster_bridge.io_managers.partner_copies import Copied, PartnerCopies
from comity.dagster_bridge.ungoverned_tests import place_of
from comity.node.client import NodeClient, PermittedOutput
from comity.protocol.errors import ConfigError
from comity.steps.node_access.governed_assets import read_governed_assets
from comity.steps.storage.exchange import name_of
from comity.steps.storage.file_names import PARTITION_PREFIX
from comity.steps.storage.files import AssetFolder, FileError
from comity.steps.storage.files_input import FileInput, FoundFile, PartnerInput
from comity.steps.storage.files_storage import FilesStorage, PreparedFile
from comity.steps.storage.input_asset import Found, InputAsset
from comity.steps.storage.large_files import LargeFile, opened_large
from comity.steps.storage.local_paths import local_setting
from comity.steps.storage.port import Slot, WrittenFile
from comity.steps.storage.shared_locations import Shared, locations_setting, shared_locations
from comity.steps.tables.formats import FORMATS, MEDIA_TYPES, Format

PARTNER_BYTES_MAX: Final = 536_870_912
"""A partner's table in memory, unless configured: a few compressed bytes may stand for any number of values."""

log = logging.getLogger("comity.dagster_bridge")


class GovernedFilesIOManager(GovernedIOManager):
    """Keeps tables as Parquet or CSV files in the organization's own directory, and exchanges them in a shared one.

    A partner's asset is an external asset whose metadata names it, as `partner_assets()` makes them. It is read from
    the exchange. An asset that no policy covers is kept as a plain file.
    """

    base: str = Field(description="The organization's own directory for files of assets.")
    exchange: Any = Field(
        default="",
        description="The location that is shared with partners: a directory, or an address such as s3://bucket/study."
        " Or a dict with the location of each partner, by member.",
    )
    read_from: Any = Field(
        default="", description="Where partners' copies are read, if not in `exchange`; as there."
    )
    exchange_options: Any = Field(
        default=None,
        repr=False,
        description="Options of fsspec for addresses. Under an address, options for that one alone.",
    )
    publish: list[str] = Field(
        default=[],
        description="Assets that are copied to the exchange, by path; * is one part, a last ** the rest.",
    )
    format: str = Field(default="parquet", description="How own assets are written: parquet or csv.")
    partner_bytes_max: int = Field(
        default=PARTNER_BYTES_MAX,
        description="Bytes that one partition of a partner's table may take in memory.",
        gt=0,
    )

    _local = field_validator("base", "home", mode="before")(local_setting)
    _shared_with = field_validator("exchange", "read_from", mode="before")(locations_setting)
    _written_kind: ClassVar[type] = WrittenFile

    def _storage(self, way: str) -> FilesStorage:
        place = self._own() if way == "staged" else self._own().apart(way)
        return FilesStorage(place, self._format())

    def _folder(self) -> Path:
        return place_of(self.base)

    def _put(self, storage: FilesStorage, slot: Slot, prepared: PreparedFile) -> None:
        del storage
        path = self._own().path(slot.path, slot.partition, self._format())
        self._own().finish(path)
        self._own().write(path, prepared.content)

    def _table_written(self, written: WrittenFile) -> object:
        from comity.steps.tables.arrow import written_table
        from comity.steps.tables.parquet_batches import ParquetTable

        large = opened_large(Path(written.path)) if self._format() == "parquet" else None
        if large is not None:
            return ParquetTable(large).whole()
        adopted = self._storage("staged").adopt(written)
        if adopted.beyond is not None:
            raise adopted.beyond
        return written_table(adopted.data, self._format())

    def _input(self, key: dg.AssetKey, metadata: Mapping[str, Any]) -> FileInput | PartnerInput:
        name = asset_name(key, metadata)
        if is_partners(metadata):
            # The partner decides about the format of its files.
            forms = tuple(FORMATS.values())
            shared = self._locations(self.read_from or self.exchange)
            return PartnerInput(name, shared.of(name.partition("/")[0]), forms, self.partner_bytes_max)
        return FileInput(name, place=self._own(), path=key.path, forms=(self._format(),))

    def _parsed(self, asset: InputAsset[Any], found: FoundFile) -> object:
        from comity.steps.tables.arrow import ReadBounds, parse_table
        from comity.steps.tables.parquet_batches import ParquetTable

        if isinstance(found.content.file, LargeFile):
            return ParquetTable(found.content.file.opened)
        bounds = ReadBounds(self.partner_bytes_max, found.rows) if asset.partners else None
        content = found.content
        # CSV has no types of Arrow: pandas guesses them.
        return parse_table(content.file.data, content.form, as_arrow=content.form == "parquet", bounds=bounds)

    def _media_type(self, found: FoundFile) -> str:
        return MEDIA_TYPES[found.content.form]

    def _publication(self, permitted: PermittedOutput, slot: Slot) -> Publish | None:
        copies = self._copies(permitted.asset.partition("/")[0], slot)
        if copies is None:
            return None

        def publish(client: NodeClient, prepared: PreparedFile, made: WrittenVersion) -> Copied:
            data = prepared.data if prepared.parts is None else None
            return copies.make(client, made.actuation, data, made.sidecar)

        return publish

    def _copies(self, member: str, slot: Slot) -> PartnerCopies | None:
        """The copies of a partition for partners; None if the asset is not published."""
        pattern = published_by(self.publish, slot.name)
        if pattern is None:
            return None
        shared = self._locations(self.exchange)
        if not shared.locations:
            raise ConfigError(
                "the IO manager has no exchange: give the location that is shared with partners"
            )
        name = name_of([member, *slot.path], slot.partition, self._format())
        return PartnerCopies(
            asset=f"{member}/{slot.name}",
            pattern=pattern,
            name=name,
            listed=name.partition(f"/{PARTITION_PREFIX}")[0],
            own=self._own().path(slot.path, slot.partition, self._format()),
            shared=shared,
        )

    def _admitted(self, reader: Reader, asset: InputAsset[Any], partition: str, found: Found[Any]) -> None:
        """Make the partners' copies of an own file that are due, because they were interrupted or refused."""
        governed = read_governed_assets(self._home()) if not asset.partners and self.publish else None
        if governed is None:
            return
        slot, own = Slot(tuple(asset.name.split("/")), partition), found.content.file.path
        if own != self._own().path(slot.path, partition, self._format()):
            # This version was made in a preview or another way, and is not for partners.
            return
        copies = self._copies(governed.member, slot)
        # Publish the version that was read, not the current file: a later version may have replaced it.
        if copies is None or not found.sidecar:
            return
        try:
            if copies.are_due(found.sidecar, recovered=found.recovered):
                file = found.content.file
                data = None if isinstance(file, LargeFile) else file.data
                copied = copies.make(reader.client(), found.actuation, data, found.sidecar)
                say_given_away(log, [copied.given])
        except FileError:
            # The reading process may not be allowed to publish. The next write publishes, too.
            return

    def _format(self) -> Format:
        form = FORMATS.get(self.format)
        if form is None:
            raise ConfigError(f"the format of files is {self.format!r}, not one of {', '.join(FORMATS)}")
        return form

    def _own(self) -> AssetFolder:
        return AssetFolder(
            place_of(self.base), shared=False, versions=self.versions, group=self.group_readable
        )

    def _locations(self, value: Any) -> Shared:
        return shared_locations(value, self.exchange_options, folder=place_of)
