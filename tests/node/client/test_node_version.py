"""Tests that the client refuses an older node, and that the node rejects a step from before 0.8.0."""

import msgspec
import pandas as pd
import pytest

import comity
from api_calls import build_step_request, run_solo_node
from comity.node.client import (
    InvalidRequestError,
    InvalidTokenError,
    NodeClient,
    NodeUnreachableError,
    NotFoundError,
    StepResponse,
)
from comity.node.client.node_errors import NodeOutdatedError
from fake_node import FakeNode, create_fake_node_directory, decide_execute


@pytest.fixture
def node():
    with (
        create_fake_node_directory() as home,
        FakeNode(home, default_decision=decide_execute).serve() as node,
    ):
        yield node


@pytest.fixture
def client(node, monkeypatch):
    monkeypatch.setattr("comity.node.client.node_version.__version__", "1.9.3")
    return NodeClient.from_directory(node.home)


@pytest.mark.parametrize("version", ["", "unknown", "1.8.9", "0.10.0"])
def test_older_node_is_refused_whether_it_succeeds_or_denies(node, client, version):
    node.version = version
    for send in (client.list_held_runs, client.list_exports):
        with pytest.raises(NodeOutdatedError) as raised:
            send()
        assert (raised.value.code, raised.value.retryable) == ("node_outdated", False)


@pytest.mark.parametrize("version", ["1.9.0", "1.10.0", "2.0.0rc1"])
def test_same_or_newer_minor_version_is_accepted(node, client, version):
    node.version = version
    assert client.list_held_runs() == []
    with pytest.raises(NotFoundError):
        client.list_exports()


def test_errors_of_a_proxy_or_the_token_check_keep_their_meaning(node, client):
    node.version = ""
    with pytest.raises(InvalidTokenError):
        NodeClient(node.socket, "wrong").list_held_runs()
    node.status = 404
    node.raw = b"default backend - 404"
    with pytest.raises(NodeUnreachableError):
        client.list_held_runs()


@pytest.mark.parametrize("is_in_audit_mode", [False, True])
def test_step_does_not_run_under_a_permit_from_an_older_node(node, tmp_path, monkeypatch, is_in_audit_mode):
    monkeypatch.setattr(
        "comity.steps.lifecycle.permit_requests.is_in_audit_mode", lambda *_: is_in_audit_mode
    )
    node.version = ""
    with (
        pytest.raises(comity.StepRefused) as raised,
        comity.step(outputs=["released"], store=tmp_path / "data", home=node.home) as step,
    ):
        step.write("released", pd.DataFrame({"days": [1]}))
    assert [cause.code for cause in raised.value.causes] == ["node_outdated"]
    assert [path for path, _ in node.calls] == ["/v1/steps"]
    assert not list(tmp_path.rglob("*.parquet"))


async def test_node_rejects_a_step_from_before_0_8_0(temp_dir):
    fields = msgspec.to_builtins(build_step_request("plain/a"))
    older_fields = {name: value for name, value in fields.items() if name not in ("route", "unloaded")}

    def submit(client):
        with pytest.raises(InvalidRequestError, match="unloaded"):
            client._post("/v1/steps", older_fields, StepResponse)
        return client._post("/v1/steps", fields, StepResponse)

    async with run_solo_node(temp_dir) as node:
        assert (await node.call_api(submit)).intent
        assert len(await node.call_api(NodeClient.list_intents, "reader")) == 1
