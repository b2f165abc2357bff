"""Tests steps through the local API, from intent to lineage, with one organization and with several."""

from __future__ import annotations

import dataclasses
from pathlib import Path

import pytest
import trio

from api_calls import (
    SOLO,
    build_step_request,
    materialize_output,
    materialize_released_asset,
    publish_automation_credential,
    submit_record,
    submit_step,
)
from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.bundles.engine_ids import ENGINES
from comity.attestation.bundles.offline import verify_bundle
from comity.attestation.bundles.roots import parse_roots
from comity.node.client import (
    InputSpec,
    InvalidRequestError,
    NotPermittedError,
    ReadRequest,
    StartRequest,
)
from comity.node.node_dir.keystore import create_key, get_public_key_path
from comity.node.signing.context import now
from comity.node.signing.credentials import CredentialOptions, sign_credential, sign_revocation
from comity.protocol.bodies.execution import Observation
from comity.protocol.serialization.identifiers import sha256
from in_process_nodes import (
    InProcessNode,
    create_coalition,
    create_signing_context,
    disable_gossip,
    run_connected_nodes,
)
from memory_coalition import COLUMNS, INSTITUTE, NEEDED, NORTH, SOUTH
from node_barrier import UNTIL_SETTLED_S

pytestmark = pytest.mark.slow


async def test_step_is_permitted_recorded_and_verified_on_read(solo_node: InProcessNode) -> None:
    response = await submit_step(solo_node, build_step_request("plain/a"))
    assert response.outcome == "execute"
    assert response.votes == {NORTH: "execute"}
    assert response.governed_inputs == []
    second_response = await submit_step(solo_node, build_step_request("plain/a"))
    assert second_response.intent == response.intent
    sidecar = await materialize_output(solo_node, response, b"content")
    with pytest.raises(NotPermittedError) as excinfo:
        await solo_node.call_api(lambda client: client.start_output(StartRequest(response.intent, "plain/a")))
    assert excinfo.value.code == "permit_used"
    valid_request = ReadRequest("", "plain/a", sha256(b"content").hex(), 7, sidecar=sidecar)
    assert (await solo_node.call_api(lambda client: client.verify_input(valid_request))).admitted
    changed = dataclasses.replace(valid_request, digest=sha256(b"kontent").hex())
    read_response = await solo_node.call_api(lambda client: client.verify_input(changed))
    assert not read_response.admitted
    assert read_response.causes[0].code == "content_changed"
    assert NORTH in read_response.causes[0].message


async def test_ungoverned_step_returns_without_creating_intent(solo_node: InProcessNode) -> None:
    response = await submit_step(solo_node, build_step_request("scratch", "scratch/read"))
    # Nothing is to be verified, either: nothing could vouch for it.
    assert (response.outcome, response.governed_inputs) == ("ungoverned", [])
    assert await solo_node.call_api(lambda client: client.list_intents(), "reader") == []


async def test_refuses_write_to_another_members_asset_even_without_policy(temp_dir: Path) -> None:
    async with run_connected_nodes(create_coalition(temp_dir, (NORTH, SOUTH))) as nodes:
        await publish_automation_credential(nodes[NORTH])
        response = await submit_step(nodes[NORTH], build_step_request(f"{SOUTH}/scratch"))
        assert (response.outcome, response.causes[0].code) == ("refuse", "not_the_writer")


async def test_check_only_step_lists_governed_inputs_to_verify(solo_node: InProcessNode) -> None:
    await materialize_output(solo_node, await submit_step(solo_node, build_step_request("plain/a")), b"a")
    response = await submit_step(
        solo_node, build_step_request("check", "plain/a", "scratch", outputs=[], checks=["plain/a:rows"])
    )
    assert (response.outcome, response.governed_inputs) == ("ungoverned", [f"{NORTH}/plain/a"])


async def test_restricted_step_returns_allowed_columns_and_obligation_messages(
    solo_node: InProcessNode,
) -> None:
    await materialize_output(
        solo_node,
        await submit_step(solo_node, build_step_request("patients", purpose="survival_study")),
        b"p",
    )
    response = await submit_step(
        solo_node, build_step_request("released", "patients", purpose="survival_study")
    )
    (output,) = response.outputs
    assert (response.outcome, output.mode) == ("restrict", "restrict")
    assert set(output.columns) == set(NEEDED)
    assert set(output.columns) < set(COLUMNS)
    assert [obligation.message for obligation in output.obligations] == [
        "filter out groups with fewer than 5 rows, grouped by inst"
    ]


