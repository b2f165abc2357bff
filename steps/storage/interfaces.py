"""The interface for backends that store asset versions, and the types that all stores share.

A new version goes through these stages:

1. `stage` writes the data where no reader can see it.
2. `verify` reads the data back and checks it against the permit.
3. The node records the new version, which from then on is the valid one.
4. `commit_version` atomically replaces the previous version.

To abandon a staged version instead, call `discard`. If the writing process exits between stages 3 and 4, the next
process finishes the commit, using `iter_staged_versions` and `commit_recovered_version`.
"""

from __future__ import annotations

import hashlib
import shlex
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Final, Literal, Protocol, Self, TypeAlias

from comity.node.client.step_schemas import DatasetLocation
from comity.protocol.bodies.engine_media_types import build_engine_media_type
from comity.protocol.decision_inputs.masked_columns import OLDER_ROWS_SUFFIX
from comity.protocol.errors import ComityError
from comity.protocol.serialization.name_escaping import split_asset_name
from comity.steps.tables.formats import CsvSettings

if TYPE_CHECKING:
    from comity.libraries.data_subjects.subject_index import SubjectSet
    from comity.node.client import PermittedOutput
    from comity.node.client.stored_data_schemas import RelationBuild
    from comity.protocol.exchange.sealing import SealedFileHeader
    from comity.steps.storage.declared_columns import DeclaredColumns
    from comity.steps.tables.arrow import Table
    from comity.steps.tables.batches import BatchedTable

Reversibility: TypeAlias = Literal["versioned", "swap"]
"""Whether a store can undo a version that turns out to be wrong. With `versioned`, the store retains the previous
version and can restore it. With `swap`, writes are atomic but the previous version is lost. A store doesn't know
whether a step has external side effects, so the asset declares them with `comity/external_effect`.
"""

BATCH_VERSIONS_MAX: Final = 100
BATCH_BYTES: Final = 64 * 1_048_576
"""The limits on a batch of versions that are written or read together: the maximum number of versions, and the total
size at which the batch is closed. The size is about what a disk writes in one second.
"""

KEY_UNAVAILABLE_MESSAGE: Final = (
    "is sealed, and its key is available only to a governed step with a permit. Read it in a step that"
    " writes a governed asset and is not in audit mode. In Dagster, pass the definitions to govern(defs)."
)


class FileError(ComityError):
    """Raised when a file can't be read or written. The message identifies the file."""


class FileMissingError(FileError):
    """Raised when a file that should be read doesn't exist."""


@contextmanager
def translate_disk_errors(what: str) -> Generator[None]:
    """Convert an `OSError` raised in the context into a `FileError` whose message starts with `what`."""
    try:
        yield
    except OSError as exc:
        raise FileError(f"{what}: {exc.strerror}") from exc


class StorableTable(Protocol):
    """A table that has been converted to a store's own format and is ready to be written."""

    @property
    def size(self) -> int:
        """The table's size in memory, in bytes."""
        ...


@dataclass(frozen=True, slots=True)
class AssetPartition:
    """One partition of an asset, identified by the components of the asset's key and a partition key.

    The partition key is empty if the asset isn't partitioned.
    """

    path: tuple[str, ...]
    partition: str = ""

    @classmethod
    def from_name(cls, name: str, partition: str) -> AssetPartition:
        return cls(split_asset_name(name), partition)

    @property
    def name(self) -> str:
        return "/".join(self.path)

    def describe(self) -> str:
        return describe_asset_partition(self.name, self.partition)


def describe_asset_partition(name: str, partition: str) -> str:
    """Return "partition P of NAME" for use in messages, or just the asset's name if `partition` is empty."""
    return f"partition {partition} of {name}" if partition else name


@dataclass(frozen=True, slots=True)
class MeasuredVersion:
    """The measured properties of a version's data: its hex digest, size in bytes, row count, and columns."""

    digest: str
    size: int
    media_type: str
    rows: int = 0
    columns: Sequence[str] = ()
    bound_by: Literal["", "nothing", "table", "value"] = ""
    """The value for the field of the same name in `MaterializationRequest`."""
    dataset: DatasetLocation | None = field(default=None, compare=False)
    """The version's location, if it is known."""
    subjects: SubjectSet | None = field(default=None, repr=False)
    """The people about whom the version contains decisions, if the asset declares a `comity/subject` column."""
    index: str = ""
    """The digest of the index of `subjects`, once the node has received that index."""
    older_columns: Sequence[str] = ()
    """The value for the field of the same name in `MaterializationRequest`."""
    seal: bytes = b""
    """The value for the field of the same name in `MaterializationRequest`."""
    salted: bool = False
    """The value for the field of the same name in `MaterializationRequest`."""
    shared: tuple[str, int] = ("", 0)
    """The digest and size of the Parquet file that the node has received for sharing with partners, as in
    `MaterializationRequest`.
    """
    unfiltered: tuple[str, int] | None = field(default=None, compare=False)
    """The digest and size of a directory including the files created by Finder or Explorer, which is what releases up
    to 0.5.0 recorded.
    """
    is_view: bool = field(default=False, compare=False)
    """Whether the data is a database view, whose rows change with its sources."""
    build: RelationBuild | None = field(default=None, compare=False)
    """The value for the field of the same name in `MaterializationRequest`."""


