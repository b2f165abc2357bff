"""Searches raw files for leaked values, as someone could without Comity or a Delta or Iceberg library."""

from __future__ import annotations

import io
import zlib
from contextlib import suppress
from pathlib import Path
from urllib.parse import unquote

import pyarrow.parquet as pq


def extract_searchable_text(file: Path) -> str:
    """Return a string with a file's path, its raw bytes, and any decompressed Parquet or Avro content."""
    data = file.read_bytes()
    parts = [unquote(str(file)), data]
    if data.startswith(b"PAR1"):
        # A node stores a shared file with the salt appended.
        table = data[:-32] if data[:-32].endswith(b"PAR1") else data
        parts.append(pq.ParquetFile(io.BytesIO(table)).read().to_pylist())
    # An Avro file's last 16 bytes are the sync marker that ends each block. Each block starts with two variable-length
    # integers.
    for block in data.split(data[-16:])[1:] if data.startswith(b"Obj\x01") else ():
        for start in range(2, 8):
            with suppress(zlib.error):
                parts.append(zlib.decompressobj(-15).decompress(block[start:]))
    return str(parts)


def find_paths_containing(folder: Path, marker: str) -> list[str]:
    """List the files and folders under `folder` whose path or content contains `marker`."""
    texts = {
        path: extract_searchable_text(path) if path.is_file() else unquote(path.name)
        for path in folder.rglob("*")
    }
    return sorted(str(path.relative_to(folder)) for path, text in texts.items() if marker in text)
