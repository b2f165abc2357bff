"""Stages, verifies, and commits versions as Parquet or CSV files, and checks or restricts a `WrittenFile`.

A version is staged next to its final path, and replaces the previous version atomically.
"""

from __future__ import annotations

import contextlib
import hashlib
import io
import secrets
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, ClassVar, Self, cast

from comity.node.client.step_schemas import DatasetLocation
from comity.protocol.exchange.sealing import (
    CONTENT_SALT_BYTES,
    MAGIC,
    SealedFileHeader,
    compute_salted_digest,
)
from comity.protocol.exchange.sidecar import replace_sidecar_salt
from comity.steps.enforcement.checking import TableToCheck, require_within_permit, wrap_arrow_table
from comity.steps.enforcement.obligations import (
    has_value_obligations,
    is_withholding_data,
    needs_pii_scan,
    with_obligations_satisfied,
)
from comity.steps.storage.dataset_names import build_file_dataset_name
from comity.steps.storage.declared_columns import DeclaredColumns, validate_declared_columns
from comity.steps.storage.disk.asset_folder import (
    STAGED_VERSIONS_MAX,
    AssetFolder,
    has_exact_content,
    has_writer_exited,
    list_staged_files,
    read_file,
    read_own_version,
    read_sidecar,
    require_no_alias,
)
from comity.steps.storage.disk.large_files import (
    ContentWriter,
    HashingWriter,
    InMemoryFile,
    LargeFile,
    create_copy_writer,
    open_if_large,
)
from comity.steps.storage.disk.local_paths import require_writable_path
from comity.steps.storage.disk.locks import WriterLock, delete_staged
from comity.steps.storage.disk.sealed_files import (
    PlaintextBuffer,
    SealedFile,
    VersionFile,
    create_sealing_writer,
    require_sealable_size,
)
from comity.steps.storage.files.leftovers import list_asset_files
from comity.steps.storage.generations import parse_materialization_record
from comity.steps.storage.interfaces import (
    BATCH_BYTES,
    KEY_UNAVAILABLE_MESSAGE,
    AssetPartition,
    FileError,
    FileMissingError,
    LeftoverData,
    MeasuredVersion,
    Storage,
    StoredVersion,
    WrittenFile,
    translate_disk_errors,
)
from comity.steps.storage.samples_and_previews import sample_rows
from comity.steps.tables.formats import MEDIA_TYPES, FileFormat, UnwritableError, build_unwritable_error
from comity.steps.tables.open_file import OpenFile

if TYPE_CHECKING:
    from comity.node.client import PermittedOutput
    from comity.steps.enforcement.restriction import RestrictedTable
    from comity.steps.tables.arrow import Table
    from comity.steps.tables.batches import BatchedTable


@dataclass(frozen=True, slots=True)
class PreparedFile:
    """The content of a file that is ready to be staged.

    Attributes:
        stream_writer: a function that streams a large file's content. If it is set, `data` is empty.
        adopted: whether the step wrote the file directly.
        permit_violation: an error to raise later. It is set if the content is already known to be an invalid table or
            to exceed its permit.
        restricted: a description of the data that was removed from a file that the step wrote directly.
        sealed: the header and key with which to encrypt the staged file.
        salt: the salt for the file's digest, or empty for an unsalted digest.
        float_types: the float columns of a table that was converted to CSV, whose text doesn't show their precision.
    """

    data: bytes
    adopted: bool = False
    permit_violation: UnwritableError | None = None
    stream_writer: ContentWriter | None = None
    restricted: RestrictedTable | None = None
    sealed: tuple[SealedFileHeader, bytes] | None = field(default=None, repr=False)
    salt: bytes = field(default=b"", repr=False)
    float_types: Mapping[str, Any] = field(default_factory=dict[str, Any], repr=False, compare=False)

    @property
    def unsealed_salt(self) -> bytes:
        """The salt that was used to compute the file's digest, if that salt must be stored next to the file.

        This is empty for a sealed file, which stores its salt only inside the ciphertext.
        """
        return self.salt if self.sealed is None else b""

    @property
    def size(self) -> int:
        return len(self.data) if self.stream_writer is None else BATCH_BYTES


