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
    ("members", "dialable", "earlier", "apart", "depends_on"),
    [
        ("a", "", "", "", ""),
        ("ab", "", "", "ab", ""),
        ("ab", "a", "ab", "", ""),
        ("abc", "", "", "ab ac bc", ""),
        ("abc", "a", "", "", "a"),
        ("abc", "a", "a", "bc", ""),
        ("abcd", "a", "b", "bc bd", "a"),
        ("abcd", "ab", "a", "", ""),
        ("bcd", "a", "", "bc bd cd", ""),
    ],
)
def test_connectivity_finds_unreachable_pairs_and_critical_relay(
    members: str, dialable: str, earlier: str, apart: str, depends_on: str
) -> None:
    pairs = tuple((one, other) for one, other in map(tuple, apart.split()))
    assert compute_connectivity(set(members), set(dialable), set(earlier)) == MemberConnectivity(
        pairs, depends_on
    )


@pytest.mark.slow
def test_removing_last_member_with_address_warns() -> None:
    with create_short_temp_dir() as place:
        homes = [
            create_member(place, A, addresses=(ADDRESS,)),
            create_member(place, B, listen="127.0.0.1:4001"),
        ]
        homes.append(create_member(place, C))
        file = draft_test_coalition(homes)
        for home in homes:
            file = sign_coalition_file(file, home)
        for home in homes:
            join_coalition(file, home)
        assert (
            f"every decision depends on {A}"
            in run_comity("coalition", "show", "--home", homes[1].path).output
        )
        out = place / "next.toml"
        for words, home in (
            (("leave", "--out", place / "left.toml"), homes[0]),
            (("dismiss", A, "--out", out), homes[1]),
            (("show", out), homes[2]),
            (("sign", out), homes[2]),
        ):
            said = run_comity("coalition", *words, "--home", home.path).output
            assert said.count(f"warning: {B} and {C} can't reach each other") == 1


def node(member: str) -> str:
    return f"spiffe://{member}/node/n1"


UP = PeerConnection(True, 1)
DIALLED = PeerConnection(True, 1, is_outbound=True)
RELAYED = PeerConnection(True, 1, relay=node(A))


def seen_by(own: str, published: set[str], seen: dict[str, PeerConnection], earlier: str = "") -> Any:
    core = create_standalone_core(MemoryCoalition(), own)
    core.coalitions.addresses[core.coalition] = dict.fromkeys(published, (ADDRESS,))
    core.node_versions |= {node(each): "0.2.0" if each in earlier.split() else "0.3.0" for each in seen}
    connected = frozenset(member for member, each in seen.items() if each.connected)
    return build_node_status(core, connected, (), {node(member): each for member, each in seen.items()})


def verdicts(state: Any) -> list[str]:
    answers = {"status": state, "coalition": {"members": []}}
    return [
        each.verdict
        for each in check_peers(DoctorContext(NodeDirectory(Path()), SystemClock(), {}, responses=answers))
    ]


def test_sole_relay_is_reported_by_relay_and_relayed_nodes() -> None:
    for state in (
        seen_by(A, {A}, {B: UP, C: UP, D: UP}),
        seen_by(B, {A}, {A: DIALLED, C: RELAYED, D: RELAYED}),
    ):
        assert (state["depends_on"], state["cannot_meet"], state["quorum_reachable"]) == (A, [], True)
        assert verdicts(state) == ["ok", "ok", "ok", "warning"]
    assert [each["relay"] for each in state["members"]] == ["", "", A, A]
    assert verdicts(state | {"quorum": 4}) == ["ok"] * 4, "every member is needed anyway"
    assert seen_by(A, {A, B}, {B: DIALLED, C: UP, D: UP})["meeting"] == []


def test_relay_outage_disconnects_remaining_members() -> None:
    said = seen_by(B, {A}, {A: PeerConnection(False, 2), C: PeerConnection(False, 2, relay=node(A))})
    assert (said["cannot_meet"], said["undecidable"]) == ([[B, C], [B, D], [C, D]], "")
    assert f"{B}, {C}, and {D} can't reach each other without {A}," in said["meeting"][0]
    assert seen_by(C, {A, B}, {A: DIALLED, B: PeerConnection(False, 2), D: RELAYED})["depends_on"] == A


def test_firewalled_address_is_not_considered_reachable() -> None:
    for own, other in ((B, C), (C, B)):
        said = seen_by(own, {A, B}, {A: DIALLED, other: RELAYED, D: RELAYED})
        assert said["depends_on"] == A
        assert said["meeting"][1].startswith(f"{B} has the address {ADDRESS}, but")
    assert "no member has connected to this node" in seen_by(A, {A}, {})["meeting"][0]


def test_older_comity_versions_are_reported_as_lacking_relay_support() -> None:
    one = seen_by(A, {A}, {B: UP, C: UP, D: UP}, earlier=B)
    assert (one["cannot_meet"], one["quorum_reachable"]) == ([[B, C], [B, D]], True)
    two = seen_by(A, {A}, {B: UP, C: UP, D: UP}, earlier=f"{B} {C}")
    assert not two["quorum_reachable"]
    assert f"the version of Comity at {B} and {C} does not support relays" in two["undecidable"]
    assert (
        f"the version of Comity at {A} does not support relays"
        in seen_by(B, {A}, {A: DIALLED}, earlier=A)["undecidable"]
    )
    assert f"no relay connects this node to {D}." in seen_by(B, {A}, {A: DIALLED, C: RELAYED})["meeting"][1]
