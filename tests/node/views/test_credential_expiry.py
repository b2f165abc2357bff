"""Tests credential statuses, and which credentials trigger expiry warnings."""

from __future__ import annotations

from typing import Any

import pytest

from comity.node.clock import DAY_S
from comity.node.coalition.expiring_items import find_earliest_credential_expiries
from comity.node.derived_state.approvers import list_credential_summaries
from comity.node.views.node_state import list_credential_entries
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.envelope import SignedRecord
from memory_coalition import FOUR_MEMBERS, NORTH, START, MemoryCoalition
from virtual_time_nodes import create_standalone_core

NOBODY = {"agent": 0, "automation": 0, "person": 0}


class Issuer:
    """North's credentials, beside none that the world begins with."""

    def __init__(self) -> None:
        self.memory_coalition = MemoryCoalition(FOUR_MEMBERS)
        self.member = self.memory_coalition[NORTH]
        self.core = create_standalone_core(self.memory_coalition, NORTH)
        own_credentials = [
            r for r in self.core.record_set.state.list_by_kind("credential") if r.member == NORTH
        ]
        self.core.admit_records([self.member.revoke(record.id) for record in own_credentials])

    def issue(
        self, who: str, days: int, *, since: int = 1, kind: str = "automation", **more: Any
    ) -> SignedRecord:
        """A credential that began some days ago and ends in so many."""
        times: dict[str, Any] = {"not_before": START - since * DAY_S, "not_after": START + days * DAY_S}
        record = self.member.credential(who, kind=kind, **times, **more)
        admitted = self.core.admit_records([record])
        assert len(admitted.admitted) == 1, admitted
        return record

    def states(self, *issued: SignedRecord) -> list[tuple[str, int]]:
        """State and time of replacement of credentials, which every list has to tell alike."""
        rows = {
            row["credential"]: (row["state"], row["replaced_at"])
            for row in list_credential_entries(self.core)
        }
        public = decode_body(issued[0]).key.value.hex()
        states = {
            row["credential"]: (row["state"], row["replaced_at"])
            for row in list_credential_summaries(self.core, public)
        }
        assert states.items() <= rows.items()
        return [rows[credential.id.hex()] for credential in issued]

    def days(self, *, later: int = 0) -> dict[str, int]:
        """In how many days from `START` the first of each kind ends."""
        ends = find_earliest_credential_expiries(self.core, START + later * DAY_S)
        return {kind: (at - START) // DAY_S if at else 0 for kind, at in ends.items()}


@pytest.fixture
def issuer() -> Issuer:
    return Issuer()


def test_earliest_expiry_is_tracked_per_credential_kind(issuer: Issuer) -> None:
    assert issuer.days() == NOBODY
    for days, who, kind in ((80, "a", "automation"), (60, "b", "automation"), (70, "p", "person")):
        issuer.issue(f"x/{who}", days, kind=kind)
    assert issuer.days() == {"agent": 0, "automation": 60, "person": 70}


def test_expiry_ignores_renewed_credential_until_successor_is_revoked(issuer: Issuer) -> None:
    first = issuer.issue("x/main", 10, since=80)
    assert issuer.days()["automation"] == 10
    second = issuer.issue("x/main", 12, since=70, previous=first.id)
    assert issuer.days()["automation"] == 12
    third = issuer.issue("x/main", 90, previous=second.id)
    assert issuer.days()["automation"] == 90
    # It continued both, and nothing does when it is gone.
    issuer.core.admit_records([issuer.member.revoke(third.id)])
    assert issuer.days()["automation"] == 12


def test_credential_for_other_subject_is_not_a_renewal(issuer: Issuer) -> None:
    main = issuer.issue("x/main", 10, since=80)
    issuer.issue("x/agent", 90, kind="agent", previous=main.id)
    assert issuer.days()["automation"] == 10


def test_expiry_ignores_revoked_credential_and_its_delegations(issuer: Issuer) -> None:
    above = issuer.issue("x/steward", 70, kind="person")
    issuer.issue("x/agent", 60, kind="agent", delegator="x/steward", delegations=0)
    assert issuer.days() == {"agent": 60, "automation": 0, "person": 70}
    issuer.core.admit_records([issuer.member.revoke(above.id)])
    assert issuer.days() == NOBODY


def test_short_lived_credential_is_not_always_reported_as_expiring(issuer: Issuer) -> None:
    issuer.issue("x/errand", 1, kind="agent")
    issuer.issue("x/month", 26, kind="agent")
    issuer.issue("x/long", 80, kind="agent")
    assert issuer.days()["agent"] == 80
    assert issuer.days(later=12)["agent"] == 80
    assert issuer.days(later=14)["agent"] == 26
    assert issuer.days(later=30)["agent"] == 26


def test_renewed_credential_has_replaced_status_until_successor_is_revoked(issuer: Issuer) -> None:
    first = issuer.issue("x/main", 10, since=80)
    second = issuer.issue("x/main", 90, since=3, previous=first.id)
    other = issuer.issue("x/agent", 90, kind="agent", previous=second.id)
    in_force = ("in force", 0)
    assert issuer.states(first, second, other) == [("replaced", second.header.at), in_force, in_force]
    issuer.core.admit_records([issuer.member.revoke(second.id)])
    assert issuer.states(first, second) == [in_force, ("revoked", 0)]


def test_delegated_credential_is_revoked_with_its_parent(issuer: Issuer) -> None:
    above = issuer.issue("x/steward", 70, kind="person")
    below = issuer.issue("x/agent", 60, kind="agent", delegator="x/steward", delegations=0)
    issuer.core.admit_records([issuer.member.revoke(above.id)])
    assert issuer.states(below) == [("revoked", 0)]