@dataclass(frozen=True, slots=True)
class StagedFile:
    """A file that has been staged but not yet committed, with the content written to it and the content's digest.

    Attributes:
        lock: a lock that prevents other processes from deleting the staged file while it is held.
        large: the open staged file, if it was streamed to disk.
        ciphertext_stat: the inode, modification time, and size of a sealed file just after it was written.
    """

    path: Path
    staging_path: Path
    prepared: PreparedFile
    digest: str
    lock: WriterLock = field(repr=False, compare=False)
    large: LargeFile | None = None
    ciphertext_stat: tuple[int, int, int] | None = None

    @property
    def seal(self) -> bytes:
        return self.prepared.sealed[0].seal if self.prepared.sealed is not None else b""

    @property
    def size(self) -> int:
        return len(self.prepared.data) if self.large is None else self.large.size

    def require_unchanged(self) -> None:
        """Check that nobody else has modified the staged file since it was written.

        A large or sealed file was hashed while it was written, and is not hashed again. Its modification time and size
        are compared instead.

        Raises:
            `UnwritableError`: if the file was modified.
            `FileError`: if the file cannot be read.
        """
        if self.ciphertext_stat is not None:
            is_unchanged = _read_stat_signature(self.staging_path) == self.ciphertext_stat
        else:
            is_unchanged = (
                has_exact_content(self.staging_path, self.prepared.data)
                if self.large is None
                else self.large.is_unchanged
            )
        if not is_unchanged:
            raise build_unwritable_error(
                "staged_bytes_changed", "The staged data was modified after it was written."
            )
        if self.ciphertext_stat is None and self.prepared.data.startswith(MAGIC):
            raise build_unwritable_error(
                "not_a_table",
                "The output is itself a sealed file, which readers would mistake for a different version. A"
                " step cannot store one of Comity's encrypted files as an unencrypted output.",
            )


def _read_stat_signature(path: Path) -> tuple[int, int, int]:
    with translate_disk_errors(f"Cannot read {path}"):
        status = path.lstat()
    return status.st_ino, status.st_mtime_ns, status.st_size


@dataclass(frozen=True, slots=True)
class FormattedFile:
    """A version's file together with its format (Parquet or CSV).

    Attributes:
        is_abandoned: whether the file is staged, and its writer had exited before the file was read.
        decrypted: the plaintext of a sealed file. `file` itself stays sealed, so that copies made from it are never
            unencrypted.
    """

    file: VersionFile
    file_format: FileFormat
    is_abandoned: bool = False
    decrypted: InMemoryFile | None = None

    @property
    def plaintext(self) -> InMemoryFile | LargeFile:
        """The unencrypted file, ready for parsing.

        Raises:
            `FileError`: if the file is sealed and has not been decrypted.
        """
        if not isinstance(self.file, SealedFile):
            return self.file
        if self.decrypted is None:
            raise FileError(f"{self.file.path} {KEY_UNAVAILABLE_MESSAGE}")
        return self.decrypted

    def as_version(self, location: str, sidecar: bytes) -> StoredVersion[FormattedFile]:
        # A writer may have replaced the sidecar since the file was read, and a copy must not get the newer version's
        # salt.
        file = self.file
        sidecar = replace_sidecar_salt(sidecar, self.file.salt)
        version: StoredVersion[FormattedFile] = StoredVersion(
            self,
            file.digest,
            file.size,
            location,
            sidecar,
            MEDIA_TYPES[self.file_format],
            salted=bool(file.salt),
        )
        if not isinstance(file, SealedFile):
            return version

        def decrypt(key: bytes) -> FormattedFile:
            return replace(self, decrypted=file.decrypt(key))

        return replace(version, sealed=(file.heading, decrypt))


