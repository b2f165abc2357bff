"""Defines `comity.Files`, the store that saves tables as files and exchanges copies of them with partners."""

from __future__ import annotations

import contextlib
import math
import random
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from itertools import product, takewhile
from pathlib import Path
from typing import Any, ClassVar, Final

from comity.node.client import NodeClient
from comity.node.client.governance_schemas import OutOfDateVersion
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import AssetName, AssetPartitionKey, split_asset_name
from comity.steps.storage.disk.asset_folder import AssetFolder
from comity.steps.storage.disk.file_names import PARTITION_PREFIX
from comity.steps.storage.disk.large_files import LARGE_FILE_BYTES, InMemoryFile, LargeFile, open_if_large
from comity.steps.storage.disk.local_paths import parse_local_path
from comity.steps.storage.exchange.deletion import delete_copies
from comity.steps.storage.exchange.location import ALL_PARTNERS, Exchange, build_copy_name
from comity.steps.storage.exchange.partner_copies import (
    NOT_PUBLISHED,
    CopyOutcome,
    PartnerCopies,
    find_publish_pattern,
)
from comity.steps.storage.exchange.settings import Locations, SharedLocations, parse_shared_locations
from comity.steps.storage.files.storage import FilesStorage, FormattedFile
from comity.steps.storage.interfaces import (
    AssetPartition,
    FileError,
    FileMissingError,
    StoredVersion,
    WrittenFile,
    describe_asset_partition,
    translate_disk_errors,
)
from comity.steps.storage.store import DEFAULT_RETAINED_VERSIONS, Store, validate_retained_versions
from comity.steps.tables.formats import FORMATS, FileFormat

PARTNER_BYTES_MAX: Final = 536_870_912
"""The default limit on the in-memory size of a partner's table. A limit is needed because a few compressed bytes can
expand to any number of values.
"""


@dataclass(frozen=True, slots=True)
class PartnerInput:
    """An `InputAsset` that reads a partner's asset from the location shared with that partner.

    Attributes:
        name: the asset ID, which consists of the member and the asset's path.
        bytes_max: the size limit for a downloaded file.
        explicit_names: a mapping from file format to the name of the file to read. If this isn't set, the file name is
            derived from the asset key.
    """

    name: str
    exchange: Exchange
    bytes_max: int
    explicit_names: Mapping[FileFormat, str] | None = None
    partners: bool = True

    def read_current(self, partition: str) -> StoredVersion[FormattedFile]:
        # Try every format, because the partner chooses the format of its files.
        names = self.explicit_names or {
            file_format: build_copy_name(split_asset_name(self.name), partition, file_format)
            for file_format in FORMATS.values()
        }
        copies = [
            FormattedFile(read[0], file_format).as_version(self.exchange.format_location(name), read[1])
            for file_format, name in names.items()
            if (read := self.exchange.read(name, self.bytes_max)) is not None
        ]
        if len(copies) == 1:
            return copies[0]
        asset = describe_asset_partition(self.name, partition)
        locations = " and ".join(map(self.exchange.format_location, names.values()))
        if copies:
            raise FileError(f"Expected one file for {asset}, but found {len(copies)}: {locations}")
        raise FileMissingError(
            f"There is no file for {asset} yet (checked {locations}). Materialize the asset, or wait for the"
            " partner to publish it."
        )


