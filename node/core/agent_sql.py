"""Fetches the SQL statement behind an agent's intent, from this node or a partner, so approvers can see it.

A node stores the statements of its own agents. It fetches a partner's statement each time that someone views the
intent, and never stores it.

Spec: docs/spec/peer.md section 3.
"""

from __future__ import annotations

from typing import Any

from comity.node.core.service import CoalitionService
from comity.protocol.bodies.execution import Intent
from comity.protocol.decision_inputs.extracts import ORCHESTRATOR, SqlStatement
from comity.protocol.errors import DecodeError
from comity.protocol.exchange.frames import (
    StatementFrame,
    StatementRequestFrame,
    decode_response,
    encode_frame,
)


async def fetch_statement_field(service: CoalitionService, intent: bytes) -> Any:
    """Return the `statement` field (an agent's SQL) for displaying an intent, or an empty dict if there is none."""
    sql = await _fetch_sql_statement(service, intent)
    return {"statement": {"salt": sql.salt.hex(), "text": sql.text}} if sql is not None else {}


async def _fetch_sql_statement(service: CoalitionService, intent: bytes) -> SqlStatement | None:
    """Fetch the SQL statement that an AI agent's intent requests permission to run.

    The statement's digest must match the code digest in the intent. Returns `None` if there is no such statement, or if
    the requester's node doesn't provide it.
    """
    core = service.core
    intent_record = await service.call(lambda: core.record_set.get(intent, Intent))
    if intent_record is None or intent_record.body.run.orchestrator != ORCHESTRATOR:
        return None
    digest = intent_record.body.code.digest
    requests = core.coalitions.agent_requests
    if intent_record.member == core.identity.member:
        if requests is None:
            return None
        request = await service.call(requests.find_by_statement_digest, digest)
        return request.statement if request is not None else None
    try:
        frame = decode_response(
            await service.request_from_member(
                intent_record.member, encode_frame(StatementRequestFrame(intent))
            )
        )
    except DecodeError:
        return None
    return (
        frame.statement
        if isinstance(frame, StatementFrame) and frame.statement.compute_digest() == digest
        else None
    )
