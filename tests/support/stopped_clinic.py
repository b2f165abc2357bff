"""A stopped node with a witnessed log, and SQL to tamper with its store, for tests of audit reports."""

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

from api_calls import materialize_output
from audit_scenario import poll_until, run_audit_scenario
from comity.attestation.authority.signing import SigningKey
from comity.attestation.logs.notes import COSIGNATURE_KEY_TYPE, Verifier, cosign, parse_checkpoint, parse_note
from comity.node.client.audit_client import AuditClient
from comity.node.node_dir.node_directory import NodeDirectory
from command_line import run_comity
from in_process_nodes import create_short_temp_dir, open_node_group
from older_stores import execute_sql

REFUSAL_FILTER = "kind = 'refusal'"
RENUMBER_LOG_SQL = """
CREATE TABLE copy AS SELECT row_number() OVER (ORDER BY position) - 1, id FROM leaves;
DELETE FROM leaves; INSERT INTO leaves SELECT * FROM copy; DELETE FROM subtrees;
CREATE TABLE numbers AS SELECT row, row_number() OVER (PARTITION BY log ORDER BY own_index) - 1 AS n FROM records
WHERE own_index IS NOT NULL;
UPDATE records SET own_index = NULL; UPDATE records SET own_index = (SELECT n FROM numbers WHERE row = records.row);
"""
REMOVE_REFUSAL_SQL = f"""
DELETE FROM leaves WHERE id IN (SELECT id FROM records WHERE {REFUSAL_FILTER});
DELETE FROM records WHERE {REFUSAL_FILTER}; {RENUMBER_LOG_SQL}
"""
TRUNCATE_LOG_SQL = f"""
DELETE FROM leaves WHERE position >= (SELECT position FROM leaves JOIN records USING (id) WHERE {REFUSAL_FILTER});
DELETE FROM records WHERE row >= (SELECT row FROM records WHERE {REFUSAL_FILTER}); DELETE FROM subtrees;
"""
DELETE_CHECKPOINTS_SQL = "DELETE FROM checkpoints; DELETE FROM witnessed;"
EXTERNAL_WITNESS_KEY = SigningKey.from_seed(bytes(32))
EXTERNAL_WITNESS = Verifier("witness.example", COSIGNATURE_KEY_TYPE, EXTERNAL_WITNESS_KEY.public_key)


@dataclass
class StoppedClinic:
    """A stopped node whose log has a refusal between two versions, and an audit report from when it was running."""

    home: NodeDirectory
    first: Path
    summary: Any
    refusal: str

    def copy(self, directory: Path, script: str = "") -> StoppedClinic:
        home = NodeDirectory(
            Path(shutil.copytree(self.home.path, directory / f"home{len(list(directory.iterdir()))}"))
        )
        with closing(sqlite3.connect(home.store)) as store:
            store.executescript(script)
        return StoppedClinic(home, self.first, self.summary, self.refusal)

    def audit(self, *arguments: object, status: int = 0) -> tuple[Path, Any]:
        """Generate an audit report, assert that `comity verify` agrees with it, and return its path and summary."""
        out = self.home.path.with_name(f"report{time.monotonic_ns()}")
        summary = run_comity(
            "audit", "--home", self.home.path, "--out", out, "--json", *arguments, status=status
        ).json
        checked = run_comity("verify", out, "--accept", "enforced,whole", "--json", status=status).json
        assert [
            key
            for key in ("missing", "enforced", "timeline", "log", "headline")
            if checked[key] != summary[key]
        ] == []
        assert checked["reworded"] == []
        return out, summary

    def run(self, **options: Any) -> None:
        """Start the node without its partner, have it sign a checkpoint, and stop it again."""

        async def run_briefly() -> None:
            async with open_node_group() as network:
                node = await network.start(self.home, **options)
                await node.call_api(lambda client: AuditClient(client).request_cosignatures(), "reader")
                await node.shut_down()

        trio.run(run_briefly)

    def add_cosignature(self, timestamp: int, note: bytes | None = None) -> None:
        """Store an external witness's cosignature of the checkpoint `note`, which defaults to the latest one."""
        signed = parse_note(
            note or execute_sql(self.home.store, "SELECT note FROM checkpoints ORDER BY size")[-1][0]
        )
        checkpoint = parse_checkpoint(signed)
        data = signed.with_signatures(cosign(signed, EXTERNAL_WITNESS.name, EXTERNAL_WITNESS_KEY, timestamp))
        row = (
            checkpoint.origin,
            EXTERNAL_WITNESS.name,
            str(EXTERNAL_WITNESS),
            checkpoint.size,
            timestamp,
            data.to_bytes(),
        )
        execute_sql(self.home.store, "INSERT OR REPLACE INTO witnessed VALUES (?, ?, ?, ?, ?, ?)", *row)


def create_stopped_clinic() -> Iterator[StoppedClinic]:
    async def populate_clinic(directory: Path) -> StoppedClinic:
        async with run_audit_scenario(directory, with_activity=False) as m:
            await materialize_output(m.north, await m.submit_named_step("a", "plain/a"), b"a")
            await m.generate_report()
            await m.submit_named_step("refused", "forbidden/x")
            await materialize_output(m.north, await m.submit_named_step("b", "plain/b"), b"b")
            start_time = int(time.time())

            async def is_later() -> bool:
                return int(time.time()) > start_time

            # Wait for the next second, so that a report period can end between the start of the log and its last
            # cosignature.
            await poll_until(is_later)
            folder, summary = await m.generate_report()
            await m.north.shut_down()
        ((refusal,),) = execute_sql(m.north.home.store, f"SELECT id FROM records WHERE {REFUSAL_FILTER}")
        return StoppedClinic(m.north.home, folder, summary, refusal.hex())

    with create_short_temp_dir() as directory:
        with capture_logs():
            clinic = trio.run(populate_clinic, directory)
        yield clinic


def is_reported_missing(summary: Any, *phrases: str) -> bool:
    return any(all(word in sentence for word in phrases) for sentence in summary["missing"])
