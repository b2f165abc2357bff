"""Tests the local API's tokens, roles, limits, and error responses with the real server on a Unix socket."""

from __future__ import annotations

import contextlib
import dataclasses
import io
import json
import logging
import socket
import stat
from pathlib import Path
from typing import Any

import msgspec
import pytest
import structlog
import trio

from api_calls import CODE_DIGEST, build_step_request, run_solo_node, submit_step
from comity.node.api.access import (
    BODY_BYTES_MAX,
    DRAINED_BYTES_MAX,
    AccessControlMiddleware,
    Message,
    Receive,
    Scope,
    Send,
)
from comity.node.client import (
    AbandonRunRequest,
    CheckRequest,
    CodedReason,
    DiscardRequest,
    InvalidTokenError,
    LaunchRequest,
    LaunchStepSpec,
    MaterializationRequest,
    NodeClient,
    OutputSpec,
    PublicationRequest,
    ReadRequest,
    RefusalRequest,
    ReleaseRequest,
    RoleForbiddenError,
    RunStatusRequest,
    StartRequest,
    StepRequest,
    VerificationRequest,
    WithdrawalRequest,
)
from comity.node.client.governance_schemas import (
    DecisionTrialRequest,
    DraftPolicies,
    ProposalRequest,
    ProposalWithdrawalRequest,
    StepTrialRequest,
)
from comity.node.client.step_schemas import FailureRequest
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.telemetry.log_lines import configure_log
from in_process_nodes import InProcessNode


