"""The port for stores that keep versions of assets, and the types that all stores share.

`stage` writes a result to a place that no reader sees. `verify` reads it back and checks it against its permit. Then
`promote` puts it in the place of the version before, at once, or `discard` deletes it. Between `verify` and `promote`,
the node records the new version. From then on the new version counts. If its writer ends too early, the next process
puts the version in place (`unfinished`, `finish`).
"""

from __future__ import annotations

import hashlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Final, Generic, Literal, Protocol, Self, TypeAlias, TypeVar

from comity.node.client.step_schemas import DatasetLocation
from comity.protocol.decision_inputs.masked_columns import OLDER_ROWS_SUFFIX
from comity.protocol.errors import ComityError
from comity.protocol.serialization.name_escaping import split_asset_name
from comity.steps.tables.formats import CsvSettings

if TYPE_CHECKING:
    from comity.node.client import PermittedOutput
    from comity.node.data_subjects.subject_index import SubjectSet
    from comity.protocol.exchange.sealing import SealedFileHeader
    from comity.steps.storage.declared_columns import DeclaredColumns
    from comity.steps.tables.arrow import Table
    from comity.steps.tables.batches import BatchedTable

Reversibility: TypeAlias = Literal["versioned", "swap"]
"""Whether a store can undo a version that was found wrong. `versioned`: it keeps the version before, and puts it back.
`swap`: nothing is ever half written, but the version before is gone. A store does not know whether the work has outside
effects: the asset declares them (`comity/external_effect`)."""

BATCH_VERSIONS_MAX: Final = 100
BATCH_BYTES: Final = 64 * 1_048_576
"""Most versions that are written or read together, and the total size from which on no further version joins them: as
much as a disk writes in about a second."""

KEY_UNAVAILABLE_MESSAGE: Final = (
    "is sealed, and its key is available only to a governed step with a permit. Read it in a step that"
    " writes a governed asset and is not in audit mode. In Dagster, pass the definitions to govern(defs)."
)

P = TypeVar("P", bound="StorableTable")
S = TypeVar("S")
C = TypeVar("C")
T = TypeVar("T")


class FileError(ComityError):
    """A file cannot be written or read; the message names it."""


class FileMissingError(FileError):
    """A file that is to be read is not there."""


@contextmanager
def translate_disk_errors(what: str) -> Generator[None]:
    """Turn an `OSError` into a `FileError`. `what` says what has failed."""
    try:
        yield
    except OSError as exc:
        raise FileError(f"{what}: {exc.strerror}") from exc


class StorableTable(Protocol):
    """A table in the form that a store keeps."""

    @property
    def size(self) -> int:
        """Its bytes in memory."""
        ...


@dataclass(frozen=True, slots=True)
class AssetPartition:
    """One partition of an asset, or a whole asset without partitions: the parts of the asset's key, and a partition."""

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
    """The name of one partition of an asset, for people."""
    return f"partition {partition} of {name}" if partition else name


@dataclass(frozen=True, slots=True)
class MeasuredVersion:
    """A staged version as it was read back: the digest (hex) and the size of its bytes, its rows and its columns."""

    digest: str
    size: int
    media_type: str
    rows: int = 0
    columns: Sequence[str] = ()
    bound_by: Literal["", "nothing", "table", "value"] = ""
    """As in `MaterializationRequest`."""
    dataset: DatasetLocation | None = field(default=None, compare=False)
    """The place of the version, if it is known."""
    subjects: SubjectSet | None = field(default=None, repr=False)
    """The people about whom the version holds decisions, if its asset names their column."""
    index: str = ""
    """The digest of their index, once the node has it."""
    older_columns: Sequence[str] = ()
    """As in `MaterializationRequest`."""
    seal: bytes = b""
    """As in `MaterializationRequest`."""
    salted: bool = False
    """As in `MaterializationRequest`."""
    shared: tuple[str, int] = ("", 0)
    """The digest and the size of the Parquet file that the node has got for partners, as in `MaterializationRequest`."""
    unfiltered: tuple[str, int] | None = field(default=None, compare=False)
    """The digest and size of a folder including file managers' files, which releases up to 0.5.0 recorded."""


