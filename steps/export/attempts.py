"""Reports each failed run of `comity export` to the node, so that a missing delivery is visible there."""

from __future__ import annotations

import uuid
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from comity.node.client import NodeError
from comity.node.client.recipient_client import report_attempt_failure
from comity.node.client.recipient_schemas import AttemptFailureRequest
from comity.protocol.bodies.deliveries import LOCATION_CHARS_MAX
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import escape_asset_name
from comity.steps.lifecycle.errors import StepError, list_cause_codes
from comity.steps.node_access.node_location import create_node_client, find_configured_node
from comity.steps.node_access.retrying_client import RetryingClient
from comity.steps.python_api.step import log

REPORT_WAIT_S: Final = 3.0
"""How long a worker waits for its node to report a failure. A scheduler that sent SIGTERM will soon kill the job."""


def is_waiting_for_decision(error: BaseException) -> bool:
    """Check whether an export only waits for an approval or a quorum. Giving up on its turn is a failure."""
    return (
        isinstance(error, StepError)
        and error.outcome in ("defer", "held")
        and "lease_held" not in error.codes
    )


@dataclass(slots=True)
class ExportAttempt:
    """What one run has done toward a delivery, as far as the node must know if the run fails.

    Attributes:
        recipient, date: The recipient's key and the date in the file's name, if the run sends a recipient's feed.
        destination: The destination without credentials. It stays empty if it is invalid, and so may contain some.
        version: The ID of the record of the version that is being sent.
        may_have_arrived: Whether the destination may have that version or, on an SFTP server, any part of it.
        sequence: The delivery's sequence number, or 0.
    """

    asset: str
    home: Path | None
    recipient: str = ""
    date: str = ""
    is_dry_run: bool = False
    run: str = field(default_factory=lambda: str(uuid.uuid4()))
    destination: str = ""
    version: str = ""
    may_have_arrived: bool = False
    sequence: int = 0

    @contextmanager
    def report_failures(self) -> Generator[None]:
        """Report any exception that ends the block, unless the export only waits for a decision."""
        try:
            yield
        except BaseException as exc:
            if not is_waiting_for_decision(exc):
                self.report_error(exc)
            raise

    def report_error(self, error: BaseException) -> None:
        self.report_failure(self._choose_cause(error))

    def report_failure(self, cause: str) -> None:
        """Report that the current version, or else the run, wasn't delivered. An error here must not hide the cause."""
        if self.is_dry_run or not self.asset:
            return
        request = AttemptFailureRequest(
            escape_asset_name(self.asset),
            self.run,
            self.destination[:LOCATION_CHARS_MAX],
            cause,
            self.recipient,
            self.date,
            self.version,
            self.may_have_arrived,
        )
        self.version = ""
        self.may_have_arrived = False
        try:
            client = RetryingClient(create_node_client(find_configured_node(self.home)), REPORT_WAIT_S)
            report_attempt_failure(client, request)
        except (ConfigError, NodeError):
            log.warning("Comity: The failure of %s could not be reported to the node.", self.asset)

    def _choose_cause(self, error: BaseException) -> str:
        if isinstance(error, KeyboardInterrupt):
            return "export_interrupted"
        if isinstance(error, ConfigError):
            return "config_wrong"
        return next(iter(list_cause_codes(error)), "export_failed")