def send_raw(home: NodeDirectory, request: bytes) -> tuple[int, dict[str, Any]]:
    """Send bytes to the socket, and read the status and the problem that come back."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(60)
        connection.connect(str(home.socket))
        with contextlib.suppress(BrokenPipeError):
            # It may be answered before it was read to its end.
            connection.sendall(request)
        data = b"".join(iter(lambda: connection.recv(65_536), b""))
    head, _, body = data.partition(b"\r\n\r\n")
    # Metrics are no JSON.
    return int(head.split()[1]), json.loads(body) if b"application/json" in head else {}


def build_http_request(method: str, path: str, token: str = "", body: bytes = b"", *headers: str) -> bytes:
    lines = [f"{method} {path} HTTP/1.1", "Host: node", "Connection: close", *headers]
    if token:
        lines.append(f"Authorization: Bearer {token}")
    if not any(header.lower().startswith(("content-length", "transfer-encoding")) for header in headers):
        lines.append(f"Content-Length: {len(body)}")
    return "\r\n".join([*lines, "", ""]).encode() + body


def read_token(home: NodeDirectory, role: str) -> str:
    return home.get_token_path(role).read_text().strip()


# Tokens, roles, bounds

BRIDGE = [
    ("POST", "/v1/steps"),
    ("GET", f"/v1/steps/{'0' * 64}"),
    ("POST", "/v1/reads"),
    ("POST", "/v1/table-reads"),
    ("POST", "/v1/export-sources"),
    ("POST", "/v1/unknown-records"),
    ("POST", "/v1/dbt-declarations"),
    ("POST", "/v1/discards"),
    ("POST", "/v1/publications"),
    ("POST", "/v1/refusals"),
    ("POST", "/v1/predicted-refusals"),
    ("POST", "/v1/failures"),
    ("POST", "/v1/contact-columns"),
    ("POST", "/v1/column-classes"),
    ("POST", "/v1/direct-writes"),
    ("POST", "/v1/returned-columns"),
    ("GET", f"/v1/steps/{'0' * 64}/columns"),
    ("POST", "/v1/releases"),
    ("POST", "/v1/checks"),
    ("POST", "/v1/launches"),
    ("GET", "/v1/governed-assets"),
    ("GET", "/v1/kept-results"),
    ("POST", "/v1/launches/standings"),
    ("POST", "/v1/launches/ended"),
    ("GET", "/v1/launches/held"),
    ("POST", "/v1/starts"),
    ("POST", "/v1/actuations"),
    ("POST", "/v1/explanations"),
    ("GET", "/v1/partner-assets"),
    ("GET", f"/v1/agent-credentials/{'0' * 64}"),
    ("POST", "/v1/agent-calls"),
    ("POST", "/v1/inspections"),
    ("POST", "/v1/latest-records"),
    ("POST", "/v1/relations"),
    ("POST", "/v1/model-lineage"),
    ("POST", "/v1/list-refreshes"),
    ("POST", "/v1/send-checks"),
    ("POST", "/v1/deliveries"),
    ("POST", "/v1/export-predictions"),
    ("POST", "/v1/row-checks"),
    ("POST", "/v1/erasure-keys"),
    ("POST", "/v1/erasure-lists"),
    ("POST", "/v1/notice-checks"),
    ("POST", "/v1/notice-deliveries"),
    ("GET", "/v1/feeds"),
    ("GET", "/v1/attempts?asset=patients"),
    ("POST", "/v1/attempt-failures"),
    ("POST", "/v1/leases"),
    ("POST", "/v1/leases/ended"),
    ("POST", "/v1/adoption-plans"),
    ("POST", "/v1/subject-keys"),
    ("POST", "/v1/values"),
    ("POST", "/v1/challenges"),
    ("POST", "/v1/evidence"),
    ("POST", "/v1/subject-indexes"),
    ("POST", "/v1/person-indexes"),
    ("POST", "/v1/keys"),
    ("POST", "/v1/shared-files"),
    ("POST", "/v1/file-ranges"),
    ("POST", "/v1/served-assets"),
    ("GET", f"/v1/steps/{'0' * 64}/files"),
    ("POST", "/v1/deletions"),
    ("GET", "/v1/out-of-date"),
    ("GET", "/v1/offered-tables"),
    ("POST", "/v1/questions"),
    ("POST", "/v1/site-answers"),
    ("POST", "/v1/pooled"),
    ("GET", f"/v1/version-bundles/{'0' * 64}"),
]
READER = [
    ("GET", path)
    for path in (
        "/metrics",
        "/v1/status",
        "/v1/stored-data",
        "/v1/enforced-exports",
        "/v1/coalition",
        "/v1/memberships",
        "/v1/shares",
        "/v1/credentials",
        "/v1/code/statements",
        "/v1/intents",
        f"/v1/intents/{'0' * 64}",
        "/v1/decisions",
        f"/v1/decisions/{'0' * 64}",
        f"/v1/workings/{'0' * 64}",
        "/v1/waiting",
        f"/v1/records/{'0' * 64}",
        f"/v1/ids/{'0' * 6}",
        "/v1/transitions",
        "/v1/proposals",
        "/v1/departures/nobody.example",
        "/v1/releases",
        "/v1/consent-losses/x",
        "/v1/revocations",
        "/v1/owner-policies",
        "/v1/endings",
        "/v1/exports",
        "/v1/why/x",
        "/v1/observations",
        "/v1/lineage/x",
        "/v1/bundles/x",
        "/v1/verifications/x",
        "/v1/uses/x",
        "/v1/made-from/x",
        "/v1/results/x",
        "/v1/agents",
        "/v1/members/x/votes",
        "/v1/agents/x",
        "/v1/indexed-versions",
        "/v1/list-losses",
        "/v1/recipients",
        "/v1/erasure-notices",
        "/v1/transfers",
    )
]
READER += [
    ("POST", f"/v1/{name}")
    for name in (
        "checkpoints",
        "code",
        "fetches",
        "page-links",
        "policy-trials/explanations",
        "policy-trials/decisions",
        "sealed-versions",
    )
]
OPERATOR = [
    ("POST", f"/v1/{name}")
    for name in (
        "records",
        "shares",
        "shared-partitions",
        "list-confirmations",
        "list-exemptions",
        "recipients",
        "erasures-told",
        "looks",
        "verifications",
        "verifications/withdrawals",
        "code/files",
        "intents/withdrawals",
        "invitations",
        "offers",
        "offer-changes",
        "proposals",
        "proposals/withdrawals",
    )
]
OPERATOR += [("GET", f"/v1/{name}") for name in ("withheld", "offers", "questions", f"figures/{'0' * 64}")]
REQUEST_BODIES = {
    "/v1/steps": build_step_request("patients"),
    "/v1/explanations": build_step_request("patients"),
    "/v1/reads": ReadRequest("", "patients", CODE_DIGEST, 1),
    "/v1/starts": StartRequest(CODE_DIGEST, "patients"),
    "/v1/publications": PublicationRequest(CODE_DIGEST, "/exchange/a.csv", "/exchange"),
    "/v1/refusals": RefusalRequest("run-1", "patients", ["patients"], "refused"),
    "/v1/predicted-refusals": RefusalRequest("run-1", "patients", ["patients"], "refused"),
    "/v1/contact-columns": {"asset": "patients", "columns": {"x": "IBANs"}},
    "/v1/direct-writes": {"asset": "patients", "inputs": [], "columns": ["x"]},
    "/v1/column-classes": {"asset": "patients", "columns": ["x"]},
    "/v1/dbt-declarations": {"run": "r", "tables": [{"id": "source.a.b.c", "asset": "b/c"}]},
    "/v1/unknown-records": {"records": [CODE_DIGEST]},
    "/v1/returned-columns": {"asset": "patients", "columns": ["x"]},
    "/v1/failures": FailureRequest(CODE_DIGEST, "run-1"),
    "/v1/releases": ReleaseRequest(CODE_DIGEST, "clinic-north.example"),
    "/v1/discards": DiscardRequest(
        CODE_DIGEST, CODE_DIGEST, "patients", CODE_DIGEST, 1, "text/csv", [CodedReason("x")]
    ),
    "/v1/launches": LaunchRequest(
        "dagster", "run-1", "study", CODE_DIGEST, [LaunchStepSpec("x", [OutputSpec("patients")])]
    ),
    "/v1/launches/standings": RunStatusRequest(["run-1"]),
    "/v1/launches/ended": AbandonRunRequest("run-1"),
    "/v1/actuations": MaterializationRequest(
        CODE_DIGEST, CODE_DIGEST, "patients", CODE_DIGEST, 1, "text/csv"
    ),
    "/v1/records": {"record": ""},
    "/v1/looks": {"record": ""},
    "/v1/list-confirmations": {"asset": "people", "change": "0"},
    "/v1/list-exemptions": {"asset": "people", "export": "x"},
    "/v1/checks": CheckRequest("patients", CODE_DIGEST, "rows_there", passed=True),
    "/v1/verifications": VerificationRequest("patients", "failed"),
    "/v1/verifications/withdrawals": WithdrawalRequest(CODE_DIGEST),
    "/v1/intents/withdrawals": WithdrawalRequest(CODE_DIGEST),
    "/v1/proposals": ProposalRequest(""),
    "/v1/proposals/withdrawals": ProposalWithdrawalRequest(CODE_DIGEST),
    "/v1/invitations": {"key": CODE_DIGEST, "until": 0},
    "/v1/fetches": {"ids": []},
    "/v1/policy-trials/explanations": StepTrialRequest(DraftPolicies([]), build_step_request("patients")),
    "/v1/policy-trials/decisions": DecisionTrialRequest(DraftPolicies([])),
}


@pytest.mark.slow
async def test_each_route_allows_only_its_roles(solo_node: InProcessNode) -> None:
    allowed = {
        **dict.fromkeys(BRIDGE, ("bridge",)),
        **dict.fromkeys(READER, ("reader", "operator")),
        **dict.fromkeys(OPERATOR, ("operator",)),
    }
    for (method, path), roles in allowed.items():
        body = msgspec.json.encode(REQUEST_BODIES.get(path, {})) if method == "POST" else b""
        for role in ("bridge", "operator", "reader"):
            sent = build_http_request(
                method, path, read_token(solo_node.home, role), body, "Content-Type: application/json"
            )
            status, problem = await trio.to_thread.run_sync(send_raw, solo_node.home, sent)
            assert (status == 403) == (role not in roles), (method, path, role, problem)
            assert role in roles or problem["code"] == "role_forbidden"


@pytest.mark.slow
async def test_missing_or_invalid_token_gets_401_on_any_path(solo_node: InProcessNode) -> None:
    for path in ("/v1/status", "/openapi.json", "/v1/nothing", "/"):
        for token in ("", "x" * 43, read_token(solo_node.home, "reader")[:-1]):
            status, problem = await trio.to_thread.run_sync(
                send_raw, solo_node.home, build_http_request("GET", path, token)
            )
            assert (status, problem["code"]) == (401, "token_wrong")


async def test_token_requires_bearer_scheme(solo_node: InProcessNode) -> None:
    token = read_token(solo_node.home, "reader")
    for scheme, status in (("Bearer ", 200), ("Basic ", 401), ("", 401)):
        sent = build_http_request("GET", "/v1/status", "", b"", f"Authorization: {scheme}{token}")
        assert (await trio.to_thread.run_sync(send_raw, solo_node.home, sent))[0] == status


@pytest.mark.slow
async def test_client_distinguishes_invalid_token_from_forbidden_role(solo_node: InProcessNode) -> None:
    unauthorized_client = NodeClient(solo_node.home.socket, "x" * 43)
    with pytest.raises(InvalidTokenError):
        await trio.to_thread.run_sync(unauthorized_client.get_status)
    with pytest.raises(RoleForbiddenError):
        await solo_node.call_api(lambda client: client.get_status(), "bridge")


@pytest.mark.slow
async def test_token_is_checked_before_body_is_read(solo_node: InProcessNode) -> None:
    sent = build_http_request("POST", "/v1/steps", "", b"", f"Content-Length: {10 * BODY_BYTES_MAX}")
    assert (await trio.to_thread.run_sync(send_raw, solo_node.home, sent))[0] == 401


@pytest.mark.slow
@pytest.mark.parametrize("chunked", [False, True])
async def test_rejects_oversized_request_body(solo_node: InProcessNode, *, chunked: bool) -> None:
    token = read_token(solo_node.home, "bridge")
    if chunked:
        chunk = b"100000\r\n" + b" " * 0x100000 + b"\r\n"
        sent = build_http_request(
            "POST", "/v1/steps", token, chunk * 5 + b"0\r\n\r\n", "Transfer-Encoding: chunked"
        )
    else:
        sent = build_http_request("POST", "/v1/steps", token, b" " * (BODY_BYTES_MAX + 1))
    status, problem = await trio.to_thread.run_sync(send_raw, solo_node.home, sent)
    assert (status, problem["code"]) == (413, "body_too_large")


async def test_lone_surrogate_in_body_returns_422(solo_node: InProcessNode) -> None:
    """An escape that JSON's grammar allows and no text can hold, in each way in which a body may bring it."""
    valid_body = json.dumps({"runs": ["run \U0001f600 \\ud800"]}).encode()
    body_template = b'{"runs": ["%s"]}'
    token = read_token(solo_node.home, "bridge")
    for body, expected_status in (
        (valid_body, 200),
        (body_template % rb"\ud800", 422),
        (body_template % rb"\uDC00\ud83d", 422),
        (body_template % b"\xed\xa0\x80", 422),
        ((body_template % rb"\ud800").decode().encode("utf-16-le"), 422),
    ):
        sent = build_http_request(
            "POST", "/v1/launches/standings", token, body, "Content-Type: application/json"
        )
        status, problem = await trio.to_thread.run_sync(send_raw, solo_node.home, sent)
        assert status == expected_status, (body, problem)
        assert status == 200 or problem["code"] == "form_invalid"


