"""Tests that every response from the node conforms to the OpenAPI document.

Schemathesis generates valid and invalid requests from the document, which are sent with each role's token. The same
seed produces the same requests.
"""

from __future__ import annotations

import base64
import contextlib
import os
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, cast

import pytest
import requests
import schemathesis
import trio
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis.errors import Unsatisfiable
from schemathesis import Case, GenerationMode
from schemathesis.checks import not_a_server_error
from schemathesis.core.failures import FailureGroup
from schemathesis.specs.openapi.checks import (
    content_type_conformance,
    negative_data_rejection,
    response_headers_conformance,
    response_schema_conformance,
    status_code_conformance,
)

from api_calls import build_step_request, materialize_output, publish_automation_credential, submit_step
from comity.node.node_dir.config import read_config, write_config
from comity.node.node_dir.keystore import create_key, load_public_key
from comity.node.node_dir.node_directory import ROLES
from comity.protocol.exchange.sidecar import decode_sidecar
from in_process_nodes import InProcessNode, create_coalition, run_connected_nodes
from memory_coalition import NORTH
from unix_session import create_unix_session

pytestmark = pytest.mark.slow

PAGE = "127.0.0.1:0"
VALID_EXAMPLES = 4
"""Requests of each operation and role that are as the document says."""
INVALID_EXAMPLES = 4 if os.environ.get("COMITY_THOROUGH") == "1" else 2
CHECKS = [
    not_a_server_error,
    status_code_conformance,
    content_type_conformance,
    response_schema_conformance,
    response_headers_conformance,
    negative_data_rejection,
]


NEVER_SUCCESSFUL = {
    f"POST /v1/{name}"
    for name in (
        "reads",
        "starts",
        "intents/withdrawals",
        "actuations",
        "agent-calls",
        "subject-indexes",
        "person-indexes",
        "subject-keys",
        "list-confirmations",
        "list-exemptions",
        "list-refreshes",
        "send-checks",
        "export-predictions",
        "values",
        "challenges",
        "evidence",
        "checks",
        "deletions",
        "deliveries",
        "discards",
        "keys",
        "policy-trials/decisions",
        "policy-trials/explanations",
        "invitations",
        "looks",
        "offers",
        "offer-changes",
        "questions",
        "site-answers",
        "pooled",
        "proposals",
        "proposals/withdrawals",
        "publications",
        "releases",
        "records",
        "shares",
        "shared-partitions",
        "shared-files",
        "file-ranges",
        "verifications",
        "verifications/withdrawals",
        "erasure-keys",
        "erasure-lists",
        "erasures-told",
        "notice-checks",
        "notice-deliveries",
    )
} | {"GET /v1/results/{name}", "GET /v1/figures/{version}", "GET /v1/steps/{intent}/files"}
"""What is made at random names no asset, table, start or record that is there."""


@dataclass
class RoleClient:
    """One role's requests, and what they were answered."""

    session: requests.Session
    token: str
    status_codes: dict[str, set[int]] = field(default_factory=dict[str, set[int]])
    failures: list[str] = field(default_factory=list[str])

    def document(self) -> Any:
        headers = {"Authorization": f"Bearer {self.token}"}
        return self.session.get("http://node/openapi.json", headers=headers, timeout=10).json()

    def send_case(self, case: Case[Any]) -> None:
        case.headers["Authorization"] = f"Bearer {self.token}"
        response = case.call(base_url="http://node", session=self.session)
        label = f"{case.method.upper()} {case.path}"
        self.status_codes.setdefault(label, set()).add(response.status_code)
        try:
            case.validate_response(response, checks=CHECKS)
        except FailureGroup as group:
            self.failures += [f"{label} {response.status_code}: {error!r:.400}" for error in group.exceptions]


def fuzz_operation(clients: list[RoleClient], operation: Any, mode: GenerationMode, examples: int) -> None:
    """Have everybody make the same requests: to think of one takes longer than to answer it."""

    @settings(
        max_examples=examples,
        derandomize=True,
        deadline=None,
        database=None,
        phases=[Phase.generate],
        suppress_health_check=[
            HealthCheck.too_slow,
            HealthCheck.filter_too_much,
            HealthCheck.data_too_large,
        ],
    )
    @given(case=operation.as_strategy(generation_mode=mode))
    def send_cases(case: Case[Any]) -> None:
        for client in clients:
            client.send_case(case)

    send_cases()


