"""Encrypts and decrypts sealed files, and recognises them without a key. Plaintext is only ever in memory."""

from __future__ import annotations

import contextlib
import io
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, BinaryIO, Final, TypeAlias

from comity.node.client.key_transport import import_crypto_module
from comity.protocol.errors import DecodeError
from comity.protocol.exchange.sealing import (
    CONTENT_SALT_BYTES,
    MAGIC,
    SEALED_FOOTER,
    SEALED_HEADER_BYTES_MAX,
    SealedFileHeader,
    parse_sealed_header,
)
from comity.steps.storage.disk.large_files import (
    FILE_BYTES_MAX,
    ContentWriter,
    HashingWriter,
    InMemoryFile,
    LargeFile,
    apply_salt,
    create_copy_writer,
)
from comity.steps.storage.interfaces import FileError
from comity.steps.tables.open_file import OpenFile

CHUNK_BYTES: Final = 262_144
"""Bytes that are encrypted or decrypted at once. They stay in the processor's cache."""


@dataclass(frozen=True, slots=True)
class SealedFile:
    """A sealed file. `digest` (hex) and `size` are what it says of its plaintext: only `opened` finds out."""

    path: Path
    source: OpenFile | bytes = field(repr=False)
    heading: SealedFileHeader
    digest: str
    size: int

    @property
    def salt(self) -> bytes:
        """No salt lies beside it: the ciphertext has it."""
        return b""

    @property
    def version_source(self) -> bytes | Path:
        """Its content for another version, still sealed."""
        return self.source if isinstance(self.source, bytes) else self.path

    @property
    def content(self) -> bytes | ContentWriter:
        """Its content for a copy, still sealed."""
        return self.source if isinstance(self.source, bytes) else create_copy_writer(self.source)

    def decrypt(self, key: bytes) -> InMemoryFile:
        """The plaintext, after its last chunk and its digest were verified.

        Raises:
            FileError: the file is cut or changed, the key is another one, or the plaintext is too large.
            ConfigError: as `ciphers`.
        """
        require_sealable_size(self.path, self.size)
        heading, end = self.heading.to_bytes(), _get_size(self.source) - SEALED_FOOTER.size
        chunks = (
            _read_range(self.source, at, min(CHUNK_BYTES, end - at))
            for at in range(len(heading), end, CHUNK_BYTES)
        )
        plaintext = decrypt_chunks(self.path, chunks, key, heading, self.size)
        if (plaintext.digest, plaintext.size) != (self.digest, self.size):
            raise _build_corruption_error(self.path)
        return plaintext


def decrypt_chunks(
    path: Path, chunks: Iterable[bytes], key: bytes, context: bytes, size: int
) -> InMemoryFile:
    """The plaintext of a ciphertext, once its last chunk is verified. Raises as `SealedFile.decrypt`.

    The bytes after the first `size` are the salt of its digest.
    """
    from cryptography.exceptions import InvalidTag

    plaintext, salt = io.BytesIO(), bytearray()

    def append_plaintext(data: bytes) -> None:
        remaining = size - hashing.tell()
        hashing.write(data[:remaining])
        salt.extend(data[remaining:])
        if len(salt) > CONTENT_SALT_BYTES:
            raise _build_corruption_error(path)

    try:
        decryptor = import_crypto_module().Cobblestone256Decryptor(key, context)
        with HashingWriter(plaintext) as hashing:
            for chunk in chunks:
                append_plaintext(decryptor.update(chunk))
            append_plaintext(decryptor.finalize())
    except (InvalidTag, ValueError):
        raise _build_corruption_error(path) from None
    except OSError as exc:
        raise FileError(f"Cannot read {path}: {exc.strerror or exc}") from exc
    if len(salt) not in (0, CONTENT_SALT_BYTES):
        raise _build_corruption_error(path)
    return apply_salt(InMemoryFile(path, plaintext.getvalue(), hashing.digest), bytes(salt))


VersionFile: TypeAlias = InMemoryFile | LargeFile | SealedFile
"""The file of a version, as it was found."""


def _build_corruption_error(path: Path) -> FileError:
    return FileError(
        f"The sealed file {path} has been truncated or modified. Restore the file, or materialize the asset"
        " again."
    )


def require_sealable_size(path: Path, size: int) -> None:
    """Raises: FileError: a plaintext of this size could not be opened."""
    if size > FILE_BYTES_MAX:
        raise FileError(
            f"{path} is too large to seal. Sealed files are decrypted in memory and are limited to"
            f" {FILE_BYTES_MAX:,} bytes. Partition the asset."
        )


def _get_size(source: OpenFile | bytes) -> int:
    return len(source) if isinstance(source, bytes) else source.size


def _read_range(source: OpenFile | bytes, at: int, size: int) -> bytes:
    if isinstance(source, bytes):
        return source[at : at + size]
    view = source.open_view()
    view.seek(at)
    return view.read(size)


def parse_sealed_file(path: Path, source: OpenFile | bytes) -> SealedFile | None:
    """A file as a sealed one; None if it does not begin like one.

    Raises:
        FileError: it is cut or changed.
        OSError: it cannot be read.
    """
    first, length = _read_range(source, 0, SEALED_HEADER_BYTES_MAX), _get_size(source)
    if not first.startswith(MAGIC):
        return None
    try:
        heading = parse_sealed_header(first)
    except DecodeError:
        raise _build_corruption_error(path) from None
    digest, size = SEALED_FOOTER.unpack(_read_range(source, length - SEALED_FOOTER.size, SEALED_FOOTER.size))
    if size > length:
        raise _build_corruption_error(path)
    return SealedFile(path, source, heading, digest.hex(), size)


def open_if_sealed(path: Path) -> SealedFile | None:
    """Open a file if it is sealed. Raises: FileError: as `parse_sealed_file`."""
    # If it cannot be read, the reader of plain files says why.
    with contextlib.suppress(OSError):
        return parse_sealed_file(path, OpenFile(path))
    return None


def create_sealing_writer(
    data: bytes, digest: str, heading: SealedFileHeader, key: bytes, salt: bytes = b""
) -> ContentWriter:
    """Writes a plaintext with its digest (hex), and the salt of that digest, as a sealed file."""

    def write_sealed(file: BinaryIO) -> None:
        encryptor, view = (
            import_crypto_module().Cobblestone256Encryptor(key, heading.to_bytes()),
            memoryview(data),
        )
        file.write(heading.to_bytes())
        file.writelines(
            encryptor.update(view[at : at + CHUNK_BYTES]) for at in range(0, len(view), CHUNK_BYTES)
        )
        file.write(encryptor.update(salt) + encryptor.finalize())
        file.write(SEALED_FOOTER.pack(bytes.fromhex(digest), len(data)))

    return write_sealed


class PlaintextBuffer(io.BytesIO):
    """A file in memory that takes no more than can be opened again."""

    def __init__(self, path: Path, data: bytes = b"") -> None:
        super().__init__(data)
        self._path = path

    def write(self, data: Any, /) -> int:
        written = super().write(data)
        require_sealable_size(self._path, self.tell())
        return written
