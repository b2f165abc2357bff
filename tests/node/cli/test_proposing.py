"""Tests `comity coalition propose` with previously proposed drafts, and ballots that are waiting for members."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import pytest
import trio
from msgspec.structs import replace as replace_fields
from rich.console import Console

from api_calls import build_step_request, materialize_output, publish_automation_credential, submit_step
from comity.attestation.authority.authoring import NO_SALT
from comity.node.cli.membership.coalition_proposals import print_proposals
from comity.node.cli.membership.draft_consequences import _describe_departure_effects
from comity.node.cli.terminal.formatting import format_time
from comity.node.client import NodeClient
from comity.node.clock import DAY_S
from comity.node.coalition.epoch_proposals import _list_awaited_members, _summarize_epoch_changes
from comity.protocol.bodies.governance import Prepare
from comity.protocol.serialization.identifiers import sha256
from command_line import CommandResult, run_comity
from in_process_nodes import DEADLINE_S, InProcessNode, create_coalition, create_member
from memory_coalition import BOARD, INSTITUTE, NORTH, SOUTH, START, MemoryCoalition
from virtual_time_nodes import create_standalone_core
from waiting import PollTimer
from web_ui_actions import run_members_with_web_ui


async def run_coalition_command(node: InProcessNode, *arguments: object, status: int = 0) -> CommandResult:
    arguments = ("coalition", *arguments, "--home", node.home.path)
    return await trio.to_thread.run_sync(lambda: run_comity(*arguments, status=status))


async def test_reproposing_draft_extends_deadline_but_never_shortens_it(temp_dir: Path) -> None:
    async with run_members_with_web_ui(temp_dir) as nodes:
        north = nodes[NORTH]
        south = nodes[SOUTH]
        file = temp_dir / "leave.toml"
        await run_coalition_command(north, "leave", "--out", file)
        invalid_reason_result = await run_coalition_command(
            north, "propose", file, "--reason", "Mr. X has left", status=2
        )
        assert (
            "'Mr. X has left' is not a valid code. Use up to 64 lowercase letters"
            in invalid_reason_result.errors
        )
        first = (
            await run_coalition_command(
                north, "propose", file, "--days", 7, "--reason", "study_ended", "--json"
            )
        ).json
        invalid_reason_result = await run_coalition_command(
            north, "withdraw", first["draft"], "--reason", "No!", status=2
        )
        assert "is not a valid code" in invalid_reason_result.errors
        assert first["until"] >= first["drafted"] + 7 * DAY_S
        second_output = (await run_coalition_command(north, "propose", file)).output
        assert "(study_ended)" in second_output
        assert f"Open until {format_time(first['until'])}" in second_output
        assert "Its deadline is unchanged" in second_output
        shorter_output = (await run_coalition_command(north, "propose", file, "--days", 3)).output
        assert (
            f"To close the proposal early, run:\n  comity coalition withdraw {first['draft'][:16]}"
            in shorter_output
        )
        longer_output = (await run_coalition_command(north, "propose", file, "--days", 20)).output
        assert f"previous deadline was {format_time(first['until'])}" in longer_output
        assert "(study_ended)" in longer_output
        partner_result = await run_coalition_command(south, "propose", file, "--days", 3)
        assert (
            f"Ignoring --days and --reason, because this draft was created by {NORTH}"
            in partner_result.errors
        )
        assert "unless a member that declined" not in partner_result.output
        declined = (await run_coalition_command(south, "withdraw", first["draft"])).output
        assert "cannot collect enough signatures unless a member that declined signs it." in declined


@pytest.mark.slow
async def test_leave_lists_assets_needing_departing_members_consent_to_both_sides(temp_dir: Path) -> None:
    async with run_members_with_web_ui(temp_dir) as nodes:
        north = nodes[NORTH]
        south = nodes[SOUTH]
        await publish_automation_credential(south)
        await materialize_output(north, await submit_step(north, build_step_request("plain/a")), b"a")
        await materialize_output(
            south, await submit_step(south, build_step_request("plain/b", f"{NORTH}/plain/a")), b"b"
        )
        wait = PollTimer(DEADLINE_S)
        while not (await north.call_api(lambda client: client.get_departure_impact(NORTH), "reader"))[
            "shared"
        ]:
            await wait.pause_async()
        file = temp_dir / "leave.toml"
        left = (await run_coalition_command(north, "leave", "--out", file)).output
        assert f"Your consent is required to use 1 asset written by other members: {SOUTH}/plain/b." in left
        signed = (await run_coalition_command(south, "sign", file, "--yes")).output
        assert f"Its consent is required to use 1 of your assets: {SOUTH}/plain/b." in signed


async def test_withdrawn_draft_cannot_be_reproposed_and_signing_it_warns(temp_dir: Path) -> None:
    async with run_members_with_web_ui(temp_dir) as nodes:
        north = nodes[NORTH]
        south = nodes[SOUTH]
        file = temp_dir / "leave.toml"
        await run_coalition_command(north, "leave", "--out", file)
        draft = (await run_coalition_command(north, "propose", file, "--json")).json["draft"]
        await run_coalition_command(north, "withdraw", draft)
        wait = PollTimer(DEADLINE_S)
        while [row["state"] for row in await south.call_api(NodeClient.list_proposals, "reader")] != [
            "withdrawn"
        ]:
            await wait.pause_async()
        for node in (north, south):
            result = await run_coalition_command(node, "propose", file, status=2)
            assert "nothing to propose, because the proposal was withdrawn" in result.errors
        signed = await run_coalition_command(south, "sign", file, "--yes")
        assert (
            f"{NORTH} has withdrawn this draft, but it will still take effect if all members sign it"
            in signed.errors
        )


@pytest.mark.slow
async def test_competing_draft_is_rejected_without_ballots(
    temp_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each of both would have signed its own draft, and nobody signs two."""
    # A refresh would delete the copied file, because the node knows no such proposal.
    monkeypatch.setattr("comity.node.periodic_tasks.sync_proposal_files", lambda *_: [])
    async with run_members_with_web_ui(temp_dir) as nodes:
        north = nodes[NORTH]
        south = nodes[SOUTH]
        first = temp_dir / "first.toml"
        second = temp_dir / "second.toml"
        await run_coalition_command(north, "leave", "--out", first)
        await run_coalition_command(south, "leave", "--out", second)
        conflict_errors = (await run_coalition_command(south, "sign", first, "--yes", status=2)).errors
        assert f"Agree with {NORTH} on which draft to use" in conflict_errors
        south.home.signed_successors.unlink()
        south.home.proposals.mkdir(exist_ok=True)
        shutil.copy(first, south.home.proposals)
        refused = (await run_coalition_command(south, "leave", "--out", second, "--force", status=2)).errors
        assert f"Ask {NORTH} to replace its draft with one that includes your change" in refused
        await run_coalition_command(south, "sign", first, "--yes")
        await run_coalition_command(north, "leave", "--out", first, "--force")


