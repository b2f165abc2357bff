"""A month of activity at two clinics that covers every outcome in an audit report, for tests of reports."""

from __future__ import annotations

import json
import shutil
import sqlite3
import time
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import trio

from api_calls import (
    build_step_request,
    create_approver,
    materialize_and_invalidate,
    materialize_output,
    materialize_released_asset,
    publish_automation_credential,
    submit_step,
)
from comity.node.audit import report_context
from comity.node.audit.file_encoding import encode_csv_header, encode_csv_row, read_report_rows
from comity.node.audit.row_writing import ReportWriter
from comity.node.audit.statement import ReportStatement
from comity.node.client import ReleaseRequest, StepMeasurement, WithdrawalRequest
from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.bodies.governance import Release
from comity.protocol.serialization.identifiers import sha256
from command_line import CommandResult, run_comity
from in_process_nodes import (
    DEADLINE_S,
    InProcessNode,
    create_coalition,
    create_signing_context,
    run_connected_nodes,
)
from memory_coalition import NORTH, SOUTH, build_policy_body
from node_barrier import UNTIL_SETTLED_S
from waiting import PollTimer

DIGEST = sha256(b"measured").hex()
CONTEXT = StepMeasurement("cpython-3.11.7", "linux-x86_64", DIGEST, 3, DIGEST, 1)
MALICIOUS_REASON = "=HYPERLINK(1); @Ada says <script>no</script>"
POLICY = build_policy_body(releases=(Release("released", (SOUTH,), ("data-protection-officer",)),))


async def run_cli(node: InProcessNode, *arguments: object, status: int | None = 0) -> CommandResult:
    return await trio.to_thread.run_sync(
        lambda: run_comity(*arguments, "--home", node.home.path, status=status)
    )


async def poll_until(poll):
    wait = PollTimer(DEADLINE_S)
    while not (result := await poll()):
        await wait.pause_async()
    return result


async def request_revote(node, service, intent: str) -> None:
    """Request a new vote on an intent, as the node does for an agent, and wait for the members' votes."""
    fetch_intent = partial(node.call_api, lambda client: client.get_intent(intent), "reader")
    request_count = (await fetch_intent())["asks"]
    await service.call(partial(service.core.retry_vote_request, bytes.fromhex(intent)))

    async def has_new_votes() -> bool:
        intent_status = await fetch_intent()
        return intent_status["asks"] > request_count and intent_status["standing"] not in ("asking", "held")

    await poll_until(has_new_votes)


def read_decision_rows(folder: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in (folder / "decisions.jsonl").read_text().splitlines()]


def delete_records(node: InProcessNode, where: str, *values: object) -> None:
    """Delete records directly from a node's database, as anyone with access to the file could."""
    with closing(sqlite3.connect(node.home.store)) as store, store:
        assert store.execute(f"DELETE FROM records WHERE {where}", values).rowcount


def tamper_and_resign_report(folder: Path, node, name: str, old: str, new: str) -> Path:
    """Copy a report, replace `old` with `new` once in its file `name`, and sign the copy with the node's key."""
    copy = Path(shutil.copytree(folder, folder.with_name(f"{folder.name}-{time.monotonic_ns()}")))
    text = (copy / name).read_bytes()
    assert old.encode() in text
    (copy / name).write_bytes(text.replace(old.encode(), new.encode(), 1))
    return resign_report(copy, node)


def resign_report(folder: Path, node, *, with_page: bool = False) -> Path:
    """Sign the current contents of a report folder with the node's key.

    If `with_page` is true, first regenerate the CSV table, the totals, and the HTML page to match the decision rows, as
    a modified program would.
    """
    statement = msgspec.json.decode((folder / "statement.json").read_bytes(), type=ReportStatement)
    for path in folder.glob("statement.*"):
        path.unlink()
    with report_context.open_report_context(create_signing_context(node.home), names=False) as report_sources:
        if with_page:
            writer = ReportWriter(
                folder, statement, report_sources.store, report_sources.history, report_sources.bundler
            )
            rows = list(read_report_rows(folder, statement))
            for row in rows:
                writer.tally.add_row(row)
            lines = (encode_csv_row(statement, row) for row in rows)
            (folder / "decisions.csv").write_bytes(encode_csv_header(statement) + b"".join(lines))
            statement.totals = writer.tally.count_by_outcome()
            writer.write_html_page(lambda *_: None)
        report_sources.sign_report(folder, statement)
    return folder