@dataclass(frozen=True, slots=True)
class FilesStorage(Storage[PreparedFile, StagedFile]):
    """Storage for asset versions as files of a single format under one directory.

    Attributes:
        restricts_written: what to do if a step writes a file directly, and the file contains more than the permit
            allows. If true, the excess data is withheld. If false, the whole file is discarded. The default, `None`,
            means true if the permit replaces values or filters rows, and false otherwise.
    """

    asset_folder: AssetFolder
    file_format: FileFormat
    restricts_written: bool | None = None

    streams_large_files: ClassVar[bool] = True
    """Whether large files are streamed when they are written and verified."""

    @property
    def stores_categories(self) -> bool:
        return self.file_format != "csv"

    def with_isolated_storage(self, folder: str) -> Self:
        return replace(self, asset_folder=self.asset_folder.get_isolated_folder(folder))

    def get_path(self, slot: AssetPartition) -> Path:
        """Return the path of a partition's file, raising the same errors as `AssetFolder.resolve_path`."""
        return self.asset_folder.resolve_path(slot.path, slot.partition, self.file_format)

    def _prepare_write_path(self, slot: AssetPartition) -> Path:
        """Return the path to write a partition to, or raise `FileError` if that would overwrite another partition."""
        self.asset_folder.prepare_partition(slot.path, slot.partition)
        path = self.get_path(slot)
        require_no_alias(path, slot.name, slot.partition)
        return path

    def get_dataset_location(self, slot: AssetPartition) -> DatasetLocation | None:
        """Return the OpenLineage location of an asset's file, or of its directory if the asset is partitioned."""
        return build_file_dataset_name(
            self.asset_folder.root.joinpath(*slot.path) if slot.partition else self.get_path(slot)
        )

    def find_leftover_data(self, slot: AssetPartition) -> LeftoverData | None:
        root = self.asset_folder.root
        formats = [self.file_format]
        files = list_asset_files(root, slot.path, formats, partitioned=not slot.partition)
        if not files:
            return None
        count = "1 file" if len(files) == 1 else f"{len(files):,} files"
        location = files[0] if slot.partition else root.joinpath(*slot.path)
        return LeftoverData(root, f"{location} ({count}, including records and earlier versions)")

    def require_valid_names(self, *slots: AssetPartition) -> None:
        for slot in slots:
            require_writable_path(self.get_path(slot))

    def prepare(self, table: Table | BatchedTable) -> PreparedFile:
        from comity.steps.tables.arrow import serialize_table
        from comity.steps.tables.batches import collect_table, to_batches_if_large
        from comity.steps.tables.parquet_batches import write_large_parquet

        if self.file_format == "csv":
            return _prepare_csv(table)
        if (large := to_batches_if_large(table)) is not None:
            return PreparedFile(b"", stream_writer=partial(write_large_parquet, large))
        return PreparedFile(serialize_table(collect_table(table), self.file_format))

    def import_written_table(
        self, written: WrittenFile, permitted: PermittedOutput | None = None
    ) -> PreparedFile:
        path = Path(written.path)
        large = open_if_large(path) if self.file_format == "parquet" and self.streams_large_files else None
        if large is not None:
            unrestricted = PreparedFile(b"", adopted=True, stream_writer=create_copy_writer(large))
        elif (file := read_file(path)) is not None:
            unrestricted = PreparedFile(file.data, adopted=True)
        else:
            raise FileError(
                f"{path} does not exist. A function that returns this path must write the file first."
            )
        try:
            if self.file_format == "csv":
                from comity.steps.enforcement.written_csv import build_expected_columns
                from comity.steps.tables.csv_normalization import normalize_csv

                data = normalize_csv(unrestricted.data, written, build_expected_columns(permitted))
                unrestricted = replace(unrestricted, data=data)
            if permitted is not None and (
                is_withholding_data(permitted)
                or needs_pii_scan(permitted)
                or (self.restricts_written and permitted.columns)
            ):
                return self._enforce_permit(unrestricted, large, permitted, written)
        except UnwritableError as exc:
            # Stage the file unchanged, so that the record of the discarded version has the digest of what the step
            # wrote.
            return replace(unrestricted, permit_violation=exc)
        return unrestricted

    def prepare_written_sample(self, written: WrittenFile, permitted: PermittedOutput) -> PreparedFile | None:
        if self.file_format != "csv":
            return None
        from comity.steps.enforcement.written_csv import require_no_merged_columns, restrict_csv

        whole = self.import_written_table(written)
        if whole.permit_violation is not None:
            raise whole.permit_violation
        cells = read_written_cells(whole.data, "csv")
        if not written.separator:
            require_no_merged_columns(cells, permitted)
        data, restriction = restrict_csv(whole.data, cells, permitted, sample_rows)
        return PreparedFile(data, restricted=restriction)

    def _enforce_permit(
        self,
        unrestricted: PreparedFile,
        large: OpenFile | None,
        permitted: PermittedOutput,
        written: WrittenFile,
    ) -> PreparedFile:
        """Check a file that a step wrote against its permit, and return the content that may be staged.

        - A file that exceeds the permit is reduced to its permitted part.
        - A compliant Parquet file is rewritten if the permit withholds any data, because withheld values could remain
          in the file's metadata.
        - Any other compliant file is returned unchanged.

        Raises:
            `UnwritableError`: if the file exceeds its permit, and restricting it is disabled or impossible.
        """
        from comity.steps.enforcement.restriction import restrict_table
        from comity.steps.enforcement.written_csv import require_no_merged_columns, restrict_csv

        cells = read_written_cells(large or unrestricted.data, self.file_format)
        is_csv = self.file_format == "csv"
        if is_csv and not written.separator:
            require_no_merged_columns(cells, permitted)
        try:
            require_within_permit(
                wrap_arrow_table(cells, "written")
                if is_csv
                else TableToCheck(cells.columns, cells.iter_column_batches, "written"),
                permitted,
            )
        except UnwritableError:
            if not (
                has_value_obligations(permitted) if self.restricts_written is None else self.restricts_written
            ):
                raise
            if is_csv:
                data, restriction = restrict_csv(unrestricted.data, cells, permitted)
                return PreparedFile(data, restricted=restriction)
            restriction = restrict_table(cells, permitted)
            return replace(self.prepare(restriction.table), restricted=restriction)
        if is_csv or not is_withholding_data(permitted):
            return unrestricted
        # Rewrite the file, because metadata, unused categories, and bytes between pages may contain withheld data that
        # no check inspects.
        return self.prepare(restrict_table(cells, with_obligations_satisfied(permitted)).table)

    def with_sealing(self, prepared: PreparedFile, heading: SealedFileHeader, key: bytes) -> PreparedFile:
        return replace(prepared, sealed=(heading, key))

    def with_salted_digest(self, prepared: PreparedFile) -> PreparedFile:
        return replace(prepared, salt=secrets.token_bytes(CONTENT_SALT_BYTES))

    def stage(self, slot: AssetPartition, prepared: PreparedFile) -> StagedFile:
        path = self._prepare_write_path(slot)
        data = prepared.data
        salt = prepared.salt
        # First commit any earlier version that was recorded but not committed by its writer, since it precedes this
        # version.
        self.asset_folder.commit_pending(path)
        if prepared.sealed is not None:
            return self._stage_sealed(path, prepared, *prepared.sealed)
        if prepared.stream_writer is not None:
            staging_path, lock, large = self._stage_large_file(path, prepared.stream_writer, salt)
            return StagedFile(path, staging_path, prepared, large.digest, lock, large)
        with ThreadPoolExecutor(max_workers=1) as executor:
            hashing = executor.submit(hashlib.sha256, data)
            staging_path, lock = self.asset_folder.stage(path, data, salt)
            return StagedFile(
                path, staging_path, prepared, compute_salted_digest(hashing.result().hexdigest(), salt), lock
            )

    def _stage_sealed(
        self, path: Path, prepared: PreparedFile, heading: SealedFileHeader, key: bytes
    ) -> StagedFile:
        """Encrypt and stage a file. The plaintext stays in memory, where `Storage.verify` reads it."""
        plaintext = PlaintextBuffer(path, prepared.data)
        with HashingWriter(plaintext) as hashing:
            if prepared.stream_writer is not None:
                prepared.stream_writer(cast("BinaryIO", hashing))
        data = plaintext.getvalue()
        require_sealable_size(path, len(data))
        digest = hashing.digest if prepared.stream_writer is not None else hashlib.sha256(data).hexdigest()
        digest = compute_salted_digest(digest, prepared.salt)
        staging_path, lock = self.asset_folder.stage(
            path, create_sealing_writer(data, digest, heading, key, prepared.salt)
        )
        return StagedFile(
            path,
            staging_path,
            replace(prepared, data=data),
            digest,
            lock,
            None,
            _read_stat_signature(staging_path),
        )

    def _stage_large_file(
        self, path: Path, write: ContentWriter, salt: bytes
    ) -> tuple[Path, WriterLock, LargeFile]:
        """Stage a large file, writing and hashing it in a single pass."""
        digests: list[str] = []

        def write_and_hash(file: BinaryIO) -> None:
            with HashingWriter(file) as hashing:
                write(cast("BinaryIO", hashing))
            digests.append(hashing.digest)

        staging_path, lock = self.asset_folder.stage(path, write_and_hash, salt)
        try:
            return (
                staging_path,
                lock,
                LargeFile(
                    staging_path, OpenFile(staging_path), compute_salted_digest(digests[0], salt), salt
                ),
            )
        except OSError as exc:
            lock.release()
            raise FileError(f"Cannot read {staging_path}: {exc.strerror}") from exc

    def verify(
        self, staged: StagedFile, permitted: PermittedOutput, declared: DeclaredColumns
    ) -> MeasuredVersion:
        from comity.steps.tables.arrow import validate_column_names
        from comity.steps.tables.csv_batches import CsvTable
        from comity.steps.tables.parquet_batches import ParquetTable
        from comity.steps.tables.subjects import collect_subjects

        staged.require_unchanged()
        data = staged.prepared.data
        large = staged.large
        adopted = staged.prepared.adopted
        if staged.prepared.permit_violation is not None:
            raise staged.prepared.permit_violation
        subjects = schema = None
        file = large.opened if large is not None else data
        if self.file_format == "csv":
            cells = CsvTable(file, adopted=adopted)
            result = TableToCheck(cells.columns, cells.iter_column_batches)
            count_rows = cells.count_rows
            if declared.subject in staged.prepared.float_types:
                read_ids = partial(cells.iter_column_batches, floats=staged.prepared.float_types)
                subjects = collect_subjects(declared.subject, result.names, read_ids)
                declared = replace(declared, subject="")
        else:
            table = ParquetTable(file)
            result = TableToCheck(table.columns, table.iter_column_batches)
            schema = table.schema
            count_rows = partial(len, table)
            validate_column_names(result.names)
            if adopted:
                for _ in table.iter_batches():
                    # Read every batch to confirm that the whole file is readable.
                    pass
        names = require_within_permit(result, permitted)
        subjects = validate_declared_columns(result, schema, declared) or subjects
        content = replace(self.measure_staged(staged), rows=count_rows(), columns=names, subjects=subjects)
        return replace(content, seal=staged.seal, salted=bool(staged.prepared.salt))

    def measure_staged(self, staged: StagedFile) -> MeasuredVersion:
        return MeasuredVersion(staged.digest, staged.size, MEDIA_TYPES[self.file_format], 0, ())

    def create_shared_file_writer(self, staged: StagedFile, prepared: PreparedFile) -> ContentWriter:
        def write(file: BinaryIO) -> None:
            with translate_disk_errors(f"Cannot read {staged.staging_path}"):
                create_copy_writer(OpenFile(staged.staging_path))(file)
            file.write(prepared.unsealed_salt)

        return write

    def commit_version(self, slot: AssetPartition, staged: StagedFile, sidecar: bytes) -> None:
        del slot
        if not self.asset_folder.commit_version(
            staged.path, staged.staging_path, replace_sidecar_salt(sidecar, staged.prepared.unsealed_salt)
        ):
            raise FileError(f"The staged data for {staged.path} no longer exists.")
        staged.lock.release()

    def restore_version(self, slot: AssetPartition, digest: str) -> bool:
        path = self.get_path(slot)
        self.asset_folder.commit_pending(path)
        current = read_own_version(path)
        return (current is not None and current.digest == digest) or self.asset_folder.restore_version(
            path, digest
        )

    def discard(self, staged: StagedFile) -> None:
        delete_staged(staged.staging_path)
        staged.lock.release()

    def release_staged(self, staged: StagedFile) -> None:
        staged.lock.abandon()

    def write_ungoverned(self, slot: AssetPartition, prepared: PreparedFile) -> None:
        path = self._prepare_write_path(slot)
        self.asset_folder.commit_pending(path)
        self.asset_folder.write(path, prepared.stream_writer or prepared.data)

    def read_current(self, slot: AssetPartition, description: str) -> StoredVersion[FormattedFile]:
        path = self.get_path(slot)
        recovered = self.asset_folder.commit_pending(path)
        file = read_own_version(path)
        if file is None:
            raise FileMissingError(
                f"There is no file for {description} at {path} yet. Materialize the asset, or wait for its step to"
                " finish."
            )
        version = FormattedFile(file, self.file_format).as_version(str(path), read_sidecar(path) or b"")
        return replace(version, recovered=recovered)

    def iter_staged_versions(self, slot: AssetPartition) -> Iterator[StoredVersion[FormattedFile]]:
        for staging_path in list_staged_files(self.get_path(slot))[-STAGED_VERSIONS_MAX:]:
            # Check this before querying the node, because a running writer may get its record only after the node
            # responds.
            is_abandoned = has_writer_exited(staging_path, time.time())
            file = read_own_version(staging_path)
            if file is not None:
                yield FormattedFile(file, self.file_format, is_abandoned).as_version(str(staging_path), b"")

    def commit_recovered_version(
        self, slot: AssetPartition, staged: StoredVersion[FormattedFile], sidecar: bytes
    ) -> None:
        sidecar = replace_sidecar_salt(sidecar, staged.content.file.salt)
        if self._is_unrecorded_duplicate(slot, staged.content.file, sidecar):
            self.delete_if_abandoned(slot, staged)
        elif staged.content.is_abandoned:
            self.asset_folder.commit_version(self.get_path(slot), staged.content.file.path, sidecar)
        else:
            self.asset_folder.commit_copy(self.get_path(slot), staged.content.file, sidecar)

    def _is_unrecorded_duplicate(self, slot: AssetPartition, file: VersionFile, sidecar: bytes) -> bool:
        """Check whether an uncommitted file duplicates the current version, but isn't the one the node recorded.

        Such a file has the same plaintext as the current version, but isn't encrypted in the way that the
        materialization record specifies.
        """
        record = parse_materialization_record(sidecar)
        seal = file.heading.seal if isinstance(file, SealedFile) else None
        if record is None or seal == record[1].seal:
            return False
        current = read_own_version(self.get_path(slot))
        was_sealed_later = seal is not None and seal.endswith(record[1].content.digest)
        return current is not None and current.digest == file.digest and not was_sealed_later

    def delete_if_abandoned(self, slot: AssetPartition, staged: StoredVersion[FormattedFile]) -> None:
        del slot
        if staged.content.is_abandoned:
            with contextlib.suppress(OSError):
                delete_staged(staged.content.file.path)


