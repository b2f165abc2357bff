"""Measures an export's startup, its cost for many columns, its memory for long rows, and what its options add."""

from __future__ import annotations

import os
import sys
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from benches.export_commands import PROGRAM, ExportNode, measure_command, run_export_node
from openpgp_keys import open_keyring

LIMITS: Final = ("startup", "columns", "memory", "options")
WIDTHS: Final = (500, 5_000)
WRITE_SOURCE: Final = """
import sys
import pyarrow as pa, pyarrow.parquet as pq

def build_rows(first, count, note_bytes, width):
    numbers = range(first, first + count)
    text = "the parcel arrived on time " * (note_bytes // 27)
    columns = {"id": [f"C{100000000 + n * 7}" for n in numbers], "email": [f"p{n}@mail.example" for n in numbers]}
    columns["note"] = [f"{n % 97} {text}" for n in numbers]
    for column in range(width):
        columns[f"c{column}"] = [f"v{n % 7}x{column}" if column % 2 else n * 3 + column for n in numbers]
    return pa.table(columns)

path, width, short_rows, long_rows = sys.argv[1], *map(int, sys.argv[2:])
with pq.ParquetWriter(path, build_rows(0, 1, 0, width).schema, compression="zstd", use_dictionary=False) as writer:
    for first in range(0, short_rows, 100_000):
        writer.write_table(build_rows(first, min(100_000, short_rows - first), 27, width))
    for first in range(short_rows, short_rows + long_rows, 40):
        writer.write_table(build_rows(first, 40, 1_000_000, width))
"""
"""The program that writes a source. It runs in another process, because a child inherits its parent's peak memory."""


def write_source(path: Path, short_rows: int, *, long_rows: int = 0, width: int = 0) -> Path:
    measure_command([sys.executable, "-c", WRITE_SOURCE, path, width, short_rows, long_rows], path.parent)
    return path


def iter_commands(
    node: ExportNode, folder: Path, limits: Sequence[str], rows: int
) -> Iterator[tuple[str, list[object]]]:
    """Write the sources, and yield each command with its label."""

    def build_export(name: str, source: Path, suffix: str = "csv") -> list[object]:
        export: list[object] = [
            PROGRAM,
            "export",
            f"exports/{name}",
            "--from",
            source,
            "--to",
            f"{name}.{suffix}",
        ]
        return [*export, "--home", node.home, "--purpose", "study"]

    if "startup" in limits:
        yield "60 rows", build_export("small", write_source(folder / "60.parquet", 60))
        yield "imports", [sys.executable, "-c", "import pandas, pyarrow"]
    for width in WIDTHS if "columns" in limits else ():
        yield (
            f"{width} columns",
            build_export(f"wide{width}", write_source(folder / f"{width}.parquet", 50, width=width)),
        )
    if "memory" in limits:
        source = write_source(folder / "late.parquet", 120_000, long_rows=600)
        yield "long rows csv", build_export("long_csv", source)
        yield "long rows parquet", build_export("long_parquet", source, "parquet")
    if "options" in limits:
        source = write_source(folder / "many.parquet", rows)
        with open_keyring() as keyring:
            (folder / "vendor.asc").write_bytes(keyring.export(keyring.create_key()))
        yield "plain", build_export("plain", source)
        yield "indexed", build_export("indexed", source)
        yield "encrypted", [*build_export("encrypted", source, "csv.pgp"), "--encrypt-to", "vendor.asc"]


def measure_limits(limits: Sequence[str], rows: int, rounds: int) -> dict[str, list[float]]:
    kept = {name: ["note"] for name in ("small", "long_csv", "long_parquet", "plain", "indexed", "encrypted")}
    for width in WIDTHS if "columns" in limits else ():
        kept[f"wide{width}"] = ["note", *(f"c{column}" for column in range(width))]
    samples = defaultdict[str, list[float]](list)
    with run_export_node(kept, ["indexed"]) as node:
        (folder := node.home.parent / "export").mkdir()
        for label, command in list(iter_commands(node, folder, limits, rows)) * rounds:
            results = measure_command(command, folder, node.pid if command[0] == PROGRAM else None)
            progress = {measure: round(value, 2) for measure, value in results.items()}
            print(f"{label}: {progress}, load {os.getloadavg()[0]:.1f}", file=sys.stderr)
            for measure, value in results.items():
                samples[f"{label} {measure}"].append(value)
    return samples
