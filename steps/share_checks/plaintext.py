"""Opens the content of an uploaded file for random access, without its salt or its encryption.

A sealed file can be decrypted only from start to end, but Parquet is read from its footer. To keep the plaintext off
the disk and out of memory, it is copied to an unnamed temporary file under a seekable cipher, with a single-use key.
"""

from __future__ import annotations

import secrets
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, Final, TypeAlias, cast

from comity.node.client.runner_pipe import FileCheckJob
from comity.protocol.exchange.sealing import CONTENT_SALT_BYTES
from comity.steps.storage.disk.sealed_files import parse_sealed_file
from comity.steps.tables.open_file import FileView, OpenFile

OpenView: TypeAlias = Callable[[], FileView]
_AES_BLOCK_BYTES: Final = 16


def open_plaintext(job: FileCheckJob) -> OpenView:
    """Return a function that opens an independent stream of an uploaded file's content.

    Raises:
        `FileError`: if a sealed file can't be decrypted, or doesn't have the digest in its footer.
    """
    path = Path(job.path)
    file = OpenFile(path)
    sealed = parse_sealed_file(path, file) if job.key else None
    if sealed is None:
        salt_bytes = CONTENT_SALT_BYTES if job.is_salted else 0
        return partial(FileView, file, max(0, file.size - salt_bytes))
    key = secrets.token_bytes(32)
    # The system's temporary directory may be in memory.
    with tempfile.TemporaryFile(dir=path.parent) as copy:
        sealed.decrypt_into(cast("BinaryIO", _EncryptingWriter(copy.write, key)), job.key)
        copy.flush()
        return partial(_DecryptingView, OpenFile(copy.fileno()), key)


def _start_cipher(key: bytes, position: int) -> Any:
    from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

    block, skipped = divmod(position, _AES_BLOCK_BYTES)
    cipher = Cipher(algorithms.AES(key), modes.CTR(block.to_bytes(_AES_BLOCK_BYTES))).encryptor()
    cipher.update(bytes(skipped))
    return cipher


class _EncryptingWriter:
    def __init__(self, write: Callable[[bytes], int], key: bytes) -> None:
        self._write = write
        self._cipher = _start_cipher(key, 0)

    def write(self, data: bytes) -> int:
        return self._write(self._cipher.update(data))


class _DecryptingView(FileView):
    def __init__(self, file: OpenFile, key: bytes) -> None:
        super().__init__(file)
        self._key = key

    def read(self, size: int = -1) -> bytes:
        cipher = _start_cipher(self._key, self.tell())
        plaintext: bytes = cipher.update(super().read(size))
        return plaintext