def _prepare_csv(table: Table | BatchedTable) -> PreparedFile:
    from comity.steps.tables.arrow import get_float_types
    from comity.steps.tables.batches import to_batches, to_batches_if_large
    from comity.steps.tables.csv_batches import write_large_csv

    float_types = get_float_types(table.schema)
    if (large := to_batches_if_large(table)) is not None:
        return PreparedFile(b"", stream_writer=partial(write_large_csv, large), float_types=float_types)
    file = io.BytesIO()
    write_large_csv(to_batches(table), file)
    return PreparedFile(file.getvalue(), float_types=float_types)


def read_written_cells(file: OpenFile | bytes, file_format: FileFormat) -> Any:
    """Read the table in a file that a step wrote, dropping pandas row-number columns.

    CSV values are returned as strings.

    Raises:
        `UnwritableError`: if the file is not a table.
    """
    from comity.steps.tables.arrow import parse_written_table, validate_column_names
    from comity.steps.tables.pandas_types import drop_row_number_columns
    from comity.steps.tables.parquet_batches import ParquetTable

    if file_format == "csv" and isinstance(file, bytes):
        return parse_written_table(file, file_format)
    table = ParquetTable(file)
    validate_column_names(table.columns, for_record=False)
    return table.select(drop_row_number_columns(table.schema.empty_table()).column_names)
