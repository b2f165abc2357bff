"""Tests which workload observations a verifier accepts, and that they don't affect decisions."""

import pytest

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.bundles.exporting import export_bundle
from comity.attestation.bundles.offline import verify_bundle
from comity.attestation.state_machines import vote_request_records
from comity.protocol.bodies.execution import Observation
from comity.protocol.bodies.workloads import WORKLOAD_CLAIM, Workload
from lineage_scenarios import build_genesis_roots, copy_execution_records, obtain_permit
from memory_coalition import ENGINES, NORTH, SOUTH, START, MemoryCoalition

PROD = Workload("prod", "https://issuer.example", "runs")


@pytest.fixture
def coalition():
    return MemoryCoalition()


@pytest.fixture
def version(coalition):
    return coalition[NORTH].record_materialization(
        obtain_permit(coalition, coalition[NORTH].intent("plain/a"))
    )


def observe(signer, version, workload=PROD, outcome="observed"):
    body = Observation(NO_SALT, WORKLOAD_CLAIM, parameters=workload.to_parameters())
    return signer.create_record("observation", body, START, subject=(version.id,), outcome=outcome)


def verify_workloads(coalition, *targets):
    coalition.distribute_records(*targets)
    bundle = export_bundle([record.id for record in targets], coalition[NORTH].record_set)
    report = verify_bundle(bundle.to_bytes(), build_genesis_roots(coalition), ENGINES)
    return [workload for _, workload in report.workloads]


def test_only_the_node_that_wrote_a_version_can_report_its_workload(coalition, version):
    north = coalition[NORTH]
    certificate = north.certify("n2")
    coalition.distribute_records(certificate, north.credential("operator/anna"))
    signers = (
        coalition[SOUTH].node,
        north.owner,
        north.build_node_identity("n2", certificate),
        north.credentials["operator/anna"][0],
        north.credentials["automation/main"][0],
    )
    others = [observe(signer, version, PROD._replace(name="other")) for signer in signers]
    assert verify_workloads(coalition, version, *others) == []
    assert verify_workloads(coalition, version, *others, observe(north.node, version)) == [PROD]


def test_conflicting_or_malformed_observations_report_no_workload(coalition, version):
    node = coalition[NORTH].node
    for observations in (
        [observe(node, version), observe(node, version, PROD._replace(pod="other"))],
        [observe(node, version, PROD._replace(issuer=""))],
        [observe(node, version, outcome="passed")],
    ):
        assert verify_workloads(coalition, version, *observations) == []


def test_observation_reaches_voters_but_adds_no_weight(coalition, version):
    copy_execution_records(coalition, NORTH, SOUTH)
    south = coalition[SOUTH]
    observation = observe(coalition[NORTH].node, version)
    before = coalition.decide(south.intent("plain/b", inputs=[version.id]))
    coalition.distribute_records(observation, recipients=[SOUTH])
    after = coalition.decide(south.intent("plain/b", inputs=[version.id], run="run-2"))
    assert coalition[NORTH].record_set.get(observation.id)
    assert after.permit.body.claims == before.permit.body.claims


def test_observations_do_not_displace_checks_from_a_full_vote_request(coalition, version, monkeypatch):
    north = coalition[NORTH]
    intent = north.intent("plain/b", inputs=[version.id])
    checks = [coalition[SOUTH].sign_check_result(version.id, f"check-{number}") for number in range(7)]
    observation = observe(north.node, version)
    coalition.distribute_records(intent, *checks, observation)
    monkeypatch.setattr(vote_request_records, "DEPENDENCY_RECORDS_MAX", 8)
    records = vote_request_records.gather_supporting_records(
        north.record_set.get(intent.id), north.record_set, START
    )
    assert {check.id for check in checks} <= records.listed.keys()
    assert observation.id not in records.listed
