"""Finds out from the stores of a home that its disk was set back. A new key then counts as a restore.

Spec: docs/spec/logs.md.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from comity.node.maintenance.restores import record_restore
from comity.node.node_dir.config import Config
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.restore_history import read_restores
from comity.node.store.snapshot import open_read_only
from comity.protocol.errors import StoreError

_STOPPED_LOG_QUERY: Final = """
SELECT origin, key, (
    SELECT coalesce(max(at), 0) FROM leaves JOIN records USING (id)
    WHERE records.key = logs.key AND own_index IS NOT NULL AND (
        position < logs.first + (SELECT coalesce(max(size), 1) FROM witnessed WHERE origin = logs.origin)
        OR at < (SELECT CAST(value AS INTEGER) FROM facts WHERE name = 'copied')
    )
) FROM logs WHERE length(ahead) AND first = (SELECT max(first) FROM logs)
"""
"""A last log that has stopped, with the time of its newest record that is known to be older than the loss. Such a
record was witnessed, or written before the store was found to be a copy."""


def _read_stopped_logs(home: NodeDirectory, config: Config) -> list[tuple[str, bytes, int]]:
    logs: list[tuple[str, bytes, int]] = []
    for coalition_home in home.list_coalitions():
        # The store may be missing, or of a release without logs.
        with (
            suppress(StoreError),
            open_read_only(coalition_home.resolve_store_path(config.store)) as connection,
        ):
            logs += connection.execute(_STOPPED_LOG_QUERY)
    return logs


def is_key_stopped_by_revert(home: NodeDirectory, config: Config, key: bytes) -> bool:
    """Whether a node's key, given by its id, must sign nothing more. The node may run, and need not."""
    return any(signer == key for _, signer, _ in _read_stopped_logs(home, config))


def record_revert_as_restore(home: NodeDirectory, config: Config, key: bytes) -> bool:
    """Note a restore if a key, given by its id, replaces one that has stopped. Returns whether the note is new.

    Raises:
        ConfigError: as `record_restore`.
    """
    recorded = {origin for restore in read_restores(home) for origin in restore.set_back}
    new = {
        log: at
        for log, signer, at in _read_stopped_logs(home, config)
        if signer != key and log not in recorded
    }
    if new:
        record_restore(home, min(new.values()), tuple(new))
    return bool(new)
