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
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    """Tried again at once."""
    monkeypatch.setattr("comity.node.notify.webhook.PAUSE_S_MIN", 0.01)
    monkeypatch.setattr("comity.node.notify.webhook.PAUSE_S_MAX", 0.01)


# What is new between two looks


def row(intent: str, standing: str = "deferred", *needs: str) -> dict[str, Any]:
    return {"intent": intent, "standing": standing, "needs": [{"code": n, "message": n} for n in needs]}


def look(*rows: dict[str, Any], **more: Any) -> NotificationSnapshot:
    return NotificationSnapshot({each["intent"]: each for each in rows}, **more)


def events(teller: IntentChangeDetector, now: NotificationSnapshot) -> list[tuple[str, str]]:
    return [(each.event, each.row["intent"]) for each in teller.detect_changes(now)]


def test_waiting_intent_notifies_once_and_again_when_needs_change() -> None:
    teller = IntentChangeDetector()
    assert events(teller, look(row("a", "deferred", "approval"))) == [("waits", "a")]
    assert events(teller, look(row("a", "deferred", "approval"))) == []
    # On its way again it is neither settled nor new.
    assert events(teller, look(voting=frozenset({"a"}))) == []
    assert events(teller, look(row("a", "deferred", "approval"))) == []
    assert events(teller, look(row("a", "deferred", "consent"))) == [("waits", "a")]
    assert events(teller, look(row("a", "held"))) == [("held", "a")]
    settled = look(settled={"a": row("a", "permitted")})
    assert events(teller, settled) == [("decided", "a")]
    assert events(teller, settled) == []


def test_decline_notifies_once_per_reason() -> None:
    def declined(*reasons: str) -> dict[str, Any]:
        causes = [
            {"code": "approval_declined", "message": f"declined by somebody: {each}"} for each in reasons
        ]
        return row("a", "deferred", "approval") | {"causes": causes}

    teller = IntentChangeDetector()
    assert events(teller, look(declined())) == [("waits", "a")]
    assert events(teller, look(declined("early"))) == [("declined", "a")]
    assert events(teller, look(declined("early"))) == []
    assert events(teller, look(declined("late", "early"))) == [("declined", "a")]
    # Taken back: nobody has to do anything.
    assert events(teller, look(declined("late"))) == []


def test_intent_approved_elsewhere_is_dropped_without_notification() -> None:
    teller = IntentChangeDetector()
    events(teller, look(row("a")))
    assert len(teller.reported_intents) == 1
    assert events(teller, look()) == []
    assert len(teller.reported_intents) == 0


def test_refusal_from_before_startup_sends_no_notification() -> None:
    teller = IntentChangeDetector()
    assert events(teller, look(refused={"old": row("old", "refused")})) == []
    both = {"old": row("old", "refused"), "new": row("new", "refused")}
    assert events(teller, look(refused=both)) == [("refused", "new")]
    assert events(teller, look(refused=both)) == []


def test_refusal_of_waiting_intent_sends_only_decided_event() -> None:
    teller = IntentChangeDetector()
    events(teller, look(row("a")))
    refused = row("a", "refused")
    assert events(teller, look(refused={"a": refused}, settled={"a": refused})) == [("decided", "a")]
    assert events(teller, look(refused={"a": refused})) == []


def test_notification_history_is_bounded() -> None:
    teller = IntentChangeDetector()
    teller.detect_changes(look(*(row(str(i)) for i in range(REMEMBERED_MAX + 5))))
    assert len(teller.reported_intents) == REMEMBERED_MAX


# A receiver


async def delivers(url: str, *wanted: str, events: Iterable[Any] = (1,)) -> None:
    """Send events to a webhook, and wait for these results."""
    results: list[str] = []
    webhook = Webhook(url, SECRET, results.append)
    wait = PollTimer(DEADLINE_S)
    for event in events:
        webhook.enqueue(event)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(webhook.deliver)
        while results != list(wanted):
            assert len(results) <= len(wanted), results
            await wait.pause_async(results)
        nursery.cancel_scope.cancel()


async def test_webhook_payload_has_hmac_signature() -> None:
    with run_receiver() as mine:
        await delivers(mine.url, "sent", events=[{"event": "waits"}])
        headers, body = mine.told.get(timeout=DEADLINE_S)
    at, code = (part.partition("=")[2] for part in headers["Comity-Signature"].split(","))
    expected = hmac.new(SECRET, f"{at}.".encode() + body, hashlib.sha256).hexdigest()
    assert code == expected
    assert headers["Content-Type"] == "application/json"
    assert json.loads(body) == {"event": "waits"}


async def test_webhook_retries_when_receiver_is_unavailable(quick: None) -> None:
    with run_receiver(503, 429, 500) as mine:
        await delivers(mine.url, "sent")
        assert mine.asked == 4


