"""Tests attacks through record content: unauthorized reports, floods, owner policies, and control characters."""

from __future__ import annotations

from typing import Any

import pytest

from comity.attestation.authority.authoring import NO_SALT, SigningIdentity
from comity.attestation.bundles import offline as offline_module
from comity.attestation.bundles.exporting import export_bundle
from comity.attestation.bundles.offline import verify_bundle
from comity.attestation.policy.rules import compile_rules
from comity.attestation.state_machines import record_set as holdings_module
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


class Read:
    """The institute reads what north made, and somebody says something against it."""

    def __init__(self, **options: Any) -> None:
        self.world = MemoryCoalition(**options)
        self.north = self.world[NORTH]
        self.made = self.north.record_materialization(obtain_permit(self.world, self.north.intent("plain/a")))
        copy_execution_records(self.world, NORTH, INSTITUTE)
        self.runs = 0

    def agent(self, **changes: Any) -> SigningIdentity:
        """An agent of north's, by default one that observes all that north makes."""
        bounds: dict[str, Any] = {"kind": "agent", "actions": ("observe",), **changes}
        self.world.distribute_records(self.north.credential("agent/a", **bounds))
        return self.north.credentials["agent/a"][0]

    def credential(self) -> SignedRecord:
        return self.north.credentials["agent/a"][1]

    def decide(self) -> Any:
        self.runs += 1
        institute = self.world[INSTITUTE]
        return self.world.decide(
            institute.intent("plain/x", inputs=(self.made.id,), run=f"reads-{self.runs}")
        )

    def standing(self) -> str:
        standing: str = self.decide().status
        return standing


def failed(author: SigningIdentity, subject: bytes, at: int = START, number: int = 0) -> SignedRecord:
    body = Observation(salt=NO_SALT, claim="check", parameters={"number": number} if number else {})
    return author.create_record("observation", body, at, subject=(subject,), outcome="failed")


@pytest.fixture
def world() -> MemoryCoalition:
    return MemoryCoalition()


@pytest.fixture
def read() -> Read:
    return Read()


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
def test_report_outside_agent_credential_scope_is_ignored(read: Read, bounds: dict[str, Any]) -> None:
    read.world.distribute_records(failed(read.agent(**bounds), read.made.id))
    assert read.standing() == "permitted"


def test_report_under_widened_delegation_is_ignored(read: Read) -> None:
    read.agent(assets=(f"{NORTH}/plain/another",))
    read.world.distribute_records(
        read.north.credential("agent/b", under="agent/a", actions=("observe",), delegations=0, kind="agent")
    )
    read.world.distribute_records(failed(read.north.credentials["agent/b"][0], read.made.id))
    assert read.standing() == "permitted"


@pytest.mark.mostly_slow(6)
@pytest.mark.parametrize("actions", [("observe",), ("materialize",), ("approve", "observe")])
@pytest.mark.parametrize("kind", ["observation", "verification"])
def test_report_within_agent_credential_scope_causes_refusal(
    read: Read, kind: str, actions: tuple[str, ...]
) -> None:
    """And whoever judges again hears the same."""
    agent = read.agent(actions=actions)
    if kind == "observation":
        said = failed(agent, read.made.id)
    else:
        said = agent.create_record(
            "verification", Verification(salt=NO_SALT), START, subject=(read.made.id,), outcome="failed"
        )
    read.world.distribute_records(said)
    tracked = read.decide()
    assert tracked.status == "refused"
    assert f"{kind}_failed" in {cause.code for cause in tracked.causes}
    assert all(vote.body.adverse == (said.id,) for vote in tracked.votes.values())
    rejudged(read.world, tracked)


def rejudged(world: MemoryCoalition, tracked: Any) -> None:
    certificate = tracked.refusal or tracked.permit
    bundle = export_bundle((certificate.id,), world[INSTITUTE].holdings).to_bytes()
    assert verify_bundle(bundle, build_genesis_roots(world), ENGINES).level == "re-judged"


