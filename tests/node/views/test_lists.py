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


def create_refusal(author: MemoryOrganization, number: int, at: int) -> SignedRecord:
    digest = sha256(str(number).encode())
    return author.node.create_record(
        "refusal", Refusal(NO_SALT, digest, digest, START, digest, digest, (digest,)), at
    )


def create_revocation(author: MemoryOrganization, number: int, at: int) -> SignedRecord:
    subject = sha256(f"{author.name} {number} {at}".encode())
    return author.owner.create_record(
        "revocation", Revocation(salt=NO_SALT, reason="mistaken"), at, subject=(subject,)
    )


def read_to_end(core: CoalitionCore, list_filter: ListFilter) -> list[str]:
    """The decisions of all pages from a selection on."""
    page = api_listings.list_decisions(core, list_filter)
    record_ids = [build_row["decision"] for build_row in page.rows]
    while page.next:
        page = api_listings.list_decisions(core, ListFilter(before=page.next, limit=list_filter.limit))
        record_ids += [build_row["decision"] for build_row in page.rows]
    return record_ids


@pytest.mark.slow
def test_pagination_returns_each_entry_once_while_new_entries_arrive() -> None:
    coalition = MemoryCoalition(FOUR_MEMBERS)
    core = create_standalone_core(coalition, NORTH)
    # Several have the same second.
    old = [create_refusal(coalition[NORTH], n, START + n // 7) for n in range(LISTED_MAX + 50)]
    core.admit_records([*old, create_refusal(coalition[SOUTH], 0, START)])
    first = api_listings.list_decisions(core, ListFilter(limit=30))
    assert len(first.rows) == 30
    core.admit_records([create_refusal(coalition[NORTH], n, START + 1_000 + n) for n in range(1_000, 1_040)])
    rest = read_to_end(core, ListFilter(before=first.next, limit=30))
    record_ids = [*(build_row["decision"] for build_row in first.rows), *rest]
    assert len(record_ids) == len(set(record_ids)) == len(old) + 1
    assert {record.id.hex() for record in old} < set(record_ids)


def test_first_page_reports_number_of_omitted_entries() -> None:
    coalition = MemoryCoalition(FOUR_MEMBERS)
    core = create_standalone_core(coalition, NORTH)
    refusals = [create_refusal(coalition[NORTH], n, START + n) for n in range(LISTED_MAX - 1)]
    core.admit_records([*refusals, create_refusal(coalition[SOUTH], 0, START)])
    assert api_listings.list_decisions(core, ListFilter()).next == ""
    assert api_listings.list_decisions(core, ListFilter()).left_out == 0
    core.admit_records(
        [create_refusal(coalition[NORTH], n, START + n) for n in range(LISTED_MAX, LISTED_MAX + 9)]
    )
    page = api_listings.list_decisions(core, ListFilter())
    assert len(page.rows) == LISTED_MAX
    assert page.left_out == 9
    partial_filter = ListFilter(since=START + 10, limit=4)
    assert api_listings.list_decisions(core, partial_filter).left_out == LISTED_MAX + 9 - 1 - 10 - 4
    assert sorted(read_to_end(core, ListFilter())) == sorted(
        record.id.hex() for record in core.store.find_by_kind("refusal")
    )


def test_revocations_are_filtered_by_fields_of_revoked_credential() -> None:
    coalition = MemoryCoalition(FOUR_MEMBERS)
    core = create_standalone_core(coalition, NORTH)
    north = coalition[NORTH]
    credentials = [
        north.credential("operator/a", assets=(f"{NORTH}/a/**",)),
        north.credential("operator/b", classes=("data-protection-officer",)),
    ]
    revoked = [north.revoke(record.id) for record in credentials]
    assert not core.admit_records([*credentials, *revoked]).rejected
    a, b = (record.id.hex() for record in revoked)
    for list_filter, records in (
        (ListFilter(asset="a/b"), {a, b}),
        (ListFilter(asset="c"), {b}),
        (ListFilter(data_class="data-protection-officer"), {b}),
        (ListFilter(data_class="data-steward", person="operator/b"), set()),
    ):
        assert {
            build_row["record"] for build_row in api_listings.list_revocations(core, list_filter).rows
        } == records, list_filter


def test_class_filter_uses_asset_class_at_decision_time() -> None:
    coalition = MemoryCoalition(FOUR_MEMBERS)
    core = create_standalone_core(coalition, NORTH)
    north = coalition[NORTH]
    intent = north.intent("patients", timestamp=START - 9)
    waiting_intent = north.intent("patients", timestamp=START - 8, run="run-2")
    refusal_body = Refusal(
        NO_SALT, intent.id, intent.id, START, coalition.genesis.id, coalition.genesis.id, (intent.id,)
    )
    core.admit_records([intent, waiting_intent, north.node.create_record("refusal", refusal_body, START - 8)])
    new_policy = build_policy_body(assets=(AssetRule("*/patients", "plain"),))
    policy = sign_with_own_salt(north.owner, "policy", new_policy)
    core.admit_records([policy, build_next_epoch(coalition, START - 5, policies=(hash_body(new_policy),))])
    later = north.intent("patients", timestamp=START - 2, run="run-3")
    core.admit_records([later])
    governance = core.record_set.get_governance()
    assert governance is not None
    assert governance.policies[0].policy == new_policy

    def list_runs(data_class: str) -> list[str]:
        return [
            build_row["run"]
            for build_row in api_listings.list_intents(core, ListFilter(data_class=data_class)).rows
        ]

    assert (list_runs("health"), list_runs("plain")) == (["run-2", "run-1"], ["run-3"])
    assert len(api_listings.list_decisions(core, ListFilter(data_class="health")).rows) == 1
    assert api_listings.list_decisions(core, ListFilter(data_class="plain")).rows == []


def list_mixed_records(core: CoalitionCore, list_filter: ListFilter) -> ListPage:
    """A list of records of two kinds, as that of decisions is."""

    def build_row(record: SignedRecord) -> object:
        return {"record": record.id.hex(), "member": record.header.member}

    return paginate_stored_records(
        core, ("refusal", "revocation"), ResolvedFilter.from_selection(core, list_filter), build_row
    )


@pytest.mark.parametrize("entries", [list_mixed_records, api_listings.list_revocations])
def test_pagination_returns_every_members_entries_exactly_once(
    entries: Callable[[CoalitionCore, ListFilter], ListPage], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first page goes further back for a member that published nothing for long."""
    monkeypatch.setattr(paging, "LISTED_MAX", 20)
    coalition = MemoryCoalition(FOUR_MEMBERS)
    core = create_standalone_core(coalition, NORTH)

    def create_records(member: str, count: int, at: int) -> list[SignedRecord]:
        revocations = [create_revocation(coalition[member], n, at + n) for n in range(count)]
        refused = [create_refusal(coalition[member], n, at + 500 + n) for n in range(count)]
        core.admit_records([*revocations, *refused])
        return revocations if entries is api_listings.list_revocations else [*revocations, *refused]

    old = [
        *create_records(NORTH, 1, START),
        *create_records(SOUTH, 30, START),
        *create_records(INSTITUTE, 30, START + 5_000),
    ]
    page = entries(core, ListFilter())
    assert {build_row["member"] for build_row in page.rows} == {NORTH, SOUTH, INSTITUTE}
    record_ids = [build_row["record"] for build_row in page.rows]
    create_records(SOUTH, 40, START + 9_000)
    while page.next:
        page = entries(core, ListFilter(before=page.next))
        record_ids += [build_row["record"] for build_row in page.rows]
    assert sorted(record_ids) == sorted(record.id.hex() for record in old)


async def fetch_page(node: InProcessNode, name: str, **chosen: object) -> ListPage:
    selection = ListFilter(**chosen)
    return await node.call_api(partial(NodeClient.get_list_page, name=name, chosen=selection), "reader")


@pytest.mark.slow
async def test_entries_are_filtered_by_asset_class_outcome_person_and_time(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir) as node:
        await materialize_released_asset(node)
        await materialize_output(
            node, await submit_step(node, build_step_request("plain/a", run="run-2")), b"a"
        )
        await submit_step(node, build_step_request("forbidden/x", run="run-3"))
        all_rows = (await fetch_page(node, "decisions")).rows
        assert len(all_rows) == 4
        person = all_rows[0]["requester"].rpartition("/")[2]
        now = all_rows[0]["t"]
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
        for list_filter, assets in chosen:
            page = await fetch_page(node, "decisions", **list_filter)
            assert {asset for build_row in page.rows for asset in build_row["assets"]} == {
                f"{NORTH}/{a}" for a in assets
            }, list_filter
            assert page.next == ""
        for word in ("refused", "refuse"):
            (refused,) = (await fetch_page(node, "intents", outcome=word)).rows
            assert refused["run"] == "run-3"
            assert (await fetch_page(node, "decisions", outcome=word)).rows[0]["run"] == "run-3"
        permitted = (await fetch_page(node, "intents", outcome="permitted")).rows
        permitted_rows = [
            build_row
            for word in ("execute", "restrict")
            for build_row in (await fetch_page(node, "intents", outcome=word)).rows
        ]
        assert sorted(build_row["intent"] for build_row in permitted_rows) == sorted(
            build_row["intent"] for build_row in permitted
        )
        assert (await fetch_page(node, "credentials", outcome="revoked")).rows == []
        with pytest.raises(InvalidRequestError):
            await fetch_page(node, "decisions", before="yesterday")
        with pytest.raises(InvalidRequestError, match="refusd") as unknown:
            await fetch_page(node, "intents", outcome="refusd")
        assert "execute, restrict, refuse, defer, asking" in unknown.value.hint


@pytest.mark.slow
async def test_list_command_reports_omitted_entries_and_next_page_option(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir) as node:
        await materialize_released_asset(node)
        first = await run_cli(node, "decision", "list", "--limit", "1")
        assert "1 older entry is not shown. For the next page, use --before " in first.output
        assert f"{NORTH}/" not in first.output
        assert "MEMBER" not in (await run_cli(node, "intent", "list")).output
        before = first.output.partition("--before ")[2].split(". ")[0]
        next_page_result = await run_cli(node, "decision", "list", "--json", "--before", before)
        (rest,) = next_page_result.json
        assert next_page_result.errors == ""
        result = await run_cli(node, "decision", "list", "--json", "--limit", "1")
        (newest,) = result.json
        # Both may have the same second.
        assert {newest["step"], rest["step"]} == {"patients", "released"}
        assert f"--before {before}" in result.errors
        assert "not shown" not in (await run_cli(node, "decision", "list", "--since", "2026-01-31")).output
