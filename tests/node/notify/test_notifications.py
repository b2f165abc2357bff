"""Tests webhook notifications about pending approvals and their outcomes.

Notifications must be signed, their queue and retries must be bounded, and they must never block the node.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import json
import socket
import time
from collections.abc import Iterable
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime
from pathlib import Path
from typing import Any

import pytest
import trio

from api_calls import (
    build_step_request,
    materialize_and_invalidate,
    materialize_output,
    publish_automation_credential,
    submit_record,
    submit_step,
)
from comity.node.node_dir.address import validate_webhook_url
from comity.node.node_dir.config import read_config, write_config
from comity.node.node_dir.keystore import create_key
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.notify.change_polling import ChangeWatcher
from comity.node.notify.notifications import (
    POLL_INTERVAL_S_MAX,
    REMEMBERED_MAX,
    IntentChangeDetector,
    NotificationSnapshot,
)
from comity.node.notify.webhook import (
    ATTEMPTS_MAX,
    QUEUE_MAX,
    RETRY_AFTER_S_MAX,
    THREADS_MAX,
    Webhook,
    parse_retry_after,
)
from comity.node.run import read_node_directory
from comity.node.signing.approvals_and_tickets import sign_approval
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.envelope import decode_record
from http_receiver import run_receiver
from in_process_nodes import DEADLINE_S, create_coalition, create_signing_context, run_connected_nodes
from memory_coalition import NORTH, SOUTH, build_policy_body
from node_barrier import UNTIL_SETTLED_S
from proxies import enable_tls, run_proxy, use_proxy_environment
from waiting import PollTimer
from web_ui_actions import CONTEXT, build_pooled_step_request, enable_web_ui, issue_browser_credential

SECRET = b"s" * 40


@pytest.fixture
def fast_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    """Tried again at once."""
    monkeypatch.setattr("comity.node.notify.webhook.PAUSE_S_MIN", 0.01)
    monkeypatch.setattr("comity.node.notify.webhook.PAUSE_S_MAX", 0.01)


# What is new between two looks


def build_row(intent: str, status: str = "deferred", *needs: str) -> dict[str, Any]:
    return {"intent": intent, "standing": status, "needs": [{"code": n, "message": n} for n in needs]}


def build_snapshot(*rows: dict[str, Any], **more: Any) -> NotificationSnapshot:
    return NotificationSnapshot({row["intent"]: row for row in rows}, **more)


def list_events(detector: IntentChangeDetector, now: NotificationSnapshot) -> list[tuple[str, str]]:
    return [(change.event, change.row["intent"]) for change in detector.detect_changes(now)]


def test_waiting_intent_notifies_once_and_again_when_needs_change() -> None:
    detector = IntentChangeDetector()
    assert list_events(detector, build_snapshot(build_row("a", "deferred", "approval"))) == [("waits", "a")]
    assert list_events(detector, build_snapshot(build_row("a", "deferred", "approval"))) == []
    # On its way again it is neither settled nor new.
    assert list_events(detector, build_snapshot(voting=frozenset({"a"}))) == []
    assert list_events(detector, build_snapshot(build_row("a", "deferred", "approval"))) == []
    assert list_events(detector, build_snapshot(build_row("a", "deferred", "consent"))) == [("waits", "a")]
    assert list_events(detector, build_snapshot(build_row("a", "held"))) == [("held", "a")]
    settled_snapshot = build_snapshot(settled={"a": build_row("a", "permitted")})
    assert list_events(detector, settled_snapshot) == [("decided", "a")]
    assert list_events(detector, settled_snapshot) == []


def test_decline_notifies_once_per_reason() -> None:
    def build_declined_row(*reasons: str) -> dict[str, Any]:
        causes = [
            {"code": "approval_declined", "message": f"declined by somebody: {reason}"} for reason in reasons
        ]
        return build_row("a", "deferred", "approval") | {"causes": causes}

    detector = IntentChangeDetector()
    assert list_events(detector, build_snapshot(build_declined_row())) == [("waits", "a")]
    assert list_events(detector, build_snapshot(build_declined_row("early"))) == [("declined", "a")]
    assert list_events(detector, build_snapshot(build_declined_row("early"))) == []
    assert list_events(detector, build_snapshot(build_declined_row("late", "early"))) == [("declined", "a")]
    # Taken back: nobody has to do anything.
    assert list_events(detector, build_snapshot(build_declined_row("late"))) == []


def test_intent_approved_elsewhere_is_dropped_without_notification() -> None:
    detector = IntentChangeDetector()
    list_events(detector, build_snapshot(build_row("a")))
    assert len(detector.reported_intents) == 1
    assert list_events(detector, build_snapshot()) == []
    assert len(detector.reported_intents) == 0


def test_refusal_from_before_startup_sends_no_notification() -> None:
    detector = IntentChangeDetector()
    assert list_events(detector, build_snapshot(refused={"old": build_row("old", "refused")})) == []
    settled_rows = {"old": build_row("old", "refused"), "new": build_row("new", "refused")}
    assert list_events(detector, build_snapshot(refused=settled_rows)) == [("refused", "new")]
    assert list_events(detector, build_snapshot(refused=settled_rows)) == []


def test_refusal_of_waiting_intent_sends_only_decided_event() -> None:
    detector = IntentChangeDetector()
    list_events(detector, build_snapshot(build_row("a")))
    refused = build_row("a", "refused")
    assert list_events(detector, build_snapshot(refused={"a": refused}, settled={"a": refused})) == [
        ("decided", "a")
    ]
    assert list_events(detector, build_snapshot(refused={"a": refused})) == []


def test_notification_history_is_bounded() -> None:
    detector = IntentChangeDetector()
    detector.detect_changes(build_snapshot(*(build_row(str(i)) for i in range(REMEMBERED_MAX + 5))))
    assert len(detector.reported_intents) == REMEMBERED_MAX


# A receiver


async def deliver_events(url: str, *expected: str, list_events: Iterable[Any] = (1,)) -> None:
    """Send events to a webhook, and wait for these results."""
    results: list[str] = []
    webhook = Webhook(url, SECRET, results.append)
    wait = PollTimer(DEADLINE_S)
    for event in list_events:
        webhook.enqueue(event)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(webhook.deliver)
        while results != list(expected):
            assert len(results) <= len(expected), results
            await wait.pause_async(results)
        nursery.cancel_scope.cancel()


async def test_webhook_payload_has_hmac_signature() -> None:
    with run_receiver() as receiver:
        await deliver_events(receiver.url, "sent", list_events=[{"event": "waits"}])
        headers, body = receiver.accepted_requests.get(timeout=DEADLINE_S)
    timestamp, code = (part.partition("=")[2] for part in headers["Comity-Signature"].split(","))
    expected = hmac.new(SECRET, f"{timestamp}.".encode() + body, hashlib.sha256).hexdigest()
    assert code == expected
    assert headers["Content-Type"] == "application/json"
    assert json.loads(body) == {"event": "waits"}


async def test_webhook_retries_when_receiver_is_unavailable(fast_retries: None) -> None:
    with run_receiver(503, 429, 500) as receiver:
        await deliver_events(receiver.url, "sent")
        assert receiver.request_count == 4


@pytest.mark.slow
async def test_webhook_honors_retry_after_up_to_limit(
    fast_retries: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("comity.node.notify.webhook.RETRY_AFTER_S_MAX", 0.3)
    start_time = time.monotonic()
    with run_receiver(429, 503, retry_after="86400") as receiver:
        await deliver_events(receiver.url, "sent")
    assert time.monotonic() - start_time >= 0.6


def test_parses_retry_after_header() -> None:
    future_date = format_datetime(datetime.now(UTC) + timedelta(seconds=100), usegmt=True)
    assert 90 < parse_retry_after(future_date) <= 100
    header_values = ["7", "0", "999999999", "", "soon", "-5", "Wed, 21 Oct 2015 07:28:00 GMT"]
    assert [parse_retry_after(header) for header in header_values] == [7, 0, RETRY_AFTER_S_MAX, 0, 0, 0, 0]


@pytest.mark.slow
async def test_webhook_is_delivered_through_proxy(temp_dir: Path, fast_retries: None) -> None:
    with (
        run_receiver(prepare=lambda server: enable_tls(server, temp_dir, "2001:db8::1")) as receiver,
        run_proxy({"[2001:db8::1]:443": int(receiver.url.rpartition(":")[2])}) as proxy,
        use_proxy_environment(proxy.url, SSL_CERT_FILE=str(temp_dir / "server.pem")),
    ):
        await deliver_events("https://[2001:db8::1]/hook", "sent")
        headers, _ = receiver.accepted_requests.get(timeout=DEADLINE_S)
        assert headers["Host"] == "[2001:db8::1]"
        assert "Proxy-Authorization" not in headers
        # A proxy is not asked for this machine, and a wrong one is reported at once.
        await deliver_events("http://[::1]:1", *["failed"])
        assert len(proxy.requests) == 1
    with use_proxy_environment("socks5://127.0.0.1:1"):
        await deliver_events("https://alerts.example", "failed")


async def test_endless_responses_time_out_without_exhausting_threads(
    fast_retries: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise each such answer would keep a thread, and nobody would be told anything once there is none left."""
    monkeypatch.setattr("comity.node.notify.webhook.TIMEOUT_S", 0.2)
    with run_receiver(*[100] * THREADS_MAX) as receiver:
        await deliver_events(receiver.url, "sent")
        assert receiver.request_count > THREADS_MAX