@dataclass(frozen=True, slots=True)
class Files(Store):
    """A store that saves tables as Parquet or CSV files in a directory.

    ```python
    store = comity.Files("data", format="csv")

    with comity.step(inputs=["patients"], outputs=["partner_export"], store=store) as step:
        step.write("partner_export", step.read("patients"))
    ```

    A `GovernedFilesIOManager` with the same options reads and writes the same files.

    Attributes:
        base: The directory for your organization's files.
        format: The file format for your organization's assets: `parquet` or `csv`.
        versions: The number of previous versions of each governed asset to retain for rollbacks.
        group_readable: Whether the directory's Unix group can read the tables. Other users can never read them.
        exchange: The location that you share with partners: a directory, a URL such as `s3://bucket/study`, or a dict
            that maps each partner to a location.
        read_from: The location to read partners' copies from. Defaults to `exchange`.
        exchange_options: The fsspec options for remote locations.
        publish: The assets to copy to the exchange. `*` matches one path segment, and a trailing `**` matches all
            remaining segments.
        partner_bytes_max: The maximum in-memory size, in bytes, of one partition of a partner's table.

    Raises:
        ConfigError: An argument is invalid.
    """

    base: Path | str
    _: KW_ONLY
    format: str = "parquet"
    versions: int = DEFAULT_RETAINED_VERSIONS
    group_readable: bool = False
    exchange: Locations = ""
    read_from: Locations = ""
    exchange_options: Mapping[str, Any] | None = field(default=None, repr=False)
    publish: Sequence[str] = ()
    partner_bytes_max: int = PARTNER_BYTES_MAX
    _shared_folder: Callable[[str], Path] = field(default=Path, repr=False)
    """A function that resolves the path of a shared directory. A project's tests use it to substitute their own
    directories.
    """

    written_kind: ClassVar[type] = WrittenFile
    makes_copies: ClassVar[bool] = True
    seals: ClassVar[bool] = True

    def __post_init__(self) -> None:
        if self.format not in FORMATS:
            raise ConfigError(f"Invalid file format {self.format!r}. Expected one of: {', '.join(FORMATS)}.")
        if isinstance(self.publish, str):
            raise ConfigError(f"`publish` must be a list of assets. Use publish=[{self.publish!r}].")
        validate_retained_versions(self.versions)
        # Store an absolute path, because a step may change its working directory.
        object.__setattr__(self, "base", Path(parse_local_path("base", self.base)).absolute())

    @property
    def file_format(self) -> FileFormat:
        return FORMATS[self.format]

    @property
    def primary_storage(self) -> FilesStorage:
        asset_folder = AssetFolder(
            Path(self.base), shared=False, versions=self.versions, group=self.group_readable
        )
        return FilesStorage(asset_folder, self.file_format)

    def get_partner_asset(self, name: str) -> PartnerInput:
        exchange = self._parse_locations(self.read_from or self.exchange).get_for_member(
            AssetName.from_id(name).member
        )
        return PartnerInput(name, exchange, self.partner_bytes_max)

    def has_location_for(self, name: str) -> bool:
        locations = self._parse_locations(self.read_from or self.exchange).locations
        return not locations.keys().isdisjoint((AssetName.from_id(name).member, ALL_PARTNERS))

    def parse_version(self, found: StoredVersion[FormattedFile], *, partners: bool) -> object:
        from comity.steps.tables.arrow import ReadLimits, parse_table
        from comity.steps.tables.csv_cells import with_nans
        from comity.steps.tables.parquet_batches import ParquetTable

        content = found.content
        file = found.content.plaintext
        if isinstance(file, LargeFile):
            if content.file_format == "parquet":
                return ParquetTable(file.opened)
            with translate_disk_errors(f"Cannot read {file.path}"):
                file = InMemoryFile(file.path, file.data, file.digest)
        is_large = content.file_format == "parquet" and file.size >= LARGE_FILE_BYTES
        if is_large and content.decrypted is not None and not partners:
            return ParquetTable(file.data)
        bounds = ReadLimits(self.partner_bytes_max, found.rows) if partners else None
        if content.file_format == "parquet":
            return parse_table(file.data, "parquet", as_arrow=True, bounds=bounds)
        # CSV has no Arrow types, so pandas infers them.
        frame = parse_table(file.data, "csv", as_arrow=False, bounds=bounds)
        return with_nans(frame, file.data)

    def read_written_table(self, written: WrittenFile) -> object:
        from comity.steps.tables.arrow import parse_written_table
        from comity.steps.tables.parquet_batches import ParquetTable

        large = open_if_large(Path(written.path)) if self.file_format == "parquet" else None
        if large is not None:
            return ParquetTable(large).read_all()
        adopted = self.primary_storage.import_written_table(written)
        if adopted.permit_violation is not None:
            raise adopted.permit_violation
        return parse_written_table(adopted.data, self.file_format)

    def resolve_written_tables(self, value: object) -> object:
        from comity.steps.tables.parquet_batches import ParquetTable

        if isinstance(value, WrittenFile) and self.file_format == "parquet":
            with contextlib.suppress(FileError):
                if (large := open_if_large(Path(value.path))) is not None:
                    return ParquetTable(large)
        return Store.resolve_written_tables(self, value)

    def get_partner_copies(self, member: str, slot: AssetPartition) -> PartnerCopies | None:
        pattern = find_publish_pattern(self.publish, slot.name)
        if pattern is None:
            return None
        shared = self._parse_locations(self.exchange)
        if not shared.locations:
            raise ConfigError(
                "The store has no `exchange`. Set it to the location that is shared with partners."
            )
        name = build_copy_name([member, *slot.path], slot.partition, self.file_format)
        return PartnerCopies(
            asset=f"{member}/{slot.name}",
            pattern=pattern,
            name=name,
            asset_copy_name=name.partition(f"/{PARTITION_PREFIX}")[0],
            source_path=self.primary_storage.get_path(slot),
            shared=shared,
            group=self.group_readable,
        )

    def retry_pending_copies(
        self,
        client: Callable[[], NodeClient],
        member: str,
        slot: AssetPartition,
        found: StoredVersion[FormattedFile],
    ) -> CopyOutcome:
        """Retry copying a version to partners, if an earlier attempt was interrupted or refused.

        This is called after a step reads one of your organization's own versions.
        """
        file = found.content.file
        # A version that was written in a preview or a non-default execution mode is not copied to partners.
        copies = (
            self.get_partner_copies(member, slot)
            if file.path == self.primary_storage.get_path(slot)
            else None
        )
        if copies is None or not found.sidecar:
            return NOT_PUBLISHED
        # Ignore failures, because the reading process may lack permission to publish, and the next write publishes too.
        with contextlib.suppress(FileError):
            if copies.needs_copying(found.sidecar, recovered=found.recovered):
                # Publish the version that was read instead of the current file, which a later version may have
                # replaced.
                data = file.data if isinstance(file, InMemoryFile) else None
                return copies.write_copies(client(), found.actuation, data, found.sidecar)
        return NOT_PUBLISHED

    def copy_approved(self, client: NodeClient, within_s: float = math.inf) -> tuple[list[str], list[str]]:
        """Copy individually approved versions to the exchange, and delete retained versions that are no longer pending.

        This method first deletes any copies that are out of date because someone withdrew consent. In Dagster, the
        `comity_copies` sensor calls it for you.

        Args:
            client: A client for the node, such as `NodeClient.from_directory(NODE_DIRECTORY)`.
            within_s: A time limit in seconds, after which the method doesn't start on any more partitions.

        Returns:
            The partitions that were copied, and messages that explain why any approved versions were not copied.

        Raises:
            NodeError: The node didn't respond.
        """
        deadline = time.monotonic() + within_s
        problems = list(self._delete_out_of_date_copies(client, deadline))
        copied = list[str]()
        results = client.list_retained_versions()
        for retained in takewhile(lambda _: time.monotonic() < deadline, results):
            name = AssetName.from_id(retained.asset)
            slot = AssetPartition(name.unescaped_parts, retained.partition)
            copies = self.get_partner_copies(name.member, slot)
            try:
                if copies is not None and copies.source_path.exists():
                    is_copied, causes = copies.write_approved_copies(client, retained)
                    if is_copied:
                        copied.append(slot.describe())
                    problems += [f"{slot.describe()}: {cause.message}" for cause in causes]
            except FileError as exc:
                problems.append(str(exc))
        return copied, list(dict.fromkeys(problems))

    def _delete_out_of_date_copies(self, client: NodeClient, deadline: float) -> Iterator[str]:
        """Delete out-of-date copies from the exchange, and yield an error message for each failure.

        This includes copies of assets that are no longer published.
        """
        shared = self._parse_locations(self.exchange)
        slots = defaultdict[AssetPartitionKey, dict[int, OutOfDateVersion]](dict)
        if not shared.locations:
            return
        for version in client.list_out_of_date_versions("exchange"):
            slots[AssetPartitionKey(version.asset, version.partition)][version.generation] = version
        # Deletions that can't be recorded reappear on every call. In a fixed order, they could use up the whole time
        # limit.
        shuffled = random.sample(list(slots.items()), len(slots))
        for (asset_id, partition), outdated in takewhile(lambda _: time.monotonic() < deadline, shuffled):
            asset = AssetName.from_id(asset_id)
            member = asset.member
            slot = AssetPartition(asset.unescaped_parts, partition)
            try:
                names = [
                    build_copy_name([member, *slot.path], partition, file_format)
                    for file_format in FORMATS.values()
                ]
                source_path = self.primary_storage.get_path(slot)
                candidates = product(shared.locations.values(), names)
                # If neither the source file nor any copy's sidecar exists, another store wrote the copies, and only
                # that store can report them as deleted.
                if source_path.exists() or any(exchange.read_sidecar(name) for exchange, name in candidates):
                    deleted = delete_copies(client, shared, names, source_path, list(outdated.values()))
                    if deleted and (copies := self.get_partner_copies(member, slot)) is not None:
                        copies.mark_pending()
            except (FileError, ConfigError) as exc:
                yield str(exc)

    def _parse_locations(self, value: Locations) -> SharedLocations:
        return parse_shared_locations(value, self.exchange_options, resolve_folder=self._shared_folder)
