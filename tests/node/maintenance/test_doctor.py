"""Tests that `comity node doctor` finds each fault, suggests a fix, and modifies nothing."""

from __future__ import annotations

import os
import shutil
import socket
import sqlite3
import subprocess
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import trio

from api_calls import materialize_released_asset, publish_automation_credential, submit_record
from audit_scenario import run_cli
from comity.node.api.http_server import open_socket
from comity.node.client import NodeClient
from comity.node.client.audit_mode_file import ALL_ASSETS_PATTERN, AuditModePatterns
from comity.node.clock import DAY_S, SystemClock
from comity.node.coalition.coalition_file import read_coalition_file, write_coalition_file
from comity.node.maintenance import doctor_machine, doctor_node_dir
from comity.node.maintenance.doctor import run_doctor
from comity.node.maintenance.doctor_findings import CHECKS, DoctorContext, DoctorFinding
from comity.node.maintenance.doctor_node import check_epoch, check_quorum
from comity.node.node_dir.config import read_config, write_config
from comity.node.node_dir.node_directory import NODE_KEY, NodeDirectory, write_audit_mode_file
from comity.node.signing.credentials import sign_revocation
from comity.node.signing.owner_records import sign_owner_policy
from comity.node.store.queries import Store
from comity.protocol.decision_inputs.editions import Edition
from command_line import find_usage_error, run_comity
from in_process_nodes import create_coalition, create_member, create_signing_context, run_connected_nodes
from manual_clock import ManualClock
from memory_coalition import NORTH, SOUTH, build_policy_body
from older_stores import execute_sql

SOLO = (NORTH,)


@pytest.fixture
def home(temp_dir: Path) -> NodeDirectory:
    return create_coalition(temp_dir, SOLO)[NORTH]


def collect_findings(home: NodeDirectory, *, later: int = 0, **environment: str) -> list[DoctorFinding]:
    return run_doctor(home, ManualClock(int(time.time()) + later), environment)


def filter_findings(findings: list[DoctorFinding], check: str) -> list[DoctorFinding]:
    return [finding for finding in findings if finding.check == check]


def get_only_finding(findings: list[DoctorFinding], check: str) -> DoctorFinding:
    (finding,) = filter_findings(findings, check)
    return finding


def snapshot_files(path: Path) -> dict[str, tuple[bytes, int, int]]:
    """Bytes, mode and time of change of every file of a home, sockets and what a running node writes left out."""
    return {
        str(entry.relative_to(path)): (entry.read_bytes(), entry.stat().st_mode, entry.stat().st_mtime_ns)
        for entry in sorted(path.rglob("*"))
        if entry.is_file() and not entry.name.startswith("store.")
    }


# Without a node


@pytest.mark.slow
def test_valid_node_directory_has_no_errors(home: NodeDirectory) -> None:
    findings = collect_findings(home)
    assert [finding for finding in findings if finding.verdict == "wrong"] == []
    assert [name for name in CHECKS if not filter_findings(findings, name)] == []
    assert get_only_finding(findings, "node").verdict == "warning"
    assert get_only_finding(findings, "node").command == f"comity node start --home {home.path}"
    assert "epoch 0, and all records passed verification" in get_only_finding(findings, "coalition").sentence
    assert (
        "a coalition of 1. Votes required for a decision: 1"
        in get_only_finding(findings, "membership").sentence
    )
    assert get_only_finding(findings, "certificate").verdict == "ok"
    assert {finding.check for finding in findings if finding.verdict == "not tried"} == {
        "feeds",
        "uploads",
        "erasures",
        "recipient_keys",
        "export_writers",
        "shares",
        "epoch",
        "peer",
        "quorum",
        "lists",
        "inspection",
        "stored_data",
        "log",
        "credentials",
        "owner_policy",
        "ends",
        "exports",
    }


