"""Tests log cosigning between running nodes and an external HTTP witness, which may be dishonest."""

from __future__ import annotations

import re
import shutil
from contextlib import asynccontextmanager, closing

import pytest
import trio
from structlog.testing import capture_logs

from api_calls import publish_automation_credential
from comity.attestation.logs.notes import parse_note, parse_verifier
from comity.gossip.no_peers import NullTransport
from comity.node.client.audit_client import AuditClient
from comity.node.node_dir.config import read_config
from comity.node.store.queries import Store
from comity.protocol.bodies.control_changes import compute_control_subject
from comity.protocol.bodies.execution import Observation
from command_line import run_comity
from http_witness import ENDLESS_RESPONSE, PREFIX, HttpWitness, run_http_witness
from in_process_nodes import DEADLINE_S, create_coalition, open_node_group
from memory_coalition import NORTH
from older_stores import execute_sql
from proxies import enable_tls, run_proxy, use_proxy_environment

pytestmark = pytest.mark.slow_file


@pytest.fixture
def witness():
    with run_http_witness() as http_witness:
        yield http_witness


def create_home(directory, witness, url="", kind=4, more=""):
    home = create_coalition(directory, (NORTH,))[NORTH]
    with home.config.open("a") as file:
        file.write(
            f'[witness]\npartners = true\n[[witness.outside]]\nkey = "{witness.format_verifier_key(kind)}"\n'
        )
        file.write(f'url = "{url or witness.url}"\n{more}')
    return home


@asynccontextmanager
async def run_node(home):
    """A node as it runs without libp2p."""
    async with open_node_group() as node_group:
        node = await node_group.start(home, make_transport=lambda _node, _handler: NullTransport())
        yield node
        await node.shut_down()


async def get_problem(node):
    response = await node.call_api(lambda client: AuditClient(client).request_cosignatures(), "reader")
    return response["problems"].get(HttpWitness.name, "")


async def register_log(node, witness):
    """Do as the node's message says. Returns the origin."""
    origin, key = re.search(
        r"register the origin (\S+) with the key (\S+)$", await get_problem(node)
    ).groups()
    witness.register(key)
    assert await get_problem(node) == ""
    return origin


async def grow_log(node, records=1):
    for _ in range(records):
        ((leaves,),) = execute_sql(node.home.store, "SELECT count(*) FROM leaves")
        await publish_automation_credential(node, assets=(f"*/{id(node)}_{leaves}",))


def is_stopped(home):
    return any(ahead for (ahead,) in execute_sql(home.store, "SELECT ahead FROM logs"))


async def revert_store(home, witness, *, without_checkpoints=False):
    """Let the witness cosign more than the store has."""
    copy = home.path.parent / "copy"
    async with run_node(home) as node:
        await register_log(node, witness)
    shutil.copy(home.store, copy)
    async with run_node(home) as node:
        await grow_log(node, 2)
        assert await get_problem(node) == ""
    shutil.copy(copy, home.store)
    if without_checkpoints:
        execute_sql(home.store, "DELETE FROM checkpoints")


@pytest.mark.quick
@pytest.mark.mostly_slow(2)
@pytest.mark.parametrize("kind", [4, 1])
async def test_external_witness_cosigns_log_after_registration(temp_dir, witness, kind, monkeypatch):
    # The witness has to cosign the last checkpoint, also on a busy machine.
    monkeypatch.setattr("comity.node.core.witnessing.SHUTDOWN_TIMEOUT_S", DEADLINE_S)
    home = create_home(temp_dir, witness, f"{witness.url}/", kind)
    async with run_node(home) as node:
        origin = await register_log(node, witness)
        await grow_log(node, 2)
        assert await get_problem(node) == ""
        # The witness has lost its state, and says so with a size.
        witness.notes.clear()
        assert await get_problem(node) == ""
        await grow_log(node)
    ((key, size, note),) = execute_sql(home.store, "SELECT key, size, note FROM witnessed")
    assert (
        [(size,)]
        == [(witness.get_log_size(origin),)]
        == execute_sql(home.store, "SELECT count(*) FROM leaves")
    )
    assert key == witness.format_verifier_key()
    assert parse_note(note).find_valid_cosignature(parse_verifier(key)) is not None
    sent = rf"old \d+\n(\S{{44}}\n)*\n{origin}\n\d+\n\S{{44}}\n\n— {origin} \S{{92}}\n"
    assert all(re.fullmatch(sent, body.decode()) for _, body in witness.requests if body)

    run_comity("audit", "--out", temp_dir / "report", "--home", home.path)
    output = run_comity(
        "verify", temp_dir / "report", "--roots", home.roots, "--witness", witness.format_verifier_key(kind)
    ).output
    assert f"Witnessed by {witness.name}, whose key you specified" in output
    assert f"{size}. Records not confirmed by a witness: 0" in output


