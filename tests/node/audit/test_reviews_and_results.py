"""Tests that reports, `comity why`, and `comity verify` list code reviewers and who reviewed a result.

For a result, they show who previewed it and who approved or declined it.
"""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from api_calls import (
    build_step_request,
    materialize_output,
    publish_automation_credential,
    submit_record,
    submit_step,
)
from audit_scenario import AuditScenario, poll_until, read_decision_rows, run_cli, tamper_and_resign_report
from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.state_machines.releases import (
    compute_release_subject,
    sign_version_release_approval,
    sign_version_release_decline,
)
from comity.node.client import ReleaseRequest
from comity.node.client.step_schemas import SourceManifest
from comity.node.node_dir.keystore import create_key
from comity.node.signing.credentials import CredentialOptions, sign_credential, sign_record_revocation
from comity.protocol.bodies.execution import Observation
from comity.protocol.bodies.governance import Release
from comity.protocol.decision_inputs.code_reviews import OUTCOMES, build_review_parameters
from comity.protocol.serialization.identifiers import sha256
from command_line import run_comity
from in_process_nodes import create_coalition, create_signing_context, run_connected_nodes
from memory_coalition import NORTH, SOUTH, build_policy_body

OFFICER = "data-protection-officer"
POLICY = build_policy_body(releases=(Release("plain", (SOUTH,), (OFFICER,), True, ("each_version",)),))
SOURCES = SourceManifest([{"assets.py": sha256(b"code").hex()}], {"plain/a": [0]})
DIGEST = SOURCES.compute_digests(["plain/a"])["plain/a"]


async def create_approver(node, directory: Path, kind: str, name: str):
    """An author with a new credential that may approve."""
    create_key(key := directory / f"{name}.pem")
    public = directory / f"{name}.pub.json"
    options = CredentialOptions(
        f"{kind}/{name}", kind, (OFFICER,), public, actions=("approve",), assets=("**",)
    )
    record, _ = sign_credential(create_signing_context(node.home), options)
    await submit_record(node, record)
    return create_signing_context(node.home).load_holder_identity(key, record)


@pytest.fixture(autouse=True)
def views_without_rows(monkeypatch) -> None:
    """These nodes have no runner to show rows, so they take a look as any other record."""
    monkeypatch.setattr("comity.node.intents.submitted_records.PREVIEW_CLAIM", "no claim")


async def materialize_versions_awaiting_approval(north) -> list[str]:
    """Materialize two versions of `plain/a`, request the release of each, and return their IDs."""
    versions = []
    for content in (b"declined", b"approved"):
        await materialize_output(
            north,
            await submit_step(north, build_step_request("plain/a", run=content.decode(), sources=SOURCES)),
            content,
            copies=True,
        )
        versions.append((await run_cli(north, "lineage", "show", "plain/a", "--json")).json["target"])
        await north.call_api(
            lambda client: client.check_release(ReleaseRequest(versions[-1], SOUTH, copying=True))
        )
    return versions


