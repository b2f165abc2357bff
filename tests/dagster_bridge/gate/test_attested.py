"""Tests attested steps with real Dagster runs, complete nodes, and swtpm or a fake device under a test root."""

from __future__ import annotations

import itertools
import re
import sys
import threading
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import dagster as dg
import pandas as pd
import pytest

import synthetic_evidence
from comity.attestation.bundles.engine_ids import compute_engine_id
from comity.attestation.evaluation import evidence as appraisal
from comity.dagster_bridge import govern
from comity.node.api import challenge_requests
from comity.node.client import MaterializationRequest, NodeError, OutputSpec, SourceManifest, StartRequest
from comity.node.client.evidence_schemas import ChallengesRequest, CoalitionChallenges
from comity.node.client.launch_schemas import LaunchRequest, LaunchStepSpec, RunStatusRequest
from comity.node.derived_state import evidence
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.serialization.body_decoding import decode_body
from comity.steps.lifecycle import permit_requests
from comity.steps.node_access import attesting_client
from comity.steps.node_access.retrying_client import RetryingClient
from command_line import run_comity
from dagster_runs import get_step_failure
from fake_tpm import ROOT, FakeTpm
from node_barrier import UNTIL_SETTLED_S
from organizations import CONTEXT, DIGEST
from software_tpm import run_software_tpm
from study_coalitions import (
    APPROVED,
    DEFERRED,
    INSTITUTE,
    NORTH,
    StudyHarness,
    StudyMember,
    build_asset_rule,
    build_policy_toml,
    create_approver,
    create_clinic_and_institute,
    run_study_harness,
    wait_until_truthy,
)

pytestmark = [
    pytest.mark.slow_file,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
]

RULES = (
    build_asset_rule(
        "measured", '@mode("defer") @reason("tier_low") @needs("tier(at_least=1)")', "context.tier >= 1"
    )
    + build_asset_rule(
        "hard*", '@mode("defer") @reason("tier_low") @needs("tier(at_least=2)")', "context.tier >= 2"
    )
    + build_asset_rule("*fresh*", '@mode("defer") @reason("evidence_old") @needs("fresh")', "context.fresh")
    + build_asset_rule("*approved", DEFERRED, APPROVED)
)
_NAMES = itertools.count()


@pytest.fixture
def harness(monkeypatch: pytest.MonkeyPatch) -> Iterator[StudyHarness]:
    # A deferred step is known to be so after this wait.
    monkeypatch.setattr(permit_requests, "FIRST_WAIT_S", 0.5)
    monkeypatch.setattr(attesting_client, "VOTE_WAIT_S", 0.5)
    with run_study_harness() as harness:
        yield harness


def create_study(harness: StudyHarness, rules: str = RULES) -> tuple[StudyMember, StudyMember]:
    north = harness.member(NORTH)
    institute = harness.member(INSTITUTE)
    harness.create_coalition(
        "study", [north, institute], build_policy_toml({"*/**": "health"}), rules, "--publisher", INSTITUTE
    )
    return north, institute


def run(member: StudyMember, name: str) -> dg.ExecuteInProcessResult:
    @dg.asset(name=name)
    def table() -> pd.DataFrame:
        return pd.DataFrame({"n": [next(_NAMES)]})

    govern(
        dg.Definitions([table]),
        home=member.home,
        purpose="study",
        wait_max_s=20.0,
        code_root=Path(__file__).parent,
    )
    store = dg.FilesystemIOManager(base_dir=str(member.home.parent / "tables"))
    return dg.materialize([table], resources={"io_manager": store}, raise_on_error=False)


def submit_and_wait(member: StudyMember, name: str, *inputs: str, **changes: Any) -> Any:
    """Submit a step, and wait until it is decided or names its needs."""
    return member.step(name, *inputs, wait_s=UNTIL_SETTLED_S, **changes)


def get_latest_intent(member: StudyMember) -> Any:
    return member.reader().get_intent(
        max(member.reader().list_intents(), key=lambda intent: intent["at"])["intent"]
    )


def get_deciding_check(intent: Any) -> tuple[int, str]:
    (evidence,) = intent["evidence"]
    return evidence["tier"], next((line["check"] for line in evidence["lines"] if line["deciding"]), "")


def publish_reference_values(publisher: StudyMember, north: StudyMember, *arguments: object) -> str:
    """Publish reference values, and wait until the requester has them."""
    record = publisher.comity("reference", *arguments)["record"]
    wait_until_truthy(
        lambda: any(
            stored_record.id.hex() == record for stored_record in north.list_records("study", *RECOGNISING)
        )
    )
    return record


