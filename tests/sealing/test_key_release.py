"""Tests that a writer's node provides decryption keys only under a valid permit, even to a dishonest partner."""

from __future__ import annotations

from dataclasses import replace

import msgspec
import pytest

import comity
from comity.node.access_checks import condition_table
from comity.node.access_checks.request import Remedy, UnmetCondition
from comity.node.client import CodedReason, MaterializationRequest, NodeError, StartRequest
from comity.node.client.key_transport import KeysRequest, KeyUnwrapper, Recipient
from comity.node.intents.execution import sealing_keys
from comity.protocol.bodies.execution import ShareRelease
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.exchange.frames import KeysFrame
from comity.protocol.exchange.sealing import compute_key_release_subject
from comity.steps.node_access import attesting_client
from fake_tpm import ROOT, FakeTpm
from script_clinic import run_copy_step
from sealed_study import (
    RELEASED,
    SEALED_POLICY,
    build_marked_table,
    create_sealed_study,
    fetch_decryption_keys,
)
from study_coalitions import (
    EAST,
    INSTITUTE,
    NORTH,
    REFUSED,
    SOUTH,
    build_asset_rule,
    run_study_harness,
    use_founding_edition,
    wait_until_truthy,
)

pytestmark = pytest.mark.slow_file

STANDING = ("owner-policy", "publish", "--consent", "*=standing:30")


@pytest.fixture
def study_harness():
    with run_study_harness() as harness:
        yield harness


@pytest.fixture
def key_requests(monkeypatch):
    """The requests of partners, each with a function that puts it to the writer again."""
    requests = []
    original_handler = sealing_keys.handle_peer_key_request

    def record_request(core, home, request):
        requests.append((request, lambda changed: original_handler(core, home, changed)))
        return original_handler(core, home, request)

    monkeypatch.setattr(sealing_keys, "handle_peer_key_request", record_request)
    return requests


def get_refusal(key_requests, **changes) -> str:
    """Why the writer refuses the last request now; empty if it gives the keys."""
    request, resend = key_requests[-1]
    response = resend(msgspec.structs.replace(request, **changes))
    return "" if isinstance(response, KeysFrame) else f"{response.code}: {response.detail}"


@pytest.mark.quick
def test_permit_gets_only_its_input_keys_and_none_after_adverse_record(study_harness, key_requests):
    study = create_sealed_study(study_harness)
    north = study.north
    institute = study.institute
    old = study.release(1)
    _ = study.release(2)
    keys = fetch_decryption_keys(institute, institute.step("pooled", RELEASED))
    assert {key.asset for key in keys} == {RELEASED}
    assert get_refusal(key_requests) == ""
    assert len(north.list_records("study", "share_release")) == 1
    assert "does not list the requested version" in get_refusal(key_requests, versions=(bytes.fromhex(old),))
    assert "was not signed by the node" in get_refusal(key_requests, recipient=KeyUnwrapper().public)
    assert "has no valid permit" in get_refusal(key_requests, permit=bytes(32))
    assert fetch_decryption_keys(institute, institute.step("pooled")) == {}
    with pytest.raises(NodeError, match=f"Only {NORTH} can run checks"):
        institute.bridge.fetch_keys(
            KeysRequest(Recipient(KeyUnwrapper().public), to_check=key_requests[0][0].versions[0].hex())
        )

    # The writer's own step cannot record a version under the seal of another.
    response = north.step("released")
    unwrapper = KeyUnwrapper()
    started = north.bridge.start_output(
        StartRequest(response.intent, "released", recipient=Recipient(unwrapper.public))
    )
    request = MaterializationRequest(response.intent, started.start, "released", "0" * 64, 1, "text/csv")
    for seal, code in ((next(iter(keys)).seal, "form_invalid"), (b"", "store_not_sealing")):
        with pytest.raises(NodeError) as raised:
            north.bridge.record_materialization(replace(request, seal=seal))
        assert raised.value.code == code

    (credential,) = (
        credential
        for credential in institute.reader().list_credentials()
        if credential["member"] == institute.name
    )
    institute.comity("credential", "revoke", credential["credential"])
    wait_until_truthy(lambda: north.list_records("study", "revocation"))
    assert get_refusal(key_requests).startswith("adverse_held")


