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
from comity.protocol.exchange.sealing import CONTENT_SALT_BYTES, MAGIC, SealedFileHeader, salted
from comity.protocol.exchange.sidecar import with_salt
from comity.steps.enforcement.checking import TableToCheck, require_within, result_in
from comity.steps.enforcement.column_names import groups_for, replaced_names
from comity.steps.enforcement.obligations import as_met, changes_values, withholds
from comity.steps.storage.dataset_names import file_dataset
from comity.steps.storage.declared_columns import DeclaredColumns, require_declared
from comity.steps.storage.disk.asset_folder import (
    NEXT_MAX,
    AssetFolder,
    holds,
    read_file,
    read_own,
    read_sidecar,
    read_whole,
    require_no_alias,
    unfinished,
    writer_has_ended,
)
from comity.steps.storage.disk.large_files import (
    ContentWriter,
    HashingWriter,
    InMemoryFile,
    LargeFile,
    copy_of,
    opened_large,
)
from comity.steps.storage.disk.local_paths import require_room
from comity.steps.storage.disk.locks import WriterLock, delete_staged
from comity.steps.storage.disk.sealed_files import (
    PlaintextBuffer,
    SealedFile,
    VersionFile,
    require_sealable,
    sealing,
)
from comity.steps.storage.generations import actuation_in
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
    disk_errors,
)
from comity.steps.tables.formats import MEDIA_TYPES, FileFormat, UnwritableError, unwritable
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
    def salt_beside(self) -> bytes:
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
            stands = _state_of(self.beside) == self.ciphertext
        else:
            stands = holds(self.beside, self.prepared.data) if self.large is None else self.large.stands
        if not stands:
            raise unwritable("staged_bytes_changed", "The staged data was modified after it was written.")
        if self.ciphertext is None and self.prepared.data.startswith(MAGIC):
            raise unwritable(
                "not_a_table",
                "The output is itself a sealed file, which readers would mistake for a different version. A"
                " step cannot store one of Comity's encrypted files as an unencrypted output.",
            )