RECOGNISING = ("reference_values", "endorsement", "revocation")


def with_root(north: StudyMember, institute: StudyMember, kind: str, root: bytes) -> None:
    (north.home.parent / "root.crt").write_bytes(root)
    publish_reference_values(
        institute, north, "publish", "--type", kind, "--root", north.home.parent / "root.crt"
    )
    publish_reference_values(north, north, "endorse", "--type", kind, north.home.parent / "root.crt")


def from_intent(north: StudyMember, institute: StudyMember) -> str:
    """The publisher takes over the evidence of the intent that waits."""
    intent = get_latest_intent(north)["intent"]
    wait_until_truthy(
        lambda: any(summary["intent"] == intent for summary in institute.reader().list_intents())
    )
    return publish_reference_values(institute, north, "publish", "--from-intent", intent)


def test_software_tpm_provides_full_quote_but_gets_tier_1(harness: StudyHarness, monkeypatch: Any) -> None:
    north, institute = create_study(harness)
    with run_software_tpm("IFX", model="SLB9670", elliptic=True) as tpm:
        monkeypatch.setenv("COMITY_ATTESTER", tpm.attester)
        with_root(north, institute, "tpm2", tpm.root.certificate)
        assert not run(north, "measured").success
        assert get_deciding_check(get_latest_intent(north)) == (0, "code")
        from_intent(north, institute)
        assert run(north, "measured").success
    output = north.run_for_output("why", "measured")
    assert "evidence: tpm2, tier 1" in output
    assert "software TPM" in next(line for line in output.splitlines() if "-> maker" in line)
    assert "decrypted challenges from 1 other member" in output
    assert "The evidence is fresh." in output
    assert north.get_latest_version("measured")["governance"]["tier"] == 1
    assert "device_failed" in str(get_step_failure(run(north, "measured"), "measured")), "the TPM is gone"


def test_hardware_tpm_gets_tier_2_until_boot_measurements_change(
    harness: StudyHarness, monkeypatch: Any
) -> None:
    north, institute = create_study(harness)
    tpm = FakeTpm()
    monkeypatch.setattr(attesting_client, "get_configured_device", lambda: tpm)
    with_root(north, institute, "tpm2", ROOT.certificate)
    assert not run(north, "hard").success
    from_intent(north, institute)
    assert run(north, "hard").success
    assert north.get_latest_version("hard")["governance"]["tier"] == 2
    tpm.extend(4, bytes(32))
    assert not run(north, "hard").success
    assert re.search(
        r"-> platform: The platform \S+ does not match any published", north.run_for_output("why", "hard")
    )


def test_confidential_machine_output_gets_tier_3_and_verifies_offline(
    harness: StudyHarness, monkeypatch: Any
) -> None:
    north, institute = create_study(harness)
    program = harness.directory / "attest"
    program.write_text(
        f"#!{sys.executable}\nimport sys, time\nsys.path.insert(0, {str(Path(synthetic_evidence.__file__).parent)!r})\n"
        "import synthetic_evidence\n"
        "made = synthetic_evidence.build_nitro_evidence(bytes.fromhex(sys.argv[1]), int(time.time()))\n"
        "sys.stdout.buffer.write(made.quoted.report)\n"
    )
    program.chmod(0o755)
    monkeypatch.setenv("COMITY_ATTESTER", f"nitro:{program}")
    assert not run(north, "hard").success
    assert get_deciding_check(get_latest_intent(north)) == (0, "chain")
    with_root(north, institute, "nitro", synthetic_evidence.build_nitro_evidence(None, 1_000).root_pem)
    values = from_intent(north, institute)
    assert run(north, "hard").success
    assert north.get_latest_version("hard")["governance"]["tier"] == 3
    north.comity("lineage", "export", "hard", "--out", harness.directory / "hard.bundle")
    north.comity("coalition", "roots", "--out", harness.directory / "roots")
    assert run_comity(
        "verify", harness.directory / "hard.bundle", "--roots", harness.directory / "roots", "--json"
    ).json["verified"]

    result = run_comity(
        "verify", harness.directory / "hard.bundle", "--roots", harness.directory / "roots"
    ).output
    assert "written at trust tier 3, and signed by the attested execution context" in result

    # Another process cannot write under the permit of the attested one.
    client = RetryingClient(north.bridge, 0.0)
    context = replace(
        CONTEXT, **{name: get_latest_intent(north)["evidence"][0].get(name, "") for name in MEASURED}
    )
    response = client.submit_step(north.build_step_request("hard", context=context))
    start = north.bridge.start_output(StartRequest(response.intent, "hard")).start
    request = MaterializationRequest(response.intent, start, f"{NORTH}/hard", DIGEST, 1, "text/csv")
    with pytest.raises(NodeError) as refused:
        north.bridge.record_materialization(request)
    assert refused.value.code == "output_unsigned"
    client.record_materialization(request)

    monkeypatch.delenv("COMITY_ATTESTER")
    lower = submit_and_wait(north, "lower", "hard", context=context)
    assert [need.code for need in lower.needs] == ["transition"]
    north.comity("transition", "publish", "--type", "trust", "--min-tier", 1, "--asset", "lower")
    assert north.bridge.get_step(lower.intent, 10).outcome == "execute"
    publish_reference_values(institute, north, "withdraw", values)
    assert submit_and_wait(north, "measured", context=context).outcome == "defer"