async def test_client_error_or_redirect_is_not_retried(fast_retries: None) -> None:
    with run_receiver(400, 302) as receiver:
        await deliver_events(receiver.url, "failed", "failed", "sent", list_events=range(3))
        assert receiver.request_count == 3
        assert json.loads(receiver.accepted_requests.get(timeout=DEADLINE_S)[1]) == 2


@pytest.mark.slow
async def test_webhook_gives_up_after_max_attempts(fast_retries: None) -> None:
    with run_receiver(*[500] * ATTEMPTS_MAX) as receiver:
        await deliver_events(receiver.url, "failed")
        assert receiver.request_count == ATTEMPTS_MAX


async def test_full_queue_drops_oldest_event() -> None:
    results: list[str] = []
    webhook = Webhook("http://127.0.0.1:9", b"", results.append)
    for number in range(QUEUE_MAX + 2):
        webhook.enqueue(number)
    assert results == ["dropped", "dropped"]
    assert webhook._queue[0] == ("", b"2")


async def test_flooding_partner_does_not_evict_other_members_events() -> None:
    webhook = Webhook("http://127.0.0.1:9", b"", lambda _: None)
    webhook.enqueue("own", NORTH)
    for number in range(3 * QUEUE_MAX):
        webhook.enqueue(number, SOUTH)
    assert (len(webhook._queue), webhook._queue[0]) == (QUEUE_MAX, (NORTH, b'"own"'))


