"""An IO manager for tables in files that keeps to the permit on write and verifies lineage on read.

It puts each file in place atomically, and writes the records that prove the file's lineage next to it.
"""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Any, ClassVar

from pydantic import Field, field_validator

from comity.dagster_bridge.io_managers.governed_io_manager import GovernedIOManager, Reader
from comity.dagster_bridge.ungoverned_tests import place_of
from comity.steps.node_access.governed_assets import read_governed_assets
from comity.steps.storage.disk.local_paths import local_setting
from comity.steps.storage.exchange.shared_locations import locations_setting
from comity.steps.storage.files.store import PARTNER_BYTES_MAX, Files
from comity.steps.storage.input_asset import InputAsset
from comity.steps.storage.port import Found, Slot, WrittenFile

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
        default="",
        description="The location from which partners' copies are read, if it is not `exchange`. It has the same form.",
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

    def _store(self) -> Files:
        return Files(
            self._folder(),
            format=self.format,
            versions=self.versions,
            group_readable=self.group_readable,
            exchange=self.exchange,
            read_from=self.read_from,
            exchange_options=self.exchange_options,
            publish=self.publish,
            partner_bytes_max=self.partner_bytes_max,
            _shared_folder=place_of,
        )

    def _folder(self) -> Path:
        return place_of(self.base)

    def _admitted(self, reader: Reader, asset: InputAsset[Any], partition: str, found: Found[Any]) -> None:
        governed = read_governed_assets(self._home()) if not asset.partners and self.publish else None
        if governed is None:
            return
        slot = Slot(tuple(asset.name.split("/")), partition)
        given = self._store().copy_if_due(reader.client, governed.member, slot, found).given
        if given is not None:
            log.warning("Comity: %s", given.in_words())