def _state_of(path: Path) -> tuple[int, int, int]:
    with disk_errors(f"Cannot read {path}"):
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
    def plain(self) -> InMemoryFile | LargeFile:
        """The file for a parser. Raises: FileError: it is sealed, and was not opened."""
        if not isinstance(self.file, SealedFile):
            return self.file
        if self.opened is None:
            raise FileError(f"{self.file.path} {NO_KEY}")
        return self.opened

    def as_version(self, where: str, sidecar: bytes) -> StoredVersion[FormattedFile]:
        # A writer may have replaced the sidecar since the file was read. A copy must not get that version's salt.
        file, sidecar = self.file, with_salt(sidecar, self.file.salt)
        version: StoredVersion[FormattedFile] = StoredVersion(
            self, file.digest, file.size, where, sidecar, MEDIA_TYPES[self.form], salted=bool(file.salt)
        )
        if not isinstance(file, SealedFile):
            return version

        def opened(key: bytes) -> FormattedFile:
            return replace(self, opened=file.opened(key))

        return replace(version, sealed=(file.heading, opened))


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

    def apart(self, way: str) -> Self:
        return replace(self, place=self.place.apart(way))

    def path(self, slot: AssetPartition) -> Path:
        """The file of a slot. Raises as `AssetFolder.path`."""
        return self.place.path(slot.path, slot.partition, self.form)

    def _prepare_path(self, slot: AssetPartition) -> Path:
        """Return the file to write a slot to. Raises `FileError` if that would overwrite another slot."""
        self.place.prepare_partition(slot.path, slot.partition)
        path = self.path(slot)
        require_no_alias(path, slot.name, slot.partition)
        return path

    def dataset(self, slot: AssetPartition) -> DatasetLocation | None:
        """The file of an asset, or the folder of its partitions."""
        return file_dataset(self.place.root.joinpath(*slot.path) if slot.partition else self.path(slot))

    def require_place(self, *slots: AssetPartition) -> None:
        for slot in slots:
            require_room(self.path(slot))

    def prepare(self, table: Table | BatchedTable) -> PreparedFile:
        from comity.steps.tables.arrow import table_bytes
        from comity.steps.tables.batches import in_batches, whole
        from comity.steps.tables.parquet_batches import write_parquet

        if self.form == "parquet" and (large := in_batches(table)) is not None:
            return PreparedFile(b"", parts=partial(write_parquet, large))
        return PreparedFile(table_bytes(whole(table), self.form))

    def adopt(self, written: WrittenFile, permitted: PermittedOutput | None = None) -> PreparedFile:
        path = Path(written.path)
        large = opened_large(path) if self.form == "parquet" and self.in_parts else None
        if large is not None:
            whole = PreparedFile(b"", adopted=True, parts=copy_of(large))
        elif (file := read_file(path)) is not None:
            whole = PreparedFile(file.data, adopted=True)
        else:
            raise FileError(
                f"{path} does not exist. A function that returns this path must write the file first."
            )
        try:
            if self.form == "csv":
                from comity.steps.tables.csv_normalization import uniform_csv

                whole = replace(whole, data=uniform_csv(whole.data, written))
            if permitted is not None and (withholds(permitted) or (self.narrows and permitted.columns)):
                return self._within_permit(whole, large, permitted)
        except UnwritableError as exc:
            # Stage the file unchanged, so that the record of the discarded version names the bytes that the work wrote.
            return replace(whole, beyond=exc)
        return whole

    def _within_permit(
        self, whole: PreparedFile, large: OpenFile | None, permitted: PermittedOutput
    ) -> PreparedFile:
        """A written file as it is, if it is within its permit; otherwise its permitted part.

        Raises:
            UnwritableError: it is beyond its permit, and is not to be restricted or cannot be.
        """
        from comity.steps.enforcement.restriction import restricted

        cells, is_csv = written_cells(large or whole.data, self.form), self.form == "csv"
        try:
            require_within(
                result_in(cells, "written")
                if is_csv
                else TableToCheck(cells.columns, cells.rows_of, "written"),
                permitted,
            )
        except UnwritableError:
            if not (changes_values(permitted) if self.narrows is None else self.narrows):
                raise
            kept = restricted(cells, permitted)
            return replace(self.prepare(kept.table), restricted=kept)
        if is_csv or not withholds(permitted):
            return whole
        # Metadata, unused categories and the bytes between pages may hold withheld data. No check sees these parts.
        return self.prepare(restricted(cells, as_met(permitted)).table)

    def to_seal(self, prepared: PreparedFile, heading: SealedFileHeader, key: bytes) -> PreparedFile:
        return replace(prepared, sealed=(heading, key))

    def to_salt(self, prepared: PreparedFile) -> PreparedFile:
        return replace(prepared, salt=secrets.token_bytes(CONTENT_SALT_BYTES))

    def stage(self, slot: AssetPartition, prepared: PreparedFile) -> StagedFile:
        path, data, salt = self._prepare_path(slot), prepared.data, prepared.salt
        # First put an earlier recorded version in place, if its writer did not. It is the version before this one.
        self.place.finish(path)
        if prepared.sealed is not None:
            return self._staged_sealed(path, prepared, *prepared.sealed)
        if prepared.parts is not None:
            beside, lock, large = self._staged_in_parts(path, prepared.parts, salt)
            return StagedFile(path, beside, prepared, large.digest, lock, large)
        with ThreadPoolExecutor(max_workers=1) as beside_the_disk:
            hashing = beside_the_disk.submit(hashlib.sha256, data)
            beside, lock = self.place.stage(path, data, salt)
            return StagedFile(path, beside, prepared, salted(hashing.result().hexdigest(), salt), lock)

    def _staged_sealed(
        self, path: Path, prepared: PreparedFile, heading: SealedFileHeader, key: bytes
    ) -> StagedFile:
        """Stage a file sealed. Its plaintext stays in memory, where `verify` reads it."""
        plain = PlaintextBuffer(path, prepared.data)
        with HashingWriter(plain) as hashing:
            if prepared.parts is not None:
                prepared.parts(cast("BinaryIO", hashing))
        data = plain.getvalue()
        require_sealable(path, len(data))
        digest = hashing.digest if prepared.parts is not None else hashlib.sha256(data).hexdigest()
        digest = salted(digest, prepared.salt)
        beside, lock = self.place.stage(path, sealing(data, digest, heading, key, prepared.salt))
        return StagedFile(path, beside, replace(prepared, data=data), digest, lock, None, _state_of(beside))

    def _staged_in_parts(
        self, path: Path, write: ContentWriter, salt: bytes
    ) -> tuple[Path, WriterLock, LargeFile]:
        """Stage a large file. It is written and hashed once, at the same time."""
        digests: list[str] = []

        def hashed(file: BinaryIO) -> None:
            with HashingWriter(file) as hashing:
                write(cast("BinaryIO", hashing))
            digests.append(hashing.digest)

        beside, lock = self.place.stage(path, hashed, salt)
        try:
            return beside, lock, LargeFile(beside, OpenFile(beside), salted(digests[0], salt), salt)
        except OSError as exc:
            lock.release()
            raise FileError(f"Cannot read {beside}: {exc.strerror}") from exc

    def verify(
        self, staged: StagedFile, permitted: PermittedOutput, declared: DeclaredColumns
    ) -> MeasuredVersion:
        from comity.steps.tables.arrow import check_names, csv_summary
        from comity.steps.tables.parquet_batches import ParquetTable

        staged.require_unchanged()
        data, large, adopted = staged.prepared.data, staged.large, staged.prepared.adopted
        if staged.prepared.beyond is not None:
            raise staged.prepared.beyond
        if self.form == "csv":
            header = csv_summary(data, ()).names if permitted.obligations else ()
            wanted = {
                *(name for obliged in groups_for(header, permitted) for name in obliged.columns),
                *replaced_names(header, permitted),
                *declared.belongs,
                declared.subject,
            }
            texts = csv_summary(data, wanted, adopted=adopted)
            result = TableToCheck(texts.names, lambda some: [texts.some.select(some)])
            schema, rows = None, texts.rows
        else:
            table = ParquetTable(large.opened if large is not None else data)
            result, schema, rows = TableToCheck(table.columns, table.rows_of), table.schema, len(table)
            check_names(result.names)
            if adopted:
                for _ in table.tables():
                    # All of it can be read.
                    pass
        names, subjects = require_within(result, permitted), require_declared(result, schema, declared)
        content = replace(self.describe(staged), rows=rows, columns=names, subjects=subjects)
        return replace(content, seal=staged.seal, salted=bool(staged.prepared.salt))

    def describe(self, staged: StagedFile) -> MeasuredVersion:
        return MeasuredVersion(staged.digest, staged.size, MEDIA_TYPES[self.form], 0, ())

    def shared_file(self, staged: StagedFile, prepared: PreparedFile) -> ContentWriter:
        def write(file: BinaryIO) -> None:
            with disk_errors(f"Cannot read {staged.beside}"):
                copy_of(OpenFile(staged.beside))(file)
            file.write(prepared.salt_beside)

        return write

    def promote(self, slot: AssetPartition, staged: StagedFile, sidecar: bytes) -> None:
        del slot
        if not self.place.promote(
            staged.path, staged.beside, with_salt(sidecar, staged.prepared.salt_beside)
        ):
            raise FileError(f"The staged data for {staged.path} no longer exists.")
        staged.lock.release()

    def put_back(self, slot: AssetPartition, digest: str) -> bool:
        path = self.path(slot)
        self.place.finish(path)
        current = read_own(path)
        return (current is not None and current.digest == digest) or self.place.put_back(path, digest)

    def discard(self, staged: StagedFile) -> None:
        delete_staged(staged.beside)
        staged.lock.release()

    def leave(self, staged: StagedFile) -> None:
        staged.lock.leave()

    def put(self, slot: AssetPartition, prepared: PreparedFile) -> None:
        path = self._prepare_path(slot)
        self.place.finish(path)
        self.place.write(path, prepared.parts or prepared.data)

    def find(self, slot: AssetPartition, words: str) -> StoredVersion[FormattedFile]:
        path = self.path(slot)
        recovered = self.place.finish(path)
        file = self._read(path)
        if file is None:
            raise FileMissingError(
                f"There is no file for {words} at {path} yet. Materialize the asset, or wait for its step to"
                " finish."
            )
        version = FormattedFile(file, self.form).as_version(str(path), read_sidecar(path) or b"")
        return replace(version, recovered=recovered)

    def unfinished(self, slot: AssetPartition) -> Iterator[StoredVersion[FormattedFile]]:
        for beside in unfinished(self.path(slot))[-NEXT_MAX:]:
            # Check this before the node is asked: a running writer may get its record only after the answer.
            is_left = writer_has_ended(beside, time.time())
            file = self._read(beside)
            if file is not None:
                yield FormattedFile(file, self.form, is_left).as_version(str(beside), b"")

    def _read(self, path: Path) -> VersionFile | None:
        return read_whole(path) if self.form == "csv" else read_own(path)

    def finish(self, slot: AssetPartition, staged: StoredVersion[FormattedFile], sidecar: bytes) -> None:
        sidecar = with_salt(sidecar, staged.content.file.salt)
        if self._is_unrecorded_duplicate(slot, staged.content.file, sidecar):
            self.sweep(slot, staged)
        elif staged.content.is_left:
            self.place.promote(self.path(slot), staged.content.file.path, sidecar)
        else:
            self.place.promote_copy(self.path(slot), staged.content.file, sidecar)

    def _is_unrecorded_duplicate(self, slot: AssetPartition, file: VersionFile, sidecar: bytes) -> bool:
        """Whether a staged file has the plaintext of the version in place, under a seal that no record names."""
        record, seal = actuation_in(sidecar), file.heading.seal if isinstance(file, SealedFile) else None
        if record is None or seal == record[1].seal:
            return False
        there = read_own(self.path(slot))
        is_sealed_in_place = seal is not None and seal.endswith(record[1].content.digest)
        return there is not None and there.digest == file.digest and not is_sealed_in_place

    def sweep(self, slot: AssetPartition, staged: StoredVersion[FormattedFile]) -> None:
        del slot
        if staged.content.is_left:
            with contextlib.suppress(OSError):
                delete_staged(staged.content.file.path)


def written_cells(file: OpenFile | bytes, form: FileFormat) -> Any:
    """The cells of a file that the work has made, without the row numbers of pandas. Cells of CSV stay texts.

    Raises:
        UnwritableError: the file is not a table.
    """
    from comity.steps.tables.arrow import check_names, written_table
    from comity.steps.tables.pandas_types import without_row_numbers
    from comity.steps.tables.parquet_batches import ParquetTable

    if form == "csv" and isinstance(file, bytes):
        return written_table(file, form)
    table = ParquetTable(file)
    check_names(table.columns, recorded=False)
    return table.select(without_row_numbers(table.schema.empty_table()).column_names)
