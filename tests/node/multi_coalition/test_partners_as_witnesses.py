"""Tests the setting that lets a node's partners in other coalitions cosign its single-member coalition's log."""

from __future__ import annotations

import re
import shutil

import pytest

from comity.node.client.audit_client import AuditClient
from comity.node.node_dir.node_directory import NodeDirectory
from command_line import run_comity
from memory_network import MemoryTransport
from older_stores import execute_sql
from study_coalitions import (
    EAST,
    HOME_POLICY,
    INSTITUTE,
    NORTH,
    SOUTH,
    STUDY_POLICY,
    create_clinic_and_institute,
    run_study_harness,
    wait_until_truthy,
)

pytestmark = pytest.mark.slow


@pytest.fixture
def sent_requests(monkeypatch):
    """The requests between nodes, each with the organization that it is for."""
    frames = []
    request = MemoryTransport.request

    async def record_request(transport, peer, payload, **options):
        frames.append((peer.split("/")[2], payload))
        return await request(transport, peer, payload, **options)

    monkeypatch.setattr(MemoryTransport, "request", record_request)
    return frames


def list_recipients(sent_requests, text):
    return {member for member, payload in sent_requests if text.encode() in payload}


def enable_witnessing(member):
    with NodeDirectory(member.home).config.open("a") as file:
        file.write("[witness]\npartners = true\n")


def checkpoint(member, *coalitions):
    for coalition in coalitions:
        assert AuditClient(member.reader(coalition)).request_cosignatures()["problems"] == {}


def list_stores(member):
    return [coalition_dir.store for coalition_dir in NodeDirectory(member.home).list_coalitions()]


def read_origin(store):
    return execute_sql(store, "SELECT origin FROM logs")[-1][0]


def list_witnesses(store):
    return {name.partition("/")[0] for (name,) in execute_sql(store, "SELECT witness FROM witnessed")}


def has_bytes(member, text):
    """Whether any file of a member has some bytes."""
    return any(text in path.read_bytes() for path in member.home.rglob("*") if path.is_file())


def test_partners_receive_checkpoints_only_if_enabled_and_never_forward_them(sent_requests, study_harness):
    north, institute = create_clinic_and_institute(study_harness)
    east = study_harness.member(EAST)
    south = study_harness.member(SOUTH)
    study_harness.create_coalition("third", [institute, east], STUDY_POLICY)
    home_store, study = list_stores(north)
    north.materialize("secret_patients_2")
    checkpoint(north, "home", "study")
    assert list_recipients(sent_requests, read_origin(home_store)) == set()
    assert list_witnesses(home_store) == set()

    enable_witnessing(north)
    study_harness.restart(north)
    study_harness.wait_until_connected(north, "study")
    checkpoint(north, "home")
    assert list_witnesses(home_store) == {INSTITUTE}
    ((note,),) = execute_sql(
        list_stores(institute)[0], "SELECT note FROM cosigned WHERE origin = ?", read_origin(home_store)
    )
    assert re.fullmatch(
        rf"{read_origin(home_store)}\n\d+\n\S{{44}}\n\n— {read_origin(home_store)} \S{{92}}\n", note.decode()
    )
    assert not has_bytes(institute, b"secret_patients")
    assert not any(has_bytes(institute, leaf) for (leaf,) in execute_sql(home_store, "SELECT id FROM leaves"))

    study_harness.create_coalition("later", [north, south], STUDY_POLICY)
    checkpoint(north, "home", "study", "later")
    checkpoint(institute, "study", "third")
    assert list_witnesses(home_store) == {INSTITUTE, SOUTH}
    assert list_witnesses(study) == {INSTITUTE}
    assert (
        list_recipients(sent_requests, read_origin(home_store))
        == list_recipients(sent_requests, f"{NORTH}/log/") - {NORTH}
        == {INSTITUTE, SOUTH}
    )
    assert SOUTH not in list_recipients(sent_requests, read_origin(study))

    north.run_for_output("audit", "--coalition", "home", "--out", study_harness.directory / "report")
    result = run_comity(
        "verify", study_harness.directory / "report", "--roots", NodeDirectory(north.home).roots
    ).output
    assert all(
        f"Cosignatures from the unconfirmed key {member}/node/n1+" in result for member in (INSTITUTE, SOUTH)
    )


def test_partner_witness_reveals_reverted_single_member_store():
    with run_study_harness(expected=["store_set_back"]) as harness:
        north = harness.member(NORTH)
        institute = harness.member(INSTITUTE)
        enable_witnessing(north)
        harness.create_coalition("home", [north], HOME_POLICY)
        harness.create_coalition("study", [north, institute], STUDY_POLICY)
        home_store, study = list_stores(north)
        north.stop()
        shutil.copy(home_store, harness.directory / "copy")
        harness.start(north)
        harness.wait_until_connected(north, "study")
        north.materialize("secret_patients_2")
        checkpoint(north, "home")
        north.stop()
        shutil.copy(harness.directory / "copy", home_store)
        harness.start(north)
        wait_until_truthy(lambda: execute_sql(home_store, "SELECT ahead FROM logs") != [(b"",)])
        assert execute_sql(study, "SELECT ahead FROM logs") == [(b"",)]


def test_report_has_no_exceptions_only_if_partners_cosigned(study_harness):
    north = study_harness.member(NORTH)
    institute = study_harness.member(INSTITUTE)
    enable_witnessing(north)
    study_harness.create_coalition("home", [north], HOME_POLICY)
    study_harness.create_coalition("study", [north, institute], STUDY_POLICY)

    def describe_exceptions(name):
        report = north.comity("audit", "--coalition", "home", "--out", study_harness.directory / name)
        return " ".join(report["log"]["exceptions"])

    assert describe_exceptions("running") == ""
    north.stop()
    # An end that was cut off would look the same.
    assert "cosigned the log only up to" in describe_exceptions("stopped")
    execute_sql(list_stores(north)[0], "DELETE FROM witnessed")
    assert "does not include that witness's key" in describe_exceptions("hidden")
    execute_sql(list_stores(north)[0], "DELETE FROM checkpoints")
    assert "Partners did not cosign for this report" in describe_exceptions("gone")