def test_doctor_modifies_no_files(home: NodeDirectory) -> None:
    with_store = Store(home.store)
    with_store.put(read_coalition_file(home.coalition).epochs, durable=True)
    with_store.close()
    snapshot = {p: (p.read_bytes(), p.stat().st_mtime_ns) for p in home.path.rglob("*") if p.is_file()}
    run_comity("node", "doctor", "--home", home.path)
    assert {
        p: (p.read_bytes(), p.stat().st_mtime_ns) for p in home.path.rglob("*") if p.is_file()
    } == snapshot


@pytest.mark.slow
def test_store_left_open_by_crash_is_not_modified(home: NodeDirectory, temp_dir: Path) -> None:
    store = Store(home.store)
    store.put(read_coalition_file(home.coalition).epochs, durable=True)
    crashed_home = NodeDirectory(temp_dir / "crashed")
    shutil.copytree(home.path, crashed_home.path, symlinks=True)
    store.close()
    before = {p: p.read_bytes() for p in crashed_home.path.rglob("*") if p.is_file()}
    assert any(path.name.endswith("-wal") and data for path, data in before.items())
    finding = get_only_finding(collect_findings(crashed_home), "store")
    assert finding.verdict in ("ok", "not tried")
    assert "was not closed" in finding.sentence
    assert {p: p.read_bytes() for p in crashed_home.path.rglob("*") if p.is_file()} == before


def test_partial_wal_checkpoint_is_not_reported_as_corruption(home: NodeDirectory) -> None:
    """As a kill or a full disk leaves it while the log goes into the file. The command would move it away."""
    Store(home.store).close()
    before = home.store.read_bytes()
    log = home.store.with_name(f"{home.store.name}-wal")
    connection = sqlite3.connect(home.store)
    connection.execute("INSERT INTO facts VALUES ('more', ?)", ("x" * 100_000,))
    connection.commit()
    log_bytes = log.read_bytes()
    connection.close()
    # One page was written back, and the others were not.
    home.store.write_bytes(home.store.read_bytes()[:4_096] + before[4_096:])
    log.write_bytes(log_bytes)
    finding = get_only_finding(collect_findings(home), "store")
    assert (finding.verdict, finding.command) == ("ok", "")
    assert "was not closed" in finding.sentence
    Store(home.store).close()
    assert get_only_finding(collect_findings(home), "store").verdict == "ok"


def test_missing_node_directory_suggests_node_init(temp_dir: Path) -> None:
    findings = collect_findings(NodeDirectory(temp_dir / "nowhere"))
    assert get_only_finding(findings, "home").verdict == "wrong"
    assert get_only_finding(findings, "home").command.startswith("comity node init")
    assert "specify it with --home" in get_only_finding(findings, "home").sentence
    assert {finding.verdict for finding in findings if finding.check != "home"} == {"not tried"}
    assert (
        run_comity("node", "doctor", "--home", temp_dir / "nowhere", status=1)
        .output.splitlines()[1]
        .startswith("ERROR")
    )


def test_missing_coalition_suggests_coalition_join(temp_dir: Path) -> None:
    findings = collect_findings(create_member(temp_dir, NORTH))
    assert get_only_finding(findings, "coalition").verdict == "wrong"
    assert get_only_finding(findings, "coalition").command.startswith("comity coalition join")
    assert get_only_finding(findings, "certificate").verdict == "not tried"


def remove_certificate(home: NodeDirectory) -> None:
    file = read_coalition_file(home.coalition)
    records = tuple(record for record in file.records if record.header.kind != "node_certificate")
    write_coalition_file(home.coalition, replace(file, records=records))


def with_foreign_card(home: NodeDirectory) -> None:
    other = create_member(home.path.parent, SOUTH)
    shutil.copy(other.card, home.card)


def with_foreign_key(name: str) -> Callable[[NodeDirectory], None]:
    def plant(home: NodeDirectory) -> None:
        other = create_member(home.path.parent, SOUTH)
        for path in home.keys.glob(f"{name}.*"):
            shutil.copy(other.keys / path.name, path)

    return plant


