"""The doctor's check of stored data: the age of the last inspection, blocking gaps, and uninspected adopted exports.

Failed inspections are among the node's health problems, which the doctor adds to these findings.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from comity.node.client import NodeClient, NodeError
from comity.node.client.stored_data_schemas import FAILED_INSPECTIONS
from comity.node.maintenance.doctor_findings import (
    DoctorContext,
    DoctorFinding,
    build_ok_finding,
    build_skipped_finding,
)
from comity.node.messages.inspections import format_age

SCAN_TIMEOUT_S: Final = 120.0
"""How long the node may take to check its latest records. It checks about 1,000 versions per second."""


def check_stored_data(context: DoctorContext) -> Iterator[DoctorFinding]:
    """Report when the stored data was last inspected, and which records may no longer describe it.

    An old inspection isn't a problem, because the node doesn't know whether inspections are scheduled.
    """
    reason = "Requires a running node."
    if context.is_responding:
        client = NodeClient.from_directory(context.home.path, "reader", SCAN_TIMEOUT_S)
        try:
            status = client.with_coalition(context.responses["status"]["coalition"]).get_stored_data_status()
        except NodeError as exc:
            reason = f"Can't check the stored data: {exc}"
        else:
            counts = status["inspected"]
            failed = sum(counts.get(failure, 0) for failure in FAILED_INSPECTIONS)
            # Failed inspections and their ages are among the node's health problems.
            if not status["inspected_at"]:
                text = (
                    "No current version has been inspected. To check the stored data, use `comity inspect`."
                )
                yield build_ok_finding("inspection", text)
            elif not failed:
                age = format_age(status["inspected_at"], status["now"])
                text = f"The last inspection was {age}. Assets with a result: {sum(counts.values())}. None failed."
                yield build_ok_finding("inspection", text)
            yield from (DoctorFinding(**problem) for problem in status["problems"])
            if not status["problems"]:
                text = "No enforced asset has a gap from audit mode, a changed view, or a restore."
                if status["partly_checked"]:
                    text += f" Assets whose newer partitions were not checked: {status['partly_checked']}."
                yield build_ok_finding("stored_data", text)
            return
    yield from (build_skipped_finding(check, reason) for check in ("inspection", "stored_data"))
