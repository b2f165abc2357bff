"""Sends an export's recorded file: waits for its turn, gets the node's last check, uploads, and reports the upload."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from typing import BinaryIO

from comity.node.client import CodedReason, NodeError
from comity.node.client.delivery_schemas import DeliveryRequest, SendCheckRequest
from comity.node.client.lease_schemas import LeaseRequest
from comity.protocol.errors import ComityError, ConfigError
from comity.steps.export.attempts import ExportAttempt
from comity.steps.export.destinations import upload_file
from comity.steps.export.file_urls import FileUrl
from comity.steps.export.report import ExportReport
from comity.steps.lifecycle.errors import StepError, StepRefused, translate_node_error
from comity.steps.lifecycle.leases import hold_requested_lease
from comity.steps.node_access.retrying_client import RetryingClient
from comity.steps.python_api.step import Version, log
from comity.steps.storage.interfaces import FileError
from comity.steps.tables.formats import as_sentence


class ListChangedError(ComityError):
    """A version wasn't delivered, because one of its lists now excludes someone new. A second run would apply it."""


class DeliveryError(StepError):
    """The export was recorded, but the destination isn't known to have its file."""

    def __init__(self, problem: str) -> None:
        text = f"Delivery not confirmed. {problem} Run the export again."
        super().__init__(text, [CodedReason("delivery_not_confirmed", message=text)])

    @property
    def outcome(self) -> str:
        return "not_confirmed"


class Delivery:
    """The delivery of one version, which it describes in `report`."""

    def __init__(
        self,
        client: RetryingClient,
        version: Version,
        report: ExportReport,
        check: SendCheckRequest,
        attempt: ExportAttempt,
    ) -> None:
        self._client = client
        self._version = version
        self._report = report
        self._check = check
        self._attempt = attempt

    def send(
        self,
        file: BinaryIO,
        digest: str,
        destination: FileUrl,
        show_progress: Callable[[str], None],
    ) -> None:
        """Replace the destination with `file`, whose hex digest must be `digest`.

        Raises:
            `DeliveryError`: if the upload or its report failed, or the file may have replaced a newer one.
            `ListChangedError`, or any other `StepError`: if the destination was left unchanged.
        """
        client = self._client
        version = self._version
        report = self._report
        client.enable_retries(log.warning)
        lease = LeaseRequest(
            secrets.token_hex(16),
            self._attempt.run,
            version.asset,
            [],
            version=version.record,
            is_revocable=True,
        )
        try:
            with hold_requested_lease(client, lease, log.warning) as is_lease_held:
                self._require_sendable(is_lease_held)
                report.has_begun_upload = True
                self._upload(file, digest, destination, show_progress, is_lease_held)
                self._confirm(destination)
        except DeliveryError:
            raise
        except (ListChangedError, StepError, NodeError) as exc:
            report.undelivered.append(version)
            report.version = None
            if isinstance(exc, NodeError):
                raise translate_node_error(StepRefused, "The delivery was stopped", exc) from exc
            raise
        report.outcome = "delivered"

    def _require_sendable(self, is_lease_held: Callable[[], bool]) -> None:
        if self._client.check_sendable(self._check).has_list_changed:
            raise ListChangedError(f"A filter list of {self._version.asset} has changed.")
        # Renew the lease last, so that the commit has all of its time.
        if not is_lease_held():
            text = (
                f"Cannot send {self._version.asset}: This run was suspended or couldn't reach the node, and lost its"
                " turn at the destination. Another run may have sent a newer file. Run the export again."
            )
            raise StepRefused(text, [CodedReason("lease_held", message=text)])

    def _upload(
        self,
        file: BinaryIO,
        digest: str,
        destination: FileUrl,
        show_progress: Callable[[str], None],
        is_lease_held: Callable[[], bool],
    ) -> None:
        def note_arrival(may_have_arrived: bool) -> None:  # noqa: FBT001  # a callback
            self._attempt.may_have_arrived = may_have_arrived

        # Assume the worst until the upload has ended, in case its cleanup is interrupted too.
        self._attempt.may_have_arrived = True
        try:
            uploaded = upload_file(
                file,
                digest,
                destination,
                lambda size: show_progress(f"uploaded {size / 1e6:,.0f} MB"),
                lambda: self._require_sendable(is_lease_held),
                note_arrival,
            )
        except (FileError, ConfigError) as exc:
            raise DeliveryError(f"The upload failed: {as_sentence(exc)}") from exc
        self._report.sha256 = uploaded.sha256
        self._report.size = uploaded.size

    def _confirm(self, destination: FileUrl) -> None:
        report = self._report
        request = DeliveryRequest(self._version.record, destination.display, report.sha256, report.size)
        try:
            response = self._client.confirm_delivery(request)
        except (ConfigError, NodeError) as exc:
            raise DeliveryError(f"The node didn't sign the completed upload: {as_sentence(exc)}") from exc
        report.delivery = response.record
        if response.may_have_replaced_newer:
            raise DeliveryError(
                "This run's upload was so late that it may have replaced a newer file from another run, so the"
                " destination may now contain people who have opted out."
            )