async def test_reviewers_and_result_approvals_are_derived_from_report_records(temp_dir: Path) -> None:
    async with run_connected_nodes(create_coalition(temp_dir, (NORTH, SOUTH), policy=POLICY)) as nodes:
        north = nodes[NORTH]
        now = int(time.time())
        scenario = AuditScenario(temp_dir, north, nodes[SOUTH])
        await publish_automation_credential(north)
        anna, ben = [await create_approver(north, temp_dir, "person", name) for name in ("anna", "ben")]
        ci_author = await create_approver(north, temp_dir, "automation", "ci")

        async def submit_claim(author, claim: str, *authors: str):
            body = Observation(
                NO_SALT, claim, not_after=now + 3_600, parameters=build_review_parameters("*/**", authors)
            )
            record = author.create_record(
                "observation", body, now, subject=(DIGEST,), outcome=OUTCOMES[claim]
            )
            await submit_record(north, record)
            return record

        await submit_claim(ben, "authored")
        # An author's own review does not count.
        await submit_claim(ben, "reviewed")
        await submit_claim(ci_author, "reviewed")
        review = await submit_claim(anna, "reviewed", f"spiffe://{NORTH}/person/cleo")
        versions = await materialize_versions_awaiting_approval(north)
        declined, approved = map(bytes.fromhex, versions)
        await submit_record(north, sign_version_release_decline(anna, declined, SOUTH, "too small", now))
        view_observation = Observation(NO_SALT, "looked")
        await submit_record(
            north,
            anna.create_record("observation", view_observation, now, subject=(approved,), outcome="observed"),
        )
        await submit_record(
            north, sign_version_release_approval(anna, approved, sha256(b"approved"), SOUTH, now + 3_600, now)
        )
        await north.call_api(
            lambda client: client.check_release(ReleaseRequest(versions[-1], SOUTH, copying=True))
        )
        await submit_record(north, sign_record_revocation(anna, review, "withdrawn"))
        named_report, _ = await scenario.generate_report("--names")
        unnamed, _ = await scenario.generate_report("--no-bundles")
        why = (await run_cli(north, "why", "plain/a")).output
        await run_cli(north, "lineage", "export", "plain/a", "--out", temp_dir / "a.bundle")
        forged_report = tamper_and_resign_report(
            named_report, north, "decisions.jsonl", '"reviewers":["', '"reviewers":["x'
        )

    person = f"{NORTH}/person/anna ({OFFICER})"
    rows = {(row["outcome"], *row["versions"]): row for row in read_decision_rows(named_report)}
    execute_row = rows["execute", versions[1]]
    assert execute_row["authors"] == [f"{NORTH}/person/ben", f"{NORTH}/person/cleo (according to a review)"]
    assert (execute_row["reviewers"], execute_row["forge_reviews"]) == (
        [person],
        [f"{NORTH}/automation/ci ({OFFICER})"],
    )
    assert execute_row["code_digest"] == DIGEST.hex()
    assert f"code review {review.id.hex()[:16]} by {NORTH}/person/anna was withdrawn" in execute_row["text"]
    assert rows["result_declined", versions[0]]["declined_by"] == [person]
    assert rows["looked", versions[1]]["looked_by"] == [person]
    assert rows["result_approved", versions[1]]["approved_by"] == [person]
    assert rows["copied", versions[1]]["approved_by"] == [person]
    assert {("result_waits", version) for version in versions} <= rows.keys()
    assert f"Code reviewed by {person}." in (named_report / "report.html").read_text()
    for name in (b"person/anna", b"person/ben", b"person/cleo", b"too small"):
        assert not any(name in path.read_bytes() for path in unnamed.rglob("*.*"))
    checked = run_comity("verify", named_report, "--json").json
    assert (checked["rows"], checked["rows_unproved"], checked["reworded"]) == (len(rows), 0, [])
    assert "in these columns: reviewers" in run_comity("verify", forged_report, status=None).errors
    output = run_comity("verify", temp_dir / "a.bundle", "--roots", north.home.roots).output
    assert f"{NORTH}/plain/a: reviewed by spiffe://{NORTH}/person/anna" in why
    assert (f"reviewed by spiffe://{NORTH}/person/ben" in why, why.count("but no longer")) == (False, 1)
    assert f"Its code was reviewed by spiffe://{NORTH}/person/anna." in output


async def test_only_writer_can_attest_that_version_was_viewed_or_held_back(temp_dir: Path) -> None:
    async with run_connected_nodes(create_coalition(temp_dir, (NORTH, SOUTH), policy=POLICY)) as nodes:
        north = nodes[NORTH]
        south = nodes[SOUTH]
        now = int(time.time())
        scenario = AuditScenario(temp_dir, north, south)
        await publish_automation_credential(north)
        await materialize_output(
            north, await submit_step(north, build_step_request("plain/a")), b"rows", copies=True
        )
        version = bytes.fromhex((await run_cli(north, "lineage", "show", "plain/a", "--json")).json["target"])
        anna = await create_approver(north, temp_dir, "person", "anna")
        sam = await create_approver(south, temp_dir, "person", "sam")
        records = []
        for node, author, claim, subject in (
            (north, anna, "looked", version),
            (south, sam, "looked", version),
            (north, anna, "looked", compute_release_subject(f"{NORTH}/plain/a")),
            (north, anna, "copy_waits", version),
        ):
            body = Observation(NO_SALT, claim, parameters={"member": SOUTH})
            records.append(
                author.create_record("observation", body, now, subject=(subject,), outcome="observed")
            )
            await submit_record(node, records[-1])

        async def has_arrived() -> bool:
            return (await run_cli(north, "record", "show", records[1].id.hex(), status=None)).status == 0

        await poll_until(has_arrived)
        report, _ = await scenario.generate_report("--names")
    assert {record.id.hex() for record in records} & {
        row["record"] for row in read_decision_rows(report)
    } == {records[0].id.hex()}
    assert run_comity("verify", report, "--json", status=4).json["rows_unproved"] == 0