def test_keys_are_denied_after_invalidation_stricter_rule_or_missing_release(study_harness, key_requests):
    study = create_sealed_study(study_harness)
    north = study.north
    institute = study.institute
    members = [study.north, study.institute]
    version = study.release()
    assert study.read_as_institute().equals(build_marked_table())
    north.comity("verification", "publish", version, "--failed")
    assert get_refusal(key_requests)

    study.release(2)
    permitted = institute.step("pooled", RELEASED)
    assert fetch_decryption_keys(institute, permitted)
    study_harness.change_policy("study", members, SEALED_POLICY, build_asset_rule("pooled", REFUSED))
    assert get_refusal(key_requests).startswith("permit_expired")
    with pytest.raises(NodeError, match="members or policies have changed"):
        fetch_decryption_keys(institute, permitted)

    study_harness.change_policy(
        "study", members, SEALED_POLICY + f'[[releases]]\ndata_class = "health"\nrecipients = ["{NORTH}"]\n'
    )
    with pytest.raises(comity.ReadRefused, match=f"{NORTH} refused to provide the key"):
        study.read_as_institute()
    study_harness.change_policy("study", members, SEALED_POLICY)
    assert study.read_as_institute().equals(build_marked_table(2))
    north.comity(*STANDING)
    assert get_refusal(key_requests).startswith("permit_expired")


def test_step_waits_for_offline_writer_and_dismissed_member_gets_no_key(study_harness, key_requests, caplog):
    south = study_harness.member(SOUTH)
    east = study_harness.member(EAST)
    study = create_sealed_study(study_harness, SEALED_POLICY, "", south, east)
    north = study.north
    institute = study.institute
    north.comity(*STANDING)
    study.release()
    assert study.read_as_institute().equals(build_marked_table())
    north.stop()
    with pytest.raises(comity.StepDeferred, match=f"only {NORTH} can provide it") as raised:
        study.read_as_institute(wait_max_s=0.5)
    assert (raised.value.outcome, raised.value.codes) == ("defer", ["writer_offline"])
    assert f"s for {NORTH} to provide the keys" in caplog.text
    # The writer has not voted on this permit, whose output inherits sealing.
    institute.comity("node", "backup", study_harness.directory / "institute.backup")
    permitted = institute.step("summary", RELEASED)
    study_harness.start(north)
    study_harness.wait_until_connected(institute, "study")
    assert fetch_decryption_keys(institute, permitted)

    north.comity("coalition", "dismiss", institute.name, "--out", study_harness.directory / "next.toml")
    for member in (south, east, institute):
        member.comity("coalition", "sign", study_harness.directory / "next.toml")
    for member in (north, south, east):
        member.comity("coalition", "join", study_harness.directory / "next.toml")
    wait_until_truthy(lambda: get_refusal(key_requests))
    with pytest.raises(comity.StepError):
        study.read_as_institute(wait_max_s=0.0)


def test_many_partitions_use_one_key_request_and_expired_permit_is_renewed(
    study_harness, key_requests, monkeypatch
):
    study = create_sealed_study(study_harness)
    names = [f"p{number}" for number in range(12)]
    with comity.step(
        outputs=[comity.Asset("released", partition=p) for p in names],
        **study.build_step_options(study.north),
    ) as step:
        for number, name in enumerate(names):
            step.write("released", build_marked_table(number), partition=name)
    expired_permits = set()

    def expire_first_permit(request):
        for core, _, permit in request.permits if request.use == "own_key" else ():
            expired_permits.update(() if expired_permits else [permit.id])
            yield from [UnmetCondition(CodedReason("permit_expired"), core)] * (permit.id in expired_permits)

    row = condition_table.ConditionRow(expire_first_permit, Remedy.NEW_DECISION, {})
    monkeypatch.setattr(condition_table, "CONDITION_TABLE", (row, *condition_table.CONDITION_TABLE))
    inputs = [comity.Asset(RELEASED, partition=name) for name in names]
    with comity.step(inputs=inputs, outputs=["pooled"], **study.build_step_options(study.institute)) as step:
        assert len(step.read(RELEASED)) == 3 * len(names)
    assert [(len(request.versions), request.permit in expired_permits) for request, _ in key_requests] == [
        (len(names), False)
    ]


