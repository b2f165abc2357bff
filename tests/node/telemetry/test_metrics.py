"""Tests the node's metrics: the catalog, values after a real run, label limits, and the metrics port."""

from __future__ import annotations

import re
import socket
from pathlib import Path

import pytest
import trio
from prometheus_client import generate_latest

from api_calls import build_step_request, publish_automation_credential, submit_step
from comity.gossip.transport import RequestError, RequestFailureReason
from comity.node.node_dir.config import read_config, write_config
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.telemetry.instrumented_transport import detect_request_kind
from comity.node.telemetry.metrics import LABEL_VALUES_MAX, LabeledCounter, Metrics
from comity.node.telemetry.metrics_catalog import GROUPS, METRICS
from comity.protocol.errors import ConfigError
from comity.protocol.exchange.frames import (
    CosignFrame,
    FeedFrame,
    FetchFrame,
    Frame,
    HeadFrame,
    OfferFrame,
    SharedPartition,
    SharesRequestFrame,
    VoteRequestFrame,
    encode_frame,
)
from in_process_nodes import InProcessNode, create_coalition, open_node_group, run_connected_nodes
from memory_coalition import NORTH, SOUTH
from metrics_scraper import Series, parse_metrics, scrape_metrics, send_raw_http_request
from ports import find_free_ports
from waiting import PollTimer

PAIR = (NORTH, SOUTH)
LIBRARY = ("process_", "python_")


def list_registered_names() -> set[str]:
    names: set[str] = set()
    for family in Metrics().registry.collect():
        if not family.name.startswith(LIBRARY):
            names.add(f"{family.name}_total" if family.type == "counter" else family.name)
    return names


async def wait_for_metric(node: InProcessNode, name: str, value: float, **labels: str) -> Series:
    """Scrape until a series has a value."""
    wait = PollTimer(30)
    while (series := await scrape_metrics(node.home)).get((name, tuple(sorted(labels.items())))) != value:
        await wait.pause_async()
    return series


def test_metric_catalog_matches_registered_series() -> None:
    assert sorted(metric.name for group in GROUPS.values() for metric in group) == sorted(
        list_registered_names()
    )


@pytest.mark.slow
async def test_run_updates_expected_metrics(temp_dir: Path) -> None:
    node_dirs = create_coalition(temp_dir, PAIR)
    async with run_connected_nodes(node_dirs) as nodes:
        await publish_automation_credential(nodes[NORTH])
        assert (await submit_step(nodes[NORTH], build_step_request("plain/a"))).outcome == "execute"
        assert (await submit_step(nodes[NORTH], build_step_request("forbidden/a"))).outcome == "refuse"
        north = await wait_for_metric(nodes[NORTH], "comity_decisions_total", 1.0, outcome="refuse")
        south = await wait_for_metric(nodes[SOUTH], "comity_votes_total", 1.0, mode="refuse")

        def get_value(series: Series, name: str, **labels: str) -> float:
            return series[name, tuple(sorted(labels.items()))]

        assert get_value(north, "comity_decisions_total", outcome="execute") == 1
        assert get_value(north, "comity_decision_seconds_count") == 2
        assert 0 < get_value(north, "comity_decision_seconds_sum") < 20
        assert get_value(north, "comity_intents_settled_total", standing="permitted") == 1
        assert get_value(north, "comity_intents_settled_total", standing="refused") == 1
        assert get_value(north, "comity_asks_sent_total") >= 2
        assert get_value(north, "comity_votes_total", mode="execute") == 1
        assert get_value(south, "comity_votes_total", mode="execute") == 1
        assert get_value(north, "comity_requests_sent_total", kind="ask", result="answered") >= 2
        assert get_value(south, "comity_requests_received_total", kind="ask", result="answered") >= 2
        assert get_value(north, "comity_requests_received_total", kind="feed", result="answered") >= 1
        assert get_value(north, "comity_feed_pages_total", result="read") >= 1
        assert get_value(north, "comity_records_admitted_total", kind="credential") == 1
        assert get_value(south, "comity_records_admitted_total", kind="credential") == 1
        assert get_value(north, "comity_peer_bytes_total", direction="sent") > 1_000
        assert get_value(north, "comity_peer_bytes_total", direction="received") > 1_000
        assert get_value(north, "comity_worker_call_seconds_count") > 20
        assert get_value(north, "comity_store_commit_seconds_count") > 5
        assert get_value(north, "comity_store_bytes") > 10_000
        assert get_value(north, "comity_api_requests_total", role="bridge", status="200") == 2
        assert get_value(north, "comity_quorum_reachable") == 1
        assert get_value(north, "comity_member_reachable", member=SOUTH) == 1
        assert get_value(north, "comity_peers_known") == get_value(north, "comity_peers_connected") == 1
        assert get_value(north, "comity_voting") == get_value(north, "comity_governance_complete") == 1
        assert get_value(north, "comity_epoch_number") == 0
        now = get_value(north, "comity_clock_timestamp_seconds")
        assert get_value(north, "comity_certificate_expires_timestamp_seconds") > now
        assert get_value(north, "comity_credential_expires_timestamp_seconds", kind="automation") > now
        assert get_value(south, "comity_credential_expires_timestamp_seconds", kind="automation") == 0
        # Each node has its own: the other decided nothing.
        assert not [key for key in south if key[0] == "comity_decisions_total"]
        _assert_labels_in_catalog(north | south)

        await nodes[SOUTH].shut_down()
        series_without_quorum = await wait_for_metric(nodes[NORTH], "comity_quorum_reachable", 0.0)
        assert get_value(series_without_quorum, "comity_member_reachable", member=SOUTH) == 0
        held_response = await submit_step(
            nodes[NORTH], build_step_request("plain/b", run="run-2", wait_s=0.0)
        )
        assert held_response.outcome != "execute"
        waiting_series = await wait_for_metric(nodes[NORTH], "comity_intents_waiting", 1.0, standing="asking")
        assert get_value(waiting_series, "comity_intents_waiting", standing="held") == 0
        assert get_value(waiting_series, "comity_intent_oldest_waiting_seconds") >= 0


