"""Looks up whether each version of `comity export` was sent, and to whom, for the web UI.

Attempts and recipients are local state, which changes without a new record. They are therefore read for each request.
"""

from __future__ import annotations

from functools import cache

from comity.node.client.recipient_schemas import Attempt, AttemptStatus
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.disclosure_rules import RecipientName, name_delivery_recipient
from comity.node.derived_state.export_attempts import derive_version_status, list_attempts
from comity.node.derived_state.recipients import list_recipients
from comity.node.derived_state.versions import list_records_across_coalitions
from comity.protocol.bodies.execution import MaterializationRecord


def identify_attempt(core: CoalitionCore, version_id: bytes) -> str:
    """Return the `version` field of a version's attempt, which is the same in all of the node's coalitions."""
    version = core.record_set.get(version_id, MaterializationRecord)
    counterparts = list_records_across_coalitions(core, version) if version is not None else ()
    return min((record.id for _, record in counterparts), default=version_id).hex()


class AttemptIndex:
    """A snapshot of the node's recipients, and of the attempts to send one export or all exports."""

    def __init__(self, core: CoalitionCore, asset: str = "") -> None:
        self.attempts = list_attempts(core, asset)
        self.recipients = list_recipients(core)
        self._by_version = {attempt.version: attempt for attempt in self.attempts if attempt.version}
        self._name_recipient = cache(self._find_name)

    def find_attempt(self, name: str) -> Attempt | None:
        """Return a version's attempt. `name` is the result of `identify_attempt`."""
        return self._by_version.get(name)

    def get_status(self, core: CoalitionCore, version_id: bytes, intent: bytes, name: str) -> AttemptStatus:
        """Return whether a version was sent. `name` is the result of `identify_attempt`."""
        return derive_version_status(core, version_id, intent, self._by_version.get(name))

    def name_recipient(self, asset: str, name: str, directory: str, declared: str = "") -> RecipientName:
        """Name a version's recipient. `name` is the result of `identify_attempt`."""
        attempt = self._by_version.get(name)
        return self._name_recipient(asset, directory, attempt.recipient if attempt else "", declared)

    def _find_name(self, asset: str, directory: str, key: str, declared: str) -> RecipientName:
        return name_delivery_recipient(asset, directory, self.recipients, key=key, declared=declared)