def test_only_attested_process_gets_keys_at_tier_two(study_harness, key_requests, monkeypatch):
    rule = build_asset_rule(
        "pooled", '@mode("defer") @reason("tier_low") @needs("tier(at_least=2)")', "context.tier >= 2"
    )
    study = create_sealed_study(study_harness, SEALED_POLICY, rule)
    institute = study.institute
    tpm = FakeTpm()
    root = study_harness.directory / "root.crt"
    study.release()
    monkeypatch.setattr(attesting_client, "get_configured_device", lambda: tpm)
    monkeypatch.setattr(attesting_client, "VOTE_WAIT_S", 0.5)
    root.write_bytes(ROOT.certificate)
    institute.comity("reference", "publish", "--type", "tpm2", "--root", root)
    institute.comity("reference", "endorse", "--type", "tpm2", root)
    monkeypatch.setattr("comity.steps.lifecycle.permit_requests.FIRST_WAIT_S", 0.5)
    with pytest.raises(comity.StepDeferred) as raised:
        study.read_as_institute(wait_max_s=0.0)
    institute.comity("reference", "publish", "--from-intent", raised.value.intent)
    wait_until_truthy(lambda: len(study.north.list_records("study", "reference_values")) == 2)

    step = run_copy_step(RELEASED, "pooled", **study.build_step_options(institute))
    assert institute.get_latest_version("pooled")["governance"]["tier"] == 2
    assert get_refusal(key_requests) == ""
    assert "only to the process that was attested" in get_refusal(key_requests, attested=bytes(64))
    with pytest.raises(NodeError, match="only to the process that was attested"):
        fetch_decryption_keys(institute, institute.bridge.get_step(step.intent))


def test_key_release_records_from_non_writer_are_ignored(study_harness, monkeypatch):
    study = create_sealed_study(study_harness)
    for_step = sealing_keys.prepare_input_keys
    version = bytes.fromhex(study.release())
    study.read_as_institute()
    before = study.list_key_holders()
    claim = ShareRelease(bytes(32), to=f"spiffe://{NORTH}/person/ada", versions=(version,), role="look")

    def lie(core, *rest):
        record = core.identity.signing_identity.create_record(
            "share_release", claim, core.clock.now(), subject=(compute_key_release_subject(RELEASED),)
        )
        assert not core.publish([record], [NORTH], durable=True).rejected
        return for_step(core, *rest)

    monkeypatch.setattr(sealing_keys, "prepare_input_keys", lie)
    study.read_as_institute()
    wait_until_truthy(lambda: len(study.north.list_records("study", "share_release")) == 3)
    assert study.list_key_holders() == before


def test_file_with_same_plaintext_is_readable_unless_its_version_is_invalidated(study_harness):
    """Only before the fifth edition. From it on, no two sealed versions have the same digest."""
    with use_founding_edition(Edition.FOURTH):
        study = create_sealed_study(study_harness)
    north = study.north
    copied = study.shared / f"{RELEASED}.parquet"
    first = study.release()
    old = copied.read_bytes()
    study.release(publish=[])
    assert study.read_as_institute().equals(build_marked_table())
    assert (f"{INSTITUTE}/automation/dagster", "permit", 2) in study.list_key_holders()

    # The store keeps the file of a version that was rolled back, because its plaintext is the right one.
    third = study.release()
    north.comity("verification", "publish", third, "--failed")
    wait_until_truthy(lambda: north.get_latest_version("released")["actuation"] != third)
    assert run_copy_step("released", "summary", **study.build_step_options(north)).versions

    north.comity("verification", "publish", first, "--failed")
    study.release()
    copied.write_bytes(old)
    with pytest.raises(comity.ReadRefused, match="none of this step's keys can decrypt it"):
        study.read_as_institute()
