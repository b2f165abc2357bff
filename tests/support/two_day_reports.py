"""Simulates two days of activity in a two-clinic coalition, for tests of audit reports on consecutive periods."""

import time
from contextlib import contextmanager
from types import SimpleNamespace

import pytest
import trio
from structlog.testing import capture_logs

from api_calls import create_approver, materialize_output
from audit_scenario import run_audit_scenario, run_cli
from comity.protocol.serialization.toml_values import format_utc_timestamp
from node_barrier import UNTIL_SETTLED_S
from stopped_clinic import StoppedClinic


@contextmanager
def create_two_day_reports(directory, versions=24):
    """Simulate two days of activity, and yield a namespace with the audit reports and the stopped clinic.

    `first` and `earlier` are reports on the first day, and `short` and `whole` are reports on the second. The clock
    stays on the second day until the block exits.
    """

    async def run_scenario():
        async with run_audit_scenario(directory, with_activity=False) as m:
            days = SimpleNamespace(first=(await m.generate_report())[0])
            key = directory / "anna.pem"
            officer = (
                "--key",
                key,
                "--credential",
                await create_approver(m.north, key, "data-protection-officer"),
            )
            for number in range(versions):
                await materialize_output(
                    m.north, await m.submit_named_step(f"run-{number}", "patients"), b"x"
                )
            waiting = await m.submit_named_step("waiting", "pooled", "patients", wait_s=UNTIL_SETTLED_S)
            advance_clock(86_400)
            days.earlier, _ = await m.generate_report()
            advance_clock(7_200)
            days.since = format_utc_timestamp(int(time.time()) - 60)
            await run_cli(m.north, "approve", waiting.intent, *officer, "--yes", "--decline", "too soon")
            await m.submit_named_step("refused", "forbidden/x")
            await materialize_output(m.north, await m.submit_named_step("later", "plain/b"), b"x")
            days.short, _ = await m.generate_report("--since", days.since, "--after", days.earlier)
            days.whole, _ = await m.generate_report("--since", days.since)
            await m.north.shut_down()
        days.clinic = StoppedClinic(m.north.home, days.first, None, "")
        return days

    def advance_clock(seconds):
        clock = time.time_ns
        patch.setattr(time, "time_ns", lambda: clock() + seconds * 10**9)
        patch.setattr(time, "time", lambda: time.time_ns() / 10**9)

    with pytest.MonkeyPatch.context() as patch:
        with capture_logs():
            days = trio.run(run_scenario)
        yield days