UNBOUND: Final = MeasuredVersion(hashlib.sha256(b"").hexdigest(), 0, "", bound_by="nothing")
"""The content of a version that nobody can hash."""
LAKE_TABLE_MEDIA_TYPE: Final = "application/vnd.comity.lake-table.v1"
"""The media type of the files of a Delta or Iceberg table."""


def mark_older_rows(measurement: MeasuredVersion, *, has_older_rows: bool) -> MeasuredVersion:
    """A content that says whether its table may have kept rows of earlier runs. One that is not bound always may."""
    if has_older_rows and measurement.media_type:
        return replace(measurement, media_type=measurement.media_type + OLDER_ROWS_SUFFIX)
    return measurement


@dataclass(frozen=True, slots=True)
class StoredVersion(Generic[C]):
    """A version as it was read, once, with its sidecar. `C` is its content in the store's own form.

    Attributes:
        digest: SHA-256 (hex) of its bytes, or of the form that stands for them. If `salted`, the salted digest.
        where: its place, for people.
        recovered: this read has put the version in place.
        rows: the number of rows in its record, if it was verified.
        actuation: the id of that record.
        sealed: its heading, and a function that opens it with its key, while it is sealed. Until then, `digest` and
            `size` are unverified.
        fetched: it is a file that the writer's node has sent.
        unfiltered: as in `MeasuredVersion`.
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


@dataclass(frozen=True, slots=True)
class WrittenFile(CsvSettings):
    """The path to a table that a step wrote to a file. Return this from the step's function instead of a table.

    If a CSV file can be parsed in more than one way, use the CSV options to specify how to read it.

    Comity copies the file to a staging area and checks it against the permit. If the table contains more than the
    permit allows, Comity discards it. The exception is a permit that replaces values or has a row filter, in which case
    Comity restricts the table instead.

    If the permit withholds any data, Comity rewrites a Parquet file, because the file's metadata may contain withheld
    values. Comity can't check minimum group sizes in a file if the permit withholds the grouping column. In that case,
    return the table itself.
    """

    path: Path | str


class Storage(ABC, Generic[P, S]):
    """A store of versions. `P` is a table in the store's own form, and `S` describes a staged version.

    Methods raise `FileError` if the disk refuses, or if a table or version cannot be read.
    """

    __slots__ = ()

    @abstractmethod
    def with_isolated_storage(self, folder: str) -> Self:
        """The store for results of another way. It keeps no earlier versions."""

    def open_batch(self) -> AbstractContextManager[Self]:
        """A context with the store, in which several versions are staged, verified or promoted at the cost of one.

        Other processes may have to wait meanwhile, so the node must not be asked within the context.

        Raises:
            FileError: the disk refuses. Then all changes within the context may be undone.
        """
        return nullcontext(self)

    def filter_possibly_staged(self, slots: Sequence[AssetPartition]) -> Sequence[AssetPartition]:
        """The given slots that may have staged versions."""
        return slots

    def with_expected_reads(self, slots: Sequence[AssetPartition]) -> Self:
        """This store, prepared for reading the current versions of these slots in this order."""
        del slots
        return self

    @abstractmethod
    def require_valid_names(self, *slots: AssetPartition) -> None:
        """Check that slots can be kept under their names. Otherwise the work on them does not begin.

        Raises:
            ConfigError: a name cannot be used.
        """

    @abstractmethod
    def get_dataset_name(self, slot: AssetPartition) -> DatasetLocation | None:
        """The place in which readers find a slot, as OpenLineage names it."""

    @abstractmethod
    def prepare(self, table: Table | BatchedTable) -> P:
        """Bring a table into the form that the store keeps. Nothing is written.

        Raises:
            UnwritableError: the store cannot hold it.
        """

    @abstractmethod
    def import_written_table(self, written: Any, permitted: PermittedOutput | None = None) -> P:
        """Take a table that the work has written itself.

        If the permit withholds something, only the table's cells are taken. If the table exceeds its permit, or cannot
        show that it meets it, `beyond` of the result says why, and `verify` raises that error.

        Raises:
            UnwritableError: the store does not accept the table.
        """

    def with_sealing(self, prepared: P, heading: SealedFileHeader, key: bytes) -> P:
        """A prepared table that `stage` writes sealed. Raises: FileError: this store cannot seal."""
        del prepared, key
        raise FileError(f"Cannot seal {heading.asset}, because this store does not support sealing.")

    def with_salted_digest(self, prepared: P) -> P:
        """A prepared table that gets a salted digest. A store that has no place for a salt leaves it as it is."""
        return prepared

    @abstractmethod
    def stage(self, slot: AssetPartition, prepared: P) -> S:
        """Write a prepared table where no reader looks."""

    @abstractmethod
    def verify(self, staged: S, permitted: PermittedOutput, declared: DeclaredColumns) -> MeasuredVersion:
        """Read a staged version back, and check it against its permit and its declaration.

        Raises:
            UnwritableError: the version was changed, has more than the permit allows, or breaks its declaration.
        """

    @abstractmethod
    def measure_staged(self, staged: S) -> MeasuredVersion:
        """Describe a staged version without checking it. It may not even be a table."""

    @abstractmethod
    def create_shared_file_writer(self, staged: S, prepared: P) -> Callable[[BinaryIO], None]:
        """Writes the file in which a verified version travels: a file as it is, with its salt, or else Parquet."""

    @abstractmethod
    def commit_version(self, slot: AssetPartition, staged: S, sidecar: bytes) -> None:
        """Put a staged version that the node has recorded in the place of the version before, at once.

        If a later version is already in place, this version becomes an earlier one. Another process may have promoted
        this version already.

        Raises:
            FileError: the disk refuses. The version stays staged, and the next process puts it in place.
        """

    @abstractmethod
    def restore_version(self, slot: AssetPartition, digest: str) -> bool:
        """Put an earlier version with this digest (hex) back in place, at once.

        The versions after it are rolled back, and do not count among the versions that are kept. Returns whether the
        store has the version: true if it is already in place, false if it cannot be read.
        """

    @abstractmethod
    def discard(self, staged: S) -> None:
        """Delete a staged version. It is no error if the version is already gone."""

    @abstractmethod
    def release_staged(self, staged: S) -> None:
        """Release a staged version when its writer is done with it.

        If the version was neither promoted nor discarded, the next process settles it.
        """

    @abstractmethod
    def put_ungoverned(self, slot: AssetPartition, prepared: P) -> None:
        """Put a version in place that no policy covers. It has no sidecar."""

    @abstractmethod
    def read_current(self, slot: AssetPartition, description: str) -> StoredVersion[Any]:
        """The version that is in place. `words` name the slot in errors.

        Raises:
            FileMissingError: there is no version.
        """

    @abstractmethod
    def iter_staged_versions(self, slot: AssetPartition) -> Iterator[StoredVersion[Any]]:
        """Yield the last staged versions, at most `STAGED_VERSIONS_MAX`, the oldest first. They are read on demand."""

    @abstractmethod
    def commit_recovered_version(
        self, slot: AssetPartition, staged: StoredVersion[Any], sidecar: bytes
    ) -> None:
        """Promote a version that another process has staged, and that the node has recorded.

        That process may still be running, and the record may belong to another staged version with the same content.
        So a writer that may still be running keeps its staged version.
        """

    @abstractmethod
    def delete_if_abandoned(self, slot: AssetPartition, staged: StoredVersion[Any]) -> None:
        """Delete a staged version that the node does not know, if its writer must have ended."""


def iter_write_batches(versions: Iterable[T], get_table: Callable[[T], StorableTable]) -> Iterator[list[T]]:
    """Group versions that are written at the cost of one. Groups stay small, because other processes wait meanwhile."""
    batch: list[T] = []
    size = 0
    for version in versions:
        batch.append(version)
        size += get_table(version).size
        if len(batch) == BATCH_VERSIONS_MAX or size >= BATCH_BYTES:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch
