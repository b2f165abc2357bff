"""All that a file tells somebody who has its bytes, without Comity and without the library of a table format."""

from __future__ import annotations

import io
import zlib
from contextlib import suppress
from pathlib import Path
from urllib.parse import unquote

import pyarrow.parquet as pq


def extract_searchable_text(file: Path) -> str:
    """The path, the bytes, and the compressed parts of Parquet and Avro."""
    data = file.read_bytes()
    parts = [unquote(str(file)), data]
    if data.startswith(b"PAR1"):
        # A node keeps a shared file with its salt at the end.
        table = data[:-32] if data[:-32].endswith(b"PAR1") else data
        parts.append(pq.ParquetFile(io.BytesIO(table)).read().to_pylist())
    # The last bytes of Avro end each block, and two numbers of some bytes begin it.
    for block in data.split(data[-16:])[1:] if data.startswith(b"Obj\x01") else ():
        for start in range(2, 8):
            with suppress(zlib.error):
                parts.append(zlib.decompressobj(-15).decompress(block[start:]))
    return str(parts)


def find_paths_containing(folder: Path, marker: str) -> list[str]:
    """The files and folders below a folder that have a marker."""
    texts = {
        path: extract_searchable_text(path) if path.is_file() else unquote(path.name)
        for path in folder.rglob("*")
    }
    return sorted(str(path.relative_to(folder)) for path, text in texts.items() if marker in text)
