"""Tests that the client distinguishes transport, token, request, and decision errors, and has no heavy imports."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec
import pytest

from comity.libraries.os_utils.process_lock import LOCK_FILE
from comity.node import client as client_module
from comity.node.client import (
    InvalidRequestError,
    InvalidResponseError,
    InvalidTokenError,
    NodeClient,
    NodeError,
    NodeFaultError,
    NodeNotRunningError,
    NodeTimeoutError,
    NodeUnreachableError,
    NoQuorumError,
    NotAMemberError,
    NotFoundError,
    NotPermittedError,
    RoleForbiddenError,
    StartRequest,
    StepRequest,
    StepResponse,
)
from comity.node.client.launch_schemas import compute_continuation_id, is_continuation
from comity.node.client.step_schemas import OutputSpec
from comity.protocol.errors import ComityError, ConfigError, TransportError
from fake_node import (
    FakeNode,
    ScriptedApiError,
    compute_fake_intent_id,
    create_fake_node_directory,
    decide_execute,
)

STEP_REQUEST = StepRequest("dagster", "run", "released", "job", "c0" * 32, [OutputSpec("released")])


@pytest.fixture
def home() -> Iterator[Path]:
    with create_fake_node_directory() as home:
        yield home


@pytest.fixture
def node(home: Path) -> Iterator[FakeNode]:
    with FakeNode(home, default_decision=decide_execute).serve() as node:
        yield node


@pytest.fixture
def client(home: Path) -> NodeClient:
    return NodeClient.from_directory(home, timeout_s=5.0)


def test_requests_arrive_intact_and_responses_are_typed(node: FakeNode, client: NodeClient) -> None:
    response = client.submit_step(STEP_REQUEST)
    assert node.steps == [STEP_REQUEST]
    assert response.outcome == "execute"
    assert response.outputs[0].asset == "clinic-north.example/released"
    assert client.get_step(response.intent, wait_s=1.5) == response
    assert node.calls[-1][0] == "/v1/steps/:wait_s=1.5"
    assert client.explain(STEP_REQUEST).outcome == "execute"
    assert client.start_output(StartRequest(response.intent, "released")).attempt == 1
    assert client.list_partner_assets() == []


@pytest.mark.slow
def test_importing_client_loads_neither_dagster_nor_server_modules() -> None:
    script = (
        "import sys, comity.node.client;"
        "heavy = {'dagster', 'trio', 'starlette', 'libp2p', 'pandas', 'pyarrow', 'asyncio'};"
        "print(sorted(heavy & set(sys.modules)))"
    )
    process = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert process.stdout.strip() == "[]"


def test_node_not_running_error_suggests_start_command(home: Path, client: NodeClient) -> None:
    with pytest.raises(NodeNotRunningError) as raised:
        client.submit_step(STEP_REQUEST)
    assert str(home / "node.sock") in raised.value.message
    assert raised.value.hint == (
        "Start the node with this command, adding --detach to run it in the background:"
        f" `comity node start --home {home}`."
    )
    assert raised.value.code == "node_not_running"
    # A socket that a killed node left behind is the same.
    with socket.socket(socket.AF_UNIX) as left:
        left.bind(str(home / "node.sock"))
    with pytest.raises(NodeNotRunningError):
        client.submit_step(STEP_REQUEST)


def test_starting_node_is_not_reported_as_stopped(home: Path, client: NodeClient) -> None:
    script = (
        "import sys; from pathlib import Path; from comity.libraries.os_utils.process_lock import acquire_process_lock;"
        "acquire_process_lock(Path(sys.argv[1])); print('held', flush=True); sys.stdin.read()"
    )
    arguments = [sys.executable, "-c", script, str(home / LOCK_FILE)]
    with subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        with pytest.raises(NodeNotRunningError, match="is still starting") as raised:
            client.submit_step(STEP_REQUEST)
        assert "comity node start" not in raised.value.hint
        process.communicate()
    with pytest.raises(NodeNotRunningError, match="No Comity node is listening"):
        client.submit_step(STEP_REQUEST)


def test_wrong_token_raises_specific_error_without_revealing_token(node: FakeNode) -> None:
    with pytest.raises(InvalidTokenError) as raised:
        NodeClient(node.socket, "4711-token").submit_step(STEP_REQUEST)
    assert "Reload it" in raised.value.hint
    assert "4711" not in str(raised.value)


@pytest.mark.parametrize("token", ["", "two words", "line\nbreak", "ümlaut"])
def test_rejects_malformed_token_to_prevent_header_injection(home: Path, token: str) -> None:
    with pytest.raises(ConfigError):
        NodeClient(home / "node.sock", token)


def test_repr_omits_token(home: Path) -> None:
    assert "secret-token" not in repr(NodeClient(home / "node.sock", "secret-token"))


@pytest.mark.parametrize(
    ("status", "code", "kind"),
    [
        (403, "role_forbidden", RoleForbiddenError),
        (404, "not_found", NotFoundError),
        (409, "permit_expired", NotPermittedError),
        (409, "adverse_held", NotPermittedError),
        (409, "not_a_member", NotAMemberError),
        (422, "form_invalid", InvalidRequestError),
        (503, "no_quorum", NoQuorumError),
        (503, "starting", NoQuorumError),
        (500, "disk_full", NodeFaultError),
        (418, "", InvalidResponseError),
    ],
)
def test_each_error_response_maps_to_its_exception_class(
    node: FakeNode, client: NodeClient, status: int, code: str, kind: type[NodeError]
) -> None:
    def raise_error(request: StepRequest) -> StepResponse:
        raise ScriptedApiError(status, code, "What went wrong.", "What to do.")

    node.default_decision = raise_error
    with pytest.raises(kind) as raised:
        client.submit_step(STEP_REQUEST)
    assert type(raised.value) is kind
    assert raised.value.code == (code or kind.default_code)
    assert str(raised.value) == "What went wrong. What to do."


@pytest.mark.parametrize(
    ("status", "error"), [(500, NodeFaultError), (502, NodeUnreachableError), (404, NodeUnreachableError)]
)
def test_non_json_error_response_is_never_a_denial(node, client, status, error):
    node.status = status
    node.raw = b"<html>"
    with pytest.raises(error, match=f"status {status}"):
        client.submit_step(STEP_REQUEST)


@pytest.mark.slow
@pytest.mark.parametrize(
    "response",
    [
        b"",
        b"{",
        b"[]",
        b"null",
        b"\xff",
        b"[" * 100_000,
        b'{"outcome": "execute"}',
        b'{"intent": "aa", "outcome": "perhaps"}',
        b'{"intent": "aa", "outcome": "execute", "expires": "soon"}',
        b'{"intent": "aa", "outcome": "execute", "outputs": [{"asset": "a"}]}',
    ],
)
def test_rejects_response_that_does_not_match_schema(
    node: FakeNode, client: NodeClient, response: bytes
) -> None:
    node.raw = response
    with pytest.raises(InvalidResponseError):
        client.submit_step(STEP_REQUEST)


def test_unknown_response_fields_are_ignored(node: FakeNode, client: NodeClient) -> None:
    node.raw = b'{"intent": "aa", "outcome": "held", "from_a_later_version": [1, 2.5, null]}'
    assert client.submit_step(STEP_REQUEST) == StepResponse("aa", "held")


def test_rejects_oversized_response(
    node: FakeNode, client: NodeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.raw = msgspec.json.encode(["x" * 1_000])
    assert client.get_status() == ["x" * 1_000]
    monkeypatch.setattr(NodeClient._request_bytes, "__defaults__", (0.0, 1_003, None))
    with pytest.raises(InvalidResponseError, match="larger than 1003 bytes"):
        client.get_status()


def serve_once(path: Path, handle_connection: Callable[[socket.socket], None]) -> threading.Thread:
    """Accept one connection and behave in it."""
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(str(path))
    listener.listen(1)

    def run() -> None:
        with listener:
            connection, _ = listener.accept()
            with connection:
                handle_connection(connection)

    thread = threading.Thread(target=run)
    thread.start()
    return thread


@pytest.mark.slow
def test_times_out_when_node_never_responds(home: Path) -> None:
    release_event = threading.Event()
    thread = serve_once(home / "node.sock", lambda _: release_event.wait(30.0))
    try:
        with pytest.raises(NodeTimeoutError, match=r"did not respond within 0\.2 s"):
            NodeClient.from_directory(home, timeout_s=0.2).get_status()
    finally:
        release_event.set()
        thread.join()


@pytest.mark.parametrize(
    ("response", "kind"),
    [
        (b"", InvalidResponseError),
        (b"no HTTP at all\r\n\r\n", InvalidResponseError),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\n1", InvalidResponseError),
        (b"HTTP/1.1 200 OK\r\n" + b"a: b\r\n" * 200, InvalidResponseError),
    ],
)
def test_malformed_http_response_raises_typed_error(
    home: Path, response: bytes, kind: type[NodeError]
) -> None:
    def handle_connection(connection: socket.socket) -> None:
        connection.recv(65_536)
        connection.sendall(response)

    thread = serve_once(home / "node.sock", handle_connection)
    try:
        with pytest.raises((kind, NodeUnreachableError)):
            NodeClient.from_directory(home, timeout_s=5.0).get_status()
    finally:
        thread.join()


def test_rejects_wait_time_out_of_range(client: NodeClient) -> None:
    for wait_s in (-1.0, 601.0, float("nan")):
        with pytest.raises(InvalidRequestError, match="must be between 0 and 600 s"):
            client.get_step("aa", wait_s=wait_s)


def test_missing_or_invalid_token_file_raises_descriptive_error(home: Path) -> None:
    (home / "tokens" / "bridge").unlink()
    with pytest.raises(
        ConfigError, match=r"tokens/bridge: No such file or directory\. To create the token, start the node"
    ):
        NodeClient.from_directory(home)
    with FakeNode(home).serve():
        (home / "tokens" / "bridge").unlink(missing_ok=True)
        with pytest.raises(
            ConfigError, match=rf"stop the node \(`kill {os.getpid()}`.*\), then start the node with"
        ):
            NodeClient.from_directory(home)
    (home / "tokens" / "bridge").write_bytes(b"\xff")
    with pytest.raises(ConfigError, match="does not contain a valid token"):
        NodeClient.from_directory(home)


def test_falls_back_to_operator_token_if_reader_token_is_missing(home: Path) -> None:
    (home / "tokens" / "operator").write_text("token-of-the-operator", encoding="ascii")
    (home / "tokens" / "reader").unlink()
    assert NodeClient.from_directory(home, "reader")._token == "token-of-the-operator"


def test_run_supports_hundreds_of_continuations() -> None:
    assert is_continuation(compute_continuation_id("run", 999), "run")
    assert not is_continuation(compute_continuation_id("run", 999), "another")


def test_ids_are_escaped_in_url_paths(node: FakeNode, client: NodeClient) -> None:
    with pytest.raises(NotFoundError):
        client.get_intent("../records/a?b")
    node.default_decision = decide_execute
    client.submit_step(STEP_REQUEST)
    assert client.get_step(compute_fake_intent_id(STEP_REQUEST)).intent == compute_fake_intent_id(
        STEP_REQUEST
    )


def test_concurrent_calls_beyond_socket_backlog_all_succeed(node: FakeNode, client: NodeClient) -> None:
    with ThreadPoolExecutor(24) as pool:
        responses = list(pool.map(client.submit_step, [STEP_REQUEST] * 24))
    assert len(responses) == 24
    assert len({response.intent for response in responses}) == 1


def test_all_client_errors_derive_from_node_error() -> None:
    assert issubclass(NodeError, ComityError)
    assert not issubclass(NodeError, TransportError)
    assert not issubclass(NotPermittedError, NodeUnreachableError)
    error_names = [name for name in client_module.__all__ if name.endswith("Error")]
    assert all(issubclass(getattr(client_module, name), NodeError) for name in error_names)


def test_worker_is_not_advised_to_create_node_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(ConfigError, match="Create one with `comity node init`"):
        NodeClient.from_directory(tmp_path / "none")
    monkeypatch.setenv("COMITY_NODE", "https://node.example:8411")
    with pytest.raises(ConfigError, match="This environment is configured as a worker"):
        NodeClient.from_directory(tmp_path / "none")