MEASURED = ("distributions", "code", "lock")


def test_intent_is_deferred_again_after_package_change(harness: StudyHarness) -> None:
    north, institute = create_study(harness)
    without_context = submit_and_wait(north, "measured", context=None)
    assert (without_context.outcome, get_latest_intent(north)["evidence"]) == ("defer", [])
    assert "evidence: none, tier 0" in north.run_for_output("why", "measured")
    publish_reference_values(
        institute, north, "publish", "--distributions", CONTEXT.distributions, "--code", CONTEXT.code
    )
    measured = north.step("measured")
    changed = submit_and_wait(north, "measured", context=replace(CONTEXT, distributions="ab" * 32))
    assert [(response.intent, response.outcome) for response in (measured, changed)] == [
        (without_context.intent, "execute"),
        (without_context.intent, "defer"),
    ]
    with pytest.raises(NodeError):
        north.bridge.start_output(StartRequest(without_context.intent, "measured"))
    output = north.run_for_output("why", "measured")
    assert "-> code: This combination of code and packages does not match any published" in output
    assert f"{INSTITUTE} can mark this context as trusted" in output
    assert ("no longer applies" in output, "decided: execute" in output, "is valid until" in output) == (
        True,
        False,
        False,
    )
    harness.restart(north)
    assert get_deciding_check(get_latest_intent(north)) == (0, "code"), (
        "the newest evidence is the one that goes on"
    )


def test_deferred_step_keeps_its_evidence_fresh(harness: StudyHarness, monkeypatch: Any) -> None:
    north, institute = create_study(harness)
    monkeypatch.setattr(appraisal, "CHALLENGE_AGE_S_MAX", 6)
    monkeypatch.setattr(permit_requests, "WAIT_SLICE_S", 0.3)
    for module in (evidence, challenge_requests):
        monkeypatch.setattr(module, "RENEW_S", 3)
    approve = create_approver(institute, "study")
    results = []
    waiting = threading.Thread(target=lambda: results.append(run(north, "fresh_approved")))
    waiting.start()
    try:
        (intent_summary,) = wait_until_truthy(lambda: institute.reader().list_intents())
        wait_until_truthy(lambda: time.time() > intent_summary["at"] + 7.2)
        assert get_latest_intent(north)["asks"] == 1, "new evidence that changes nothing costs no ask"
        approve(intent_summary["intent"])
    finally:
        waiting.join()
    assert results[0].success
    assert get_latest_intent(north)["evidence"][0]["freshness"] == "fresh"


def test_freshness_requirement_fails_fast_in_single_member_coalition(harness: StudyHarness) -> None:
    north = harness.member(NORTH)
    harness.create_coalition("home", [north], build_policy_toml({"*/**": "health"}), RULES)
    start_time = time.monotonic()
    assert not run(north, "fresh").success
    assert time.monotonic() - start_time < 15
    assert "no other member to issue a challenge" in north.run_for_output("why", "fresh")


