"""Two clinics that work on two days, and their reports."""

import time
from contextlib import contextmanager
from types import SimpleNamespace

import pytest
import trio
from structlog.testing import capture_logs

from api_calls import approver, make
from audited import month, run
from comity.protocol.serialization.toml_values import format_utc_timestamp
from stopped_clinic import Clinic


@contextmanager
def two_days(place, versions=24):
    """`first` and `earlier` are reports of the first day, `short` and `whole` of the second. The clock stays there."""

    async def work():
        async with month(place, busy=False) as m:
            days, key = SimpleNamespace(first=(await m.audit())[0]), place / "anna.pem"
            officer = ("--key", key, "--credential", await approver(m.north, key, "data-protection-officer"))
            for number in range(versions):
                await make(m.north, await m.ask(f"run-{number}", "patients"), b"x")
            waiting = await m.ask("waiting", "pooled", "patients", wait_s=0.3)
            move(86_400)
            days.earlier, _ = await m.audit()
            move(7_200)
            days.since = format_utc_timestamp(int(time.time()) - 60)
            await run(m.north, "approve", waiting.intent, *officer, "--yes", "--decline", "too soon")
            await m.ask("refused", "forbidden/x")
            await make(m.north, await m.ask("later", "plain/b"), b"x")
            days.short, _ = await m.audit("--since", days.since, "--after", days.earlier)
            days.whole, _ = await m.audit("--since", days.since)
            await m.north.end()
        days.clinic = Clinic(m.north.home, days.first, None, "")
        return days

    def move(seconds):
        clock = time.time_ns
        patched.setattr(time, "time_ns", lambda: clock() + seconds * 10**9)
        patched.setattr(time, "time", lambda: time.time_ns() / 10**9)

    with pytest.MonkeyPatch.context() as patched:
        with capture_logs():
            days = trio.run(work)
        yield days
