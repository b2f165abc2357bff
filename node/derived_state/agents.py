"""Looks up agents' requests, suspensions of their credentials, and the assets that they may read and write."""

from __future__ import annotations

from collections.abc import Iterable

from comity.node.core.core import CoalitionCore
from comity.node.store.agent_requests import AgentRequestStore
from comity.node.store.rows import DAY_S
from comity.protocol.bodies.governance import Credential, Suspension
from comity.protocol.decision_inputs.extracts import build_extract_id, get_extract_source
from comity.protocol.errors import LocalProtocolError
from comity.protocol.serialization.identifiers import is_pattern_within
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord


def get_agent_requests(core: CoalitionCore) -> AgentRequestStore:
    requests = core.coalitions.agent_requests
    if requests is None:
        raise LocalProtocolError(
            "cannot access agent requests, because this node was opened without a store for them"
        )
    return requests


def get_start_of_day(core: CoalitionCore) -> int:
    return core.clock.now() // DAY_S * DAY_S


def list_suspension_end_times(core: CoalitionCore, credential: AnyRecord) -> list[int]:
    """List the time at which each suspension of a credential ends."""
    adverse = core.record_set.list_adverse_records({credential.id})
    return [record.body.until for record in adverse if isinstance(record.body, Suspension)]


def get_active_suspension_end(core: CoalitionCore, credential: VerifiedRecord[Credential]) -> int:
    until = max(list_suspension_end_times(core, credential), default=0)
    return until if core.clock.now() < until < credential.body.not_after else 0


def split_read_write_patterns(member: str, patterns: Iterable[str]) -> tuple[list[str], list[str]]:
    """Split a credential's asset patterns into those for assets that it may read and those that it may write."""
    patterns = list(patterns)
    write_patterns = [pattern for pattern in patterns if not get_extract_source(pattern)]
    if any(is_pattern_within(build_extract_id(member, "*/**"), pattern) for pattern in patterns):
        return ["*/**"], write_patterns
    return [source for pattern in patterns if (source := get_extract_source(pattern))], write_patterns
