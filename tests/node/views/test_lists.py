"""Tests pagination and filtering of listings in the API, the client, and the CLI."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from api_calls import (
    build_step_request,
    materialize_output,
    materialize_released_asset,
    run_solo_node,
    submit_step,
)
from audit_scenario import run_cli
from comity.attestation.authority.authoring import NO_SALT
from comity.node.client import InvalidRequestError, NodeClient
from comity.node.client.list_filters import ListFilter, ListPage
from comity.node.core.core import CoalitionCore
from comity.node.views import api_listings, paging
from comity.node.views.paging import LISTED_MAX, ResolvedFilter, paginate_stored_records
from comity.protocol.bodies.execution import Refusal
from comity.protocol.bodies.governance import AssetRule, Revocation
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import sha256
from in_process_nodes import InProcessNode
from memory_coalition import (
    FOUR_MEMBERS,
    INSTITUTE,
    NORTH,
    SOUTH,
    START,
    MemoryCoalition,
    MemoryOrganization,
    build_policy_body,
    hash_body,
    sign_with_own_salt,
)
from next_epochs import build_next_epoch
from virtual_time_nodes import create_standalone_core


def refusal(author: MemoryOrganization, number: int, at: int) -> SignedRecord:
    digest = sha256(str(number).encode())
    return author.node.create_record(
        "refusal", Refusal(NO_SALT, digest, digest, START, digest, digest, (digest,)), at
    )


def revocation(author: MemoryOrganization, number: int, at: int) -> SignedRecord:
    subject = sha256(f"{author.name} {number} {at}".encode())
    return author.owner.create_record(
        "revocation", Revocation(salt=NO_SALT, reason="mistaken"), at, subject=(subject,)
    )


def read_to_end(core: CoalitionCore, wanted: ListFilter) -> list[str]:
    """The decisions of all pages from a selection on."""
    page = api_listings.list_decisions(core, wanted)
    found = [row["decision"] for row in page.rows]
    while page.next:
        page = api_listings.list_decisions(core, ListFilter(before=page.next, limit=wanted.limit))
        found += [row["decision"] for row in page.rows]
    return found


@pytest.mark.slow
def test_pagination_returns_each_entry_once_while_new_entries_arrive() -> None:
    world = MemoryCoalition(FOUR_MEMBERS)
    core = create_standalone_core(world, NORTH)
    # Several have the same second.
    old = [refusal(world[NORTH], n, START + n // 7) for n in range(LISTED_MAX + 50)]
    core.admit_records([*old, refusal(world[SOUTH], 0, START)])
    first = api_listings.list_decisions(core, ListFilter(limit=30))
    assert len(first.rows) == 30
    core.admit_records([refusal(world[NORTH], n, START + 1_000 + n) for n in range(1_000, 1_040)])
    rest = read_to_end(core, ListFilter(before=first.next, limit=30))
    found = [*(row["decision"] for row in first.rows), *rest]
    assert len(found) == len(set(found)) == len(old) + 1
    assert {record.id.hex() for record in old} < set(found)


def test_first_page_reports_number_of_omitted_entries() -> None:
    world = MemoryCoalition(FOUR_MEMBERS)
    core = create_standalone_core(world, NORTH)
    few = [refusal(world[NORTH], n, START + n) for n in range(LISTED_MAX - 1)]
    core.admit_records([*few, refusal(world[SOUTH], 0, START)])
    assert api_listings.list_decisions(core, ListFilter()).next == ""
    assert api_listings.list_decisions(core, ListFilter()).left_out == 0
    core.admit_records([refusal(world[NORTH], n, START + n) for n in range(LISTED_MAX, LISTED_MAX + 9)])
    page = api_listings.list_decisions(core, ListFilter())
    assert len(page.rows) == LISTED_MAX
    assert page.left_out == 9
    some = ListFilter(since=START + 10, limit=4)
    assert api_listings.list_decisions(core, some).left_out == LISTED_MAX + 9 - 1 - 10 - 4
    assert sorted(read_to_end(core, ListFilter())) == sorted(
        record.id.hex() for record in core.store.find_by_kind("refusal")
    )


def test_revocations_are_filtered_by_fields_of_revoked_credential() -> None:
    world = MemoryCoalition(FOUR_MEMBERS)
    core = create_standalone_core(world, NORTH)
    north = world[NORTH]
    held = [
        north.credential("operator/a", assets=(f"{NORTH}/a/**",)),
        north.credential("operator/b", classes=("data-protection-officer",)),
    ]
    revoked = [north.revoke(record.id) for record in held]
    assert not core.admit_records([*held, *revoked]).rejected
    a, b = (record.id.hex() for record in revoked)
    for wanted, records in (
        (ListFilter(asset="a/b"), {a, b}),
        (ListFilter(asset="c"), {b}),
        (ListFilter(data_class="data-protection-officer"), {b}),
        (ListFilter(data_class="data-steward", person="operator/b"), set()),
    ):
        assert {row["record"] for row in api_listings.list_revocations(core, wanted).rows} == records, wanted


def test_class_filter_uses_asset_class_at_decision_time() -> None:
    world = MemoryCoalition(FOUR_MEMBERS)
    core = create_standalone_core(world, NORTH)
    north = world[NORTH]
    intent = north.intent("patients", at=START - 9)
    waits = north.intent("patients", at=START - 8, run="run-2")
    asked = Refusal(NO_SALT, intent.id, intent.id, START, world.genesis.id, world.genesis.id, (intent.id,))
    core.admit_records([intent, waits, north.node.create_record("refusal", asked, START - 8)])
    anew = build_policy_body(assets=(AssetRule("*/patients", "plain"),))
    policy = sign_with_own_salt(north.owner, "policy", anew)
    core.admit_records([policy, build_next_epoch(world, START - 5, policies=(hash_body(anew),))])
    later = north.intent("patients", at=START - 2, run="run-3")
    core.admit_records([later])
    governance = core.record_set.get_governance()
    assert governance is not None
    assert governance.policies[0].policy == anew

    def runs(data_class: str) -> list[str]:
        return [row["run"] for row in api_listings.list_intents(core, ListFilter(data_class=data_class)).rows]

    assert (runs("health"), runs("plain")) == (["run-2", "run-1"], ["run-3"])
    assert len(api_listings.list_decisions(core, ListFilter(data_class="health")).rows) == 1
    assert api_listings.list_decisions(core, ListFilter(data_class="plain")).rows == []


def of_both_kinds(core: CoalitionCore, wanted: ListFilter) -> ListPage:
    """A list of records of two kinds, as that of decisions is."""

    def row(record: SignedRecord) -> object:
        return {"record": record.id.hex(), "member": record.header.member}

    return paginate_stored_records(
        core, ("refusal", "revocation"), ResolvedFilter.from_selection(core, wanted), row
    )


@pytest.mark.parametrize("entries", [of_both_kinds, api_listings.list_revocations])
def test_pagination_returns_every_members_entries_exactly_once(
    entries: Callable[[CoalitionCore, ListFilter], ListPage], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first page goes further back for a member that published nothing for long."""
    monkeypatch.setattr(paging, "LISTED_MAX", 20)
    world = MemoryCoalition(FOUR_MEMBERS)
    core = create_standalone_core(world, NORTH)

    def written(member: str, count: int, at: int) -> list[SignedRecord]:
        taken_back = [revocation(world[member], n, at + n) for n in range(count)]
        refused = [refusal(world[member], n, at + 500 + n) for n in range(count)]
        core.admit_records([*taken_back, *refused])
        return taken_back if entries is api_listings.list_revocations else [*taken_back, *refused]

    old = [*written(NORTH, 1, START), *written(SOUTH, 30, START), *written(INSTITUTE, 30, START + 5_000)]
    page = entries(core, ListFilter())
    assert {row["member"] for row in page.rows} == {NORTH, SOUTH, INSTITUTE}
    found = [row["record"] for row in page.rows]
    written(SOUTH, 40, START + 9_000)
    while page.next:
        page = entries(core, ListFilter(before=page.next))
        found += [row["record"] for row in page.rows]
    assert sorted(found) == sorted(record.id.hex() for record in old)


