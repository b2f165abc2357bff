"""The web UI's audit report route, which runs `comity audit` in a subprocess and returns a zip file."""

from __future__ import annotations

import shutil
import subprocess
import sys
from dataclasses import dataclass, field
from datetime import date
from pathlib import Path
from typing import Final
from zipfile import ZIP_DEFLATED, ZipFile

import structlog
import trio
from starlette.responses import Response

from comity.node.api.operations import OperationGroup
from comity.node.client.problems import RequestRefusedError

REPORT_TIMEOUT_S: Final = 300.0
"""How long `comity audit` may run. No other report can be generated in the meantime."""
ZIP_BYTES_MAX: Final = 64 * 2**20
"""The size is limited because both the node and the browser hold the entire zip file in memory."""
DRAFT_FOLDER: Final = "report-draft"
"""The subdirectory of the node directory that holds a report until it is sent. A container may have no other writable
directory.
"""
_SHORTER_PERIOD_HINT: Final = "Choose a shorter period, or ask the node's operator to run `comity audit`."

log = structlog.get_logger("comity.node.page")


@dataclass(frozen=True, slots=True)
class ReportPeriodRequest:
    """A request for an audit report, with its first and last day in UTC.

    A session can't pass any other option, such as `--names`, to `comity audit`.
    """

    since: date
    until: date


@dataclass(slots=True)
class ReportGenerator:
    """A generator of audit reports for all of a node's coalitions, which runs one report at a time."""

    home: Path
    _lock: trio.Lock = field(default_factory=trio.Lock)

    def build_routes(self, coalition: str) -> OperationGroup:
        router = OperationGroup(prefix="/api")

        @router.post("/reports")
        async def create_report(body: ReportPeriodRequest) -> Response:
            if body.since > body.until:
                raise RequestRefusedError("form_invalid", "The start date is after the end date.", 422)
            if self._lock.locked():
                raise RequestRefusedError(
                    "busy", "The node is already generating another report.", 503, "Try again in a minute."
                )
            async with self._lock:
                try:
                    return await self._generate_report(coalition, body)
                finally:
                    with trio.CancelScope(shield=True):
                        await trio.to_thread.run_sync(_remove_directory, self.home / DRAFT_FOLDER)

        return router

    async def _generate_report(self, coalition: str, period: ReportPeriodRequest) -> Response:
        folder = self.home / DRAFT_FOLDER / "report"
        # A node that was killed may have left a draft behind.
        await trio.to_thread.run_sync(_remove_directory, folder.parent)
        await trio.Path(folder.parent).mkdir(mode=0o700)
        options = {
            "home": self.home,
            "coalition": coalition,
            "since": period.since,
            "until": period.until,
            "out": folder,
        }
        command = [sys.executable, "-P", "-m", "comity.node.cli", "audit"]
        command += [f"--{name}={value}" for name, value in options.items()]
        with trio.move_on_after(REPORT_TIMEOUT_S):
            process = await trio.run_process(
                command, stdout=subprocess.DEVNULL, capture_stderr=True, check=False
            )
            # Don't rely on the exit status, which is also 1 for a complete report that found missing records.
            if not await trio.Path(folder).exists():
                log.warning("page_report_failed", error=process.stderr.decode(errors="replace")[-1_000:])
                raise RequestRefusedError(
                    "node_fault", "The report could not be generated. Check the node's log for details.", 500
                )
            log.info("page_report", since=str(period.since), until=str(period.until))
            return Response(await trio.to_thread.run_sync(_zip_report, folder), media_type="application/zip")
        raise RequestRefusedError(
            "node_timeout",
            f"Generating the report timed out after {REPORT_TIMEOUT_S:g} s.",
            503,
            _SHORTER_PERIOD_HINT,
        )


def _remove_directory(folder: Path) -> None:
    shutil.rmtree(folder, ignore_errors=True)


def _zip_report(folder: Path) -> bytes:
    zip_path = folder.with_suffix(".zip")
    with ZipFile(zip_path, "x", ZIP_DEFLATED, strict_timestamps=False) as archive:
        for path in sorted(folder.rglob("*")):
            archive.write(path, path.relative_to(folder.parent))
    if zip_path.stat().st_size > ZIP_BYTES_MAX:
        raise RequestRefusedError(
            "form_invalid", f"The report is larger than {ZIP_BYTES_MAX:,} bytes.", 422, _SHORTER_PERIOD_HINT
        )
    return zip_path.read_bytes()