def test_launch_gate_does_not_hold_run_for_evidence_only_step_can_provide(
    harness: StudyHarness, monkeypatch: Any
) -> None:
    north, institute = create_study(harness)
    tpm = FakeTpm()
    monkeypatch.setattr(attesting_client, "get_configured_device", lambda: tpm)
    with_root(north, institute, "tpm2", ROOT.certificate)
    RetryingClient(north.bridge, 0.0).submit_step(north.build_step_request("hard_first", wait_s=0.0))
    from_intent(north, institute)

    def submit_launch(name: str, device: str) -> Any:
        steps = [LaunchStepSpec(name, [OutputSpec(name)])]
        context = replace(CONTEXT, device=device)
        request = LaunchRequest(
            "dagster", f"{name}-{device}", "job", DIGEST, steps, purpose="study", context=context
        )
        return north.bridge.submit_launch(replace(request, holds=True, wait_s=UNTIL_SETTLED_S)).steps[0]

    assert [submit_launch("hard", device).outcome for device in ("tpm2", "")] == ["ungoverned", "defer"]
    held_launch = submit_launch("hard_approved", "tpm2")
    assert {need.code for need in held_launch.needs} == {"approval", "tier"}
    create_approver(institute, "study")(held_launch.intent)
    wait_until_truthy(
        lambda: (
            north.bridge.get_run_statuses(RunStatusRequest(["hard_approved-tpm2"]))[0].standing == "decided"
        )
    )
    assert submit_launch("hard_approved", "tpm2").outcome == "ungoverned"
    request = north.build_step_request("hard_approved", run="hard_approved-tpm2")
    response = RetryingClient(north.bridge, 0.0).submit_step(request)
    assert (response.intent, response.outcome) == (held_launch.intent, "execute"), "the approval still counts"


def test_step_governed_by_two_coalitions_attests_in_both(harness: StudyHarness, monkeypatch: Any) -> None:
    north, _ = create_study(harness)
    monkeypatch.setattr(
        "comity.node.coalition.epoch_signing.compute_engine_id", lambda _: compute_engine_id(Edition.THIRD)
    )
    harness.create_coalition("home", [north], build_policy_toml({"*/**": "internal"}))
    tpm = FakeTpm()
    monkeypatch.setattr(attesting_client, "get_configured_device", lambda: tpm)
    client = RetryingClient(north.bridge, 0.0)
    sources = SourceManifest([{"a.py": DIGEST}, {"b.py": DIGEST}], {"joint": [0], "other": [1]})
    response = client.submit_step(north.build_step_request("joint", sources=sources))
    assert response.outcome == "execute"
    # Records of the third edition cannot name a source.
    for coalition, source in (("home", None), ("study", sources.compute_digests(["joint"])["joint"])):
        (intent,) = map(decode_body, north.list_records(coalition, "intent"))
        assert [group.source for group in intent.classes] == [source]
        bound = {
            (body.type, body.context.sources)
            for body in map(decode_body, north.list_records(coalition, "attestation"))
        }
        assert ("tpm2", (source,) if source else ()) in bound
        (intent_summary,) = north.reader(coalition).list_intents()
        intent_details = north.reader(coalition).get_intent(intent_summary["intent"])
        assert (intent_details["evidence"][0]["type"], intent_details["asks"]) == ("tpm2", 1), (
            "no ask came before the quote"
        )
    challenges = client._post(
        "/v1/challenges",
        ChallengesRequest(response.intent, b"no certificate", b"x"),
        list[CoalitionChallenges],
    )
    assert [entry.challenges for entry in challenges] == [[], []]


@pytest.mark.quick
def test_publisher_can_be_added_later_and_invalid_options_publish_nothing(harness: StudyHarness) -> None:
    north = harness.member(NORTH)
    harness.create_coalition("home", [north], build_policy_toml({"*/**": "health"}), RULES)
    north.materialize("measured")
    assert NORTH in north.run_for_output("coalition", "upgrade", "--publisher", "nort.example", status=2)
    north.comity("coalition", "upgrade", "--publisher", NORTH, "--out", harness.directory / "next.toml")
    north.comity("coalition", "join", harness.directory / "next.toml")
    assert submit_and_wait(north, "measured").outcome == "defer"

    leaf = harness.directory / "leaf.der"
    secret = harness.directory / "secret.pem"
    leaf.write_bytes(FakeTpm().get_identity()[0])
    secret.write_bytes(
        synthetic_evidence.encode_pem(ROOT.certificate)
        + synthetic_evidence.encode_pem(b"key", label=b"PRIVATE KEY")
    )
    for arguments, message in (
        (("publish", "--platform", DIGEST), "require --type"),
        (("publish", "--type", "snp"), "Use --platform"),
        (("publish", "--type", "snp", "--platform", "ab"), "64 hex digits"),
        (("publish", "--type", "snp", "--platform", DIGEST, "--firmware", "3.0"), "milan:3.0.8.115"),
        (
            ("publish", "--type", "snp", "--platform", DIGEST, "--firmware", "milna:3.0.8.115"),
            "milan:3.0.8.115",
        ),
        (
            ("publish", "--type", "tdx", "--platform", DIGEST, "--firmware", "tdx:9"),
            "--firmware does not apply",
        ),
        (("publish", "--type", "snp", "--platform", DIGEST, "--code", DIGEST), "one --distributions"),
        (("publish", "--type", "tpm2", "--root", leaf), "contain a root certificate"),
        (("endorse", "--type", "tdx", harness.directory / "next.toml"), "contains no certificate"),
        (("endorse", "--type", "tpm2", secret), "contains a private key"),
    ):
        assert message in north.comity("reference", *arguments, status=2)["error"]["message"]
    assert north.list_records("home", *RECOGNISING) == []