async def test_missing_content_type_error_suggests_json(solo_node: InProcessNode) -> None:
    sent = build_http_request(
        "POST", "/v1/launches/standings", read_token(solo_node.home, "bridge"), b'{"runs": []}'
    )
    status, problem = await trio.to_thread.run_sync(send_raw, solo_node.home, sent)
    assert (status, problem["code"]) == (422, "form_invalid")
    assert "Content-Type: application/json" in problem["hint"]


async def test_stops_reading_endless_request_body(autojump_clock: trio.testing.MockClock) -> None:
    chunk_count = 0

    async def receive_forever() -> Message:
        nonlocal chunk_count
        chunk_count += 1
        return {"type": "http.request", "body": bytes(BODY_BYTES_MAX), "more_body": True}

    async def receive_nothing() -> Message:
        await trio.sleep_forever()
        raise AssertionError

    messages: list[Message] = []

    async def send(message: Message) -> None:
        messages.append(message)

    async def application(scope: Scope, receive: Receive, send: Send) -> None:
        raise AssertionError("it reached the application")

    middleware = AccessControlMiddleware(application, {"bridge": b"t" * 43})
    headers = [(b"authorization", b"Bearer " + b"t" * 43)]
    scope = {"type": "http", "method": "POST", "path": "/v1/steps", "headers": headers}
    for receive in (receive_forever, receive_nothing):
        await middleware(scope, receive, send)
    assert [message["status"] for message in messages if "status" in message] == [413, 413]
    assert chunk_count <= DRAINED_BYTES_MAX // BODY_BYTES_MAX + 1


