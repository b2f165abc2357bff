"""Tests attacks through record content: unauthorized reports, floods, owner policies, and control characters."""

from __future__ import annotations

from typing import Any

import pytest

from comity.attestation.authority.authoring import NO_SALT, SigningIdentity
from comity.attestation.bundles import offline as offline_module
from comity.attestation.bundles.exporting import export_bundle
from comity.attestation.bundles.offline import verify_bundle
from comity.attestation.policy.rules import compile_rules
from comity.attestation.state_machines import record_set as record_set_module
from comity.attestation.state_machines.evaluation_context import find_adverse_records
from comity.protocol.bodies.execution import Observation, OutputPartition, PartitionGroup, Verification
from comity.protocol.bodies.governance import Consent, OwnerPolicy
from comity.protocol.errors import DecodeError, VerificationError
from comity.protocol.exchange.bundle import Bundle
from comity.protocol.limits import ADVERSE_PER_SUBJECT_MAX, OWNER_RULES_BYTES_MAX
from comity.protocol.serialization.envelope import SignedRecord
from lineage_scenarios import (
    build_genesis_roots,
    copy_execution_records,
    materialize_released_asset,
    obtain_permit,
)
from memory_coalition import (
    BOARD,
    ENGINES,
    INSTITUTE,
    NORTH,
    SOUTH,
    START,
    YEAR,
    MemoryCoalition,
    MemoryOrganization,
    build_policy_body,
)


class ReportScenario:
    """The institute reads what north made, and somebody says something against it."""

    def __init__(self, **options: Any) -> None:
        self.memory_coalition = MemoryCoalition(**options)
        self.north = self.memory_coalition[NORTH]
        self.version = self.north.record_materialization(
            obtain_permit(self.memory_coalition, self.north.intent("plain/a"))
        )
        copy_execution_records(self.memory_coalition, NORTH, INSTITUTE)
        self.runs = 0

    def agent(self, **changes: Any) -> SigningIdentity:
        """An agent of north's, by default one that observes all that north makes."""
        bounds: dict[str, Any] = {"kind": "agent", "actions": ("observe",), **changes}
        self.memory_coalition.distribute_records(self.north.credential("agent/a", **bounds))
        return self.north.credentials["agent/a"][0]

    def credential(self) -> SignedRecord:
        return self.north.credentials["agent/a"][1]

    def decide(self) -> Any:
        self.runs += 1
        institute = self.memory_coalition[INSTITUTE]
        return self.memory_coalition.decide(
            institute.intent("plain/x", inputs=(self.version.id,), run=f"reads-{self.runs}")
        )

    def get_status(self) -> str:
        status: str = self.decide().status
        return status


def report_failure(author: SigningIdentity, subject: bytes, at: int = START, number: int = 0) -> SignedRecord:
    body = Observation(salt=NO_SALT, claim="check", parameters={"number": number} if number else {})
    return author.create_record("observation", body, at, subject=(subject,), outcome="failed")


@pytest.fixture
def coalition() -> MemoryCoalition:
    return MemoryCoalition()


@pytest.fixture
def scenario() -> ReportScenario:
    return ReportScenario()


# Who may report


@pytest.mark.mostly_slow(4)
@pytest.mark.parametrize(
    "bounds",
    [
        {"actions": ("approve",)},
        {"assets": (f"{NORTH}/plain/another",)},
        {"not_after": START},
        {"not_before": START + 1},
        {"classes": ("unpublished",)},
    ],
)
def test_report_outside_agent_credential_scope_is_ignored(
    scenario: ReportScenario, bounds: dict[str, Any]
) -> None:
    scenario.memory_coalition.distribute_records(
        report_failure(scenario.agent(**bounds), scenario.version.id)
    )
    assert scenario.get_status() == "permitted"


def test_report_under_widened_delegation_is_ignored(scenario: ReportScenario) -> None:
    scenario.agent(assets=(f"{NORTH}/plain/another",))
    scenario.memory_coalition.distribute_records(
        scenario.north.credential(
            "agent/b", delegator="agent/a", actions=("observe",), delegations=0, kind="agent"
        )
    )
    scenario.memory_coalition.distribute_records(
        report_failure(scenario.north.credentials["agent/b"][0], scenario.version.id)
    )
    assert scenario.get_status() == "permitted"