def with_store(home: NodeDirectory, data: bytes, mode: int = 0o600) -> None:
    home.store.write_bytes(data)
    home.store.chmod(mode)


def with_schema(home: NodeDirectory, schema: str) -> None:
    Store(home.store).close()
    execute_sql(home.store, "UPDATE facts SET value = ? WHERE name = 'schema'", schema)


def with_a_damaged_page(home: NodeDirectory) -> None:
    """Not the first one, from which a store says what it is."""
    Store(home.store).close()
    data = home.store.read_bytes()
    home.store.write_bytes(data[:-4_096] + b"x" * 4_096)


def with_another_database(home: NodeDirectory) -> None:
    execute_sql(home.store, "CREATE TABLE other (x)")
    home.store.chmod(0o600)


def with_changed_record(home: NodeDirectory) -> None:
    lines = home.coalition.read_text().splitlines(keepends=True)
    index = max(range(len(lines)), key=lambda i: len(lines[i]))
    half = len(lines[index]) // 2
    other = "A" if lines[index][half] != "A" else "B"
    lines[index] = lines[index][:half] + other + lines[index][half + 1 :]
    home.coalition.write_text("".join(lines))


FAULTS: list[tuple[str, Callable[[NodeDirectory], object], str, str]] = [
    ("home", lambda home: home.path.chmod(0o755), "is accessible to other users", "chmod -R go="),
    ("home", lambda home: home.tokens.rename(home.path / "t"), "No such file", "mkdir -m 700 "),
    ("home", lambda home: home.keys.rename(home.path / "k"), "No such file", "comity node restore BACKUP"),
    ("settings", lambda home: home.config.write_text("membr = 'x'\n"), "membr", "comity config check"),
    (
        "keys",
        lambda home: home.get_key_path(NODE_KEY).chmod(0o644),
        "readable or writable by other users",
        "chmod 600",
    ),
    (
        "keys",
        lambda home: home.get_key_path(NODE_KEY).write_text("no key"),
        "not a private key",
        "comity key lost node",
    ),
    ("tokens", lambda home: home.get_token_path("reader").unlink(), "could not be read", "comity node start"),
    (
        "tokens",
        lambda home: home.get_token_path("bridge").chmod(0o644),
        "readable or writable by other users",
        "chmod -R go=",
    ),
    ("card", with_foreign_card, f"The card is for spiffe://{SOUTH}/node/n1", "tar xf BACKUP"),
    ("card", with_foreign_key("node"), "node key on the card doesn't match", "comity key renew"),
    ("card", with_foreign_key("transport"), "transport key on the card doesn't match", "rm "),
    ("certificate", with_foreign_key("transport"), "for a different transport key", "comity coalition sign"),
    (
        "observation",
        lambda home: home.audit_mode_file.write_text("{}"),
        "is not a valid audit mode file",
        "rm ",
    ),
    ("coalition", with_changed_record, "", "comity coalition join"),
    ("certificate", remove_certificate, "There is no certificate for", "comity coalition sign"),
    ("certificate", with_foreign_key("node"), "There is no certificate for", "comity coalition sign"),
    (
        "store",
        lambda home: with_store(home, b"SQLite format 3\0" + bytes(4_080), 0o644),
        "is accessible to other users",
        "chmod 600",
    ),
    ("store", lambda home: with_store(home, b"no database" * 500), "is not a database", "mv "),
    ("store", with_a_damaged_page, "comity node restore", "mv "),
    ("store", with_another_database, "is not a Comity store", "mv "),
    (
        "store",
        lambda home: with_schema(home, "99"),
        "uses schema 99",
        "/path/to/comity/scripts/_uv pip install",
    ),
]