UNBOUND: Final = MeasuredVersion(hashlib.sha256(b"").hexdigest(), 0, "", bound_by="nothing")
"""The placeholder measurement for a version whose content can't be hashed."""
LAKE_TABLE_MEDIA_TYPE: Final = "application/vnd.comity.lake-table.v1"
"""The media type for the files of a Delta or Iceberg table."""


def mark_permit_applied(measurement: MeasuredVersion) -> MeasuredVersion:
    """Note in a Spark DataFrame's metadata that Comity applied the permit to the DataFrame.

    `measurement` holds the DataFrame's digest and metadata. If its media type is that of a plain Spark table, the
    result is a copy whose media type says that the permit was applied. Otherwise, `measurement` is returned unchanged.
    """
    if measurement.media_type != build_engine_media_type("spark", is_applied=False):
        return measurement
    return replace(measurement, media_type=build_engine_media_type("spark", is_applied=True))


def mark_older_rows(measurement: MeasuredVersion, *, has_older_rows: bool) -> MeasuredVersion:
    """Note in a version's metadata that the stored table may still contain rows from earlier runs.

    If `has_older_rows` is true, the result is a copy of the metadata, `measurement`, with a suffix added to its media
    type. If there is no media type, nothing is added, because such a version is always assumed to contain older rows.
    """
    if has_older_rows and measurement.media_type:
        return replace(measurement, media_type=measurement.media_type + OLDER_ROWS_SUFFIX)
    return measurement


@dataclass(frozen=True, slots=True)
class StoredVersion[C]:
    """A version that was read once from a store, with its sidecar (the signed records stored alongside it).

    The type parameter `C` is the type of the content, in the store's own format.

    Attributes:
        digest: the SHA-256 hex digest of the version's bytes, or of their canonical form. It includes a salt if
            `salted` is true.
        where: a description of the version's location, for messages.
        recovered: whether this read committed the version by completing an interrupted write.
        rows: the row count in the version's materialization record, if the version was verified.
        actuation: the ID of that materialization record.
        sealed: set while the content is still encrypted. It holds the file's header, and a function that takes a key
            and decrypts the content. Until decryption, `digest` and `size` are unverified.
        fetched: whether the content is a file that the writer's node sent.
        unfiltered: for a directory, a second digest and size that also cover the files that macOS Finder or Windows
            Explorer added. Records from Comity 0.5.0 and earlier included those files.
        recorded_columns, index_permit: as `columns` and `index_permit` in the node's `ReadResponse`.
    """

    content: C
    digest: str
    size: int
    where: str
    sidecar: bytes
    media_type: str
    recovered: bool = False
    rows: int | None = None
    actuation: str = ""
    salted: bool = False
    sealed: tuple[SealedFileHeader, Callable[[bytes], C]] | None = field(default=None, compare=False)
    fetched: bool = False
    unfiltered: tuple[str, int] | None = None
    recorded_columns: Sequence[str] = ()
    index_permit: PermittedOutput | None = field(default=None, compare=False)


@dataclass(frozen=True, slots=True)
class WrittenFile(CsvSettings):
    """The path to a table that a step wrote to a file. Return this from the step's function instead of a table.

    ```python
    @dg.asset
    def days(patients: pd.DataFrame) -> comity.WrittenFile:
        patients[["ward", "days"]].to_csv("days.csv", sep=";", index=False)
        return comity.WrittenFile("days.csv", separator=";")
    ```

    If a CSV file can be parsed in more than one way, use the CSV options to specify how to read it.

    Comity copies the file to a staging area and checks it against the permit. If the table contains more than the
    permit allows, Comity discards it. The exception is a permit that replaces values or has a row filter, in which case
    Comity restricts the table instead.

    If the permit withholds any data, Comity rewrites a Parquet file, because the file's metadata may contain withheld
    values. Comity can't check minimum group sizes in a file if the permit withholds the grouping column. In that case,
    return the table itself.
    """

    path: Path | str