# At a node


def with_webhook(home: NodeDirectory, url: str) -> None:
    secret = home.path / "webhook.secret"
    secret.write_bytes(SECRET)
    secret.chmod(0o600)
    config = read_config(home.config)
    webhook_config = replace(config, notify_webhook=url, notify_secret_file="webhook.secret")
    write_config(home.config, webhook_config, replace=True)


@pytest.mark.slow
async def test_nodes_notify_about_pending_approval_and_its_outcome(temp_dir: Path) -> None:
    sentences = {
        "dpo": "An officer reads what leaves the clinic.",
        "never": "Nobody makes lists of patients.",
    }
    node_dirs = create_coalition(temp_dir, (NORTH, SOUTH), policy=build_policy_body(sentences=sentences))
    with run_receiver() as north_receiver, run_receiver() as south_receiver:
        enable_web_ui(node_dirs[SOUTH])
        with_webhook(node_dirs[NORTH], north_receiver.url)
        with_webhook(node_dirs[SOUTH], south_receiver.url)
        async with run_connected_nodes(node_dirs) as nodes:
            north = nodes[NORTH]
            south = nodes[SOUTH]
            await publish_automation_credential(north)
            await materialize_output(
                north,
                await submit_step(
                    north, build_step_request("patients", context=CONTEXT, purpose="survival_study")
                ),
                b"p",
            )
            response = await submit_step(north, build_pooled_step_request())
            payload = await north_receiver.receive_json()
            assert (payload["event"], payload["intent"], payload["of"]) == ("waits", response.intent, NORTH)
            assert [need["code"] for need in payload["needs"]] == ["approval"]
            assert [cause["message"] for cause in payload["causes"]] == [sentences["dpo"]]
            assert payload["assets"][0]["asset"] == f"{NORTH}/pooled"
            assert payload["page"] == ""
            # The partner whose officer is wanted is told at its own node, with the way to its page.
            headers, south_payload = await south_receiver.receive_with_headers()
            assert "Comity-Signature" in headers
            assert (south_payload["event"], south_payload["of"], south_payload["member"]) == (
                "waits",
                NORTH,
                SOUTH,
            )
            assert [cause["message"] for cause in south_payload["causes"]] == [sentences["dpo"]]
            assert south_payload["page"].endswith(f"/#/intent/{response.intent}")
            assert south_payload["text"].endswith(f" {south_payload['page']}")
            assert payload["text"].split("`")[1::2][-2:] == ["approval", f"comity why {response.intent}"]
            create_key(temp_dir / "own.pem")
            browser_credential = await issue_browser_credential(
                south, temp_dir, json.loads((temp_dir / "own.pub.json").read_text())
            )
            holder = create_signing_context(south.home).load_holder_identity(
                temp_dir / "own.pem", browser_credential
            )
            record = await south.call_api(lambda client: client.get_record(response.intent), "reader")
            intent = decode_record(base64.b64decode(record["record"]))
            await submit_record(south, sign_approval(holder, intent, hours=1))
            payload = await north_receiver.receive_json()
            assert (payload["event"], payload["intent"], payload["standing"]) == (
                "decided",
                response.intent,
                "permitted",
            )
            second = await submit_step(
                north, build_pooled_step_request(run="run-4", inputs=[], purpose="care")
            )
            payload = await north_receiver.receive_json()
            assert (payload["event"], payload["intent"]) == ("waits", second.intent)
            refused = await submit_step(north, build_step_request("forbidden/a", run="run-2"))
            payload = await north_receiver.receive_json()
            assert (payload["event"], payload["intent"]) == ("refused", refused.intent)
            assert [cause["message"] for cause in payload["causes"]] == [sentences["never"]]
            await south.shut_down()
            await north.wait_for_status(lambda status: status["reachable"] == 1)
            held_response = await submit_step(
                north, build_step_request("plain/a", run="run-3", wait_s=UNTIL_SETTLED_S)
            )
            payload = await north_receiver.receive_json()
            assert (payload["event"], payload["intent"]) == ("held", held_response.intent)
            # The node counts a notification only after the receiver has answered.
            wait = PollTimer(DEADLINE_S)
            sent = b'comity_notifications_total{result="sent"} 5.0'
            while sent not in await north.call_api(
                lambda c: c._request_bytes("GET", "/metrics", None), "reader"
            ):
                await wait.pause_async()
        # Begun again, it says again what waits, for nobody knows whether it was told, or at once what came of it.
        async with run_connected_nodes(node_dirs):
            events_by_intent: dict[str, str] = {}
            while (
                events_by_intent.get(second.intent) != "waits"
                or events_by_intent.get(held_response.intent) != "decided"
            ):
                payload = await north_receiver.receive_json()
                events_by_intent[payload["intent"]] = payload["event"]


