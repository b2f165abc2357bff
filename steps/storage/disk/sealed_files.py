"""Encrypts and decrypts sealed files, and detects them without a key. Plaintext exists only in memory."""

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
    compute_salted_digest,
    parse_sealed_header,
)
from comity.steps.storage.disk.large_files import (
    FILE_BYTES_MAX,
    ContentWriter,
    HashingWriter,
    InMemoryFile,
    LargeFile,
    create_copy_writer,
)
from comity.steps.storage.interfaces import FileError
from comity.steps.tables.open_file import OpenFile

CHUNK_BYTES: Final = 262_144
"""The number of bytes to encrypt or decrypt at a time, chosen to fit in the CPU cache."""


@dataclass(frozen=True, slots=True)
class SealedFile:
    """A sealed (encrypted) file that hasn't been decrypted yet.

    `digest` (hex) and `size` are the file's own claims about its plaintext, and are verified only by `decrypt`.
    """

    path: Path
    source: OpenFile | bytes = field(repr=False)
    heading: SealedFileHeader
    digest: str
    size: int

    @property
    def salt(self) -> bytes:
        """Empty bytes, because a sealed file's salt is inside the ciphertext instead of being stored next to it."""
        return b""

    @property
    def version_source(self) -> bytes | Path:
        """The file's encrypted bytes or its path, for storing the same content again as another version."""
        return self.source if isinstance(self.source, bytes) else self.path

    @property
    def content(self) -> bytes | ContentWriter:
        """The still-sealed bytes to write when copying this file, or a function that writes them."""
        return self.source if isinstance(self.source, bytes) else create_copy_writer(self.source)

    def decrypt(self, key: bytes) -> InMemoryFile:
        """Decrypt the file into memory, and return the plaintext once its last chunk and its digest are verified.

        Raises:
            `FileError`: if the file was truncated or modified, the key is wrong, or the plaintext is too large.
            `ConfigError`: if `import_crypto_module` can't provide the cipher.
        """
        require_sealable_size(self.path, self.size)
        plaintext = io.BytesIO()
        salt = self.decrypt_into(plaintext, key)
        return InMemoryFile(self.path, plaintext.getvalue(), self.digest, salt)

    def decrypt_into(self, sink: BinaryIO, key: bytes) -> bytes:
        """Stream the plaintext to `sink`, and return its salt. If this raises, whatever was written is unverified."""
        heading = self.heading.to_bytes()
        end = _get_size(self.source) - SEALED_FOOTER.size
        chunks = (
            _read_range(self.source, at, min(CHUNK_BYTES, end - at))
            for at in range(len(heading), end, CHUNK_BYTES)
        )
        digest, size, salt = _stream_plaintext(self.path, chunks, sink, key, heading, self.size)
        if (compute_salted_digest(digest, salt), size) != (self.digest, self.size):
            raise _build_corruption_error(self.path)
        return salt


def _stream_plaintext(
    path: Path, chunks: Iterable[bytes], sink: BinaryIO, key: bytes, context: bytes, size: int
) -> tuple[str, int, bytes]:
    """Decrypt chunks into `sink`, and return the content's unsalted digest, its size, and its salt."""
    from cryptography.exceptions import InvalidTag

    salt = bytearray()

    def append_plaintext(data: bytes) -> None:
        remaining = size - hashing.tell()
        hashing.write(data[:remaining])
        salt.extend(data[remaining:])
        if len(salt) > CONTENT_SALT_BYTES:
            raise _build_corruption_error(path)

    try:
        decryptor = import_crypto_module().Cobblestone256Decryptor(key, context)
        with HashingWriter(sink) as hashing:
            for chunk in chunks:
                append_plaintext(decryptor.update(chunk))
            append_plaintext(decryptor.finalize())
    except (InvalidTag, ValueError):
        raise _build_corruption_error(path) from None
    except OSError as exc:
        raise FileError(f"Cannot read {path}: {exc.strerror or exc}") from exc
    if len(salt) not in (0, CONTENT_SALT_BYTES):
        raise _build_corruption_error(path)
    return hashing.digest, hashing.tell(), bytes(salt)


VersionFile: TypeAlias = InMemoryFile | LargeFile | SealedFile
"""The file that contains an asset version, which is in memory, on disk, or still sealed."""


def _build_corruption_error(path: Path) -> FileError:
    return FileError(
        f"The sealed file {path} has been truncated or modified. Restore the file, or materialize the asset"
        " again."
    )


def require_sealable_size(path: Path, size: int) -> None:
    """Raise `FileError` if a plaintext of `size` bytes is too large to be decrypted in memory."""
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
    """Parse the header and trailer of a sealed file, or return `None` if `source` doesn't start like a sealed file.

    Raises:
        `FileError`: if the file was truncated or modified.
        OSError: if the file can't be read.
    """
    first = _read_range(source, 0, SEALED_HEADER_BYTES_MAX)
    length = _get_size(source)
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
    """Open `path` without decrypting it if it is a sealed file. Return `None` if it isn't, or if it can't be read.

    Raises:
        `FileError`: if the sealed file was truncated or modified.
    """
    # If the file can't be read, the code that reads unsealed files reports the reason.
    with contextlib.suppress(OSError):
        return parse_sealed_file(path, OpenFile(path))
    return None


def create_sealing_writer(
    data: bytes, digest: str, heading: SealedFileHeader, key: bytes, salt: bytes = b""
) -> ContentWriter:
    """Return a function that writes `data` as a sealed (encrypted) file, including its hex digest and the salt."""

    def write_sealed(file: BinaryIO) -> None:
        encryptor = import_crypto_module().Cobblestone256Encryptor(key, heading.to_bytes())
        view = memoryview(data)
        file.write(heading.to_bytes())
        file.writelines(
            encryptor.update(view[at : at + CHUNK_BYTES]) for at in range(0, len(view), CHUNK_BYTES)
        )
        file.write(encryptor.update(salt) + encryptor.finalize())
        file.write(SEALED_FOOTER.pack(bytes.fromhex(digest), len(data)))

    return write_sealed


class PlaintextBuffer(io.BytesIO):
    """An in-memory file for data that will be sealed, which rejects writes beyond the size that can be decrypted."""

    def __init__(self, path: Path, data: bytes = b"") -> None:
        super().__init__(data)
        self._path = path

    def write(self, data: Any, /) -> int:
        written = super().write(data)
        require_sealable_size(self._path, self.tell())
        return written
