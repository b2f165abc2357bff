"""The SQL behind the intent of an agent, for the people who approve it.

A node keeps the statements of its own agents. It fetches a partner's statement each time that somebody looks, and never
stores it.

Spec: docs/spec/peer.md section 3.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from comity.node.core.core import Core
from comity.protocol.errors import DecodeError
from comity.protocol.execution import Actuation, Intent
from comity.protocol.extracts import ORCHESTRATOR, Statement
from comity.protocol.frames import AskStatementFrame, StatementFrame, decode_answer, encode_frame

if TYPE_CHECKING:
    from comity.node.core.service import Service


def statement_for_peer(core: Core, intent: bytes) -> Statement | None:
    """The statement of an own intent, if people were asked to approve it and the coalition knows all of its tables."""
    pursuit, requests = core.requester.pursuit(intent), core.coalitions.agent_requests
    if pursuit is None or requests is None:
        return None
    body = pursuit.intent.body
    request = requests.with_statement(body.code.digest)
    is_asked = any(need.code == "approval" for need in pursuit.needs)
    is_approved = any(each.header.outcome == "approved" for each in core.holdings.about(intent))
    known = {
        made.body.asset for each in body.inputs() if (made := core.holdings.get(each, Actuation)) is not None
    }
    if request is None or not (is_asked or is_approved) or not known.issuperset(request.versions):
        return None
    return request.statement


async def statement_shown(service: Service, intent: bytes) -> Any:
    """The field `statement` for the view of an intent; empty if there is none."""
    found = await _statement_of(service, intent)
    return {"statement": {"salt": found.salt.hex(), "text": found.text}} if found is not None else {}


async def _statement_of(service: Service, intent: bytes) -> Statement | None:
    """The statement that has the digest of an intent's code. None if there is none, or if its node does not give it."""
    core = service.core
    asked = await service.call(lambda: core.holdings.get(intent))
    if asked is None or not isinstance(asked.body, Intent) or asked.body.run.orchestrator != ORCHESTRATOR:
        return None
    digest, requests = asked.body.code.digest, core.coalitions.agent_requests
    if asked.member == core.identity.member:
        request = (
            await service.call(lambda: requests.with_statement(digest)) if requests is not None else None
        )
        return request.statement if request is not None else None
    try:
        said = decode_answer(await service.answer_of(asked.member, encode_frame(AskStatementFrame(intent))))
    except DecodeError:
        return None
    return said.statement if isinstance(said, StatementFrame) and said.statement.digest() == digest else None