def _assert_labels_in_catalog(series: Series) -> None:
    for name, labels in series:
        family = re.sub(r"_(bucket|count|sum)$", "", name)
        if name.startswith(LIBRARY) or name.endswith("_created"):
            continue
        for label, _ in labels:
            assert label == "le" or label in METRICS[family].labels, (name, label)
        assert not [value for _, value in labels if re.search(r"[0-9a-f]{16}", value)]


def test_label_cardinality_is_bounded() -> None:
    metrics = Metrics()
    tally = LabeledCounter(metrics.registry, "tally", "A tally.", ("kind", "result"))
    for number in range(10 * LABEL_VALUES_MAX):
        tally.add(f"kind-{number}", "answered")
    series = parse_metrics(generate_latest(metrics.registry).decode())
    counts = {
        dict(labels)["kind"]: value for (name, labels), value in series.items() if name == "tally_total"
    }
    assert len(counts) == LABEL_VALUES_MAX + 1
    assert counts["other"] == 9 * LABEL_VALUES_MAX


@pytest.mark.parametrize(
    ("frame", "kind"),
    [
        (VoteRequestFrame(ask=b"\xa5frame"), "ask"),
        (VoteRequestFrame(ask=b"x", records=(b"y",)), "ask"),
        (FeedFrame(), "feed"),
        (FeedFrame(after=3), "feed"),
        (FeedFrame(incarnation=b"i"), "feed"),
        (FeedFrame(after=3, incarnation=b"i"), "feed"),
        (FetchFrame(ids=(bytes(32),)), "fetch"),
        (HeadFrame(asset="a.example/b"), "head"),
        (HeadFrame(asset="a.example/b", partition="p"), "head"),
        (OfferFrame(records=(b"x",)), "offer"),
        (SharesRequestFrame(), "ask_shares"),
        (SharesRequestFrame(SharedPartition("a.example/b")), "ask_shares"),
        (SharesRequestFrame(SharedPartition("a.example/b", "p")), "ask_shares"),
        (SharesRequestFrame(SharedPartition("a.example/b", "p", bytes(32))), "ask_shares"),
        (CosignFrame(), "cosign"),
        (CosignFrame(b"x", b"y", (b"z",)), "cosign"),
    ],
)
def test_request_kind_is_derived_from_frame(frame: Frame, kind: str) -> None:
    assert detect_request_kind(encode_frame(frame)) == kind