@pytest.mark.parametrize("sort", ["owner", "node"])
def test_report_by_organization_or_node_key_causes_refusal(read: Read, sort: str) -> None:
    read.world.distribute_records(failed(getattr(read.north, sort), read.made.id))
    assert read.standing() == "refused"


def test_report_against_intent_requires_credential_for_all_outputs() -> None:
    for assets, standing in ((f"{NORTH}/plain/**", "refused"), (f"{NORTH}/plain/b", "permitted")):
        read = Read()
        intent = read.north.intent("plain/b", "plain/c", run="two")
        read.world.distribute_records(failed(read.agent(assets=(assets,)), intent.id))
        assert read.world.decide(intent).status == standing


def test_approver_can_withdraw_own_approval_without_extra_permissions(world: MemoryCoalition) -> None:
    north = world[NORTH]
    board = world[BOARD]
    world.distribute_records(
        board.credential(
            "operator/dpo", classes=("data-protection-officer",), actions=("approve",), assets=("*/**",)
        )
    )
    intent = north.intent("pooled")
    approval = board.approve("operator/dpo", intent)
    world.distribute_records(approval)
    author = board.credentials["operator/dpo"][0]
    body = Observation(salt=NO_SALT, claim="approval")
    world.distribute_records(
        author.create_record("observation", body, START, subject=(approval.id,), outcome="withdrawn")
    )
    tracked = world.decide(intent)
    assert tracked.status == "deferred"
    assert "approval_missing" in {cause.code for cause in tracked.causes}


# What is taken back


def test_report_is_ignored_after_agent_credential_is_revoked(read: Read) -> None:
    """Nothing that a lost key says, before or after, holds up what was made; its organization says it once."""
    agent = read.agent()
    read.world.distribute_records(failed(agent, read.made.id))
    assert read.standing() == "refused"
    read.world.distribute_records(read.north.revoke(read.credential().id))
    assert read.standing() == "permitted"
    read.world.distribute_records(failed(agent, read.made.id, number=1))
    tracked = read.decide()
    assert tracked.status == "permitted"
    assert all(vote.body.adverse == () for vote in tracked.votes.values())
    rejudged(read.world, tracked)


def test_report_is_ignored_after_delegator_credential_is_revoked(read: Read) -> None:
    read.agent(delegations=2)
    read.world.distribute_records(
        read.north.credential("agent/b", under="agent/a", actions=("observe",), delegations=1, kind="agent")
    )
    read.world.distribute_records(failed(read.north.credentials["agent/b"][0], read.made.id))
    assert read.standing() == "refused"
    read.world.distribute_records(read.north.revoke(read.credential().id))
    assert read.standing() == "permitted"


@pytest.mark.slow
@pytest.mark.parametrize("by", ["owner", "itself"])
@pytest.mark.parametrize("sort", ["owner", "node", "agent"])
def test_revoked_report_no_longer_blocks_step(read: Read, sort: str, by: str) -> None:
    author = read.agent() if sort == "agent" else getattr(read.north, sort)
    said = failed(author, read.made.id)
    read.world.distribute_records(said)
    assert read.standing() == "refused"
    read.world.distribute_records(
        read.north.revoke(said.id, by=read.north.owner if by == "owner" else author)
    )
    tracked = read.decide()
    assert tracked.status == "permitted"
    rejudged(read.world, tracked)


def test_report_still_applies_after_unauthorized_revocation(read: Read) -> None:
    other = read.north.credential("operator/other", actions=("observe",))
    read.world.distribute_records(other)
    said = failed(read.north.node, read.made.id)
    read.world.distribute_records(said)
    for author in (
        read.world[SOUTH].owner,
        read.world[SOUTH].node,
        read.north.credentials["operator/other"][0],
    ):
        read.world.distribute_records(read.north.revoke(said.id, by=author))
    assert read.standing() == "refused"