@pytest.mark.slow
async def test_webhook_honors_retry_after_up_to_limit(quick: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("comity.node.notify.webhook.RETRY_AFTER_S_MAX", 0.3)
    began = time.monotonic()
    with run_receiver(429, 503, retry_after="86400") as mine:
        await delivers(mine.url, "sent")
    assert time.monotonic() - began >= 0.6


def test_parses_retry_after_header() -> None:
    soon = format_datetime(datetime.now(UTC) + timedelta(seconds=100), usegmt=True)
    assert 90 < parse_retry_after(soon) <= 100
    said = ["7", "0", "999999999", "", "soon", "-5", "Wed, 21 Oct 2015 07:28:00 GMT"]
    assert [parse_retry_after(each) for each in said] == [7, 0, RETRY_AFTER_S_MAX, 0, 0, 0, 0]


@pytest.mark.slow
async def test_webhook_is_delivered_through_proxy(place: Path, quick: None) -> None:
    with (
        run_receiver(prepare=lambda server: enable_tls(server, place, "2001:db8::1")) as mine,
        run_proxy({"[2001:db8::1]:443": int(mine.url.rpartition(":")[2])}) as between,
        use_proxy_environment(between.url, SSL_CERT_FILE=str(place / "server.pem")),
    ):
        await delivers("https://[2001:db8::1]/hook", "sent")
        headers, _ = mine.told.get(timeout=DEADLINE_S)
        assert headers["Host"] == "[2001:db8::1]"
        assert "Proxy-Authorization" not in headers
        # A proxy is not asked for this machine, and a wrong one is reported at once.
        await delivers("http://[::1]:1", *["failed"])
        assert len(between.asked) == 1
    with use_proxy_environment("socks5://127.0.0.1:1"):
        await delivers("https://alerts.example", "failed")


async def test_endless_responses_time_out_without_exhausting_threads(
    quick: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise each such answer would keep a thread, and nobody would be told anything once there is none left."""
    monkeypatch.setattr("comity.node.notify.webhook.TIMEOUT_S", 0.2)
    with run_receiver(*[100] * THREADS_MAX) as mine:
        await delivers(mine.url, "sent")
        assert mine.asked > THREADS_MAX


async def test_client_error_or_redirect_is_not_retried(quick: None) -> None:
    with run_receiver(400, 302) as mine:
        await delivers(mine.url, "failed", "failed", "sent", events=range(3))
        assert mine.asked == 3
        assert json.loads(mine.told.get(timeout=DEADLINE_S)[1]) == 2


@pytest.mark.slow
async def test_webhook_gives_up_after_max_attempts(quick: None) -> None:
    with run_receiver(*[500] * ATTEMPTS_MAX) as mine:
        await delivers(mine.url, "failed")
        assert mine.asked == ATTEMPTS_MAX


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
    wanted = replace(config, notify_webhook=url, notify_secret_file="webhook.secret")
    write_config(home.config, wanted, replace=True)


@pytest.mark.slow
async def test_nodes_notify_about_pending_approval_and_its_outcome(place: Path) -> None:
    words = {"dpo": "An officer reads what leaves the clinic.", "never": "Nobody makes lists of patients."}
    homes = create_coalition(place, (NORTH, SOUTH), policy=build_policy_body(sentences=words))
    with run_receiver() as north_told, run_receiver() as south_told:
        enable_web_ui(homes[SOUTH])
        with_webhook(homes[NORTH], north_told.url)
        with_webhook(homes[SOUTH], south_told.url)
        async with run_connected_nodes(homes) as houses:
            north = houses[NORTH]
            south = houses[SOUTH]
            await publish_automation_credential(north)
            await materialize_output(
                north,
                await submit_step(
                    north, build_step_request("patients", context=CONTEXT, purpose="survival_study")
                ),
                b"p",
            )
            asked = await submit_step(north, build_pooled_step_request())
            said = await north_told.receive_json()
            assert (said["event"], said["intent"], said["of"]) == ("waits", asked.intent, NORTH)
            assert [need["code"] for need in said["needs"]] == ["approval"]
            assert [cause["message"] for cause in said["causes"]] == [words["dpo"]]
            assert said["assets"][0]["asset"] == f"{NORTH}/pooled"
            assert said["page"] == ""
            # The partner whose officer is wanted is told at its own node, with the way to its page.
            headers, at_south = await south_told.receive_with_headers()
            assert "Comity-Signature" in headers
            assert (at_south["event"], at_south["of"], at_south["member"]) == ("waits", NORTH, SOUTH)
            assert [cause["message"] for cause in at_south["causes"]] == [words["dpo"]]
            assert at_south["page"].endswith(f"/#/intent/{asked.intent}")
            assert at_south["text"].endswith(f" {at_south['page']}")
            assert said["text"].split("`")[1::2][-2:] == ["approval", f"comity why {asked.intent}"]
            create_key(place / "own.pem")
            held_by = await issue_browser_credential(
                south, place, json.loads((place / "own.pub.json").read_text())
            )
            holder = create_signing_context(south.home).load_holder_identity(place / "own.pem", held_by)
            shown = await south.call_api(lambda client: client.get_record(asked.intent), "reader")
            intent = decode_record(base64.b64decode(shown["record"]))
            await submit_record(south, sign_approval(holder, intent, hours=1))
            said = await north_told.receive_json()
            assert (said["event"], said["intent"], said["standing"]) == ("decided", asked.intent, "permitted")
            second = await submit_step(
                north, build_pooled_step_request(run="run-4", inputs=[], purpose="care")
            )
            said = await north_told.receive_json()
            assert (said["event"], said["intent"]) == ("waits", second.intent)
            refused = await submit_step(north, build_step_request("forbidden/a", run="run-2"))
            said = await north_told.receive_json()
            assert (said["event"], said["intent"]) == ("refused", refused.intent)
            assert [cause["message"] for cause in said["causes"]] == [words["never"]]
            await south.shut_down()
            await north.wait_for_status(lambda status: status["reachable"] == 1)
            held = await submit_step(
                north, build_step_request("plain/a", run="run-3", wait_s=UNTIL_SETTLED_S)
            )
            said = await north_told.receive_json()
            assert (said["event"], said["intent"]) == ("held", held.intent)
            # The node counts a notification only after the receiver has answered.
            wait = PollTimer(DEADLINE_S)
            sent = b'comity_notifications_total{result="sent"} 5.0'
            while sent not in await north.call_api(
                lambda c: c._request_bytes("GET", "/metrics", None), "reader"
            ):
                await wait.pause_async()
        # Begun again, it says again what waits, for nobody knows whether it was told, or at once what came of it.
        async with run_connected_nodes(homes):
            again: dict[str, str] = {}
            while again.get(second.intent) != "waits" or again.get(held.intent) != "decided":
                said = await north_told.receive_json()
                again[said["intent"]] = said["event"]


@pytest.mark.slow
async def test_writer_is_notified_of_rollback_and_restored_version(place: Path) -> None:
    homes = create_coalition(place, (NORTH,))
    with run_receiver() as mine:
        enable_web_ui(homes[NORTH])
        with_webhook(homes[NORTH], mine.url)
        async with run_connected_nodes(homes) as houses:
            await publish_automation_credential(houses[NORTH])
            _, second = await materialize_and_invalidate(houses[NORTH])
            said = await mine.receive_json()
            assert (said["event"], said["intent"], said["run"]) == ("taken_back", second.intent, "run-2")
            version = said["version"]
            assert (version["state"], version["stands"]["generation"]) == ("rolled_back", 1)
            assert [cause["code"] for cause in said["causes"]] == ["verification_failed"]
            assert said["page"].endswith(f"/#/why/{version['actuation']}")
            assert said["text"].split("`")[1] == version["asset"]


async def test_change_during_poll_ends_next_wait(
    autojump_clock: trio.testing.MockClock,
) -> None:
    class Changing:
        """A node on which something is new at every look."""

        core = None
        looks = 0

        def get_connected_nodes(self) -> frozenset[str]:
            return frozenset()

        async def call(self, _: object) -> bytes:
            self.looks += 1
            return str(self.looks).encode()

    watch = ChangeWatcher(Changing())
    before = watch.changed
    await watch._poll()
    assert await watch.wait_for_change(POLL_INTERVAL_S_MAX, before)
    assert not await watch.wait_for_change(POLL_INTERVAL_S_MAX, watch.changed)


@pytest.mark.slow
async def test_hung_receiver_does_not_block_steps_or_shutdown(place: Path) -> None:
    homes = create_coalition(place, (NORTH,))
    with socket.create_server(("127.0.0.1", 0)) as silent:
        with_webhook(homes[NORTH], f"http://127.0.0.1:{silent.getsockname()[1]}/")
        async with run_connected_nodes(homes) as houses:
            north = houses[NORTH]
            await publish_automation_credential(north)
            asked = await submit_step(north, build_pooled_step_request(inputs=[], purpose="care"))
            assert asked.outcome == "defer"
            connection, _ = await trio.to_thread.run_sync(silent.accept)
            # It has been asked, and never answers.
            with connection, trio.fail_after(5):
                decided = await submit_step(north, build_step_request("plain/a", run="run-2"))
                assert decided.outcome == "execute"
                await north.shut_down()


async def test_exception_in_notifier_does_not_stop_node(place: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    looked: list[str] = []

    def broken(name: str) -> Any:
        def fail(*_: object) -> Any:
            looked.append(name)
            raise LookupError(name)

        return fail

    monkeypatch.setattr("comity.node.notify.change_polling.compute_state_digest", broken("stamp"))
    monkeypatch.setattr("comity.node.notify.notifications.capture_snapshot", broken("situation"))
    homes = create_coalition(place, (NORTH,))
    with_webhook(homes[NORTH], "http://127.0.0.1:9/")
    async with run_connected_nodes(homes) as houses:
        await publish_automation_credential(houses[NORTH])
        await houses[NORTH].wait_for_status(lambda _: {"stamp", "situation"} <= set(looked))
        assert (await submit_step(houses[NORTH], build_step_request("plain/a"))).outcome == "execute"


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


def test_exposed_short_or_missing_secret_prevents_startup(place: Path) -> None:
    home = create_coalition(place, (NORTH,))[NORTH]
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