async def test_errors_are_returned_as_problem_details(solo_node: InProcessNode) -> None:
    bridge_token = read_token(solo_node.home, "bridge")
    # What no record can say is no form either.
    measured = {
        "python": "x",
        "platform": "y",
        "distributions": CODE_DIGEST,
        "code": CODE_DIGEST,
        "code_files": 1,
    }
    fields = {
        "orchestrator": "o",
        "run": "r",
        "step": "s",
        "job": "j",
        "code": CODE_DIGEST,
        "outputs": [{"asset": "plain/a"}],
        "inputs": [],
    }
    context = measured | {"distributions_count": 2**63}
    invalid_body = json.dumps(fields | {"context": context, "unloaded": []}).encode()
    cases = [
        (build_http_request("GET", "/v1/nothing", bridge_token), 404, "not_found"),
        (build_http_request("DELETE", "/v1/steps", bridge_token), 405, "method_not_allowed"),
        (build_http_request("POST", "/v1/steps", bridge_token, b"{"), 422, "form_invalid"),
        (build_http_request("POST", "/v1/steps", bridge_token, b'{"run": 1}'), 422, "form_invalid"),
        (
            build_http_request(
                "POST", "/v1/steps", bridge_token, invalid_body, "Content-Type: application/json"
            ),
            422,
            "evidence_unwritable",
        ),
        (build_http_request("GET", "/v1/steps/zz", bridge_token), 422, "form_invalid"),
        (build_http_request("GET", f"/v1/steps/{CODE_DIGEST}?wait_s=601", bridge_token), 422, "form_invalid"),
        (build_http_request("GET", f"/v1/steps/{CODE_DIGEST}", bridge_token), 404, "not_found"),
    ]
    for sent, status, code in cases:
        response = await trio.to_thread.run_sync(send_raw, solo_node.home, sent)
        assert (response[0], response[1]["code"]) == (status, code), sent[:60]


