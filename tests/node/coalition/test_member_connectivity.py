"""Tests that drafts and running nodes report members that can't reach each other, and single points of failure."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from comity.node.clock import SystemClock
from comity.node.coalition.connectivity import MemberConnectivity, compute_connectivity
from comity.node.core.peers import PeerConnection
from comity.node.maintenance.doctor_findings import DoctorContext
from comity.node.maintenance.doctor_node import check_peers
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.views.node_state import build_node_status
from command_line import run_comity
from in_process_nodes import (
    FOUR_MEMBERS,
    create_member,
    create_short_temp_dir,
    draft_test_coalition,
    join_coalition,
    sign_coalition_file,
)
from memory_coalition import MemoryCoalition
from virtual_time_nodes import create_standalone_core

A, B, C, D = sorted(FOUR_MEMBERS)
ADDRESS = "/dns/node.example/tcp/4001"


@pytest.mark.parametrize(
    ("members", "dialable", "unreachable_pairs", "depends_on"),
    [
        ("a", "", "", ""),
        ("ab", "", "ab", ""),
        ("ab", "a", "", ""),
        ("abc", "", "ab ac bc", ""),
        ("abc", "a", "", "a"),
        ("abcd", "ab", "", ""),
        ("bcd", "a", "bc bd cd", ""),
    ],
)
def test_connectivity_finds_unreachable_pairs_and_critical_relay(
    members: str, dialable: str, unreachable_pairs: str, depends_on: str
) -> None:
    pairs = tuple((first, other) for first, other in map(tuple, unreachable_pairs.split()))
    assert compute_connectivity(set(members), set(dialable)) == MemberConnectivity(pairs, depends_on)


@pytest.mark.slow
def test_removing_last_member_with_address_warns() -> None:
    with create_short_temp_dir() as directory:
        node_dirs = [
            create_member(directory, A, addresses=(ADDRESS,)),
            create_member(directory, B, listen="127.0.0.1:4001"),
        ]
        node_dirs.append(create_member(directory, C))
        file = draft_test_coalition(node_dirs)
        for home in node_dirs:
            file = sign_coalition_file(file, home)
        for home in node_dirs:
            join_coalition(file, home)
        assert (
            f"every decision depends on {A}"
            in run_comity("coalition", "show", "--home", node_dirs[1].path).output
        )
        out = directory / "next.toml"
        for arguments, home in (
            (("leave", "--out", directory / "left.toml"), node_dirs[0]),
            (("dismiss", A, "--out", out), node_dirs[1]),
            (("show", out), node_dirs[2]),
            (("sign", out), node_dirs[2]),
        ):
            output = run_comity("coalition", *arguments, "--home", home.path).output
            assert output.count(f"warning: {B} and {C} can't reach each other") == 1


def build_node_id(member: str) -> str:
    return f"spiffe://{member}/node/n1"


UP = PeerConnection(True, 1)
DIALLED = PeerConnection(True, 1, is_outbound=True)
RELAYED = PeerConnection(True, 1, relay=build_node_id(A))


def build_status(own_member: str, published: set[str], seen: dict[str, PeerConnection]) -> Any:
    core = create_standalone_core(MemoryCoalition(), own_member)
    core.coalitions.addresses[core.coalition] = dict.fromkeys(published, (ADDRESS,))
    connected = frozenset(member for member, connection in seen.items() if connection.connected)
    return build_node_status(
        core, connected, (), {build_node_id(member): connection for member, connection in seen.items()}
    )


def list_verdicts(state: Any) -> list[str]:
    responses = {"status": state, "coalition": {"members": []}}
    return [
        finding.verdict
        for finding in check_peers(
            DoctorContext(NodeDirectory(Path()), SystemClock(), {}, responses=responses)
        )
    ]


def test_sole_relay_is_reported_by_relay_and_relayed_nodes() -> None:
    for state in (
        build_status(A, {A}, {B: UP, C: UP, D: UP}),
        build_status(B, {A}, {A: DIALLED, C: RELAYED, D: RELAYED}),
    ):
        assert (state["depends_on"], state["cannot_meet"], state["quorum_reachable"]) == (A, [], True)
        assert list_verdicts(state) == ["ok", "ok", "ok", "warning"]
    assert [member["relay"] for member in state["members"]] == ["", "", A, A]
    assert list_verdicts(state | {"quorum": 4}) == ["ok"] * 4, "every member is needed anyway"
    assert build_status(A, {A, B}, {B: DIALLED, C: UP, D: UP})["meeting"] == []


def test_relay_outage_disconnects_remaining_members() -> None:
    status = build_status(
        B, {A}, {A: PeerConnection(False, 2), C: PeerConnection(False, 2, relay=build_node_id(A))}
    )
    assert (status["cannot_meet"], status["undecidable"]) == ([[B, C], [B, D], [C, D]], "")
    assert f"{B}, {C}, and {D} can't reach each other without {A}," in status["meeting"][0]
    assert build_status(C, {A, B}, {A: DIALLED, B: PeerConnection(False, 2), D: RELAYED})["depends_on"] == A


def test_firewalled_address_is_not_considered_reachable() -> None:
    for own_member, other in ((B, C), (C, B)):
        status = build_status(own_member, {A, B}, {A: DIALLED, other: RELAYED, D: RELAYED})
        assert status["depends_on"] == A
        assert status["meeting"][1].startswith(f"{B} has the address {ADDRESS}, but")
    assert "no member has connected to this node" in build_status(A, {A}, {})["meeting"][0]


def test_member_that_no_relay_reaches_is_reported() -> None:
    assert (
        f"no relay connects this node to {D}." in build_status(B, {A}, {A: DIALLED, C: RELAYED})["meeting"][1]
    )
