"""Sends the recorded files of one delivery: waits for its turn, gets the last checks, uploads, and reports the uploads.

The node is told of the uploads only after the last one, which is the manifest if there is one. Until then, each attempt
stays unconfirmed, so that no view shows an incomplete delivery as delivered.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace

from comity.node.client import CodedReason, NodeError
from comity.node.client.delivery_schemas import DeliveryRequest, DeliveryResponse
from comity.node.client.erasure_schemas import NoticeFileRequest
from comity.node.client.lease_schemas import LeaseRequest
from comity.node.client.recipient_client import check_notice, confirm_notice
from comity.protocol.errors import ComityError, ConfigError
from comity.steps.export.destinations import RenameFailedError, upload_file
from comity.steps.export.file_urls import FileUrl
from comity.steps.export.manifest import build_manifest
from comity.steps.export.packing import StagedFile, Upload, pack_files
from comity.steps.lifecycle.errors import StepError, StepRefused, translate_node_error
from comity.steps.lifecycle.leases import hold_requested_lease
from comity.steps.node_access.retrying_client import RetryingClient
from comity.steps.python_api.step import log
from comity.steps.storage.interfaces import FileError
from comity.steps.tables.formats import as_sentence


class ListChangedError(ComityError):
    """A version wasn't delivered, because one of its lists now excludes someone new. A second run would apply it."""


class DeliveryError(StepError):
    """The export was recorded, but the destination isn't known to have its file."""

    def __init__(self, problem: str, *, can_rerun: bool = True) -> None:
        text = f"Delivery not confirmed. {problem}{' Run the export again.' if can_rerun else ''}"
        super().__init__(text, [CodedReason("delivery_not_confirmed", message=text)])

    @property
    def outcome(self) -> str:
        return "not_confirmed"


