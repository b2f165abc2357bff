"""Lists everyone who received a sealed asset's key, according to its writer's records, for `comity uses`.

This code runs on the worker thread.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from comity.node.store.rows import RecordRow
from comity.protocol.bodies.execution import MaterializationRecord, ShareRelease

if TYPE_CHECKING:
    from comity.node.client.version_responses import KeyHolder, KeyRole


class KeyHolderCollector:
    """A collector that determines who received the keys of a sealed asset.

    Add the asset's versions first, and then the records of its key releases.
    """

    def __init__(self, in_period: Callable[[int], bool]) -> None:
        self._in_period = in_period
        self._writers: dict[bytes, str] = {}
        self._rows: dict[tuple[str, str, str], tuple[KeyHolder, set[bytes]]] = {}

    def add_version(self, row: RecordRow, version: MaterializationRecord, who: str) -> None:
        """Add a version to the report. If the version is sealed, the step that wrote it counts as a key holder."""
        self._writers[row.id] = row.member
        if version.seal:
            self._record_key_access(who, "write", "", row.at, [row.id])

    def add_key_release(self, row: RecordRow, grant: ShareRelease) -> None:
        """Add a record that says that a node handed out the decryption keys for some versions.

        Only a version's writer can know who received its key, so versions that the record's author didn't write are
        ignored.
        """
        versions = [version for version in grant.versions if self._writers.get(version) == row.member]
        self._record_key_access(grant.to or "", grant.role or "permit", grant.worker, row.at, versions)

    def _record_key_access(
        self, who: str, role: KeyRole, worker: str, at: int, versions: Sequence[bytes]
    ) -> None:
        if not versions or not self._in_period(at):
            return
        new: KeyHolder = {"who": who, "role": role, "worker": worker, "versions": 0, "first": at, "last": at}
        holder, version_ids = self._rows.setdefault((who, role, worker), (new, set()))
        version_ids.update(versions)
        holder["versions"] = len(version_ids)
        holder["first"], holder["last"] = min(holder["first"], at), max(holder["last"], at)

    def list_holders(self) -> list[KeyHolder]:
        """List the key holders, starting with the one that received a key most recently."""
        return sorted(
            (row for row, _ in self._rows.values()), key=lambda row: (-row["last"], row["who"], row["role"])
        )