@pytest.mark.slow
async def test_writer_is_notified_of_rollback_and_restored_version(temp_dir: Path) -> None:
    node_dirs = create_coalition(temp_dir, (NORTH,))
    with run_receiver() as receiver:
        enable_web_ui(node_dirs[NORTH])
        with_webhook(node_dirs[NORTH], receiver.url)
        async with run_connected_nodes(node_dirs) as nodes:
            await publish_automation_credential(nodes[NORTH])
            _, second = await materialize_and_invalidate(nodes[NORTH])
            payload = await receiver.receive_json()
            assert (payload["event"], payload["intent"], payload["run"]) == (
                "taken_back",
                second.intent,
                "run-2",
            )
            version = payload["version"]
            assert (version["state"], version["stands"]["generation"]) == ("rolled_back", 1)
            assert [cause["code"] for cause in payload["causes"]] == ["verification_failed"]
            assert payload["page"].endswith(f"/#/why/{version['actuation']}")
            assert payload["text"].split("`")[1] == version["asset"]


async def test_change_during_poll_ends_next_wait(
    autojump_clock: trio.testing.MockClock,
) -> None:
    class ChangingNode:
        """A node on which something is new at every look."""

        core = None
        poll_count = 0

        def get_connected_nodes(self) -> frozenset[str]:
            return frozenset()

        async def call(self, _: object) -> bytes:
            self.poll_count += 1
            return str(self.poll_count).encode()

    watch = ChangeWatcher(ChangingNode())
    before = watch.changed
    await watch._poll()
    assert await watch.wait_for_change(POLL_INTERVAL_S_MAX, before)
    assert not await watch.wait_for_change(POLL_INTERVAL_S_MAX, watch.changed)