@pytest.mark.slow
@pytest.mark.parametrize(("check", "inject_fault", "sentence", "command"), FAULTS)
def test_injected_fault_is_reported_with_fix(
    home: NodeDirectory,
    check: str,
    inject_fault: Callable[[NodeDirectory], object],
    sentence: str,
    command: str,
) -> None:
    inject_fault(home)
    findings = collect_findings(home)
    (finding,) = [finding for finding in filter_findings(findings, check) if finding.verdict == "wrong"]
    assert sentence in finding.sentence
    assert finding.command.startswith(command)
    report = run_comity("node", "doctor", "--home", home.path, "--json", status=1).json
    assert report["sound"] is False
    assert [finding["check"] for finding in report["checks"] if finding["verdict"] == "wrong"].count(
        check
    ) == 1
    for other in findings:
        if other.command.startswith("comity "):
            assert find_usage_error(other.command) == ""


def test_reports_that_organization_is_not_member(home: NodeDirectory) -> None:
    config = read_config(home.config)
    write_config(home.config, replace(config, member=SOUTH, node=f"spiffe://{SOUTH}/node/n1"), replace=True)
    finding = get_only_finding(collect_findings(home), "membership")
    assert finding.verdict == "wrong"
    assert finding.sentence.startswith(f"{SOUTH} is not a member in epoch 0. Send this node's card")


@pytest.mark.slow
def test_expiring_certificate_is_warning_and_expired_is_error(home: NodeDirectory) -> None:
    later = 365 * DAY_S - 10 * DAY_S
    expiring_finding = get_only_finding(collect_findings(home, later=later), "certificate")
    after = get_only_finding(collect_findings(home, later=500 * DAY_S), "certificate")
    assert (expiring_finding.verdict, after.verdict) == ("warning", "wrong")
    assert "days" in expiring_finding.sentence
    assert all(finding.command.startswith("comity renew --home ") for finding in (expiring_finding, after))


def test_reports_clock_earlier_than_first_epoch(home: NodeDirectory) -> None:
    finding = get_only_finding(collect_findings(home, later=-2 * DAY_S), "clock")
    assert finding.verdict == "wrong"
    assert "before epoch 0 was signed" in finding.sentence