def test_non_request_data_has_unknown_kind() -> None:
    assert {detect_request_kind(data) for data in (b"", b"\x00", b"\x81\xa5frame\xa4vote", b"ask")} == {
        "unknown"
    }


# The port


def set_port(home: NodeDirectory, where: str) -> None:
    text = home.config.read_text().replace(
        '# metrics_listen = "127.0.0.1:9464"', f'metrics_listen = "{where}"'
    )
    home.config.write_text(text)


def build_http_request(path: str = "/metrics", method: str = "GET", host: str = "127.0.0.1:9464") -> str:
    return f"{method} {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n"


async def test_loopback_port_serves_only_metrics(temp_dir: Path) -> None:
    home = create_coalition(temp_dir, (NORTH,))[NORTH]
    (port,) = find_free_ports(1)
    set_port(home, f"127.0.0.1:{port}")
    async with open_node_group() as node_group:
        await node_group.start(home)

        async def get(sent: str) -> tuple[int, str]:
            return await trio.to_thread.run_sync(send_raw_http_request, ("127.0.0.1", port), sent)

        status, text = await get(build_http_request())
        assert status == 200
        assert parse_metrics(text)["comity_quorum_reachable", ()] == 1
        assert (await get(build_http_request(host="localhost")))[0] == 200
        assert (await get(build_http_request(host="[::1]:9464")))[0] == 200
        assert (await get(build_http_request("/v1/status")))[0] == 404
        assert (await get(build_http_request(method="POST")))[0] == 405
        # A page of a browser whose name was made to resolve to this machine.
        assert (await get(build_http_request(host="attacker.example")))[0] == 403


@pytest.mark.parametrize("where", ["0.0.0.0:0", "localhost:9464", "127.0.0.1", "127.0.0.1:70000"])
def test_metrics_listen_requires_ip_and_valid_port(temp_dir: Path, where: str) -> None:
    home = create_coalition(temp_dir, (NORTH,))[NORTH]
    set_port(home, where)
    with pytest.raises(ConfigError, match=r"metrics_listen: .*ADDRESS:PORT"):
        read_config(home.config)


async def test_metrics_port_in_use_raises_config_error(temp_dir: Path) -> None:
    home = create_coalition(temp_dir, (NORTH,))[NORTH]
    with socket.create_server(("127.0.0.1", 0)) as occupied_socket:
        set_port(home, f"127.0.0.1:{occupied_socket.getsockname()[1]}")
        with pytest.RaisesGroup(
            pytest.RaisesExc(ConfigError, match="metrics_listen"), flatten_subgroups=True
        ):
            async with open_node_group() as node_group:
                await node_group.start(home)


def test_metrics_listen_survives_config_rewrite(temp_dir: Path) -> None:
    home = create_coalition(temp_dir, (NORTH,))[NORTH]
    set_port(home, "[::1]:9464")
    settings = read_config(home.config)
    write_config(home.config, settings, replace=True)
    assert read_config(home.config) == settings
    assert settings.metrics_listen == "[::1]:9464"


class SilentTransport:
    """A road on which nobody answers."""

    addresses: tuple[str, ...] = ()
    gossip = None

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        task_status.started()

    async def request(self, peer: str, payload: bytes, *, timeout_s: float) -> bytes:
        raise RequestError(RequestFailureReason.TIMEOUT, peer)

    def get_connected_peers(self) -> frozenset[str]:
        return frozenset()

    def set_peers(self, peers: object) -> None:
        return

    def subscribe(self) -> trio.MemoryReceiveChannel[object]:
        raise NotImplementedError


async def test_unanswered_request_is_counted_as_timeout() -> None:
    from comity.node.telemetry.instrumented_transport import InstrumentedTransport

    metrics = Metrics()
    transport = InstrumentedTransport(SilentTransport(), metrics)
    with pytest.raises(RequestError):
        await transport.request("spiffe://a.example/node/n1", encode_frame(FeedFrame()), timeout_s=1)
    series = parse_metrics(generate_latest(metrics.registry).decode())
    assert series["comity_requests_sent_total", (("kind", "feed"), ("result", "timeout"))] == 1
