"""Keeps steps from relying on an outdated copy of the node's state while the node is down."""

from __future__ import annotations

import os
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

import structlog

from comity.node.node_dir.private_files import OWNER_ONLY
from comity.protocol.errors import ConfigError, StoreError

log = structlog.get_logger("comity.node")


@contextmanager
def invalidate_on_error(path: Path) -> Generator[None]:
    """Empty a file if updating it fails, so that steps reject it until the next refresh recreates it.

    Raises:
        `StoreError`: if that fails too.
    """
    try:
        yield
    except ConfigError as exc:
        log.error("governed_not_written", detail=str(exc))  # noqa: TRY400  # the message has the cause
        try:
            if path.is_file():
                _empty_file(path)
        except OSError:
            raise StoreError(str(exc)) from exc


def _empty_file(path: Path) -> None:
    try:
        # This works even if the disk is full or the directory isn't writable.
        os.truncate(path, 0)
    except OSError:
        path.unlink()
        path.touch(OWNER_ONLY)
