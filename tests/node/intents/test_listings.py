"""Tests that a member's flood of future-dated records doesn't hide another member's records from listings."""

from __future__ import annotations

from typing import Any

import pytest

from comity.attestation.authority.authoring import NO_SALT
from comity.node.client.list_filters import ListFilter
from comity.node.core.core import CoalitionCore
from comity.node.notify.change_polling import RECORDS_PER_KIND, compute_state_digest
from comity.node.views import api_listings, intents_and_decisions, paging
from comity.node.web_ui import views as page_views
from comity.protocol.bodies.execution import Refusal
from comity.protocol.bodies.governance import Revocation
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import sha256
from memory_coalition import FOUR_MEMBERS, NORTH, SOUTH, START, MemoryCoalition, MemoryOrganization
from virtual_time_nodes import create_standalone_core

pytestmark = pytest.mark.slow

LATE = 253_402_300_799
"""The last second that a record can name."""


def create_refusal(author: MemoryOrganization, text: str, at: int = START) -> SignedRecord:
    digest = sha256(text.encode())
    body = Refusal(NO_SALT, digest, digest, START, digest, digest, (digest,))
    return author.node.create_record("refusal", body, at)


def create_revocation(author: MemoryOrganization, text: str, at: int = START) -> SignedRecord:
    body = Revocation(salt=NO_SALT, reason="mistaken")
    return author.owner.create_record("revocation", body, at, subject=(sha256(text.encode()),))


def create_flooded_core() -> tuple[MemoryCoalition, CoalitionCore, list[SignedRecord]]:
    """Clinic North's node, which holds much of Clinic South, and three records of each kind of its own."""
    coalition = MemoryCoalition(FOUR_MEMBERS)
    core = create_standalone_core(coalition, NORTH)
    own_records = [
        write(coalition[NORTH], f"own {n}") for n in range(3) for write in (create_refusal, create_revocation)
    ]
    flood_records = [
        write(coalition[SOUTH], str(n), LATE)
        for n in range(paging.LISTED_MAX + 9)
        for write in (create_refusal, create_revocation)
    ]
    assert not core.admit_records([*own_records, *flood_records]).rejected
    return coalition, core, own_records


def test_flood_of_decisions_and_revocations_does_not_hide_other_members() -> None:
    coalition, core, own_records = create_flooded_core()
    decided = {row["decision"] for row in intents_and_decisions.list_recent_decisions(core)}
    rows: Any = page_views.build_decided_view(core)["rows"]
    revocation_ids = {row["record"] for row in api_listings.list_revocations(core, ListFilter()).rows}
    assert len(rows) == page_views.DECIDED_MAX
    for record in own_records:
        if record.header.kind == "refusal":
            assert record.id.hex() in decided
            assert record.id.hex() in {row["decision"] for row in rows}
        else:
            assert record.id.hex() in revocation_ids

    # A new record is seen behind those of a year that has not come.
    before = compute_state_digest(core)
    assert compute_state_digest(core) == before
    core.admit_records([create_refusal(coalition[NORTH], f"new {RECORDS_PER_KIND}", START + 1)])
    assert compute_state_digest(core) != before
