"""Receives the files that steps upload for sharing, and has a subprocess check each one before it gets its final name.

The node never parses a file itself. If the subprocess fails in any way, the upload is rejected.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Final
from weakref import WeakValueDictionary

import structlog
import trio

from comity.node.client.problems import RequestRefusedError
from comity.node.client.runner_pipe import FileCheckJob, JobProcessError, JobResult, create_file_check_process
from comity.node.client.share_schemas import CHECK_FAILED, CheckedFile, CheckLevel
from comity.node.client.step_schemas import PermittedOutput
from comity.node.core.service import CoalitionService
from comity.node.intents.execution import uploads
from comity.node.node_dir.config import Config
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.sealing_secrets import read_sealing_secret
from comity.node.node_dir.shared_files import ReceivedFile, SharedFileStore, Upload
from comity.protocol.errors import ConfigError

CHECK_TIMEOUT_S: Final = 540.0
"""The time allowed for a check and for those queued before it. A step waits slightly longer for the response."""
IDLE_TIMEOUT_S: Final = 60.0
"""How long the subprocess is kept for the next upload, because starting it takes longer than most checks."""
_HINTS: Final = {
    CHECK_FAILED: "Check the node's log and its memory limit. If the file is very large, partition the asset.",
    "personal_kept": (
        "Remove or mask those values, or list the column under `plain` or `keep_personal` in the policy. The node"
        " ignores the policy's `harmless` list. To exempt individual values, its operator must add them to"
        " `shares_harmless` in node.toml and restart the node."
    ),
}

log = structlog.get_logger("comity.node")


class UploadReceiver:
    """Stores and checks uploads for all of a node's coalitions. One file is checked at a time, to bound memory."""

    def __init__(self, files: SharedFileStore, home: NodeDirectory, config: Config) -> None:
        self._files = files
        self._home = home
        self._harmless = config.shares_harmless
        self._process = create_file_check_process()
        self._process_lock = trio.Lock()
        self._upload_locks = WeakValueDictionary[Upload, trio.Lock]()
        self._last_used_at = 0.0

    async def run(self) -> None:
        """Stop the subprocess whenever it is idle, and when the node stops."""
        try:
            while True:
                await trio.sleep(IDLE_TIMEOUT_S / 2)
                if (
                    not self._process_lock.locked()
                    and trio.current_time() > self._last_used_at + IDLE_TIMEOUT_S
                ):
                    self._process.close()
        finally:
            self._process.shut_down()

    async def receive_part(
        self,
        service: CoalitionService,
        upload: Upload,
        offset: int,
        data: bytes,
        digest: str,
        *,
        salted: bool,
    ) -> bool:
        """Store part of a file, and check the file if `digest` marks its last part. Return whether it was kept.

        Raises:
            `RequestRefusedError`: if the file can't be stored or checked, or violates its permit.
        """
        files = self._files
        self._last_used_at = trio.current_time()
        # Otherwise, another request could change the file between its check and its renaming.
        lock = self._upload_locks.setdefault(upload, trio.Lock())
        async with lock:
            if not digest:
                await trio.to_thread.run_sync(files.write_chunk, upload, offset, data)
                if not offset:
                    await self._start_process_early(service, upload)
                return True
            try:
                is_kept = await service.call(uploads.is_upload_complete, service.core, files, upload, digest)
                if not is_kept:
                    await trio.to_thread.run_sync(files.write_chunk, upload, offset, data)
                    received = await trio.to_thread.run_sync(
                        partial(files.verify_upload, upload, digest, salted=salted)
                    )
                    permitted = await self._load_permit(service, upload)
                    level, checked = await self._check_file(service, received, permitted)
                    is_kept = await service.call(
                        uploads.accept_upload, service.core, files, received, permitted, level, checked
                    )
            except RequestRefusedError as exc:
                log.warning("upload_rejected", asset=upload.asset, code=exc.code)
                await trio.to_thread.run_sync(files.discard_upload, upload)
                raise
            await trio.to_thread.run_sync(files.discard_upload, upload)
            return is_kept

    async def _load_permit(self, service: CoalitionService, upload: Upload) -> PermittedOutput:
        return await service.call(uploads.build_upload_permit, service.core, upload, self._harmless)

    async def _start_process_early(self, service: CoalitionService, upload: Upload) -> None:
        """Let the subprocess import its libraries while the rest of a large file arrives."""
        if (
            _needs_check(await self._load_permit(service, upload))
            and self._files.can_check
            and not self._process_lock.locked()
        ):
            async with self._process_lock:
                # The check itself reports a failure to start.
                with suppress(OSError):
                    await trio.to_thread.run_sync(self._process.start)

    async def _check_file(
        self, service: CoalitionService, received: ReceivedFile, permitted: PermittedOutput
    ) -> tuple[CheckLevel, CheckedFile | None]:
        is_full = self._files.requires_full_check
        header = received.header
        if not _needs_check(permitted):
            return "not_needed", None
        if not self._files.can_check:
            if not is_full:
                return "none", None
            await service.call(uploads.remember_rejection, service.core, received.upload)
            hint = "Install that extra in the node's environment, and restart the node."
            raise RequestRefusedError("share_check_failed", "The node lacks the `tables` extra.", hint=hint)
        try:
            key = header.derive_key(read_sealing_secret(self._home, header.secret_id)) if header else b""
        except ConfigError:
            raise RequestRefusedError("transfer_broken", "The file is sealed with an unknown key.") from None
        job = FileCheckJob(str(received.path.absolute()), permitted, is_full, received.is_salted, key)
        result = await self._run_job(job)
        if result.checked is None:
            await service.call(uploads.remember_rejection, service.core, received.upload)
            raise RequestRefusedError(result.code, result.message, hint=_HINTS.get(result.code, ""))
        return "full" if is_full else "basic", result.checked

    async def _run_job(self, job: FileCheckJob) -> JobResult:
        deadline = trio.current_time() + CHECK_TIMEOUT_S
        async with self._process_lock:
            try:
                timeout_s = deadline - trio.current_time()
                return await trio.to_thread.run_sync(self._process.run_job, job, timeout_s, _is_canceled)
            except JobProcessError as exc:
                await trio.lowlevel.checkpoint_if_cancelled()
                return JobResult(CHECK_FAILED, f"The node could not check the file, because {exc}.")
            finally:
                self._last_used_at = trio.current_time()


def _needs_check(permitted: PermittedOutput) -> bool:
    return bool(permitted.columns or permitted.obligations or not permitted.all_columns)


def _is_canceled() -> bool:
    try:
        trio.from_thread.check_cancelled()
    except trio.Cancelled:
        return True
    return False
