"""A month of two clinics, with every outcome that a report knows."""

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
from typing import Any

import msgspec
import trio

from api_calls import approver, equip, found_wrong, make, released, step, submit
from comity.node.audit import report_context
from comity.node.audit.file_encoding import encode_csv_header, encode_csv_row, read_report_rows
from comity.node.audit.row_writing import ReportWriter
from comity.node.audit.statement import ReportStatement
from comity.node.client import ReleaseRequest, StepMeasurement, WithdrawalRequest
from comity.protocol.bodies.governance import Release
from comity.protocol.serialization.identifiers import sha256
from command_line import Said, comity
from houses import DEADLINE_S, RunningHouse, found, hand_of, inhabited
from waiting import Wait
from world import NORTH, SOUTH, policy_body

DIGEST = sha256(b"measured").hex()
CONTEXT = StepMeasurement("cpython-3.11.7", "linux-x86_64", DIGEST, 3, DIGEST, 1)
REASON = "=HYPERLINK(1); @Ada says <script>no</script>"
POLICY = policy_body(releases=(Release("released", (SOUTH,), ("data-protection-officer",)),))


async def run(house: RunningHouse, *words: object, status: int | None = 0) -> Said:
    return await trio.to_thread.run_sync(lambda: comity(*words, "--home", house.home.path, status=status))


async def until(look):
    wait = Wait(DEADLINE_S)
    while not (seen := await look()):
        await wait.let_run()
    return seen


async def asked_again(house, service, intent: str) -> None:
    """Have the members vote again, as the node does for an agent, and wait for their votes."""
    shown = partial(house.ask, lambda client: client.get_intent(intent), "reader")
    asks = (await shown())["asks"]
    await service.call(partial(service.core.retry_vote_request, bytes.fromhex(intent)))

    async def is_voted_on() -> bool:
        said = await shown()
        return said["asks"] > asks and said["standing"] not in ("asking", "held")

    await until(is_voted_on)


def rows_of(folder: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in (folder / "decisions.jsonl").read_text().splitlines()]


def remove(house: RunningHouse, where: str, *values: object) -> None:
    """Delete records from a store, as somebody with its file can."""
    with closing(sqlite3.connect(house.home.store)) as store, store:
        assert store.execute(f"DELETE FROM records WHERE {where}", values).rowcount


def signed_again(folder: Path, house, name: str, old: str, new: str) -> Path:
    """A copy of a report in which the node itself has changed a file."""
    copy = Path(shutil.copytree(folder, folder.with_name(f"{folder.name}-{time.monotonic_ns()}")))
    text = (copy / name).read_bytes()
    assert old.encode() in text
    (copy / name).write_bytes(text.replace(old.encode(), new.encode(), 1))
    return sign_again(copy, house)


def sign_again(folder: Path, house, *, with_page: bool = False) -> Path:
    """Sign a folder as it is. `with_page`: first make table, totals and page fit, as a changed program would."""
    statement = msgspec.json.decode((folder / "statement.json").read_bytes(), type=ReportStatement)
    for path in folder.glob("statement.*"):
        path.unlink()
    with report_context.open_report_context(hand_of(house.home), names=False) as given:
        if with_page:
            writer, rows = (
                ReportWriter(folder, statement, given.store, given.past, given.bundler),
                list(read_report_rows(folder)),
            )
            for row in rows:
                writer.tally.add_row(row)
            lines = (encode_csv_row(statement, row) for row in rows)
            (folder / "decisions.csv").write_bytes(encode_csv_header(statement) + b"".join(lines))
            statement.totals = writer.tally.count_by_outcome()
            writer.write_html_page(lambda *_: None)
        given.sign_report(folder, statement)
    return folder


@dataclass
class Month:
    place: Path
    north: RunningHouse
    south: RunningHouse
    intents: dict[str, str] = field(default_factory=dict)
    reports: int = 0

    async def audit(
        self, *words: object, at: RunningHouse | None = None, status: int = 0
    ) -> tuple[Path, Any]:
        """A new report, and what the command said of it."""
        self.reports += 1
        folder = self.place / f"report-{self.reports}"
        return folder, (
            await run(at or self.north, "audit", *words, "--out", folder, "--json", status=status)
        ).json

    async def ask(self, name: str, asset: str, *inputs: str, **changes: Any) -> Any:
        form = step(
            asset, *inputs, **{"run": name, "purpose": "survival_study", "context": CONTEXT, **changes}
        )
        answer = await submit(self.north, form)
        self.intents[name] = answer.intent
        return answer


@asynccontextmanager
async def month(place: Path, *, busy: bool = True) -> AsyncGenerator[Month]:
    async with inhabited(found(place, (NORTH, SOUTH), policy=POLICY)) as houses:
        made = Month(place, houses[NORTH], houses[SOUTH])
        await equip(made.north)
        await equip(made.south)
        if busy:
            await _work(made)
        yield made


async def _work(made: Month) -> None:
    north, key = made.north, made.place / "anna.pem"
    await released(north)
    await found_wrong(north)
    officer = ("--key", key, "--credential", await approver(north, key, "data-protection-officer"))
    await made.ask("refused", "forbidden/x")
    for name in ("approved", "declined", "withdrawn", "waiting"):
        await made.ask(name, "pooled", "patients", code=sha256(name.encode()).hex(), wait_s=0.3)
    await run(north, "approve", made.intents["declined"], *officer, "--yes", "--decline", REASON)
    await north.ask(
        lambda client: client.withdraw_intent(WithdrawalRequest(made.intents["withdrawn"])), "operator"
    )
    await run(north, "approve", made.intents["approved"], *officer, "--yes")
    answer = await made.ask("approved", "pooled", "patients", code=sha256(b"approved").hex())
    await make(north, answer, b"pooled")
    await run(north, "release", "approve", "released", "--to", SOUTH, *officer)
    version = (await run(north, "lineage", "show", "released", "--json")).json["target"]
    await north.ask(lambda client: client.check_release(ReleaseRequest(version, SOUTH, copying=True)))
    theirs = await submit(made.south, step("plain/theirs", f"{NORTH}/released", purpose="survival_study"))
    await make(made.south, theirs, b"theirs")
    await submit(made.south, step("plain/own", purpose="survival_study"))