async def test_openapi_document_describes_all_routes_and_schemas(solo_node: InProcessNode) -> None:
    sent = build_http_request("GET", "/openapi.json", read_token(solo_node.home, "reader"))
    _, document = await trio.to_thread.run_sync(send_raw, solo_node.home, sent)
    routes = {(m.upper(), p) for p, methods in document["paths"].items() for m in methods}
    assert len(routes) == len(BRIDGE) + len(READER) + len(OPERATOR)
    assert document["security"] == [{"token": []}]
    assert document["components"]["securitySchemes"]["token"]["scheme"] == "bearer"
    documented_tags = {tag["name"] for tag in document["tags"] if "tokens/" in tag["description"]}
    tags = {
        tag
        for methods in document["paths"].values()
        for operation in methods.values()
        for tag in operation["tags"]
    }
    assert documented_tags == tags == {"agent", "bridge", "reader", "operator"}
    schemas = document["components"]["schemas"]
    assert "base64" in schemas["StepRequest"]["properties"]["ticket"]["description"]
    assert {"StepRequest", "StepResponse", "ReadRequest", "ErrorResponse"} <= set(schemas)
    assert set(schemas["StepRequest"]["properties"]) == {f.name for f in dataclasses.fields(StepRequest)}


@pytest.mark.slow
async def test_socket_is_owner_only_and_removed_on_shutdown(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir) as node:
        assert stat.S_IMODE(node.home.socket.stat().st_mode) == 0o600
        assert stat.S_IMODE(node.home.path.stat().st_mode) == 0o700
        socket_path = node.home.socket
    assert not socket_path.exists()


@pytest.mark.slow
async def test_log_contains_no_tokens_or_request_bodies(temp_dir: Path) -> None:
    lines = io.StringIO()
    root = logging.getLogger()
    before = root.handlers[:], root.level
    configure_log("debug", lines)
    try:
        async with run_solo_node(temp_dir) as node:
            home = node.home
            step_request = build_step_request("plain/a", revision="a revision that is nobody's business")
            assert (await submit_step(node, step_request)).outcome == "execute"
    finally:
        root.handlers[:] = before[0]
        root.setLevel(before[1])
        structlog.reset_defaults()
    text = lines.getvalue()
    for line in text.splitlines():
        json.loads(line)
    assert '"path": "/v1/steps"' in text
    secrets = [read_token(home, role) for role in ("bridge", "operator", "reader")]
    assert not [secret for secret in [*secrets, "nobody's business"] if secret in text]
