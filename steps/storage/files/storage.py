"""Stages, verifies and promotes versions as Parquet or CSV files, and checks or restricts a `WrittenFile`.

Versions are staged next to their place, and replace the version before at once.
"""

from __future__ import annotations

import contextlib
import hashlib
import secrets
import time
from collections.abc import Iterator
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
from comity.steps.enforcement.column_names import find_replaced_columns, resolve_count_obligations
from comity.steps.enforcement.obligations import (
    has_value_obligations,
    is_withholding_data,
    with_obligations_satisfied,
)
from comity.steps.storage.dataset_names import build_file_dataset_name
from comity.steps.storage.declared_columns import DeclaredColumns, validate_declared_columns
from comity.steps.storage.disk.asset_folder import (
    NEXT_MAX,
    AssetFolder,
    has_exact_content,
    has_writer_exited,
    list_staged_files,
    read_file,
    read_own_version,
    read_sidecar,
    read_version_into_memory,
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
from comity.steps.storage.generations import parse_materialization_record
from comity.steps.storage.interfaces import (
    NO_KEY,
    TOGETHER_BYTES,
    AssetPartition,
    FileError,
    FileMissingError,
    MeasuredVersion,
    Storage,
    StoredVersion,
    WrittenFile,
    translate_disk_errors,
)
from comity.steps.tables.formats import MEDIA_TYPES, FileFormat, UnwritableError, build_unwritable_error
from comity.steps.tables.open_file import OpenFile

if TYPE_CHECKING:
    from comity.node.client import PermittedOutput
    from comity.steps.enforcement.restriction import RestrictedTable
    from comity.steps.tables.arrow import Table
    from comity.steps.tables.batches import BatchedTable


@dataclass(frozen=True, slots=True)
class PreparedFile:
    """The bytes of a file.

    Attributes:
        parts: writes a large file in parts. Then `data` is empty.
        adopted: the work has written the bytes itself.
        beyond: why the bytes are no table within their permit, if that is known before they are staged.
        restricted: what was taken out of a file that the work has written.
        sealed: the heading and the key under which it is staged.
        salt: of its digest; empty for a plain digest.
    """

    data: bytes
    adopted: bool = False
    beyond: UnwritableError | None = None
    parts: ContentWriter | None = None
    restricted: RestrictedTable | None = None
    sealed: tuple[SealedFileHeader, bytes] | None = field(default=None, repr=False)
    salt: bytes = field(default=b"", repr=False)

    @property
    def unsealed_salt(self) -> bytes:
        """The salt that lies beside the file. That of a sealed file is only in its ciphertext."""
        return self.salt if self.sealed is None else b""

    @property
    def size(self) -> int:
        return len(self.data) if self.parts is None else TOGETHER_BYTES


@dataclass(frozen=True, slots=True)
class StagedFile:
    """A staged file, the bytes that were written into it, and their digest.

    `lock`: while it is held, no other process deletes the file. `large`: the file itself, if it was written in parts.
    `ciphertext`: the state of a sealed file when it was written.
    """

    path: Path
    beside: Path
    prepared: PreparedFile
    digest: str
    lock: WriterLock = field(repr=False, compare=False)
    large: LargeFile | None = None
    ciphertext: tuple[int, int, int] | None = None

    @property
    def seal(self) -> bytes:
        return self.prepared.sealed[0].seal if self.prepared.sealed is not None else b""

    @property
    def size(self) -> int:
        return len(self.prepared.data) if self.large is None else self.large.size

    def require_unchanged(self) -> None:
        """Check that nobody else has changed the file since it was written.

        A large or sealed file was hashed while it was written. Its time and its size show changes, and it is not hashed
        again.

        Raises:
            UnwritableError: somebody has.
            FileError: the file cannot be read.
        """
        if self.ciphertext is not None:
            stands = _read_stat_signature(self.beside) == self.ciphertext
        else:
            stands = (
                has_exact_content(self.beside, self.prepared.data)
                if self.large is None
                else self.large.is_unchanged
            )
        if not stands:
            raise build_unwritable_error(
                "staged_bytes_changed", "The staged data was modified after it was written."
            )
        if self.ciphertext is None and self.prepared.data.startswith(MAGIC):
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
    """A file with its format.

    `is_left`: the file is staged, and its writer had ended before it was read. `opened`: the plaintext of a sealed
    file. `file` stays sealed, so that no copy of it is in clear.
    """

    file: VersionFile
    form: FileFormat
    is_left: bool = False
    opened: InMemoryFile | None = None

    @property
    def plaintext(self) -> InMemoryFile | LargeFile:
        """The file for a parser. Raises: FileError: it is sealed, and was not opened."""
        if not isinstance(self.file, SealedFile):
            return self.file
        if self.opened is None:
            raise FileError(f"{self.file.path} {NO_KEY}")
        return self.opened

    def as_version(self, where: str, sidecar: bytes) -> StoredVersion[FormattedFile]:
        # A writer may have replaced the sidecar since the file was read. A copy must not get that version's salt.
        file, sidecar = self.file, replace_sidecar_salt(sidecar, self.file.salt)
        version: StoredVersion[FormattedFile] = StoredVersion(
            self, file.digest, file.size, where, sidecar, MEDIA_TYPES[self.form], salted=bool(file.salt)
        )
        if not isinstance(file, SealedFile):
            return version

        def decrypt(key: bytes) -> FormattedFile:
            return replace(self, opened=file.decrypt(key))

        return replace(version, sealed=(file.heading, decrypt))


@dataclass(frozen=True, slots=True)
class FilesStorage(Storage[PreparedFile, StagedFile]):
    """Files below a folder, in one format.

    `narrows`: whether a written table beyond its permit is restricted, instead of discarded. By default it is only if
    the permit replaces values or has a condition.
    """

    place: AssetFolder
    form: FileFormat
    narrows: bool | None = None

    in_parts: ClassVar[bool] = True
    """Whether large files are written and verified in parts."""

    def with_isolated_storage(self, way: str) -> Self:
        return replace(self, place=self.place.get_isolated_folder(way))

    def get_path(self, slot: AssetPartition) -> Path:
        """The file of a slot. Raises as `AssetFolder.path`."""
        return self.place.resolve_path(slot.path, slot.partition, self.form)

    def _prepare_write_path(self, slot: AssetPartition) -> Path:
        """Return the file to write a slot to. Raises `FileError` if that would overwrite another slot."""
        self.place.prepare_partition(slot.path, slot.partition)
        path = self.get_path(slot)
        require_no_alias(path, slot.name, slot.partition)
        return path

    def get_dataset_name(self, slot: AssetPartition) -> DatasetLocation | None:
        """The file of an asset, or the folder of its partitions."""
        return build_file_dataset_name(
            self.place.root.joinpath(*slot.path) if slot.partition else self.get_path(slot)
        )

    def require_valid_names(self, *slots: AssetPartition) -> None:
        for slot in slots:
            require_writable_path(self.get_path(slot))

    def prepare(self, table: Table | BatchedTable) -> PreparedFile:
        from comity.steps.tables.arrow import serialize_table
        from comity.steps.tables.batches import collect_table, to_batches_if_large
        from comity.steps.tables.parquet_batches import write_large_parquet

        if self.form == "parquet" and (large := to_batches_if_large(table)) is not None:
            return PreparedFile(b"", parts=partial(write_large_parquet, large))
        return PreparedFile(serialize_table(collect_table(table), self.form))

    def import_written_table(
        self, written: WrittenFile, permitted: PermittedOutput | None = None
    ) -> PreparedFile:
        path = Path(written.path)
        large = open_if_large(path) if self.form == "parquet" and self.in_parts else None
        if large is not None:
            whole = PreparedFile(b"", adopted=True, parts=create_copy_writer(large))
        elif (file := read_file(path)) is not None:
            whole = PreparedFile(file.data, adopted=True)
        else:
            raise FileError(
                f"{path} does not exist. A function that returns this path must write the file first."
            )
        try:
            if self.form == "csv":
                from comity.steps.tables.csv_normalization import normalize_csv

                whole = replace(whole, data=normalize_csv(whole.data, written))
            if permitted is not None and (
                is_withholding_data(permitted) or (self.narrows and permitted.columns)
            ):
                return self._enforce_permit(whole, large, permitted)
        except UnwritableError as exc:
            # Stage the file unchanged, so that the record of the discarded version names the bytes that the work wrote.
            return replace(whole, beyond=exc)
        return whole

    def _enforce_permit(
        self, whole: PreparedFile, large: OpenFile | None, permitted: PermittedOutput
    ) -> PreparedFile:
        """A written file as it is, if it is within its permit; otherwise its permitted part.

        Raises:
            UnwritableError: it is beyond its permit, and is not to be restricted or cannot be.
        """
        from comity.steps.enforcement.restriction import restrict_table

        cells, is_csv = read_written_cells(large or whole.data, self.form), self.form == "csv"
        try:
            require_within_permit(
                wrap_arrow_table(cells, "written")
                if is_csv
                else TableToCheck(cells.columns, cells.iter_column_batches, "written"),
                permitted,
            )
        except UnwritableError:
            if not (has_value_obligations(permitted) if self.narrows is None else self.narrows):
                raise
            kept = restrict_table(cells, permitted)
            return replace(self.prepare(kept.table), restricted=kept)
        if is_csv or not is_withholding_data(permitted):
            return whole
        # Metadata, unused categories and the bytes between pages may hold withheld data. No check sees these parts.
        return self.prepare(restrict_table(cells, with_obligations_satisfied(permitted)).table)

    def with_sealing(self, prepared: PreparedFile, heading: SealedFileHeader, key: bytes) -> PreparedFile:
        return replace(prepared, sealed=(heading, key))

    def with_salted_digest(self, prepared: PreparedFile) -> PreparedFile:
        return replace(prepared, salt=secrets.token_bytes(CONTENT_SALT_BYTES))

    def stage(self, slot: AssetPartition, prepared: PreparedFile) -> StagedFile:
        path, data, salt = self._prepare_write_path(slot), prepared.data, prepared.salt
        # First put an earlier recorded version in place, if its writer did not. It is the version before this one.
        self.place.commit_pending(path)
        if prepared.sealed is not None:
            return self._stage_sealed(path, prepared, *prepared.sealed)
        if prepared.parts is not None:
            beside, lock, large = self._stage_large_file(path, prepared.parts, salt)
            return StagedFile(path, beside, prepared, large.digest, lock, large)
        with ThreadPoolExecutor(max_workers=1) as beside_the_disk:
            hashing = beside_the_disk.submit(hashlib.sha256, data)
            beside, lock = self.place.stage(path, data, salt)
            return StagedFile(
                path, beside, prepared, compute_salted_digest(hashing.result().hexdigest(), salt), lock
            )

    def _stage_sealed(
        self, path: Path, prepared: PreparedFile, heading: SealedFileHeader, key: bytes
    ) -> StagedFile:
        """Stage a file sealed. Its plaintext stays in memory, where `verify` reads it."""
        plain = PlaintextBuffer(path, prepared.data)
        with HashingWriter(plain) as hashing:
            if prepared.parts is not None:
                prepared.parts(cast("BinaryIO", hashing))
        data = plain.getvalue()
        require_sealable_size(path, len(data))
        digest = hashing.digest if prepared.parts is not None else hashlib.sha256(data).hexdigest()
        digest = compute_salted_digest(digest, prepared.salt)
        beside, lock = self.place.stage(
            path, create_sealing_writer(data, digest, heading, key, prepared.salt)
        )
        return StagedFile(
            path, beside, replace(prepared, data=data), digest, lock, None, _read_stat_signature(beside)
        )

    def _stage_large_file(
        self, path: Path, write: ContentWriter, salt: bytes
    ) -> tuple[Path, WriterLock, LargeFile]:
        """Stage a large file. It is written and hashed once, at the same time."""
        digests: list[str] = []

        def write_and_hash(file: BinaryIO) -> None:
            with HashingWriter(file) as hashing:
                write(cast("BinaryIO", hashing))
            digests.append(hashing.digest)

        beside, lock = self.place.stage(path, write_and_hash, salt)
        try:
            return (
                beside,
                lock,
                LargeFile(beside, OpenFile(beside), compute_salted_digest(digests[0], salt), salt),
            )
        except OSError as exc:
            lock.release()
            raise FileError(f"Cannot read {beside}: {exc.strerror}") from exc

    def verify(
        self, staged: StagedFile, permitted: PermittedOutput, declared: DeclaredColumns
    ) -> MeasuredVersion:
        from comity.steps.tables.arrow import summarize_csv, validate_column_names
        from comity.steps.tables.parquet_batches import ParquetTable

        staged.require_unchanged()
        data, large, adopted = staged.prepared.data, staged.large, staged.prepared.adopted
        if staged.prepared.beyond is not None:
            raise staged.prepared.beyond
        if self.form == "csv":
            header = summarize_csv(data, ()).names if permitted.obligations else ()
            wanted = {
                *(
                    name
                    for obliged in resolve_count_obligations(header, permitted)
                    for name in obliged.columns
                ),
                *find_replaced_columns(header, permitted),
                *declared.belongs,
                declared.subject,
            }
            texts = summarize_csv(data, wanted, adopted=adopted)
            result = TableToCheck(texts.names, lambda some: [texts.some.select(some)])
            schema, rows = None, texts.rows
        else:
            table = ParquetTable(large.opened if large is not None else data)
            result, schema, rows = (
                TableToCheck(table.columns, table.iter_column_batches),
                table.schema,
                len(table),
            )
            validate_column_names(result.names)
            if adopted:
                for _ in table.iter_batches():
                    # All of it can be read.
                    pass
        names, subjects = (
            require_within_permit(result, permitted),
            validate_declared_columns(result, schema, declared),
        )
        content = replace(self.measure_staged(staged), rows=rows, columns=names, subjects=subjects)
        return replace(content, seal=staged.seal, salted=bool(staged.prepared.salt))

    def measure_staged(self, staged: StagedFile) -> MeasuredVersion:
        return MeasuredVersion(staged.digest, staged.size, MEDIA_TYPES[self.form], 0, ())

    def create_shared_file_writer(self, staged: StagedFile, prepared: PreparedFile) -> ContentWriter:
        def write(file: BinaryIO) -> None:
            with translate_disk_errors(f"Cannot read {staged.beside}"):
                create_copy_writer(OpenFile(staged.beside))(file)
            file.write(prepared.unsealed_salt)

        return write

    def commit_version(self, slot: AssetPartition, staged: StagedFile, sidecar: bytes) -> None:
        del slot
        if not self.place.commit_version(
            staged.path, staged.beside, replace_sidecar_salt(sidecar, staged.prepared.unsealed_salt)
        ):
            raise FileError(f"The staged data for {staged.path} no longer exists.")
        staged.lock.release()

    def restore_version(self, slot: AssetPartition, digest: str) -> bool:
        path = self.get_path(slot)
        self.place.commit_pending(path)
        current = read_own_version(path)
        return (current is not None and current.digest == digest) or self.place.restore_version(path, digest)

    def discard(self, staged: StagedFile) -> None:
        delete_staged(staged.beside)
        staged.lock.release()

    def release_staged(self, staged: StagedFile) -> None:
        staged.lock.abandon()

    def put_ungoverned(self, slot: AssetPartition, prepared: PreparedFile) -> None:
        path = self._prepare_write_path(slot)
        self.place.commit_pending(path)
        self.place.write(path, prepared.parts or prepared.data)

    def read_current(self, slot: AssetPartition, words: str) -> StoredVersion[FormattedFile]:
        path = self.get_path(slot)
        recovered = self.place.commit_pending(path)
        file = self._read_version_file(path)
        if file is None:
            raise FileMissingError(
                f"There is no file for {words} at {path} yet. Materialize the asset, or wait for its step to"
                " finish."
            )
        version = FormattedFile(file, self.form).as_version(str(path), read_sidecar(path) or b"")
        return replace(version, recovered=recovered)

    def iter_staged_versions(self, slot: AssetPartition) -> Iterator[StoredVersion[FormattedFile]]:
        for beside in list_staged_files(self.get_path(slot))[-NEXT_MAX:]:
            # Check this before the node is asked: a running writer may get its record only after the answer.
            is_left = has_writer_exited(beside, time.time())
            file = self._read_version_file(beside)
            if file is not None:
                yield FormattedFile(file, self.form, is_left).as_version(str(beside), b"")

    def _read_version_file(self, path: Path) -> VersionFile | None:
        return read_version_into_memory(path) if self.form == "csv" else read_own_version(path)

    def commit_recovered_version(
        self, slot: AssetPartition, staged: StoredVersion[FormattedFile], sidecar: bytes
    ) -> None:
        sidecar = replace_sidecar_salt(sidecar, staged.content.file.salt)
        if self._is_unrecorded_duplicate(slot, staged.content.file, sidecar):
            self.delete_if_abandoned(slot, staged)
        elif staged.content.is_left:
            self.place.commit_version(self.get_path(slot), staged.content.file.path, sidecar)
        else:
            self.place.commit_copy(self.get_path(slot), staged.content.file, sidecar)

    def _is_unrecorded_duplicate(self, slot: AssetPartition, file: VersionFile, sidecar: bytes) -> bool:
        """Whether a staged file has the plaintext of the version in place, under a seal that no record names."""
        record, seal = (
            parse_materialization_record(sidecar),
            file.heading.seal if isinstance(file, SealedFile) else None,
        )
        if record is None or seal == record[1].seal:
            return False
        there = read_own_version(self.get_path(slot))
        is_sealed_in_place = seal is not None and seal.endswith(record[1].content.digest)
        return there is not None and there.digest == file.digest and not is_sealed_in_place

    def delete_if_abandoned(self, slot: AssetPartition, staged: StoredVersion[FormattedFile]) -> None:
        del slot
        if staged.content.is_left:
            with contextlib.suppress(OSError):
                delete_staged(staged.content.file.path)


def read_written_cells(file: OpenFile | bytes, form: FileFormat) -> Any:
    """The cells of a file that the work has made, without the row numbers of pandas. Cells of CSV stay texts.

    Raises:
        UnwritableError: the file is not a table.
    """
    from comity.steps.tables.arrow import parse_written_table, validate_column_names
    from comity.steps.tables.pandas_types import drop_row_number_columns
    from comity.steps.tables.parquet_batches import ParquetTable

    if form == "csv" and isinstance(file, bytes):
        return parse_written_table(file, form)
    table = ParquetTable(file)
    validate_column_names(table.columns, recorded=False)
    return table.select(drop_row_number_columns(table.schema.empty_table()).column_names)