def test_reports_engine_that_coalition_does_not_accept(
    home: NodeDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(doctor_node_dir, "ENGINES", {bytes(32): Edition.SECOND})
    assert get_only_finding(collect_findings(home), "engine").verdict == "wrong"


def test_reports_missing_packages_and_version_mismatches(
    home: NodeDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    versions: dict[str, str | None] = {"libp2p": "0.9.0", "cedarpy": "4.13.0", "hypercorn": None}
    original_get_version = doctor_machine._get_installed_version
    monkeypatch.setattr(
        doctor_machine, "_get_installed_version", lambda name: versions.get(name, original_get_version(name))
    )
    sentences = {
        finding.about: finding.sentence for finding in filter_findings(collect_findings(home), "packages")
    }
    assert sentences["libp2p"] == "Version 0.9.0 is installed, but Comity requires 0.8.1."
    assert (
        sentences["hypercorn"] == "The package is not installed. Install it from Comity's source directory."
    )
    assert "expected Cedar 4.12" in sentences["cedarpy"]
    assert len(sentences) == 3
    versions = {"libp2p": None}
    finding = get_only_finding(collect_findings(home), "packages")
    assert (finding.verdict, finding.about) == ("warning", "libp2p")


@pytest.mark.slow
def test_warns_about_environment_variables_that_alter_transport(home: NodeDirectory) -> None:
    assert (
        get_only_finding(collect_findings(home, PY_YAMUX_RELEASE_ON_READ="0"), "environment").verdict == "ok"
    )
    finding = get_only_finding(collect_findings(home, PY_YAMUX_BATCH_THRESHOLD_DIV="8"), "environment")
    assert (finding.verdict, finding.command) == ("warning", "unset PY_YAMUX_BATCH_THRESHOLD_DIV")


@pytest.mark.slow
def test_reports_low_disk_space(home: NodeDirectory, monkeypatch: pytest.MonkeyPatch) -> None:
    free_bytes = shutil.disk_usage(home.path).free
    monkeypatch.setattr(doctor_machine, "FREE_BYTES_WARN", free_bytes * 2)
    assert get_only_finding(collect_findings(home), "disk").verdict == "warning"
    monkeypatch.setattr(doctor_machine, "FREE_BYTES_MIN", free_bytes * 2)
    assert get_only_finding(collect_findings(home), "disk").verdict == "wrong"


@pytest.mark.slow
def test_reports_listen_address_that_cannot_be_bound(home: NodeDirectory) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        listen = f"/ip4/127.0.0.1/tcp/{port}"
        write_config(home.config, replace(read_config(home.config), listen=listen), replace=True)
        finding = get_only_finding(collect_findings(home), "port")
        assert finding.verdict == "wrong"
        assert "in use" in finding.sentence
        assert str(port) in finding.command
    assert get_only_finding(collect_findings(home), "port").verdict == "ok"
    listen = "/ip4/192.0.2.1/tcp/4001"
    write_config(home.config, replace(read_config(home.config), listen=listen), replace=True)
    assert get_only_finding(collect_findings(home), "port").verdict == "wrong"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setting", "expected"), [("metrics_listen", "`metrics_listen`"), ("page_listen", "under [page]")]
)
def test_reports_metrics_or_web_ui_port_in_use(home: NodeDirectory, setting: str, expected: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        changed = replace(read_config(home.config), **{setting: f"127.0.0.1:{server.getsockname()[1]}"})
        write_config(home.config, changed, replace=True)
        finding = get_only_finding(collect_findings(home), "port")
        assert finding.verdict == "wrong"
        assert expected in finding.sentence
    assert get_only_finding(collect_findings(home), "port").verdict == "ok"


@pytest.mark.slow
@pytest.mark.parametrize("setting", ["notify_secret_file", "openlineage_token_file"])
def test_reports_missing_secret_file(home: NodeDirectory, setting: str) -> None:
    write_config(home.config, replace(read_config(home.config), **{setting: "secret"}), replace=True)
    assert get_only_finding(collect_findings(home), "tokens").verdict == "wrong"
    (home.path / "secret").touch(0o600)
    (home.path / "secret").write_text("x" * 32)
    assert get_only_finding(collect_findings(home), "tokens").verdict == "ok"


@pytest.mark.slow
def test_warns_about_policy_observer_that_is_not_member(temp_dir: Path) -> None:
    policy = build_policy_body(observers=("nobody.example",))
    home = create_coalition(temp_dir, SOLO, policy=policy)[NORTH]
    finding = get_only_finding(collect_findings(home), "policies")
    assert finding.verdict == "warning"
    assert "main: the observer nobody.example is not a member" in finding.sentence


@pytest.mark.slow
def test_warns_about_organization_key_in_node_directory(home: NodeDirectory) -> None:
    assert get_only_finding(collect_findings(home), "organization_key").verdict == "warning"
    home.get_key_path("organization").rename(home.path.parent / "organization.pem")
    assert get_only_finding(collect_findings(home), "organization_key").verdict == "ok"


def test_warns_about_assets_in_audit_mode(home: NodeDirectory) -> None:
    write_audit_mode_file(home, AuditModePatterns((ALL_ASSETS_PATTERN,)))
    finding = get_only_finding(collect_findings(home), "observation")
    assert (finding.verdict, finding.command) == ("warning", "comity audit-mode report")
    assert "*/**" in finding.sentence


@pytest.mark.slow
def test_warns_when_store_and_coalition_file_epochs_differ(home: NodeDirectory) -> None:
    store = Store(home.store)
    store.put(read_coalition_file(home.coalition).epochs, durable=True)
    store.close()
    assert (
        get_only_finding(collect_findings(home), "epoch").sentence
        == "The coalition file and the store are both at epoch 0."
    )
    execute_sql(home.store, "UPDATE records SET number = 3 WHERE kind = 'epoch'")
    finding = get_only_finding(collect_findings(home), "epoch")
    assert (finding.verdict, finding.sentence[:24]) == ("warning", "The node is at epoch 3, ")


@pytest.mark.slow
def test_reports_stale_socket(home: NodeDirectory) -> None:
    listener = open_socket(home.socket)
    listener.close()
    finding = get_only_finding(collect_findings(home), "node")
    assert "stale socket will be removed" in finding.sentence


# With a node


def build_responses(**changes: Any) -> dict[str, Any]:
    status: dict[str, Any] = {
        "now": 0,
        "epoch": 0,
        "coalition": "",
        "reachable": 1,
        "members": [{"self": True}],
        "quorum": 1,
        "quorum_reachable": True,
    }
    return {"status": status | changes, "coalition": {"epoch_id": ""}, "waiting": []}


def test_reports_running_node_with_wrong_coalition_epoch_or_no_quorum(home: NodeDirectory) -> None:
    file = read_coalition_file(home.coalition)
    assert file.coalition is not None
    coalition_id = file.coalition.hex()
    context = DoctorContext(
        home, SystemClock(), {}, file=file, responses=build_responses(coalition="ab" * 32)
    )
    assert next(iter(check_epoch(context))).verdict == "wrong"
    context.responses = build_responses(coalition=coalition_id, epoch=1)
    assert next(iter(check_epoch(context))).verdict == "warning"
    context.responses = build_responses(coalition=coalition_id)
    assert next(iter(check_epoch(context))).verdict == "wrong"
    context.responses["coalition"]["epoch_id"] = file.epochs[-1].id.hex()
    assert next(iter(check_epoch(context))).verdict == "ok"
    context.responses = build_responses(quorum_reachable=False, reachable=0)
    assert next(iter(check_quorum(context))).verdict == "wrong"
    context.responses = build_responses(quorum_reachable=False)
    assert "some members' votes are not valid" in next(iter(check_quorum(context))).sentence
    context.responses = build_responses(quorum_reachable=False, members=[])
    assert "is not a member" in next(iter(check_quorum(context))).sentence


def test_suggested_commands_shell_quote_directory_name(home: NodeDirectory, temp_dir: Path) -> None:
    """What mends it is run as it is printed: it does that, in that folder, and nothing else."""
    unsafe_path = temp_dir / "a b; touch $(basename owned)"
    home.path.rename(unsafe_path)
    moved = NodeDirectory(unsafe_path)
    moved.get_key_path(NODE_KEY).chmod(0o644)
    finding = get_only_finding(collect_findings(moved), "keys")
    assert finding.command.startswith("chmod 600 ")
    subprocess.run(["/bin/sh", "-c", finding.command], check=True, cwd=temp_dir)
    assert get_only_finding(collect_findings(moved), "keys").verdict == "ok"
    assert [path.name for path in temp_dir.iterdir() if "owned" in path.name] == [unsafe_path.name]


def test_reports_clock_skew_and_members_that_decline_because_of_it(home: NodeDirectory) -> None:
    now = int(time.time())
    context = DoctorContext(home, ManualClock(now), {}, responses=build_responses(now=now))
    assert next(iter(doctor_machine.check_clock(context))).verdict == "ok"
    context.responses["waiting"] = [{"votes": {SOUTH: "clock", NORTH: "execute"}}]
    finding = next(iter(doctor_machine.check_clock(context)))
    assert (finding.verdict, finding.sentence[: len(SOUTH)]) == ("warning", SOUTH)
    context.responses = build_responses(now=now - 60)
    assert next(iter(doctor_machine.check_clock(context))).verdict == "wrong"


@pytest.mark.parametrize(("offset_s", "verdict"), [(-6, "wrong"), (0, "ok"), (30, "ok"), (36, "wrong")])
def test_slow_response_is_not_reported_as_clock_skew(
    home: NodeDirectory, offset_s: int, verdict: str
) -> None:
    """The node looked at its clock at some moment of the 30 seconds."""
    now = int(time.time())
    context = DoctorContext(
        home,
        ManualClock(now + 30),
        {},
        responses=build_responses(now=now + offset_s),
        status_request_times=(now, now + 30),
    )
    assert next(iter(doctor_machine.check_clock(context))).verdict == verdict


def test_port_and_store_of_starting_or_busy_node_are_not_errors(home: NodeDirectory) -> None:
    """Its port is in use, and its store is half written: that is as it should be."""
    with_store(home, b"half of a page")
    context = DoctorContext(home, SystemClock(), {}, config=read_config(home.config), is_up=True)
    with socket.create_server(("127.0.0.1", int(read_config(home.config).listen.rpartition("/")[2]))):
        findings = [
            *doctor_machine.check_ports(context),
            *doctor_machine.check_store_file(context),
            *check_epoch(context),
        ]
    assert {finding.verdict for finding in findings} <= {"ok", "not tried"}
    assert context.start_command.startswith("stop the node, then run: comity node start")


@pytest.mark.slow
async def test_checks_running_node_without_modifying_it(temp_dir: Path) -> None:
    async with run_connected_nodes(create_coalition(temp_dir, (NORTH, SOUTH))) as nodes:
        node = nodes[NORTH]
        await publish_automation_credential(node, days=60)
        await materialize_released_asset(node)
        before = snapshot_files(node.home.path)
        report = (await run_cli(node, "node", "doctor", "--json")).json
        assert snapshot_files(node.home.path) == before
        findings_by_check = {finding["check"]: finding for finding in report["checks"]}
        assert "No member has declined to vote" in findings_by_check["clock"]["sentence"]
        for check in (
            "node",
            "epoch",
            "peer",
            "quorum",
            "credentials",
            "owner_policy",
            "port",
            "store",
            "clock",
        ):
            assert findings_by_check[check]["verdict"] == "ok", findings_by_check[check]
        assert findings_by_check["peer"]["about"] == SOUTH
        await nodes[SOUTH].shut_down()
        await node.wait_for_status(lambda status: status["reachable"] == 1)
        findings = await trio.to_thread.run_sync(lambda: collect_findings(node.home))
        assert (get_only_finding(findings, "peer").verdict, get_only_finding(findings, "quorum").verdict) == (
            "warning",
            "wrong",
        )
        assert "makes only outbound connections" in get_only_finding(findings, "peer").sentence


@pytest.mark.slow
async def test_warns_about_missing_credential_and_consent_for_unknown_class(temp_dir: Path) -> None:
    async with run_connected_nodes(create_coalition(temp_dir, SOLO)) as nodes:
        node = nodes[NORTH]
        missing_finding = await trio.to_thread.run_sync(
            lambda: get_only_finding(collect_findings(node.home), "credentials")
        )
        assert missing_finding.verdict == "warning"
        assert missing_finding.sentence.startswith("There is no active automation credential")
        await publish_automation_credential(node, days=90)
        renewed_finding = await trio.to_thread.run_sync(
            lambda: get_only_finding(collect_findings(node.home), "credentials")
        )
        assert renewed_finding.verdict == "ok"
        # The preview of a pull request is made to end.
        await run_cli(node, "preview", "start", "pr-11", "--class", "data-steward")
        assert (
            await trio.to_thread.run_sync(
                lambda: get_only_finding(collect_findings(node.home), "credentials")
            )
        ).verdict == "ok"
        author = create_signing_context(node.home).load_organization_identity(
            None, bytes.fromhex(node.ready.coalition)
        )
        record = sign_owner_policy(author, ["helth=live", "released=standing:3"], None)
        await submit_record(node, record)
        listed = await node.call_api(NodeClient.list_owner_policies, "reader")
        assert [row["member"] for row in listed] == [NORTH]
        findings = await trio.to_thread.run_sync(
            lambda: filter_findings(collect_findings(node.home), "owner_policy")
        )
        assert [finding.verdict for finding in findings] == ["warning"]
        assert "helth" in findings[0].sentence


async def test_preview_credential_does_not_replace_production_credential(temp_dir: Path) -> None:
    async with run_connected_nodes(create_coalition(temp_dir, SOLO)) as nodes:
        node = nodes[NORTH]

        async def get_sentences() -> list[str]:
            findings = await trio.to_thread.run_sync(
                lambda: filter_findings(collect_findings(node.home), "credentials")
            )
            return [finding.sentence for finding in findings]

        # Whoever has only previews works in them.
        await publish_automation_credential(node, days=90, realms=("preview/pr-12",))
        assert "Active credentials: 1." in (await get_sentences())[0]
        production_credential = await publish_automation_credential(node, days=5)
        await publish_automation_credential(node, days=90, realms=("preview/pr-12",))
        assert "Active credentials: 2." in (await get_sentences())[0]
        revocation = await trio.to_thread.run_sync(
            lambda: sign_revocation(
                create_signing_context(node.home), production_credential.id.hex(), "rotated"
            )
        )
        await submit_record(node, revocation)
        (missing,) = await get_sentences()
        assert missing.startswith("There is no active automation credential for production")


async def test_reports_token_that_node_rejects(temp_dir: Path) -> None:
    async with run_connected_nodes(create_coalition(temp_dir, SOLO)) as nodes:
        home = nodes[NORTH].home
        home.get_token_path("reader").write_text("x" * 43 + "\n")
        finding = await trio.to_thread.run_sync(lambda: get_only_finding(collect_findings(home), "node"))
        assert (finding.verdict, finding.command) == ("wrong", "comity cause token_wrong")


async def test_second_start_creates_no_tokens_while_node_is_running(temp_dir: Path) -> None:
    """The node that runs would not know them."""
    async with run_connected_nodes(create_coalition(temp_dir, SOLO)) as nodes:
        home = nodes[NORTH].home
        home.get_token_path("reader").unlink()
        home.process_lock.touch(0o600)
        before = snapshot_files(home.path)
        errors = (await run_cli(nodes[NORTH], "node", "start", status=2)).errors
        assert "Restart the node" in errors
        assert f"To stop the node: `kill {os.getpid()}`, or `systemctl stop" in errors
        assert snapshot_files(home.path) == before


def test_warns_about_unpublished_policy_edit(temp_dir, monkeypatch) -> None:
    monkeypatch.chdir(temp_dir)
    home = NodeDirectory(temp_dir / "node")
    run_comity("init", NORTH, "--home", home.path, "--listen", "127.0.0.1:0")
    assert get_only_finding(collect_findings(home), "policies").verdict == "ok"
    with (temp_dir / "comity/policy.cedar").open("a") as rules:
        rules.write('@id("more") permit(principal, action == Action::"include", resource is Column);\n')
    (warning,) = [
        finding
        for finding in collect_findings(home)
        if finding.check == "policies" and finding.verdict == "warning"
    ]
    assert warning.command.startswith("comity policy publish")


def test_reports_corrupt_ballot_key(home: NodeDirectory) -> None:
    home.get_key_path("ballot-1").touch(0o600)
    assert get_only_finding(collect_findings(home), "keys").command.startswith(
        f"mv {home.get_key_path('ballot-1')} "
    )


def test_unreadable_directory_paths_are_shell_quoted(temp_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    context = DoctorContext(NodeDirectory(temp_dir / "a b"), SystemClock(), {})
    findings = doctor_machine.check_disk_space(context)
    context.home.path.mkdir()
    monkeypatch.setattr(os, "access", lambda *_: False)
    findings += doctor_node_dir.check_directory_access(context)
    assert [finding.command.endswith("/a b'") for finding in findings] == [True, True]