async def test_missing_credential_error_suggests_issue_command(temp_dir: Path) -> None:
    node_dirs = create_coalition(temp_dir, SOLO)
    async with run_connected_nodes(node_dirs) as nodes:
        with pytest.raises(InvalidRequestError) as excinfo:
            await submit_step(nodes[NORTH], build_step_request("plain/a"))
        assert excinfo.value.code == "credential_missing"
        assert "comity credential issue" in excinfo.value.hint


async def test_default_credential_is_newest_valid_automation_credential(solo_node: InProcessNode) -> None:
    newer = await publish_automation_credential(
        solo_node, classes=("data-protection-officer",), purposes=("care",)
    )
    intent = (await submit_step(solo_node, build_step_request("plain/a"))).intent
    intent_view = await solo_node.call_api(lambda client: client.get_intent(intent), "reader")
    assert intent_view["body"]["credential"] == newer.id.hex()
    signing_context = create_signing_context(solo_node.home)
    await submit_record(
        solo_node,
        await trio.to_thread.run_sync(lambda: sign_revocation(signing_context, newer.id.hex(), "key_lost")),
    )
    intent = (await submit_step(solo_node, build_step_request("plain/b"))).intent
    intent_view = await solo_node.call_api(lambda client: client.get_intent(intent), "reader")
    assert intent_view["body"]["credential"] != newer.id.hex()


async def test_explain_records_nothing_and_lists_what_would_unblock_step(solo_node: InProcessNode) -> None:
    response = await solo_node.call_api(lambda client: client.explain(build_step_request("pooled")))
    assert response.outcome == "defer"
    assert [need.code for need in response.needs] == ["approval"]
    assert [[need.code for need in lift] for lift in response.lifts] == [["approval"]]
    assert "data-protection-officer" in response.needs[0].message
    assert await solo_node.call_api(lambda client: client.list_intents(), "reader") == []
    refused = await solo_node.call_api(lambda client: client.explain(build_step_request("forbidden/x")))
    assert (refused.outcome, refused.lifts) == ("refuse", [])
    assert (
        await solo_node.call_api(lambda client: client.explain(build_step_request("scratch")))
    ).outcome == "ungoverned"
    missing = await solo_node.call_api(
        lambda client: client.explain(build_step_request("plain/a", "patients", "plain/b"))
    )
    assert (missing.outcome, missing.causes[0].code) == ("defer", "input_without_lineage")
    assert f"{NORTH}/patients or for {NORTH}/plain/b" in missing.causes[0].message
    # The real one, in the same second, is another intent and is decided.
    assert (await submit_step(solo_node, build_step_request("plain/a"))).outcome == "execute"


# Several members