# How much of it


@pytest.mark.slow
def test_unauthorized_report_flood_is_capped_and_hides_no_valid_report(
    read: Read, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A decision looks at a bounded number of them, however many are held."""
    liar = read.world[SOUTH]
    flood = [failed(liar.node, read.made.id, number=n + 1) for n in range(3 * ADVERSE_PER_SUBJECT_MAX)]
    read.world.distribute_records(*flood)
    holdings = read.world[INSTITUTE].holdings
    assert all(record.id in holdings.state for record in flood)
    assert len(find_adverse_records({read.made.id}, holdings)[0]) == ADVERSE_PER_SUBJECT_MAX
    assert read.standing() == "permitted"
    # Who is entitled is heard beside it, and the organization's own word before all that its agents say.
    agents = [failed(read.agent(), read.made.id, number=n + 1) for n in range(2 * ADVERSE_PER_SUBJECT_MAX)]
    read.world.distribute_records(*agents)
    said = failed(read.north.owner, read.made.id)
    read.world.distribute_records(said)
    looked_at = find_adverse_records({read.made.id}, holdings)[0]
    assert said.id in looked_at
    assert len(looked_at) == 2 * ADVERSE_PER_SUBJECT_MAX
    assert read.standing() == "refused"


@pytest.mark.slow
def test_report_flood_truncation_is_independent_of_arrival_order(read: Read) -> None:
    flood = [failed(read.north.node, read.made.id, number=n + 1) for n in range(ADVERSE_PER_SUBJECT_MAX + 40)]
    flood += [failed(read.north.owner, read.made.id, number=n + 1) for n in range(9)]
    read.world.distribute_records(*flood, only=[INSTITUTE])
    read.world.distribute_records(*reversed(flood), only=[BOARD])
    one, other = (
        find_adverse_records({read.made.id}, read.world[name].holdings)[0] for name in (INSTITUTE, BOARD)
    )
    assert set(one) == set(other)
    assert {record.id for record in flood[-9:]} <= set(one)


# Owner policies


def consenting(member: MemoryOrganization, name: str, number: int, *consents: Consent) -> SignedRecord:
    body = OwnerPolicy(salt=NO_SALT, consents=consents)
    return member.owner.create_record("owner_policy", body, START - 400, name=name, number=number)


def test_rejects_owner_policy_with_nonstandard_name(world: MemoryCoalition) -> None:
    """An owner policy has one name, so a number says which of two is the newer."""
    south = world[SOUTH]
    institute = world[INSTITUTE]
    made = materialize_released_asset(world, SOUTH)
    copy_execution_records(world, SOUTH, INSTITUTE)
    standing = Consent(data_class="*", mode="standing", until=START + YEAR)
    for name in ("old", "", "Owner", "owner "):
        lax = consenting(south, name, 5, standing)
        (rejected,) = institute.holdings.admit([lax]).rejected
        assert isinstance(rejected[1], VerificationError)
        assert rejected[1].reason == "name_wrong"
    world.distribute_records(consenting(south, "owner", 1))
    intent = institute.intent("plain/x", inputs=(made.id,))
    assert world.decide(intent, down=(SOUTH,)).status == "deferred"


def test_owner_rules_are_limited_in_bytes(world: MemoryCoalition) -> None:
    """They are bounded in bytes, and so is what each arrival costs everybody."""
    south = world[SOUTH]
    head = '@id("ok") permit(principal, action, resource); // '
    right = south.owner_policy(rules=head + "x" * (OWNER_RULES_BYTES_MAX - len(head)))
    assert world[NORTH].holdings.admit([right]).admitted
    for beyond in ("x" * (OWNER_RULES_BYTES_MAX + 1 - len(head)), "\u00e9" * (OWNER_RULES_BYTES_MAX // 2)):
        with pytest.raises(ValueError, match="at most 8192 bytes"):
            south.owner_policy(2, rules=head + beyond)


def test_policy_not_listed_in_any_epoch_is_not_compiled(
    world: MemoryCoalition, monkeypatch: pytest.MonkeyPatch
) -> None:
    compiled: list[str] = []

    def counted(text: str) -> Any:
        compiled.append(text)
        return compile_rules(text)

    monkeypatch.setattr(holdings_module, "compile_rules", counted)
    idle = world[SOUTH].owner.create_record("policy", build_policy_body("nonsense"), START, name="idle")
    assert world[NORTH].holdings.admit([idle]).admitted
    assert compiled == []
    assert world.decide(world[NORTH].intent("plain/a")).status == "permitted"


def test_verifier_compiles_only_rules_that_targets_depend_on(
    world: MemoryCoalition, monkeypatch: pytest.MonkeyPatch
) -> None:
    compiled: list[bytes] = []
    monkeypatch.setattr(offline_module, "validate_policy_rules", lambda record: compiled.append(record.id))
    monkeypatch.setattr(holdings_module, "validate_policy_rules", lambda record: compiled.append(record.id))
    policies = [world[SOUTH].owner_policy(n) for n in range(3)]
    bundle = Bundle(
        world.genesis.id, (policies[0].id,), (world.genesis,), tuple(sorted(policies, key=lambda r: r.id))
    )
    with pytest.raises(VerificationError, match="record_foreign"):
        verify_bundle(bundle.to_bytes(), build_genesis_roots(world), ENGINES)
    assert compiled == []
    alone = Bundle(world.genesis.id, (policies[0].id,), (world.genesis,), (policies[0],))
    assert verify_bundle(alone.to_bytes(), build_genesis_roots(world), ENGINES).records == 1
    assert compiled == [policies[0].id]


def test_verifier_rejects_rules_that_do_not_compile(world: MemoryCoalition) -> None:
    broken = world[SOUTH].owner_policy(rules="nonsense")
    bundle = Bundle(world.genesis.id, (broken.id,), (world.genesis,), (broken,))
    with pytest.raises(VerificationError, match="record_unreadable"):
        verify_bundle(bundle.to_bytes(), build_genesis_roots(world), ENGINES)


# In which characters


@pytest.mark.parametrize(
    "partition", ["2024\x1b[2K\x1b[1A re-judged", "a\nb", "\x9b2J", "abc\u202edef", "\u2066x"]
)
def test_rejects_records_with_terminal_or_bidi_control_characters(
    world: MemoryCoalition, partition: str
) -> None:
    """What people see beside their own words cannot write over them: nobody holds such a record."""
    north = world[NORTH]
    said_in: tuple[dict[str, Any], ...] = (
        {"partition": partition},
        {"columns": (partition,)},
        {"media_type": partition},
    )
    for changes in said_in:
        item = OutputPartition(generation=1, partition=changes.pop("partition", ""))
        group = PartitionGroup(asset=f"{NORTH}/plain/a", items=(item,), **changes)
        intent = north.intent(groups=(group,))
        (rejected,) = world[SOUTH].holdings.admit([intent]).rejected
        assert isinstance(rejected[1], DecodeError)
    for parameters in ({"x": partition}, {partition: "x"}):
        body = Observation(salt=NO_SALT, claim="check", parameters=parameters)
        said = north.node.create_record("observation", body, START, subject=(bytes(32),), outcome="passed")
        assert world[SOUTH].holdings.admit([said]).rejected


def test_accepts_non_ascii_partition_names(world: MemoryCoalition) -> None:
    north = world[NORTH]
    for partition in ("Übersicht 2024", "患者", "مريض", "a\u200db"):
        group = PartitionGroup(
            asset=f"{NORTH}/plain/a", items=(OutputPartition(generation=1, partition=partition),)
        )
        assert world.decide(north.intent(groups=(group,), run=partition)).status == "permitted"
