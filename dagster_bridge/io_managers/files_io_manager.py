"""Defines `GovernedFilesIOManager`, which enforces the permit on write and verifies lineage on read.

The IO manager writes each file atomically, and stores the records that prove the file's lineage next to it.
"""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Any, ClassVar

from pydantic import Field, field_validator

from comity.dagster_bridge.io_managers.governed_io_manager import AssetReader, GovernedIOManager
from comity.dagster_bridge.ungoverned_tests import resolve_storage_path
from comity.node.client import NodeClient
from comity.steps.node_access.governed_assets import read_governed_assets
from comity.steps.storage.disk.local_paths import validate_local_path_setting
from comity.steps.storage.exchange.settings import validate_locations_setting
from comity.steps.storage.files.store import PARTNER_BYTES_MAX, Files
from comity.steps.storage.input_asset import InputAsset
from comity.steps.storage.interfaces import AssetPartition, StoredVersion, WrittenFile

log = logging.getLogger("comity.dagster_bridge")


class GovernedFilesIOManager(GovernedIOManager):
    """An IO manager that stores tables as Parquet or CSV files in a directory, and exchanges copies with partners.

    ```python
    files = GovernedFilesIOManager(base="data", exchange="s3://study/exchange", publish=["partner_export"])
    defs = govern(dg.Definitions(assets=[patients, partner_export], resources={"io_manager": files}))
    ```

    The IO manager uses the following layout:

        BASE/ASSET[/partition=KEY].parquet              your organization's tables
        EXCHANGE/MEMBER/ASSET[/partition=KEY].parquet   copies to and from partners, in an exchange directory
        FILE.comity                                     the signed records for a file
        .next/, .versions/, .apart/                     staged, previous, and non-production versions
        .intermediate/                                  unfiltered values passed between the ops of a graph

    To read a partner's asset from the exchange, declare it as an external asset whose metadata contains its ID, as
    `partner_assets()` does. An asset that no policy covers is stored as a regular file.

    Copies in an exchange directory are readable by every user on the machine. If you change a file's permissions, later
    versions of the file keep those permissions.

    An asset's `partition_expr` metadata specifies its partition column, or a dict with one column per partition
    dimension. If DuckDB is installed, you can also use a SQL expression, which is used to split the table but is not
    checked afterward. Timestamps without a time zone are interpreted in the time zone of the partitions definition.
    """

    base: str = Field(
        description=(
            "Directory for your organization's files, on a local or mounted file system. Buckets are not"
            " supported."
        )
    )
    exchange: Any = Field(
        default="",
        description=(
            "Location shared with partners: a directory, a URL such as `s3://bucket/study`, or a dict that"
            " maps each member to a location."
        ),
    )
    read_from: Any = Field(
        default="", description="Location to read partners' copies from. Defaults to `exchange`."
    )
    exchange_options: Any = Field(
        default=None,
        repr=False,
        description=(
            "fsspec options for remote locations. Options nested under a URL apply only to that URL, for"
            ' example `{"s3://of-south/study": {"profile": "south"}}`.'
        ),
    )
    publish: list[str] = Field(
        default=[],
        description=(
            "Paths of the assets to copy to the exchange. `*` matches one path segment, and a trailing `**`"
            " matches all remaining segments. A wildcard also matches assets that you add later, so runs"
            " and `comity node doctor` warn about it."
        ),
    )
    format: str = Field(
        default="parquet", description="File format for your organization's tables: `parquet` or `csv`."
    )
    partner_bytes_max: int = Field(
        default=PARTNER_BYTES_MAX,
        description=(
            "Maximum size, in bytes, of one partition of a partner's table, either in memory or as a"
            " fetched file."
        ),
        gt=0,
    )

    _validate_local_paths = field_validator("base", "home", mode="before")(validate_local_path_setting)
    _validate_exchange_locations = field_validator("exchange", "read_from", mode="before")(
        validate_locations_setting
    )
    _written_kind: ClassVar[type] = WrittenFile

    def copy_approved(self, client: NodeClient, within_s: float) -> tuple[list[str], list[str]]:
        """Copy the versions that people have individually approved to partners. See `comity.Files.copy_approved`."""
        return self._build_store().copy_approved(client, within_s)

    def _build_store(self) -> Files:
        return Files(
            self._get_base_folder(),
            format=self.format,
            versions=self.versions,
            group_readable=self.group_readable,
            exchange=self.exchange,
            read_from=self.read_from,
            exchange_options=self.exchange_options,
            publish=self.publish,
            partner_bytes_max=self.partner_bytes_max,
            _shared_folder=resolve_storage_path,
        )

    def _get_base_folder(self) -> Path:
        return resolve_storage_path(self.base)

    def _on_version_verified(
        self, reader: AssetReader, asset: InputAsset[Any], partition: str, version: StoredVersion[Any]
    ) -> None:
        governed = (
            read_governed_assets(self._resolve_node_location())
            if not asset.partners and self.publish
            else None
        )
        if governed is None:
            return
        slot = AssetPartition.from_name(asset.name, partition)
        wildcard = (
            self._build_store()
            .retry_pending_copies(reader.get_client, governed.member, slot, version)
            .wildcard
        )
        if wildcard is not None:
            log.warning("Comity: %s", wildcard.format_warning())