@pytest.mark.slow
async def test_hung_receiver_does_not_block_steps_or_shutdown(temp_dir: Path) -> None:
    node_dirs = create_coalition(temp_dir, (NORTH,))
    with socket.create_server(("127.0.0.1", 0)) as silent_socket:
        with_webhook(node_dirs[NORTH], f"http://127.0.0.1:{silent_socket.getsockname()[1]}/")
        async with run_connected_nodes(node_dirs) as nodes:
            north = nodes[NORTH]
            await publish_automation_credential(north)
            response = await submit_step(north, build_pooled_step_request(inputs=[], purpose="care"))
            assert response.outcome == "defer"
            connection, _ = await trio.to_thread.run_sync(silent_socket.accept)
            # It has been asked, and never answers.
            with connection, trio.fail_after(5):
                decided = await submit_step(north, build_step_request("plain/a", run="run-2"))
                assert decided.outcome == "execute"
                await north.shut_down()


async def test_exception_in_notifier_does_not_stop_node(
    temp_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls: list[str] = []

    def build_failing_callback(name: str) -> Any:
        def fail(*_: object) -> Any:
            calls.append(name)
            raise LookupError(name)

        return fail

    monkeypatch.setattr(
        "comity.node.notify.change_polling.compute_state_digest", build_failing_callback("stamp")
    )
    monkeypatch.setattr(
        "comity.node.notify.notifications.capture_snapshot", build_failing_callback("situation")
    )
    node_dirs = create_coalition(temp_dir, (NORTH,))
    with_webhook(node_dirs[NORTH], "http://127.0.0.1:9/")
    async with run_connected_nodes(node_dirs) as nodes:
        await publish_automation_credential(nodes[NORTH])
        await nodes[NORTH].wait_for_status(lambda _: {"stamp", "situation"} <= set(calls))
        assert (await submit_step(nodes[NORTH], build_step_request("plain/a"))).outcome == "execute"


# Settings


@pytest.mark.parametrize(
    "url",
    [
        "http://alerts.example/x",
        "http://10.0.0.1/",
        "ftp://127.0.0.1/",
        "https://user:secret@alerts.example/",
        "https://alerts.example/#x",
        "https://",
        "https://alerts.example:0/",
        "https://alerts.example:99999/",
        "https://alerts.example/ x",
        "https://alerts.example/" + "x" * 3_000,
        "https://alerts.exämple/",
        "https://alerts.example/\r\nX: 1",
        "//alerts.example/",
    ],
)
def test_rejects_invalid_webhook_url(url: str) -> None:
    with pytest.raises(ValueError, match=r"\S"):
        validate_webhook_url(url)


@pytest.mark.parametrize(
    "url",
    ["https://alerts.example/x?y=1", "http://127.0.0.1:8000/", "http://[::1]:8000", "http://localhost/a"],
)
def test_accepts_https_and_loopback_webhook_urls(url: str) -> None:
    assert validate_webhook_url(url) == url


def test_exposed_short_or_missing_secret_prevents_startup(temp_dir: Path) -> None:
    home = create_coalition(temp_dir, (NORTH,))[NORTH]
    with_webhook(home, "https://alerts.example/")
    assert read_node_directory(home).notify_secret == SECRET
    assert SECRET.decode() not in repr(read_node_directory(home))
    secret = home.path / "webhook.secret"
    secret.chmod(0o640)
    with pytest.raises(ConfigError, match="chmod 600"):
        read_node_directory(home)
    secret.chmod(0o600)
    secret.write_bytes(b"short\n")
    with pytest.raises(ConfigError, match="at least 32 bytes"):
        read_node_directory(home)
    secret.unlink()
    with pytest.raises(ConfigError, match="could not be read"):
        read_node_directory(home)