async def test_partner_input_records_are_fetched_before_evaluation(temp_dir: Path) -> None:
    node_dirs = create_coalition(temp_dir)
    # Gossip would tell Clinic South of what nobody there has asked for.
    disable_gossip(node_dirs[SOUTH])
    async with run_connected_nodes(node_dirs) as nodes:
        for member in (NORTH, SOUTH, INSTITUTE):
            await publish_automation_credential(nodes[member])
        sidecars = {member: await materialize_released_asset(nodes[member]) for member in (NORTH, SOUTH)}
        institute = nodes[INSTITUTE]
        request = build_step_request(
            "pooled",
            f"{NORTH}/released",
            f"{SOUTH}/released",
            purpose="survival_study",
            wait_s=UNTIL_SETTLED_S,
        )
        response = await submit_step(institute, request)
        assert response.outcome == "defer"
        assert response.governed_inputs == [f"{NORTH}/released", f"{SOUTH}/released"]
        await approve_by_officer(nodes[SOUTH], institute, response.intent)
        decided = await institute.call_api(lambda client: client.get_step(response.intent, 10.0))
        assert (decided.outcome, decided.intent) == ("execute", response.intent)
        await materialize_output(institute, decided, b"pooled")

        partners = await institute.call_api(lambda client: client.list_partner_assets())
        assert {partner.asset for partner in partners} >= {f"{NORTH}/released", f"{SOUTH}/released"}
        assert next(
            partner for partner in partners if partner.asset == f"{NORTH}/released"
        ).governance.owners == [NORTH]

        # A bundle holds what partners hold: it is fetched, and a stranger verifies it.
        lineage = await institute.call_api(lambda client: client.get_lineage("pooled"), "reader")
        assert lineage["complete"]
        assert [record["asset"].split("/")[1] for record in lineage["actuations"]] == [
            "pooled", "released", "released", "patients", "patients",
        ]  # fmt: skip
        bundle = await institute.call_api(lambda client: client.export_bundle("pooled"), "reader")
        report = verify_bundle(bundle, parse_roots(nodes[NORTH].home.roots.read_text()), ENGINES)
        assert report.level == "re-judged"
        assert report.kinds["actuation"] == 5

        # With its writer down a known head is enough, and so is the sidecar that lay beside the bytes.
        await nodes[NORTH].shut_down()
        await institute.wait_for_status(lambda status: status["reachable"] == 3)
        explanation = await institute.call_api(lambda client: client.explain(request))
        assert [cause.code for cause in explanation.causes] != ["input_without_lineage"]
        south = nodes[SOUTH]
        unknown_input_request = build_step_request("pooled", f"{NORTH}/released", purpose="survival_study")
        assert (await south.call_api(lambda client: client.explain(unknown_input_request))).causes[
            0
        ].code == "input_without_lineage"
        input_spec = InputSpec(f"{NORTH}/released", sidecar=sidecars[NORTH])
        known = dataclasses.replace(unknown_input_request, inputs=[input_spec])
        explanation = await south.call_api(lambda client: client.explain(known))
        assert explanation.causes[0].code != "input_without_lineage"


async def approve_by_officer(officer: InProcessNode, author: InProcessNode, intent: str) -> None:
    """What waits is listed with what to do, and a person's own key at another organization approves it."""
    await author.wait_for_status(
        lambda status: [row["standing"] for row in status["waiting"]] == ["deferred"]
    )
    (row,) = await author.call_api(lambda client: client.list_waiting_intents(), "reader")
    assert row["intent"] == intent
    assert row["needs"][0]["parameters"] == {"class": "data-protection-officer"}
    assert row["needs"][0]["deed"].startswith(f"comity approve {intent}")
    path = officer.home.path / "officer.pem"
    create_key(path)
    options = CredentialOptions(
        "operator/dpo1",
        "person",
        ("data-protection-officer",),
        public=get_public_key_path(path),
        actions=("approve",),
        assets=("*/pooled",),
    )
    credential, _ = sign_credential(create_signing_context(officer.home), options)
    await submit_record(officer, credential)
    intent_view = await officer.call_api(lambda client: client.get_intent(intent), "reader")
    assert intent_view["standing"] == "seen"
    author_of_approval = create_signing_context(officer.home).load_holder_identity(path, credential)
    digest = bytes.fromhex(
        (await officer.call_api(lambda client: client.get_record(intent), "reader"))["header"]["body"][
            "digest"
        ]
    )
    approval = author_of_approval.create_record(
        "observation",
        Observation(salt=NO_SALT, claim="approval", shown=digest),
        now(),
        subject=(bytes.fromhex(intent),),
        outcome="approved",
    )
    submission = await submit_record(officer, approval)
    assert submission["told"] == [author.ready.member]


async def test_explain_reports_offline_owner_whose_live_consent_is_required(temp_dir: Path) -> None:
    async with run_connected_nodes(create_coalition(temp_dir)) as nodes:
        for member in (NORTH, INSTITUTE):
            await publish_automation_credential(nodes[member])
        await materialize_released_asset(nodes[NORTH])
        institute = nodes[INSTITUTE]
        request = build_step_request("plain/x", f"{NORTH}/released", purpose="survival_study", wait_s=0.0)
        assert (await institute.call_api(lambda client: client.explain(request))).outcome == "execute"
        await nodes[NORTH].shut_down()
        await institute.wait_for_status(lambda status: status["reachable"] == 3)
        response = await institute.call_api(lambda client: client.explain(request))
        assert response.outcome == "defer"
        assert [(c.code, c.parameters) for c in response.causes] == [("owner_silent", {"member": NORTH})]
        await nodes[SOUTH].shut_down()
        await institute.wait_for_status(lambda status: status["reachable"] == 2)
        response = await institute.call_api(lambda client: client.explain(request))
        assert (response.outcome, response.causes[-1].code) == ("held", "no_quorum")