async def populate_node(node: InProcessNode) -> dict[str, list[str]]:
    """Something for every route to find: the values of its path's parameters."""
    await publish_automation_credential(node)
    response = await submit_step(node, build_step_request("plain/a", run="run-1"))
    sidecar = await materialize_output(node, response, b"the bytes")
    refused = await submit_step(node, build_step_request("forbidden/a", run="run-2"))
    read = await node.call_api(lambda client: client.get_status(), "reader")
    key = node.home.path.parent / "agent.pem"
    create_key(key)
    await publish_automation_credential(
        node, subject="agent/a1", kind="agent", node_key=False, public=key.with_name("agent.pub.json")
    )
    asset = f"{NORTH}/plain/a"
    ids = [response.intent, response.permit, refused.intent]
    return {
        "intent": [response.intent, refused.intent],
        "decision": [response.permit, refused.intent],
        "named": ids,
        "version": ids,
        "record": [*ids, read["coalition"], decode_sidecar(base64.b64decode(sidecar)).actuation.hex()],
        "beginning": [response.intent[:8]],
        "name": [asset, response.permit, "agent/a1"],
        "key": [load_public_key(key.with_name("agent.pub.json")).value.hex()],
        "member": [NORTH],
    }


async def test_all_responses_conform_to_openapi_document(temp_dir: Path) -> None:
    node_dirs = create_coalition(temp_dir, (NORTH,))
    home = node_dirs[NORTH]
    config = read_config(home.config)
    write_config(
        home.config,
        type(config)(
            config.member, config.node, purpose="care", wait_default_s=0, wait_max_s=1, page_listen=PAGE
        ),
        replace=True,
    )
    async with run_connected_nodes(node_dirs) as nodes:
        known = await populate_node(nodes[NORTH])

        def fuzz_all_operations() -> list[RoleClient]:
            session = create_unix_session(home.socket)
            clients = [RoleClient(session, home.get_token_path(role).read_text().strip()) for role in ROLES]
            documents = [client.document() for client in clients]
            assert all(document == documents[0] for document in documents)
            for result in schemathesis.openapi.from_dict(documents[0]).get_all_operations():
                operation = cast("Any", result).ok()
                for client in clients:
                    _request_existing_resources(client, operation, known)
                    if operation.label == "POST /v1/row-checks":
                        # A generated request has a valid asset name only by chance.
                        body = {"asset": "plain/a", "destination": "/a.csv", "rows": 1}
                        client.send_case(operation.Case(body=body, media_type="application/json"))
                fuzz_operation(clients, operation, GenerationMode.POSITIVE, VALID_EXAMPLES)
                allowed = [client for client in clients if 403 not in client.status_codes[operation.label]]
                # Where nothing is taken, or any text, nothing is unsound.
                with contextlib.suppress(Unsatisfiable):
                    fuzz_operation(allowed, operation, GenerationMode.NEGATIVE, INVALID_EXAMPLES)
            return clients

        finished_clients = await trio.to_thread.run_sync(fuzz_all_operations)
    assert [failure for client in finished_clients for failure in client.failures] == []
    # Nothing was left out, and what has an answer was found by somebody.
    labels = {label for client in finished_clients for label in client.status_codes}
    assert all(client.status_codes.keys() == labels for client in finished_clients)
    statuses_by_label = {label: set[int]() for label in labels}
    for client in finished_clients:
        for label, statuses in client.status_codes.items():
            statuses_by_label[label] |= statuses
    assert {label for label, statuses in statuses_by_label.items() if 200 not in statuses} == NEVER_SUCCESSFUL
    assert all(403 in statuses for statuses in statuses_by_label.values())


def _request_existing_resources(client: RoleClient, operation: Any, known: dict[str, list[str]]) -> None:
    """So that answers of every sort are looked at: what is made at random is never there."""
    if operation.method.upper() != "GET":
        return
    names = [parameter.name for parameter in operation.path_parameters]
    for value in known[names[0]] if names else [""]:
        client.send_case(operation.Case(path_parameters=dict.fromkeys(names, value)))
