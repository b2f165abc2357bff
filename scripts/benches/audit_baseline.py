"""Does only the unavoidable work of a full audit report, as a baseline for `scripts/bench audit`.

It hashes and decodes every record, copies each one to a hashed file, and writes each intent as JSON and as CSV. It
doesn't relate the records to each other, check the log, or verify its own output.

Usage: python audit_baseline.py STORE DIRECTORY
"""

from __future__ import annotations

import csv
import hashlib
import sqlite3
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec


def write_report(store: Path, folder: Path) -> None:
    digest = hashlib.sha256()
    folder.mkdir()
    with (
        closing(sqlite3.connect(f"{store.as_uri()}?mode=ro", uri=True)) as connection,
        (folder / "records").open("wb") as records,
        (folder / "rows.jsonl").open("wb") as json_rows,
        (folder / "rows.csv").open("w", encoding="utf-8", newline="") as csv_file,
    ):
        csv_rows = csv.writer(csv_file)
        for header, signatures, body in connection.execute("SELECT header, signatures, body FROM records"):
            # A record's ID is a hash of its header, which contains the hash of its body.
            record_id = hashlib.sha256(header).digest()
            fields: dict[str, Any] = msgspec.msgpack.decode(header)
            content: dict[str, Any] = msgspec.msgpack.decode(body)
            if hashlib.sha256(body).digest() != fields["body"]["digest"]:
                raise SystemExit(f"The record {record_id.hex()} was modified.")
            for part in (record_id, header, signatures, body):
                digest.update(part)
                records.write(part)
            if fields["kind"] == "intent":
                json_rows.write(msgspec.json.encode(content) + b"\n")
                csv_rows.writerow(content.values())
    (folder / "digest").write_text(digest.hexdigest())


if __name__ == "__main__":
    write_report(Path(sys.argv[1]), Path(sys.argv[2]))