@dataclass(frozen=True, slots=True)
class LeftoverData:
    """An asset's old partitions after it stops being partitioned, or its old table after it becomes partitioned.

    Attributes:
        store: the store's directory or database file.
        location: a description of where the data is, for messages.
    """

    store: Path
    location: str


def require_superseded(
    asset: str, old: Collection[int], current: Collection[int], *, partitioned: bool
) -> None:
    """Raise `FileError` unless an asset was written after its leftover data, given the write times of both.

    `partitioned` says whether the leftover data consists of partitions.
    """
    if old and max(old) >= max(current, default=0):
        data, state = ("partitions", "without") if partitioned else ("unpartitioned data", "with")
        raise FileError(
            f"Nothing was deleted, because the latest write of {asset} in this store was to its {data}."
            f" Materialize the asset {state} partitions first."
        )


class Storage[P: "StorableTable", S](ABC):
    """The abstract base class for a backend that stages, commits, and reads versions of assets.

    `P` is the type of a table in the backend's own format, and `S` is the type that describes a staged version. Methods
    raise `FileError` if a file operation fails, or if a table or version can't be read.
    """

    __slots__ = ()

    @property
    def stores_categories(self) -> bool:
        """Whether the format stores a categorical column's categories and their order, instead of only its values."""
        return True

    @abstractmethod
    def with_isolated_storage(self, folder: str) -> Self:
        """Return separate storage for the results of a preview or a non-default execution mode.

        The separate storage doesn't retain earlier versions.
        """

    def open_batch(self) -> AbstractContextManager[Self]:
        """Return a context manager that groups storage operations on several versions, so they share the overhead.

        Use it to stage, verify, or commit versions together. Other processes may be blocked during the batch, so don't
        send requests to the node inside the context.

        Raises:
            `FileError`: if a file operation fails. All changes made inside the context may then be undone.
        """
        return nullcontext(self)

    def filter_possibly_staged(self, slots: Sequence[AssetPartition]) -> Sequence[AssetPartition]:
        """Return the asset partitions in `slots` that may have staged versions."""
        return slots

    def find_leftover_data(self, slot: AssetPartition) -> LeftoverData | None:
        """Find the asset's unpartitioned data if `slot` is a partition, and its partitions otherwise."""
        del slot
        return None

    def warn_about_leftover_data(self, slot: AssetPartition, warn: Callable[[str], object]) -> None:
        """Call `warn` if this storage still has data from before an asset's partitioning was added or removed.

        Call this after writing `slot`. The data isn't deleted, because it may be the only copy.
        """
        try:
            leftover = self.find_leftover_data(slot)
        except FileError:
            # The write has succeeded, and the next write checks again.
            return
        if leftover is None:
            return
        change, data, option = (
            ("with partitions", "unpartitioned data is", "--unpartitioned")
            if slot.partition
            else ("without partitions", "partitions are", "--partitions")
        )
        # Omit `--yes`, because a file without a sidecar may be the user's own.
        command = ["comity", "node", "prune", option, str(leftover.store), f"--asset={slot.name}"]
        warn(
            f"{slot.name} is now written {change}, but its old {data} still stored in {leftover.location}."
            " Comity no longer updates or filters that data, which may contain PII. To review it, and delete it"
            f" if you don't need it, run: {shlex.join(command)}"
        )

    def with_expected_reads(self, slots: Sequence[AssetPartition]) -> Self:
        """Return this storage, prepared to read the current versions of the asset partitions `slots` in that order."""
        del slots
        return self

    @abstractmethod
    def require_valid_names(self, *slots: AssetPartition) -> None:
        """Check that the asset partitions can be stored under their names, before the step starts.

        Raises:
            `ConfigError`: if a name can't be used.
        """

    @abstractmethod
    def get_dataset_location(self, slot: AssetPartition) -> DatasetLocation | None:
        """Return the OpenLineage name of the location where readers find an asset partition."""

    @abstractmethod
    def prepare(self, table: Table | BatchedTable) -> P:
        """Convert a table to the storage's own format, without writing anything.

        Raises:
            `UnwritableError`: if the table can't be stored in this format.
        """

    @abstractmethod
    def import_written_table(self, written: Any, permitted: PermittedOutput | None = None) -> P:
        """Import a table that the step has already written directly, such as a file, as the data for a new version.

        If the permit withholds any data, only the table's values are copied, without its metadata.

        If the table can't be shown to satisfy its permit, this method doesn't raise an error. It stores the error in
        the result's `permit_violation` attribute, and `verify` raises that error later.

        Raises:
            `UnwritableError`: if the storage doesn't accept the table.
        """

    def prepare_written_sample(self, written: Any, permitted: PermittedOutput) -> P | None:
        """Sample and restrict a directly written table in its own format, or return `None` to have it read as a table.

        Raises:
            `UnwritableError`: if the table is invalid, or the permit can't be met.
        """
        del written, permitted
        return None

    def with_sealing(self, prepared: P, heading: SealedFileHeader, key: bytes) -> P:
        """Return a copy of a prepared table, marked so that `stage` seals (encrypts) it with `key`.

        Raises:
            `FileError`: if this storage doesn't support sealing.
        """
        del prepared, key
        raise FileError(f"Cannot seal {heading.asset}, because this store does not support sealing.")

    def with_salted_digest(self, prepared: P) -> P:
        """Return a copy of a prepared table, with a random salt to include in its digest.

        If the storage has nowhere to save a salt, the table is returned unchanged.
        """
        return prepared

    @abstractmethod
    def stage(self, slot: AssetPartition, prepared: P) -> S:
        """Write a prepared table to a staging area that readers can't see."""

    @abstractmethod
    def verify(self, staged: S, permitted: PermittedOutput, declared: DeclaredColumns) -> MeasuredVersion:
        """Read a staged version back, check it against its permit and declared columns, and return its measurement.

        Raises:
            `UnwritableError`: if the version was modified, contains more than the permit allows, or violates its
                declaration.
        """

    @abstractmethod
    def measure_staged(self, staged: S) -> MeasuredVersion:
        """Return a staged version's digest, size, and related metadata, without checking it against the permit.

        The version doesn't have to be a table.
        """

    @abstractmethod
    def create_shared_file_writer(self, staged: S, prepared: P) -> Callable[[BinaryIO], None]:
        """Return a function that writes a verified version to a file, for sending to partners.

        A version that is already stored as a file is written unchanged, along with the salt used for its digest. Any
        other version is written as Parquet.
        """

    @abstractmethod
    def commit_version(self, slot: AssetPartition, staged: S, sidecar: bytes) -> None:
        """Atomically replace the current version with a staged (uncommitted) version that the node has recorded.

        If a later version is already current, the staged version is stored as an earlier version instead. It is not an
        error if another process has already committed the staged version.

        Raises:
            `FileError`: if a file operation fails. The version stays staged, and the next process commits it.
        """

    @abstractmethod
    def restore_version(self, slot: AssetPartition, digest: str) -> bool:
        """Atomically make the earlier version with this hex digest the current version again.

        Later versions are marked as rolled back, and don't count toward the number of retained versions.

        Returns:
            Whether the storage has the version. This is true if it is already current, and false if it can't be read.
        """

    @abstractmethod
    def discard(self, staged: S) -> None:
        """Delete a staged version. Do nothing if it is already gone."""

    @abstractmethod
    def release_staged(self, staged: S) -> None:
        """Release a staged version when its writer is finished with it.

        If the version was neither committed nor discarded, the next process commits or deletes it.
        """

    @abstractmethod
    def write_ungoverned(self, slot: AssetPartition, prepared: P) -> None:
        """Write a new current version of an asset that no policy covers. No signed records are stored with it."""

    @abstractmethod
    def read_current(self, slot: AssetPartition, description: str) -> StoredVersion[Any]:
        """Return the current version of an asset partition. `description` identifies the partition in error messages.

        Raises:
            `FileMissingError`: if there is no version.
        """

    @abstractmethod
    def iter_staged_versions(self, slot: AssetPartition) -> Iterator[StoredVersion[Any]]:
        """Yield the most recently staged versions, up to `STAGED_VERSIONS_MAX`, oldest first. Each is read lazily."""

    @abstractmethod
    def commit_recovered_version(
        self, slot: AssetPartition, staged: StoredVersion[Any], sidecar: bytes
    ) -> None:
        """Commit a version that the node has recorded, but that another process wrote and left uncommitted.

        If that process may still be running, its uncommitted data is left in place, because the process may still need
        it. Two writes can have identical content, so the node's record might be for the other write, while this one is
        still in progress.
        """

    @abstractmethod
    def delete_if_abandoned(self, slot: AssetPartition, staged: StoredVersion[Any]) -> None:
        """Delete a staged version that the node has no record of, but only if its writer has certainly exited."""


def iter_write_batches[T](
    versions: Iterable[T], get_table: Callable[[T], StorableTable]
) -> Iterator[list[T]]:
    """Split versions into batches to write together. Batches are small because other processes wait during each one."""
    batch: list[T] = []
    size = 0
    for version in versions:
        batch.append(version)
        size += get_table(version).size
        if len(batch) == BATCH_VERSIONS_MAX or size >= BATCH_BYTES:
            yield batch
            batch = []
            size = 0
    if batch:
        yield batch