@pytest.mark.mostly_slow(6)
@pytest.mark.parametrize("actions", [("observe",), ("materialize",), ("approve", "observe")])
@pytest.mark.parametrize("kind", ["observation", "verification"])
def test_report_within_agent_credential_scope_causes_refusal(
    scenario: ReportScenario, kind: str, actions: tuple[str, ...]
) -> None:
    """And whoever judges again hears the same."""
    agent = scenario.agent(actions=actions)
    if kind == "observation":
        report = report_failure(agent, scenario.version.id)
    else:
        report = agent.create_record(
            "verification",
            Verification(salt=NO_SALT),
            START,
            subject=(scenario.version.id,),
            outcome="failed",
        )
    scenario.memory_coalition.distribute_records(report)
    tracked = scenario.decide()
    assert tracked.status == "refused"
    assert f"{kind}_failed" in {cause.code for cause in tracked.causes}
    assert all(vote.body.adverse == (report.id,) for vote in tracked.votes.values())
    assert_reevaluates(scenario.memory_coalition, tracked)


def assert_reevaluates(coalition: MemoryCoalition, tracked: Any) -> None:
    certificate = tracked.refusal or tracked.permit
    bundle = export_bundle((certificate.id,), coalition[INSTITUTE].record_set).to_bytes()
    assert verify_bundle(bundle, build_genesis_roots(coalition), ENGINES).level == "re-judged"


@pytest.mark.parametrize("key_kind", ["owner", "node"])
def test_report_by_organization_or_node_key_causes_refusal(scenario: ReportScenario, key_kind: str) -> None:
    scenario.memory_coalition.distribute_records(
        report_failure(getattr(scenario.north, key_kind), scenario.version.id)
    )
    assert scenario.get_status() == "refused"


def test_report_against_intent_requires_credential_for_all_outputs() -> None:
    for assets, status in ((f"{NORTH}/plain/**", "refused"), (f"{NORTH}/plain/b", "permitted")):
        scenario = ReportScenario()
        intent = scenario.north.intent("plain/b", "plain/c", run="two")
        scenario.memory_coalition.distribute_records(
            report_failure(scenario.agent(assets=(assets,)), intent.id)
        )
        assert scenario.memory_coalition.decide(intent).status == status


def test_approver_can_withdraw_own_approval_without_extra_permissions(coalition: MemoryCoalition) -> None:
    north = coalition[NORTH]
    board = coalition[BOARD]
    coalition.distribute_records(
        board.credential(
            "operator/dpo", classes=("data-protection-officer",), actions=("approve",), assets=("*/**",)
        )
    )
    intent = north.intent("pooled")
    approval = board.approve("operator/dpo", intent)
    coalition.distribute_records(approval)
    author = board.credentials["operator/dpo"][0]
    body = Observation(salt=NO_SALT, claim="approval")
    coalition.distribute_records(
        author.create_record("observation", body, START, subject=(approval.id,), outcome="withdrawn")
    )
    tracked = coalition.decide(intent)
    assert tracked.status == "deferred"
    assert "approval_missing" in {cause.code for cause in tracked.causes}


# What is taken back


def test_report_is_ignored_after_agent_credential_is_revoked(scenario: ReportScenario) -> None:
    """Nothing that a lost key says, before or after, holds up what was made; its organization says it once."""
    agent = scenario.agent()
    scenario.memory_coalition.distribute_records(report_failure(agent, scenario.version.id))
    assert scenario.get_status() == "refused"
    scenario.memory_coalition.distribute_records(scenario.north.revoke(scenario.credential().id))
    assert scenario.get_status() == "permitted"
    scenario.memory_coalition.distribute_records(report_failure(agent, scenario.version.id, number=1))
    tracked = scenario.decide()
    assert tracked.status == "permitted"
    assert all(vote.body.adverse == () for vote in tracked.votes.values())
    assert_reevaluates(scenario.memory_coalition, tracked)


def test_report_is_ignored_after_delegator_credential_is_revoked(scenario: ReportScenario) -> None:
    scenario.agent(delegations=2)
    scenario.memory_coalition.distribute_records(
        scenario.north.credential(
            "agent/b", delegator="agent/a", actions=("observe",), delegations=1, kind="agent"
        )
    )
    scenario.memory_coalition.distribute_records(
        report_failure(scenario.north.credentials["agent/b"][0], scenario.version.id)
    )
    assert scenario.get_status() == "refused"
    scenario.memory_coalition.distribute_records(scenario.north.revoke(scenario.credential().id))
    assert scenario.get_status() == "permitted"


@pytest.mark.slow
@pytest.mark.parametrize("revoker", ["owner", "itself"])
@pytest.mark.parametrize("key_kind", ["owner", "node", "agent"])
def test_revoked_report_no_longer_blocks_step(scenario: ReportScenario, key_kind: str, revoker: str) -> None:
    author = scenario.agent() if key_kind == "agent" else getattr(scenario.north, key_kind)
    report = report_failure(author, scenario.version.id)
    scenario.memory_coalition.distribute_records(report)
    assert scenario.get_status() == "refused"
    scenario.memory_coalition.distribute_records(
        scenario.north.revoke(report.id, signer=scenario.north.owner if revoker == "owner" else author)
    )
    tracked = scenario.decide()
    assert tracked.status == "permitted"
    assert_reevaluates(scenario.memory_coalition, tracked)