@pytest.mark.quick
async def test_dishonest_witness_cannot_stop_node_or_inject_messages(temp_dir, witness):
    home = create_home(temp_dir, witness)
    other_witness = HttpWitness()
    echoed_bytes = f"{PREFIX} \x1b[31m".encode()

    def extend_note(text):
        """An empty line, and a cosignature that takes the node's signature for a part of the text."""
        return b"\n" + witness.create_cosignature(
            text + "\n" + witness.requests[-1][1].decode().rpartition("\n\n")[2]
        )

    bad_responses = [
        (lambda _: (409, b"999999\n"), "reports 999999 records"),
        (lambda _: (409, b"9" * 19 + b"\n"), "9" * 19),
        (lambda _: (409, b"9" * 5_000 + b"\n"), "inconsistent with the one it cosigned"),
        (lambda _: (409, echoed_bytes), "inconsistent with the one it cosigned"),
        (lambda _: (422, echoed_bytes), "inconsistent with the one it cosigned"),
        (lambda _: (403, echoed_bytes), "register the origin"),
        (lambda _: (400, echoed_bytes), "status 400"),
        (lambda _: (307, echoed_bytes), "status 307"),
        (lambda _: (429, echoed_bytes), "overloaded or had an internal error (status 429)"),
        (lambda _: (503, echoed_bytes), "overloaded or had an internal error (status 503)"),
        (lambda _: (99, echoed_bytes), "is unreachable: RemoteProtocolError"),
        (lambda _: (200, b""), "did not cosign"),
        (lambda _: (200, b"\xff" * 1_000_000), "does not contain a valid cosignature"),
        (lambda text: (200, other_witness.create_cosignature(text)), "does not contain a valid cosignature"),
        (
            lambda text: (200, witness.create_cosignature(f"{text}more\n")),
            "does not contain a valid cosignature",
        ),
        (lambda text: (200, extend_note(text)), "does not contain a valid cosignature"),
        (lambda text: (200, witness.create_cosignature(text, -86_400)), "seconds behind"),
        (lambda text: (200, witness.create_cosignature(text, 120)), "seconds ahead"),
    ]
    with capture_logs() as lines:
        async with run_node(home) as node:
            origin = await register_log(node, witness)
            # The witness raises the size in a note, under the node's real signature.
            _, _, rest = witness.notes[origin].split("\n", 2)
            witness.monitor_response = 200, f"{origin}\n999999\n{rest}".encode()
            before = execute_sql(home.store, "SELECT * FROM witnessed")
            await grow_log(node)
            for witness.forge_response, expected in bad_responses:
                message = await get_problem(node)
                assert expected in message
                assert PREFIX not in message
            assert execute_sql(home.store, "SELECT * FROM witnessed") == before
            witness.forge_response = None
            assert await get_problem(node) == ""
    assert not is_stopped(home)
    assert PREFIX not in str(lines)
    assert not any("elsewhere" in path for path, _ in witness.requests)


@pytest.mark.parametrize("without_checkpoints", [False, True])
async def test_node_detects_reverted_disk_from_own_checkpoint_at_witness(
    temp_dir, witness, without_checkpoints
):
    home = create_home(temp_dir, witness, more=f'monitor = "{witness.url}/public"')
    await revert_store(home, witness, without_checkpoints=without_checkpoints)
    signed = execute_sql(home.store, "SELECT size FROM checkpoints")
    async with run_node(home) as node:
        await get_problem(node)
    assert is_stopped(home)
    assert execute_sql(home.store, "SELECT size FROM checkpoints") == signed
    assert all(path.startswith(f"{PREFIX}/public/") for path, body in witness.requests if not body)