class FakeSigningContext:
    """A hand whose node knows what a departure concerns."""

    def create_reader_client(self) -> FakeSigningContext:
        return self

    def get_departure_impact(self, member: str) -> dict[str, Any]:
        return {
            "member": member,
            "assets": 1,
            "credentials": 1,
            "shared": 0,
            "shared_first": [],
            "intents": 1,
            "missing_evidence": 0,
        }


def test_departure_reports_open_intents_needing_departing_members_consent() -> None:
    lines = _describe_departure_effects(cast(Any, FakeSigningContext()), SOUTH)
    assert lines[-1].startswith(f"Consent from {SOUTH} is required for the inputs of 1 of your open intents.")


def test_new_member_signatures_are_listed_separately_from_quorum() -> None:
    proposal: Any = {
        **dict.fromkeys(("epoch", "drafted", "until"), 4),
        **dict.fromkeys(("reason", "draft"), ""),
        "member": NORTH,
        "state": "signing",
        "signed": [BOARD, NORTH, "new.example"],
        "missing": [SOUTH],
        "needed": 3,
        "awaited": [],
        "declined": {},
        "yours": False,
        "changes": [{"what": "joins", "member": "new.example", "message": "new.example joins"}],
    }
    out = Console(width=200)
    with out.capture() as capture:
        print_proposals(out, cast(Any, None), [proposal])
    assert (
        "3 members.\nSignatures from new members do not count toward that number: new.example."
        in capture.get()
    )
    proposal |= {"signed": [BOARD, NORTH], "missing": ["new.example", SOUTH]}
    with out.capture() as capture:
        print_proposals(out, cast(Any, None), [proposal])
    assert "New members must also sign. Waiting for: new.example." in capture.get()