def test_internal_step_does_not_request_challenges_from_partners(
    harness: StudyHarness, monkeypatch: Any
) -> None:
    monkeypatch.setattr(challenge_requests, "OPTIONAL_CHALLENGE_TIMEOUT_S", 5.0)
    north, _ = create_clinic_and_institute(harness)
    north.materialize("secret_patients")
    assert north.list_records("study", "challenge") == []
    north.materialize("released", "secret_patients")
    assert [record.header.member for record in north.list_records("study", "challenge")] == [INSTITUTE]


def test_writing_process_signs_graphs_retries_and_partition_ranges(
    harness: StudyHarness, monkeypatch: Any
) -> None:
    north, institute = create_study(harness)
    tpm = FakeTpm()
    attempts = itertools.count()
    monkeypatch.setattr(attesting_client, "get_configured_device", lambda: tpm)
    with_root(north, institute, "tpm2", ROOT.certificate)
    assert not run(north, "hard").success
    from_intent(north, institute)

    @dg.op
    def first() -> int:
        return 1

    @dg.op(retry_policy=dg.RetryPolicy(1))
    def second(number: int) -> pd.DataFrame:
        assert next(attempts), "the first attempt fails"
        return pd.DataFrame({"n": [number]})

    @dg.graph_asset
    def hard_graph() -> pd.DataFrame:
        return second(first())

    @dg.asset(
        partitions_def=dg.StaticPartitionsDefinition(["a", "b"]),
        backfill_policy=dg.BackfillPolicy.single_run(),
    )
    def hard_range() -> pd.DataFrame:
        return pd.DataFrame({"day": ["a", "b"]})

    assets = [hard_graph, hard_range]
    govern(dg.Definitions(assets), home=north.home, purpose="study", code_root=Path(__file__).parent)
    store = {"io_manager": dg.InMemoryIOManager()}
    assert dg.materialize(
        [hard_graph], resources={"io_manager": dg.FilesystemIOManager(base_dir=str(harness.directory))}
    ).success
    tags = {"dagster/asset_partition_range_start": "a", "dagster/asset_partition_range_end": "b"}
    assert dg.materialize([hard_range], resources=store, tags=tags).success
    bodies = [decode_body(record) for record in north.list_records("study", "actuation")]
    assert sorted((body.asset, body.partition, len(body.signature)) for body in bodies) == [
        (f"{NORTH}/hard_graph", "", 64),
        *((f"{NORTH}/hard_range", day, 64) for day in "ab"),
    ]


@pytest.mark.quick
def test_resubmitting_without_failed_device_proceeds_immediately(
    harness: StudyHarness, monkeypatch: Any
) -> None:
    north, institute = create_study(harness)
    values = publish_reference_values(
        institute, north, "publish", "--distributions", CONTEXT.distributions, "--code", CONTEXT.code
    )
    monkeypatch.setenv("COMITY_ATTESTER", f"tpm2:{harness.directory / 'nothing'}")
    with pytest.raises(NodeError) as failed:
        RetryingClient(north.bridge, 0.0).submit_step(north.build_step_request("measured"))
    assert failed.value.code == "device_failed"
    output = north.run_for_output("why", "measured")
    assert ("waiting up to 30 seconds for the device" in output, "did not vote" in output) == (True, False)
    response = north.step("measured", wait_s=5.0)
    assert response.outcome == "execute"
    assert values[:16] in north.run_for_output("decision", "show", response.intent, "--trace")
    submit_and_wait(north, "hard", context=replace(CONTEXT, image=DIGEST))
    output = north.run_for_output("why", "hard")
    assert ("require attestation hardware. Set COMITY_ATTESTER" in output, "--from-intent" in output) == (
        True,
        False,
    )
    assert "is only the operator's claim" in output
