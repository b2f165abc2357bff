"""Detects that a node's disk was reverted to an earlier state, by inspecting the node's databases.

After a revert, the node must switch to a new signing key. The switch is recorded as if the node had been restored from
a backup.

Spec: docs/spec/logs.md.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from comity.node.maintenance.restores import record_restore
from comity.node.node_dir.config import Config
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.restore_history import read_restores
from comity.node.store.snapshot import open_read_only, read_facts
from comity.node.store.state_rows import REVERT_FACT_PREFIX, REVISIONS_PER_SECOND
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
"""Selects the latest log if it has stopped, with the time of its newest record that is known to predate the data loss.
Such a record was either witnessed or written before the store was found to be a copy.
"""


def _read_stopped_logs(home: NodeDirectory, config: Config) -> list[tuple[str, bytes, int]]:
    logs: list[tuple[str, bytes, int]] = []
    for coalition_home in home.list_coalitions():
        # The store may be missing, or may come from a release that had no logs.
        with (
            suppress(StoreError),
            open_read_only(coalition_home.resolve_store_path(config.store)) as connection,
        ):
            logs += connection.execute(_STOPPED_LOG_QUERY)
    # A reverted node-wide database stops the key in the same way.
    with suppress(StoreError):
        for name, value in read_facts(home.resolve_node_database_path(config.store)).items():
            if name.startswith(REVERT_FACT_PREFIX):
                key, revision = value.split()
                logs.append((name, bytes.fromhex(key), int(revision) // REVISIONS_PER_SECOND))
    return logs


def is_key_stopped_by_revert(home: NodeDirectory, config: Config, key: bytes) -> bool:
    """Check whether the node key with this ID must stop signing because the disk was reverted.

    This works whether or not the node is running.
    """
    return any(signer == key for _, signer, _ in _read_stopped_logs(home, config))


def record_revert_as_restore(home: NodeDirectory, config: Config, key: bytes) -> bool:
    """Record a disk revert as a restore from backup, once the node has switched to a new signing key.

    `key` is the ID of the new key. Nothing is recorded unless one of the node's earlier keys had to stop signing
    because the disk was reverted. Return whether a new restore was recorded.

    Raises:
        `ConfigError`: for the same reasons as `record_restore`.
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