def test_missing_proposal_file_error_explains_proposal_is_closed(temp_dir: Path) -> None:
    home = create_member(temp_dir, NORTH)
    closed_proposal = home.proposals / "0f2eff000b991ce5.toml"
    for arguments in (("show", closed_proposal), ("sign", closed_proposal, "--yes")):
        errors = run_comity("coalition", *arguments, "--home", home.path, status=2).errors
        assert "This proposal is no longer open" in errors


def test_proposing_fully_signed_file_suggests_join(temp_dir: Path) -> None:
    home = create_coalition(temp_dir, (NORTH,))[NORTH]
    site = temp_dir / "site"
    next_file = temp_dir / "next.toml"
    run_comity("policy", "template", site)
    run_comity(
        "policy", "publish", "--accept-loss", site / "policy.toml", "--home", home.path, "--out", next_file
    )
    errors = run_comity("coalition", "propose", next_file, "--home", home.path, status=2).errors
    expected = f"comity coalition join {next_file} --home {home.path}"
    assert expected in errors
    run_comity(*expected.split()[1:])
    errors = run_comity("coalition", "propose", next_file, "--home", home.path, status=2).errors
    assert "does not contain a draft. Create one" in errors


def test_proposal_lists_changed_rules_and_assets() -> None:
    coalition = MemoryCoalition()
    core = create_standalone_core(coalition, NORTH)
    before = core.record_set.epoch.body
    (old,) = (core.record_set.find_by_body_digest("policy", digest) for digest in before.policies)
    assert old is not None
    rules = old.body.rules + '@id("more") permit(principal, action, resource);'
    policy = coalition[NORTH].owner.create_record(
        "policy",
        replace_fields(old.body, rules=rules, assets=old.body.assets[1:]),
        START,
        name=old.header.name,
    )
    reissued_records = [
        coalition[NORTH].owner.create_record(
            kind, replace_fields(record.body, salt=NO_SALT), START, name=record.header.name
        )
        for kind, record in (
            ("policy", old),
            ("taxonomy", core.record_set.find_by_body_digest("taxonomy", before.taxonomy)),
        )
        if record is not None
    ]
    core.admit_records(reissued_records)
    same = [record.header.body.digest for record in reissued_records]
    assert (
        _summarize_epoch_changes(core, before, replace_fields(before, policies=(same[0],), taxonomy=same[1]))
        == []
    )
    after = replace_fields(before, policies=(policy.header.body.digest,))
    assert [change["message"] for change in _summarize_epoch_changes(core, before, after)] == [
        "the policies change"
    ]
    core.admit_records([policy])
    (change,) = _summarize_epoch_changes(core, before, after)
    name = old.header.name
    assert change["message"] == f'the policies change: asset "{name}/*/patients", rule {name}/more'


def test_lists_members_that_ballot_is_waiting_for() -> None:
    coalition = MemoryCoalition(ballots=True)
    record_set = coalition[NORTH].record_set
    body = Prepare(NO_SALT, coalition.genesis.id, 0, sha256(b"X"))
    awaited_members = []
    for name in (NORTH, SOUTH, BOARD):
        awaited_members.append(_list_awaited_members(record_set.newest_epoch, record_set.ballots))
        node = replace(coalition[name].node, authority=None)
        coalition.distribute_records(
            node.create_record("prepare", body, START, subject=(body.epoch,)), recipients=(NORTH,)
        )
    awaited_members.append(_list_awaited_members(record_set.newest_epoch, record_set.ballots))
    assert [set(members) for members in awaited_members] == [
        set(),
        {SOUTH, INSTITUTE, BOARD},
        {INSTITUTE, BOARD},
        set(),
    ]