@dataclass
class AuditScenario:
    directory: Path
    north: InProcessNode
    south: InProcessNode
    intents: dict[str, str] = field(default_factory=dict)
    reports: int = 0

    async def generate_report(
        self, *arguments: object, node: InProcessNode | None = None, status: int = 0
    ) -> tuple[Path, Any]:
        """Run `comity audit`, and return the folder of the new report and the command's JSON output."""
        self.reports += 1
        folder = self.directory / f"report-{self.reports}"
        return folder, (
            await run_cli(node or self.north, "audit", *arguments, "--out", folder, "--json", status=status)
        ).json

    async def submit_named_step(self, name: str, asset: str, *inputs: str, **changes: Any) -> Any:
        request = build_step_request(
            asset, *inputs, **{"run": name, "purpose": "survival_study", "context": CONTEXT, **changes}
        )
        response = await submit_step(self.north, request)
        self.intents[name] = response.intent
        return response


@asynccontextmanager
async def run_audit_scenario(directory: Path, *, with_activity: bool = True) -> AsyncGenerator[AuditScenario]:
    async with run_connected_nodes(create_coalition(directory, (NORTH, SOUTH), policy=POLICY)) as nodes:
        scenario = AuditScenario(directory, nodes[NORTH], nodes[SOUTH])
        await publish_automation_credential(scenario.north)
        await publish_automation_credential(scenario.south)
        if with_activity:
            await _simulate_activity(scenario)
        yield scenario


async def _simulate_activity(scenario: AuditScenario) -> None:
    north = scenario.north
    key = scenario.directory / "anna.pem"
    await materialize_released_asset(north)
    await materialize_and_invalidate(north)
    officer = ("--key", key, "--credential", await create_approver(north, key, "data-protection-officer"))
    await scenario.submit_named_step("refused", "forbidden/x")
    for name in ("approved", "declined", "withdrawn", "waiting"):
        await scenario.submit_named_step(
            name, "pooled", "patients", code=sha256(name.encode()).hex(), wait_s=UNTIL_SETTLED_S
        )
    await run_cli(
        north, "approve", scenario.intents["declined"], *officer, "--yes", "--decline", MALICIOUS_REASON
    )
    await north.call_api(
        lambda client: client.withdraw_intent(WithdrawalRequest(scenario.intents["withdrawn"])), "operator"
    )
    await run_cli(north, "approve", scenario.intents["approved"], *officer, "--yes")
    response = await scenario.submit_named_step(
        "approved", "pooled", "patients", code=sha256(b"approved").hex()
    )
    await materialize_output(north, response, b"pooled")
    await run_cli(north, "release", "approve", "released", "--to", SOUTH, *officer)
    version = (await run_cli(north, "lineage", "show", "released", "--json")).json["target"]
    await north.call_api(lambda client: client.check_release(ReleaseRequest(version, SOUTH, copying=True)))
    south_response = await submit_step(
        scenario.south, build_step_request("plain/theirs", f"{NORTH}/released", purpose="survival_study")
    )
    await materialize_output(scenario.south, south_response, b"theirs")
    await submit_step(scenario.south, build_step_request("plain/own", purpose="survival_study"))


def resign_rows(member, original, directory, rows, *, with_page=True):
    """Copy a report into `directory` with other rows, sign it again as `member`, and return the copy's path."""
    folder = shutil.copytree(original, directory / "edited")
    (folder / "decisions.jsonl").write_bytes(msgspec.json.Encoder().encode_lines(rows))
    return resign_report(folder, SimpleNamespace(home=NodeDirectory(member.home)), with_page=with_page)
