"""A stopped node with a witnessed log, and edits that its operator can make."""

from __future__ import annotations

import shutil
import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import trio
from structlog.testing import capture_logs

from api_calls import make
from audited import month, until
from comity.attestation.authority.signing import SigningKey
from comity.attestation.logs.notes import COSIGNATURE_KEY_TYPE, Verifier, cosign, parse_checkpoint, parse_note
from comity.node.client.audit_client import AuditClient
from comity.node.node_dir.node_directory import NodeDirectory
from command_line import comity
from houses import short_folder, street
from older_stores import sql

REFUSAL = "kind = 'refusal'"
RENUMBER = """
CREATE TABLE copy AS SELECT row_number() OVER (ORDER BY position) - 1, id FROM leaves;
DELETE FROM leaves; INSERT INTO leaves SELECT * FROM copy; DELETE FROM subtrees;
CREATE TABLE numbers AS SELECT row, row_number() OVER (PARTITION BY log ORDER BY own_index) - 1 AS n FROM records
WHERE own_index IS NOT NULL;
UPDATE records SET own_index = NULL; UPDATE records SET own_index = (SELECT n FROM numbers WHERE row = records.row);
"""
REMOVE = f"""
DELETE FROM leaves WHERE id IN (SELECT id FROM records WHERE {REFUSAL}); DELETE FROM records WHERE {REFUSAL}; {RENUMBER}
"""
CUT = f"""
DELETE FROM leaves WHERE position >= (SELECT position FROM leaves JOIN records USING (id) WHERE {REFUSAL});
DELETE FROM records WHERE row >= (SELECT row FROM records WHERE {REFUSAL}); DELETE FROM subtrees;
"""
UNSIGN = "DELETE FROM checkpoints; DELETE FROM witnessed;"
OUTSIDER = SigningKey.from_seed(bytes(32))
OUTSIDE = Verifier("witness.example", COSIGNATURE_KEY_TYPE, OUTSIDER.public_key)


@dataclass
class Clinic:
    """A stopped node with a refusal between two versions, and the report that it made while it ran."""

    home: NodeDirectory
    first: Path
    summary: Any
    refusal: str

    def copy(self, place: Path, script: str = "") -> Clinic:
        home = NodeDirectory(
            Path(shutil.copytree(self.home.path, place / f"home{len(list(place.iterdir()))}"))
        )
        with closing(sqlite3.connect(home.store)) as store:
            store.executescript(script)
        return Clinic(home, self.first, self.summary, self.refusal)

    def audit(self, *words: object, status: int = 0) -> tuple[Path, Any]:
        """A new report. `verify` has to say the same of it."""
        out = self.home.path.with_name(f"report{time.monotonic_ns()}")
        summary = comity(
            "audit", "--home", self.home.path, "--out", out, "--json", *words, status=status
        ).json
        checked = comity("verify", out, "--json", status=status).json
        assert [
            key
            for key in ("missing", "enforced", "timeline", "log", "headline")
            if checked[key] != summary[key]
        ] == []
        assert checked["reworded"] == []
        return out, summary

    def run(self, **options: Any) -> None:
        """Start the node without its partner, have it sign a checkpoint, and stop it."""

        async def briefly() -> None:
            async with street() as here:
                house = await here.start(self.home, **options)
                await house.ask(lambda client: AuditClient(client).request_cosignatures(), "reader")
                await house.end()

        trio.run(briefly)

    def cosigned(self, at: int, note: bytes | None = None) -> None:
        """Add the cosignature of an outside witness, by default on the newest checkpoint."""
        signed = parse_note(note or sql(self.home.store, "SELECT note FROM checkpoints ORDER BY size")[-1][0])
        checkpoint, data = (
            parse_checkpoint(signed),
            signed.with_signatures(cosign(signed, OUTSIDE.name, OUTSIDER, at)),
        )
        row = (checkpoint.origin, OUTSIDE.name, str(OUTSIDE), checkpoint.size, at, data.to_bytes())
        sql(self.home.store, "INSERT OR REPLACE INTO witnessed VALUES (?, ?, ?, ?, ?, ?)", *row)


def stopped_clinic() -> Iterator[Clinic]:
    async def work(place: Path) -> Clinic:
        async with month(place, busy=False) as m:
            await make(m.north, await m.ask("a", "plain/a"), b"a")
            await m.audit()
            await m.ask("refused", "forbidden/x")
            await make(m.north, await m.ask("b", "plain/b"), b"b")
            begun = int(time.time())

            async def is_later() -> bool:
                return int(time.time()) > begun

            # So that a period can end between the log's beginning and its last cosignature.
            await until(is_later)
            folder, summary = await m.audit()
            await m.north.end()
        ((refusal,),) = sql(m.north.home.store, f"SELECT id FROM records WHERE {REFUSAL}")
        return Clinic(m.north.home, folder, summary, refusal.hex())

    with short_folder() as place:
        with capture_logs():
            made = trio.run(work, place)
        yield made


def is_missing(summary: Any, *words: str) -> bool:
    return any(all(word in sentence for word in words) for sentence in summary["missing"])