async def listed(house: InProcessNode, name: str, **chosen: object) -> ListPage:
    selection = ListFilter(**chosen)
    return await house.call_api(partial(NodeClient.get_list_page, name=name, chosen=selection), "reader")


@pytest.mark.slow
async def test_entries_are_filtered_by_asset_class_outcome_person_and_time(place: Path) -> None:
    async with run_solo_node(place) as house:
        await materialize_released_asset(house)
        await materialize_output(
            house, await submit_step(house, build_step_request("plain/a", run="run-2")), b"a"
        )
        await submit_step(house, build_step_request("forbidden/x", run="run-3"))
        everything = (await listed(house, "decisions")).rows
        assert len(everything) == 4
        person = everything[0]["requester"].rpartition("/")[2]
        now = everything[0]["t"]
        chosen: list[tuple[dict[str, object], set[str]]] = [
            ({"asset": "plain/*"}, {"plain/a"}),
            ({"data_class": "released"}, {"released"}),
            ({"outcome": "refuse"}, {"forbidden/x"}),
            ({"person": person, "asset": f"{NORTH}/released"}, {"released"}),
            ({"person": "nobody"}, set()),
            ({"member": SOUTH}, set()),
            ({"since": now + 60}, set()),
            ({"before": str(now - 60)}, set()),
        ]
        for wanted, assets in chosen:
            page = await listed(house, "decisions", **wanted)
            assert {each for row in page.rows for each in row["assets"]} == {
                f"{NORTH}/{a}" for a in assets
            }, wanted
            assert page.next == ""
        for word in ("refused", "refuse"):
            (refused,) = (await listed(house, "intents", outcome=word)).rows
            assert refused["run"] == "run-3"
            assert (await listed(house, "decisions", outcome=word)).rows[0]["run"] == "run-3"
        permitted = (await listed(house, "intents", outcome="permitted")).rows
        some = [
            row
            for word in ("execute", "restrict")
            for row in (await listed(house, "intents", outcome=word)).rows
        ]
        assert sorted(row["intent"] for row in some) == sorted(row["intent"] for row in permitted)
        assert (await listed(house, "credentials", outcome="revoked")).rows == []
        with pytest.raises(InvalidRequestError):
            await listed(house, "decisions", before="yesterday")
        with pytest.raises(InvalidRequestError, match="refusd") as unknown:
            await listed(house, "intents", outcome="refusd")
        assert "execute, restrict, refuse, defer, asking" in unknown.value.hint


@pytest.mark.slow
async def test_list_command_reports_omitted_entries_and_next_page_option(place: Path) -> None:
    async with run_solo_node(place) as house:
        await materialize_released_asset(house)
        first = await run_cli(house, "decision", "list", "--limit", "1")
        assert "1 older entry is not shown. For the next page, use --before " in first.output
        assert f"{NORTH}/" not in first.output
        assert "MEMBER" not in (await run_cli(house, "intent", "list")).output
        before = first.output.partition("--before ")[2].split(". ")[0]
        again = await run_cli(house, "decision", "list", "--json", "--before", before)
        (rest,) = again.json
        assert again.errors == ""
        said = await run_cli(house, "decision", "list", "--json", "--limit", "1")
        (newest,) = said.json
        # Both may have the same second.
        assert {newest["step"], rest["step"]} == {"patients", "released"}
        assert f"--before {before}" in said.errors
        assert "not shown" not in (await run_cli(house, "decision", "list", "--since", "2026-01-31")).output