async def test_witness_refusal_without_checkpoint_does_not_stop_node(temp_dir, witness):
    home = create_home(temp_dir, witness)
    await revert_store(home, witness)
    witness.monitor_response = 404, b""
    async with run_node(home) as node:
        assert "more than this node's latest checkpoint contains" in await get_problem(node)
        await grow_log(node, 3)
        assert "inconsistent with the one it cosigned" in await get_problem(node)
        assert not is_stopped(home)
        witness.monitor_response = None
        await get_problem(node)
    assert is_stopped(home)


async def test_key_renewal_does_not_hide_loss_of_witnessed_records(temp_dir, witness):
    home = create_home(temp_dir, witness)
    await revert_store(home, witness)
    (earlier,) = witness.notes
    await trio.to_thread.run_sync(lambda: run_comity("key", "renew", "--home", home.path))
    async with run_node(home) as node:
        assert await register_log(node, witness) != earlier
    assert not is_stopped(home)
    with closing(Store(home.store)) as store:
        (lost,) = (
            row.read_body(Observation).parameters
            for row in store.list_rows_by_subject(compute_control_subject("records_lost"), 0)
        )
    assert (lost["log"], lost["signed"]) == (earlier, witness.get_log_size(earlier))


async def test_node_closes_connection_on_endless_witness_response(temp_dir, witness, monkeypatch):
    async def read_drip_event():
        return await trio.to_thread.run_sync(lambda: witness.endless_response_events.get(timeout=DEADLINE_S))

    # Each request has to reach the witness before its timeout, and no periodic request may come between.
    monkeypatch.setattr("comity.node.core.witnessing.SHUTDOWN_TIMEOUT_S", 1.0)
    monkeypatch.setattr("comity.node.core.witnessing.POLL_INTERVAL_S", 3_600.0)
    home = create_home(temp_dir, witness)
    async with run_node(home) as node:
        await register_log(node, witness)
        witness.forge_response = lambda _: ENDLESS_RESPONSE
        with monkeypatch.context() as patch:
            patch.setattr("comity.node.core.outside_witness.TIMEOUT_S", 1.0)
            assert await get_problem(node) == "the request timed out"
        assert [await read_drip_event(), await read_drip_event()] == ["begun", "ended"]
        await grow_log(node)
        with trio.fail_after(5):
            await node.shut_down()
        assert [await read_drip_event(), await read_drip_event()] == ["begun", "ended"]


async def test_https_witness_uses_proxy_and_requires_trusted_certificate(temp_dir, monkeypatch):
    with (
        run_http_witness(lambda server: enable_tls(server, temp_dir, "witness.example")) as witness,
        run_proxy({"witness.example:443": int(witness.url.removesuffix(PREFIX).rpartition(":")[2])}) as proxy,
        use_proxy_environment(proxy.url),
    ):
        async with run_node(create_home(temp_dir, witness, f"https://witness.example{PREFIX}")) as node:
            assert "doesn't trust the TLS certificate" in await get_problem(node)
            monkeypatch.setenv("SSL_CERT_FILE", str(temp_dir / "server.pem"))
            await register_log(node, witness)
    assert {line for line, _ in proxy.requests} == {"CONNECT witness.example:443 HTTP/1.1"}


def test_restore_preserves_witness_configuration(temp_dir):
    home = create_home(temp_dir, HttpWitness(url="http://127.0.0.1:1"))
    run_comity("node", "backup", temp_dir / "backup.tar", "--home", home.path)
    run_comity(
        "node",
        "restore",
        temp_dir / "backup.tar",
        temp_dir / "again",
        "--organization-key",
        home.get_key_path("organization"),
    )
    assert read_config(temp_dir / "again" / "node.toml") == read_config(home.config)
