"""Decides whether a table is known to be unreadable, so that `assets` and `explain` don't offer it.

This is only advice: a query always tries to read the table. The results of reads are kept in memory, because a node
that restarts may have other settings. Call these functions on the worker thread.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from comity.node.agents.tables import QueryTable
from comity.node.derived_state.inspections import find_inspection
from comity.node.derived_state.record_gaps import find_record_gaps

DATA_RETRY_S: Final = 120
"""How long missing data hides a table. The cause may be temporary, such as a locked file or an unreachable server."""
TYPE_RETRY_S: Final = 600
"""How long a type error hides a table. A new policy may withhold the column that caused it."""
TYPE_ERROR_CODES: Final = ("column_not_writable", "columns_not_named")
# The reasons quote no error or gap, which could name a column or a table that the agent may not read.
_DATA_REASON: Final = "its data was recently not found, or did not match its record"
_TYPE_REASON: Final = "one of its columns has a type or name that queries don't support"
_INSPECTION_REASON: Final = "an inspection found that it was changed without a record"
_GAP_REASON: Final = "it, or a table that it is a view of, may have been written after its latest record"


@dataclass(slots=True)
class _Reads:
    """What is known from the attempts to read certain versions of a table."""

    versions: list[str]
    hidden_until: dict[str, float] = field(default_factory=dict[str, float])
    """When each failure expires. A type error depends on the permitted columns, so its key is the agent's credential.
    Missing data has an empty key.
    """
    disproved: set[object] = field(default_factory=set[object])
    """The inspection results and gaps despite which a query succeeded."""


@dataclass(slots=True)
class UnreadableTables:
    """A node's knowledge of which tables its agents can't read.

    Attributes:
        configured_at: When the node's settings last changed. Earlier inspections may be about other copies of the data.
    """

    configured_at: int
    _reads: dict[str, _Reads] = field(default_factory=dict[str, _Reads])

    def record_read(self, table: QueryTable, credential: str, code: str) -> None:
        """Remember a read that failed with the error `code`, or that succeeded if `code` is empty."""
        reads = self._reads[table.asset] = self._get_reads(table)
        now = table.get_latest_record()[0].clock.monotonic()
        if code == "data_unreadable":
            reads.hidden_until[""] = now + DATA_RETRY_S
        elif code in TYPE_ERROR_CODES:
            reads.hidden_until[credential] = now + TYPE_RETRY_S
        elif not code:
            reads.hidden_until |= {"": now, credential: now}
            reads.disproved = set(self._collect_warnings(table))

    def find_reason(self, table: QueryTable, credential: str) -> str:
        """Return why an agent can't read a table, as a clause, or an empty string if it probably can."""
        reads = self._get_reads(table)
        now = table.get_latest_record()[0].clock.monotonic()
        for warning, reason in self._collect_warnings(table).items():
            if warning not in reads.disproved:
                return reason
        if now < reads.hidden_until.get("", now):
            return _DATA_REASON
        return _TYPE_REASON if now < reads.hidden_until.get(credential, now) else ""

    def _get_reads(self, table: QueryTable) -> _Reads:
        reads = self._reads.get(table.asset)
        versions = table.list_version_ids()
        return reads if reads is not None and reads.versions == versions else _Reads(versions)

    def _collect_warnings(self, table: QueryTable) -> dict[object, str]:
        """Return the stored signs that a table differs from its record, each with the reason to give an agent."""
        warnings: dict[object, str] = {}
        for core, version in table.list_records():
            found = find_inspection(core, table.asset, version.body.partition, version.header.realm)
            if found is not None and found["status"] == "changed" and found["at"] >= self.configured_at:
                warnings[version.id, found["at"]] = _INSPECTION_REASON
            warnings |= dict.fromkeys(find_record_gaps(core, version, only_blocking=True), _GAP_REASON)
        return warnings