class Delivery:
    """The delivery of one or more staged files, which it describes in their reports.

    Args:
        manifest: Where to upload a manifest, if the recipient gets one.
        is_direct: Whether to write to an SFTP server under the final names.

    Attributes:
        current: The files that are being checked, uploaded, or confirmed, and so those that an error is about.
    """

    def __init__(
        self,
        client: RetryingClient,
        files: Sequence[StagedFile],
        show_progress: Callable[[str], None],
        manifest: FileUrl | None = None,
        *,
        is_direct: bool = False,
    ) -> None:
        self._client = client
        self._files = files
        self._show_progress = show_progress
        self._manifest = manifest
        self._is_direct = is_direct
        self._lease_checks: list[Callable[[], bool]] = []
        self.current = files

    def send(self) -> None:
        """Replace each file's destination, and then the manifest.

        Raises:
            `DeliveryError`: if an upload or its report failed, or a file may have replaced a newer one.
            `ListChangedError`, or any other `StepError`: if the node stopped the delivery.
        """
        self._client.enable_retries(log.warning)
        try:
            with ExitStack() as stack:
                uploads = self._pack(stack)
                self._take_turns(uploads, stack)
                # Upload nothing unless the node allows every file.
                self._require_sendable(self._files)
                for upload in uploads:
                    # An earlier upload may have taken long.
                    if upload is not uploads[0]:
                        self._require_sendable(upload.contents)
                    self._upload(upload)
                if self._manifest is not None:
                    self._upload(build_manifest(uploads, self._manifest))
                self._confirm()
        except KeyboardInterrupt:
            for each in self._files:
                if not each.attempt.may_have_arrived:
                    each.report.withdraw_version()
            raise
        except (ListChangedError, StepError, NodeError) as exc:
            for each in self._files:
                is_unknown = isinstance(exc, DeliveryError) and each.report.has_begun_upload
                if not (each.report.sha256 or is_unknown):
                    each.report.withdraw_version()
            if isinstance(exc, NodeError):
                raise translate_node_error(StepRefused, "The delivery was stopped", exc) from exc
            raise

    def _pack(self, stack: ExitStack) -> list[Upload]:
        self._show_progress("preparing the upload")
        try:
            return pack_files(self._files, stack)
        except (FileError, OSError) as exc:
            text = f"Cannot prepare the upload: {as_sentence(exc)}"
            raise StepRefused(text, [CodedReason("file_unusable", message=text)]) from exc

    def _take_turns(self, uploads: Sequence[Upload], stack: ExitStack) -> None:
        """Lease every destination, in the same order as any other run, so that two runs can't block each other."""
        for upload in sorted(uploads, key=lambda each: each.destination.display):
            first = upload.contents[0]
            # An erasure notice has no version. The leases of its recipient's files cover it.
            if isinstance(first.check, NoticeFileRequest):
                continue
            request = LeaseRequest(
                secrets.token_hex(16),
                first.attempt.run,
                first.version.asset,
                [],
                version=first.version.record,
                is_revocable=True,
            )
            self._lease_checks.append(
                stack.enter_context(hold_requested_lease(self._client, request, log.warning))
            )

    def _require_sendable(self, files: Sequence[StagedFile]) -> None:
        for each in files:
            self.current = [each]
            if isinstance(each.check, NoticeFileRequest):
                each.report.version = replace(each.version, record=check_notice(self._client, each.check))
            elif self._client.check_sendable(each.check).has_list_changed:
                raise ListChangedError(f"A filter list of {each.version.asset} has changed.")
        self.current = files
        # Renew the leases last, so that the commit has all of their time.
        if not all(is_held() for is_held in self._lease_checks):
            text = (
                f"Cannot send {files[0].version.asset}: This run was suspended or couldn't reach the node, and lost its"
                " turn at the destination. Another run may have sent a newer file. Run the export again."
            )
            raise StepRefused(text, [CodedReason("lease_held", message=text)])

    def _upload(self, upload: Upload) -> None:
        def note_arrival(may_have_arrived: bool) -> None:  # noqa: FBT001  # a callback
            for each in upload.contents:
                each.attempt.may_have_arrived = may_have_arrived

        # The manifest tells the recipient to use the files, so its commit needs the last check of all of them.
        self.current = files = upload.contents or self._files
        for each in files:
            each.report.has_begun_upload = True
        # Assume the worst until the upload has ended, in case its cleanup is interrupted too.
        note_arrival(may_have_arrived=True)
        try:
            uploaded = upload_file(
                upload.file,
                upload.digest,
                upload.destination,
                lambda size: self._show_progress(f"uploaded {size / 1e6:,.0f} MB"),
                lambda: self._require_sendable(files),
                note_arrival,
                is_direct=self._is_direct,
            )
        except (FileError, ConfigError) as exc:
            problem = f"The upload{'' if upload.contents else ' of the manifest'} failed: {as_sentence(exc)}"
            if not any(each.attempt.may_have_arrived for each in files):
                text = f"{problem} Run the export again."
                raise StepRefused(text, [CodedReason("file_unusable", message=text)]) from exc
            raise DeliveryError(problem, can_rerun=not isinstance(exc, RenameFailedError)) from exc
        for each in upload.contents:
            each.report.sha256 = uploaded.sha256
            each.report.size = uploaded.size

    def _confirm(self) -> None:
        self.current = self._files
        is_late = False
        for each in self._files:
            report = each.report
            request = DeliveryRequest(
                each.version.record, each.destination.display, report.sha256, report.size
            )
            try:
                if isinstance(each.check, NoticeFileRequest):
                    response = DeliveryResponse(confirm_notice(self._client, each.check))
                else:
                    response = self._client.confirm_delivery(request)
            except (ConfigError, NodeError) as exc:
                raise DeliveryError(f"The node didn't sign the completed upload: {as_sentence(exc)}") from exc
            report.delivery = response.record
            is_late = is_late or response.may_have_replaced_newer
        if is_late:
            raise DeliveryError(
                "This run's upload was so late that it may have replaced a newer file from another run, so the"
                " destination may now contain people who have opted out."
            )
        for each in self._files:
            each.report.outcome = "delivered"
            each.report.manifest = self._manifest.display if self._manifest else ""