def test_report_still_applies_after_unauthorized_revocation(scenario: ReportScenario) -> None:
    other = scenario.north.credential("operator/other", actions=("observe",))
    scenario.memory_coalition.distribute_records(other)
    report = report_failure(scenario.north.node, scenario.version.id)
    scenario.memory_coalition.distribute_records(report)
    for author in (
        scenario.memory_coalition[SOUTH].owner,
        scenario.memory_coalition[SOUTH].node,
        scenario.north.credentials["operator/other"][0],
    ):
        scenario.memory_coalition.distribute_records(scenario.north.revoke(report.id, signer=author))
    assert scenario.get_status() == "refused"


# How much of it


@pytest.mark.slow
def test_unauthorized_report_flood_is_capped_and_hides_no_valid_report(
    scenario: ReportScenario, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A decision looks at a bounded number of them, however many are held."""
    dishonest_member = scenario.memory_coalition[SOUTH]
    flood = [
        report_failure(dishonest_member.node, scenario.version.id, number=n + 1)
        for n in range(3 * ADVERSE_PER_SUBJECT_MAX)
    ]
    scenario.memory_coalition.distribute_records(*flood)
    record_set = scenario.memory_coalition[INSTITUTE].record_set
    assert all(record.id in record_set.state for record in flood)
    assert len(find_adverse_records({scenario.version.id}, record_set)[0]) == ADVERSE_PER_SUBJECT_MAX
    assert scenario.get_status() == "permitted"
    # Who is entitled is heard beside it, and the organization's own word before all that its agents say.
    agents = [
        report_failure(scenario.agent(), scenario.version.id, number=n + 1)
        for n in range(2 * ADVERSE_PER_SUBJECT_MAX)
    ]
    scenario.memory_coalition.distribute_records(*agents)
    report = report_failure(scenario.north.owner, scenario.version.id)
    scenario.memory_coalition.distribute_records(report)
    selected_records = find_adverse_records({scenario.version.id}, record_set)[0]
    assert report.id in selected_records
    assert len(selected_records) == 2 * ADVERSE_PER_SUBJECT_MAX
    assert scenario.get_status() == "refused"


@pytest.mark.slow
def test_report_flood_truncation_is_independent_of_arrival_order(scenario: ReportScenario) -> None:
    flood = [
        report_failure(scenario.north.node, scenario.version.id, number=n + 1)
        for n in range(ADVERSE_PER_SUBJECT_MAX + 40)
    ]
    flood += [report_failure(scenario.north.owner, scenario.version.id, number=n + 1) for n in range(9)]
    scenario.memory_coalition.distribute_records(*flood, recipients=[INSTITUTE])
    scenario.memory_coalition.distribute_records(*reversed(flood), recipients=[BOARD])
    first, other = (
        find_adverse_records({scenario.version.id}, scenario.memory_coalition[name].record_set)[0]
        for name in (INSTITUTE, BOARD)
    )
    assert set(first) == set(other)
    assert {record.id for record in flood[-9:]} <= set(first)


# Owner policies


def create_consent_policy(
    member: MemoryOrganization, name: str, number: int, *consents: Consent
) -> SignedRecord:
    body = OwnerPolicy(salt=NO_SALT, consents=consents)
    return member.owner.create_record("owner_policy", body, START - 400, name=name, number=number)


def test_rejects_owner_policy_with_nonstandard_name(coalition: MemoryCoalition) -> None:
    """An owner policy has one name, so a number says which of two is the newer."""
    south = coalition[SOUTH]
    institute = coalition[INSTITUTE]
    materialization = materialize_released_asset(coalition, SOUTH)
    copy_execution_records(coalition, SOUTH, INSTITUTE)
    standing_consent = Consent(data_class="*", mode="standing", until=START + YEAR)
    for name in ("old", "", "Owner", "owner "):
        lax_policy = create_consent_policy(south, name, 5, standing_consent)
        (rejection,) = institute.record_set.admit([lax_policy]).rejected
        assert isinstance(rejection[1], VerificationError)
        assert rejection[1].reason == "name_wrong"
    coalition.distribute_records(create_consent_policy(south, "owner", 1))
    intent = institute.intent("plain/x", inputs=(materialization.id,))
    assert coalition.decide(intent, down=(SOUTH,)).status == "deferred"


def test_owner_rules_are_limited_in_bytes(coalition: MemoryCoalition) -> None:
    """They are bounded in bytes, and so is what each arrival costs everybody."""
    south = coalition[SOUTH]
    head = '@id("ok") permit(principal, action, resource); // '
    right = south.owner_policy(rules=head + "x" * (OWNER_RULES_BYTES_MAX - len(head)))
    assert coalition[NORTH].record_set.admit([right]).admitted
    for oversized_text in (
        "x" * (OWNER_RULES_BYTES_MAX + 1 - len(head)),
        "\u00e9" * (OWNER_RULES_BYTES_MAX // 2),
    ):
        with pytest.raises(ValueError, match="at most 8192 bytes"):
            south.owner_policy(2, rules=head + oversized_text)


def test_policy_not_listed_in_any_epoch_is_not_compiled(
    coalition: MemoryCoalition, monkeypatch: pytest.MonkeyPatch
) -> None:
    compiled: list[str] = []

    def counting_compile(text: str) -> Any:
        compiled.append(text)
        return compile_rules(text)

    monkeypatch.setattr(record_set_module, "compile_rules", counting_compile)
    unused_policy = coalition[SOUTH].owner.create_record(
        "policy", build_policy_body("nonsense"), START, name="idle"
    )
    assert coalition[NORTH].record_set.admit([unused_policy]).admitted
    assert compiled == []
    assert coalition.decide(coalition[NORTH].intent("plain/a")).status == "permitted"


def test_verifier_compiles_only_rules_that_targets_depend_on(
    coalition: MemoryCoalition, monkeypatch: pytest.MonkeyPatch
) -> None:
    compiled: list[bytes] = []
    monkeypatch.setattr(offline_module, "validate_policy_rules", lambda record: compiled.append(record.id))
    monkeypatch.setattr(record_set_module, "validate_policy_rules", lambda record: compiled.append(record.id))
    policies = [coalition[SOUTH].owner_policy(n) for n in range(3)]
    bundle = Bundle(
        coalition.genesis.id,
        (policies[0].id,),
        (coalition.genesis,),
        tuple(sorted(policies, key=lambda r: r.id)),
    )
    with pytest.raises(VerificationError, match="record_foreign"):
        verify_bundle(bundle.to_bytes(), build_genesis_roots(coalition), ENGINES)
    assert compiled == []
    policy_bundle = Bundle(coalition.genesis.id, (policies[0].id,), (coalition.genesis,), (policies[0],))
    assert verify_bundle(policy_bundle.to_bytes(), build_genesis_roots(coalition), ENGINES).records == 1
    assert compiled == [policies[0].id]


def test_verifier_rejects_rules_that_do_not_compile(coalition: MemoryCoalition) -> None:
    broken_policy = coalition[SOUTH].owner_policy(rules="nonsense")
    bundle = Bundle(coalition.genesis.id, (broken_policy.id,), (coalition.genesis,), (broken_policy,))
    with pytest.raises(VerificationError, match="record_unreadable"):
        verify_bundle(bundle.to_bytes(), build_genesis_roots(coalition), ENGINES)


# In which characters


@pytest.mark.parametrize(
    "partition", ["2024\x1b[2K\x1b[1A re-judged", "a\nb", "\x9b2J", "abc\u202edef", "\u2066x"]
)
def test_rejects_records_with_terminal_or_bidi_control_characters(
    coalition: MemoryCoalition, partition: str
) -> None:
    """What people see beside their own words cannot write over them: nobody holds such a record."""
    north = coalition[NORTH]
    field_changes: tuple[dict[str, Any], ...] = (
        {"partition": partition},
        {"columns": (partition,)},
        {"media_type": partition},
    )
    for changes in field_changes:
        item = OutputPartition(generation=1, partition=changes.pop("partition", ""))
        group = PartitionGroup(asset=f"{NORTH}/plain/a", items=(item,), **changes)
        intent = north.intent(groups=(group,))
        (rejection,) = coalition[SOUTH].record_set.admit([intent]).rejected
        assert isinstance(rejection[1], DecodeError)
    for parameters in ({"x": partition}, {partition: "x"}):
        body = Observation(salt=NO_SALT, claim="check", parameters=parameters)
        observation = north.node.create_record(
            "observation", body, START, subject=(bytes(32),), outcome="passed"
        )
        assert coalition[SOUTH].record_set.admit([observation]).rejected


def test_accepts_non_ascii_partition_names(coalition: MemoryCoalition) -> None:
    north = coalition[NORTH]
    for partition in ("Übersicht 2024", "患者", "مريض", "a\u200db"):
        group = PartitionGroup(
            asset=f"{NORTH}/plain/a", items=(OutputPartition(generation=1, partition=partition),)
        )
        assert coalition.decide(north.intent(groups=(group,), run=partition)).status == "permitted"
