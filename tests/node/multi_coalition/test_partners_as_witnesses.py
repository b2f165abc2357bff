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
def sent(monkeypatch):
    """The requests between nodes, each with the organization that it is for."""
    frames = []
    request = MemoryTransport.request

    async def noted(transport, peer, payload, **options):
        frames.append((peer.split("/")[2], payload))
        return await request(transport, peer, payload, **options)

    monkeypatch.setattr(MemoryTransport, "request", noted)
    return frames


def told(sent, text):
    return {member for member, payload in sent if text.encode() in payload}


def turn_on(member):
    with NodeDirectory(member.home).config.open("a") as file:
        file.write("[witness]\npartners = true\n")


def checkpoint(member, *coalitions):
    for coalition in coalitions:
        assert AuditClient(member.reader(coalition)).request_cosignatures()["problems"] == {}


def stores(member):
    return [each.store for each in NodeDirectory(member.home).list_coalitions()]


def origin(store):
    return execute_sql(store, "SELECT origin FROM logs")[-1][0]


def witnesses(store):
    return {name.partition("/")[0] for (name,) in execute_sql(store, "SELECT witness FROM witnessed")}


def has(member, text):
    """Whether any file of a member has some bytes."""
    return any(text in each.read_bytes() for each in member.home.rglob("*") if each.is_file())


def test_partners_receive_checkpoints_only_if_enabled_and_never_forward_them(sent, here):
    north, institute = create_clinic_and_institute(here)
    east = here.member(EAST)
    south = here.member(SOUTH)
    here.create_coalition("third", [institute, east], STUDY_POLICY)
    own, study = stores(north)
    north.make("secret_patients_2")
    checkpoint(north, "home", "study")
    assert told(sent, origin(own)) == set()
    assert witnesses(own) == set()

    turn_on(north)
    here.restart(north)
    here.wait_until_connected(north, "study")
    checkpoint(north, "home")
    assert witnesses(own) == {INSTITUTE}
    ((note,),) = execute_sql(stores(institute)[0], "SELECT note FROM cosigned WHERE origin = ?", origin(own))
    assert re.fullmatch(rf"{origin(own)}\n\d+\n\S{{44}}\n\n— {origin(own)} \S{{92}}\n", note.decode())
    assert not has(institute, b"secret_patients")
    assert not any(has(institute, leaf) for (leaf,) in execute_sql(own, "SELECT id FROM leaves"))

    here.create_coalition("later", [north, south], STUDY_POLICY)
    checkpoint(north, "home", "study", "later")
    checkpoint(institute, "study", "third")
    assert witnesses(own) == {INSTITUTE, SOUTH}
    assert witnesses(study) == {INSTITUTE}
    assert told(sent, origin(own)) == told(sent, f"{NORTH}/log/") - {NORTH} == {INSTITUTE, SOUTH}
    assert SOUTH not in told(sent, origin(study))

    north.run_for_output("audit", "--coalition", "home", "--out", here.place / "report")
    said = run_comity("verify", here.place / "report", "--roots", NodeDirectory(north.home).roots).output
    assert all(
        f"Cosignatures from the unconfirmed key {member}/node/n1+" in said for member in (INSTITUTE, SOUTH)
    )


def test_partner_witness_reveals_reverted_single_member_store():
    with run_study_harness(expected=["store_set_back"]) as here:
        north = here.member(NORTH)
        institute = here.member(INSTITUTE)
        turn_on(north)
        here.create_coalition("home", [north], HOME_POLICY)
        here.create_coalition("study", [north, institute], STUDY_POLICY)
        own, study = stores(north)
        north.stop()
        shutil.copy(own, here.place / "copy")
        here.start(north)
        here.wait_until_connected(north, "study")
        north.make("secret_patients_2")
        checkpoint(north, "home")
        north.stop()
        shutil.copy(here.place / "copy", own)
        here.start(north)
        wait_until_truthy(lambda: execute_sql(own, "SELECT ahead FROM logs") != [(b"",)])
        assert execute_sql(study, "SELECT ahead FROM logs") == [(b"",)]


def test_report_has_no_exceptions_only_if_partners_cosigned(here):
    north = here.member(NORTH)
    institute = here.member(INSTITUTE)
    turn_on(north)
    here.create_coalition("home", [north], HOME_POLICY)
    here.create_coalition("study", [north, institute], STUDY_POLICY)

    def exceptions(name):
        said = north.comity("audit", "--coalition", "home", "--out", here.place / name)
        return " ".join(said["log"]["exceptions"])

    assert exceptions("running") == ""
    north.stop()
    # An end that was cut off would look the same.
    assert "cosigned the log only up to" in exceptions("stopped")
    execute_sql(stores(north)[0], "DELETE FROM witnessed")
    assert "does not include that witness's key" in exceptions("hidden")
    execute_sql(stores(north)[0], "DELETE FROM checkpoints")
    assert "Partners did not cosign for this report" in exceptions("gone")
