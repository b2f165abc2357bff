"""Tests boundary conditions of credentials, launch tickets, and approvals.

Each condition is tested in isolation, and each time limit to the second.
"""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.authority.credentials import (
    CredentialChain,
    check_credential_scope,
    find_launch_ticket,
    find_widened_field,
    verify_credential_chain,
)
from comity.attestation.authority.findings import Finding
from comity.attestation.evaluation.approvals import evaluate_approvals
from comity.protocol.bodies.execution import Observation, OutputPartition, PartitionGroup
from comity.protocol.bodies.governance import AuthorityClass, Credential, Taxonomy
from comity.protocol.bodies.outcome import OutcomeKind
from comity.protocol.limits import CHAIN_MAX
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import sha256
from comity.protocol.serialization.verified import VerifiedRecord
from memory_coalition import (
    BOARD,
    INSTITUTE,
    NORTH,
    SOUTH,
    START,
    MemoryCoalition,
    build_taxonomy_body,
    derive_test_key,
)

DPO = "data-protection-officer"
APPROVER = "operator/dpo"
ASSETS = (f"{INSTITUTE}/**",)


def get_verified_records(
    coalition: MemoryCoalition, *records: SignedRecord
) -> dict[bytes, VerifiedRecord[Any]]:
    """Records as an ask that relies on exactly these would bring them."""
    record_set = coalition[INSTITUTE].record_set
    assert not record_set.admit(records).rejected
    records_by_id = {record.id: record_set.get(record.id) for record in records}
    return {i: record for i, record in records_by_id.items() if record is not None}


def verify_chain(
    coalition: MemoryCoalition, last: SignedRecord, *above: SignedRecord, t: int = START
) -> CredentialChain | Finding:
    return verify_credential_chain(
        last.id,
        get_verified_records(coalition, last, *above),
        coalition[INSTITUTE].record_set.epoch,
        coalition.taxonomy,
        t,
    )


def get_cause_code(finding: object) -> str:
    assert isinstance(finding, Finding)
    return finding.cause.code


@pytest.fixture
def coalition() -> MemoryCoalition:
    return MemoryCoalition()


# Chains


def test_credential_validity_includes_start_and_excludes_end(coalition: MemoryCoalition) -> None:
    link = coalition[INSTITUTE].credential("operator/a", not_before=START, not_after=START + 10)
    assert get_cause_code(verify_chain(coalition, link, t=START - 1)) == "credential_early"
    assert isinstance(verify_chain(coalition, link, t=START), CredentialChain)
    assert isinstance(verify_chain(coalition, link, t=START + 9), CredentialChain)
    assert get_cause_code(verify_chain(coalition, link, t=START + 10)) == "credential_expired"


def test_delegated_credential_expires_with_its_parent(coalition: MemoryCoalition) -> None:
    """Each link's time is looked at, also where the one below could not have been narrowed to it."""
    institute = coalition[INSTITUTE]
    lead_credential = institute.credential("operator/lead", not_before=START - 20, not_after=START + 10)
    below = institute.credential(
        "agent/a", delegator="operator/lead", delegations=0, not_before=START - 20, not_after=START + 10
    )
    assert isinstance(verify_chain(coalition, below, lead_credential, t=START + 9), CredentialChain)
    assert (
        get_cause_code(verify_chain(coalition, below, lead_credential, t=START + 10)) == "credential_expired"
    )


def build_chain(coalition: MemoryCoalition, links: int) -> list[SignedRecord]:
    institute = coalition[INSTITUTE]
    records: list[SignedRecord] = []
    for number in range(links):
        parent = f"agent/{number - 1}" if number else None
        records.append(
            institute.credential(f"agent/{number}", delegator=parent, delegations=links - 1 - number)
        )
    return records[::-1]


def test_credential_chain_length_is_limited(coalition: MemoryCoalition) -> None:
    result = verify_chain(coalition, *build_chain(coalition, CHAIN_MAX))
    assert isinstance(result, CredentialChain)
    assert len(result.links) == CHAIN_MAX
    assert (
        get_cause_code(verify_chain(coalition, *build_chain(coalition, CHAIN_MAX + 1)))
        == "credential_chain_long"
    )


def test_chain_rejects_non_credential_record(coalition: MemoryCoalition) -> None:
    record = coalition[INSTITUTE].certificate
    assert get_cause_code(verify_chain(coalition, record)) == "credential_wrong"


def test_missing_parent_credential_defers_and_reports_its_id(coalition: MemoryCoalition) -> None:
    lead_credential, agent = build_chain(coalition, 2)[::-1]
    get_verified_records(coalition, lead_credential)
    result = verify_chain(coalition, agent)
    assert get_cause_code(result) == "credential_missing"
    assert result.mode is OutcomeKind.DEFER
    assert result.needs[0].parameters == {"id": lead_credential.id.hex()[:16]}


def test_root_credential_must_be_signed_by_key_in_epoch() -> None:
    """A key that the organization had under another epoch roots nothing from then on."""
    coalition = MemoryCoalition()
    other = MemoryCoalition((BOARD, NORTH, SOUTH))
    link = coalition[INSTITUTE].credential("operator/a")
    dependency_records = get_verified_records(coalition, link)
    own_epoch = coalition[INSTITUTE].record_set.epoch
    other_epoch = other[NORTH].record_set.epoch
    assert isinstance(
        verify_credential_chain(link.id, dependency_records, own_epoch, coalition.taxonomy, START),
        CredentialChain,
    )
    assert (
        get_cause_code(
            verify_credential_chain(link.id, dependency_records, other_epoch, coalition.taxonomy, START)
        )
        == "credential_unrooted"
    )


def test_node_signed_credential_is_not_valid_root(coalition: MemoryCoalition) -> None:
    """A certificate vouches for a node's key and is no link: only organizations and holders delegate."""
    institute = coalition[INSTITUTE]
    own_record = next(
        iter(get_verified_records(coalition, institute.credentials["automation/main"][1]).values())
    ).body
    signed = institute.node.create_record("credential", own_record, START - 500, name="signed")
    assert get_cause_code(verify_chain(coalition, signed, institute.certificate)) == "credential_wrong"
    assert get_cause_code(verify_chain(coalition, signed)) == "credential_missing"


@pytest.mark.parametrize(
    ("issuers", "code"),
    [((), None), ((INSTITUTE,), None), ((NORTH,), "authority_class_not_issued")],
)
def test_authority_class_requires_issuer_allowed_by_taxonomy(
    issuers: tuple[str, ...], code: str | None
) -> None:
    body = Taxonomy(salt=sha256(b"t"), classes=(AuthorityClass("data-steward", 600_000, issuers=issuers),))
    coalition = MemoryCoalition(taxonomy=body)
    result = verify_chain(coalition, coalition[INSTITUTE].credential("operator/a"))
    assert code is None if isinstance(result, CredentialChain) else get_cause_code(result) == code
    assert isinstance(result, CredentialChain) == (code is None)


def test_root_credential_with_unknown_authority_class_is_rejected(coalition: MemoryCoalition) -> None:
    link = coalition[INSTITUTE].credential("operator/a", classes=("data-steward", "invented"))
    result = verify_chain(coalition, link)
    assert get_cause_code(result) == "authority_class_unknown"
    assert result.cause.parameters == {"authority_class": "invented"}


ABOVE = Credential(
    salt=NO_SALT,
    subject=f"spiffe://{INSTITUTE}/operator/lead",
    subject_kind="person",
    key=derive_test_key("lead").public_key,
    classes=("a", "b"),
    actions=("materialize",),
    assets=(f"{INSTITUTE}/plain/**",),
    realms=("production",),
    purposes=("care",),
    not_before=START,
    not_after=START + 100,
    delegations=1,
)


@pytest.mark.parametrize(
    ("changes", "bound"),
    [
        ({}, None),
        ({"delegations": 1}, "delegations"),
        ({"delegations": 2}, "delegations"),
        ({"not_before": START - 1}, "validity"),
        ({"not_after": START + 101}, "validity"),
        ({"not_before": START + 1, "not_after": START + 99}, None),
        ({"classes": ("a",)}, None),
        ({"classes": ("a", "c")}, "classes"),
        ({"actions": ("approve",)}, "actions"),
        ({"realms": ("preview/x",)}, "realms"),
        ({"purposes": ()}, "purposes"),
        ({"purposes": ("care", "study")}, "purposes"),
        ({"assets": (f"{INSTITUTE}/plain/a", f"{INSTITUTE}/other")}, "assets"),
        ({"assets": (f"{INSTITUTE}/plain/a", f"{INSTITUTE}/plain/b")}, None),
    ],
)
def test_widened_delegation_reports_exceeded_bound(changes: dict[str, Any], bound: str | None) -> None:
    below = msgspec.structs.replace(ABOVE, **{"delegations": 0, **changes})
    assert find_widened_field(below, ABOVE) == bound


def test_credential_without_purpose_limit_can_delegate_any_purpose() -> None:
    all_purposes = msgspec.structs.replace(ABOVE, purposes=())
    below = msgspec.structs.replace(ABOVE, delegations=0)
    assert find_widened_field(below, all_purposes) is None
    assert find_widened_field(msgspec.structs.replace(below, purposes=()), all_purposes) is None


def test_delegated_asset_pattern_may_fit_any_parent_pattern() -> None:
    above = msgspec.structs.replace(ABOVE, assets=(f"{INSTITUTE}/x", f"{INSTITUTE}/plain/**"))
    assert find_widened_field(msgspec.structs.replace(ABOVE, delegations=0), above) is None


@pytest.mark.parametrize(
    ("changes", "action", "asset", "realm", "purpose", "bound"),
    [
        ({}, "materialize", "plain/a", "production", "care", None),
        ({"purposes": ("care",)}, "materialize", "plain/a", "production", "care", None),
        ({}, "approve", "plain/a", "production", "care", "actions"),
        (
            {"assets": (f"{INSTITUTE}/x", f"{INSTITUTE}/plain/*")},
            "materialize",
            "plain/a",
            "production",
            "",
            None,
        ),
        ({"assets": (f"{INSTITUTE}/x",)}, "materialize", "plain/a", "production", "care", "assets"),
        ({}, "materialize", "plain/a", "preview/x", "care", "realms"),
        ({"purposes": ("care",)}, "materialize", "plain/a", "production", "study", "purposes"),
    ],
)
def test_out_of_scope_request_reports_violated_bound(
    coalition: MemoryCoalition,
    changes: dict[str, Any],
    action: str,
    asset: str,
    realm: str,
    purpose: str,
    bound: str | None,
) -> None:
    chain = verify_chain(coalition, coalition[INSTITUTE].credential("operator/a", **changes))
    assert isinstance(chain, CredentialChain)
    problem = check_credential_scope(chain, action, f"{INSTITUTE}/{asset}", realm, purpose)
    assert (problem.cause.parameters["bound"] if problem else None) == bound


# Launch tickets


def find_ticket(
    coalition: MemoryCoalition, intent: SignedRecord, *tickets: SignedRecord, who: str, t: int = START
) -> Any:
    chain = verify_chain(coalition, coalition[INSTITUTE].credentials[who][1])
    assert isinstance(chain, CredentialChain)
    verified = get_verified_records(coalition, intent)[intent.id]
    return find_launch_ticket(verified, chain, get_verified_records(coalition, *tickets), t)


@pytest.mark.parametrize(
    ("changes", "code", "bound"),
    [
        ({}, None, None),
        ({"not_before": START + 1}, "ticket_expired", None),
        ({"not_before": START, "not_after": START + 1}, None, None),
        ({"not_after": START}, "ticket_expired", None),
        ({"run": "another"}, "ticket_bound", "run"),
        # One for whichever run comes first covers only an intent that names it.
        ({"run": ""}, "ticket_bound", "run"),
        ({"job": "another"}, "ticket_bound", "job"),
        ({"purpose": "care"}, None, None),
        ({"purpose": "study"}, "ticket_bound", "purpose"),
        ({"assets": ("plain/a",)}, "ticket_bound", "assets"),
        ({"assets": ("plain/a", "plain/b")}, None, None),
        ({"partitions": ("mon", "tue")}, None, None),
        ({"partitions": ("mon", "tue", "wed")}, None, None),
        ({"partitions": ("mon",)}, "ticket_bound", "partitions"),
    ],
)
def test_ticket_must_cover_run_job_purpose_assets_and_partitions(
    coalition: MemoryCoalition, changes: dict[str, Any], code: str | None, bound: str | None
) -> None:
    institute = coalition[INSTITUTE]
    institute.credential("operator/a")
    groups = (
        PartitionGroup(f"{INSTITUTE}/plain/a", (OutputPartition(generation=1, partition="mon"),)),
        PartitionGroup(
            f"{INSTITUTE}/plain/b",
            (OutputPartition(generation=1, partition="mon"), OutputPartition(1, "tue")),
        ),
    )
    intent = institute.intent(who="operator/a", groups=groups)
    fields: dict[str, Any] = {"assets": ("plain/**",), **changes}
    ticket = institute.ticket("operator/a", **fields)
    result = find_ticket(coalition, intent, ticket, who="operator/a")
    if code is None:
        assert isinstance(result, VerifiedRecord)
        assert result.id == ticket.id
    else:
        assert get_cause_code(result) == code
        assert result.cause.parameters.get("bound") == bound


def test_matching_ticket_is_found_among_mismatched_tickets(coalition: MemoryCoalition) -> None:
    institute = coalition[INSTITUTE]
    institute.credential("operator/a")
    intent = institute.intent("plain/a", who="operator/a")
    valid_ticket = institute.ticket("operator/a", ["plain/a"])
    wrong_tickets = [institute.ticket("operator/a", ["plain/b"], run=f"run-{n}") for n in range(4)]
    assert (
        find_ticket(coalition, intent, *wrong_tickets, valid_ticket, who="operator/a").id == valid_ticket.id
    )
    assert get_cause_code(find_ticket(coalition, intent, *wrong_tickets, who="operator/a")) == "ticket_bound"


def test_ticket_from_another_holder_is_ignored(coalition: MemoryCoalition) -> None:
    institute = coalition[INSTITUTE]
    institute.credential("operator/a")
    institute.credential("operator/b")
    intent = institute.intent("plain/a", who="operator/a")
    coalition.distribute_records(institute.credentials["operator/b"][1])
    other = institute.ticket("operator/b", ["plain/a"])
    result = find_ticket(coalition, intent, other, who="operator/a")
    assert get_cause_code(result) == "ticket_missing"
    assert result.mode is OutcomeKind.DEFER


def test_holders_approval_is_not_accepted_as_ticket(coalition: MemoryCoalition) -> None:
    institute = coalition[INSTITUTE]
    institute.credential("operator/a", actions=("materialize", "approve"))
    intent = institute.intent("plain/a", who="operator/a")
    coalition.distribute_records(institute.credentials["operator/a"][1])
    approval = institute.approve("operator/a", intent)
    assert get_cause_code(find_ticket(coalition, intent, approval, who="operator/a")) == "ticket_missing"


def test_only_automation_using_intent_signing_key_needs_no_ticket(coalition: MemoryCoalition) -> None:
    institute = coalition[INSTITUTE]
    cases = (
        ("automation/own", "automation", "node/n1", None),
        ("operator/node", "person", "node/n1", "ticket_missing"),
        ("automation/apart", "automation", None, "ticket_missing"),
    )
    for who, kind, held_by, code in cases:
        institute.credential(who, kind=kind, holder_key=held_by)
        result = find_ticket(coalition, institute.intent("plain/a", who=who), who=who)
        assert (None if result is None else get_cause_code(result)) == code, who


# Approvals


class ApprovalScenario:
    """An intent of the institute that waits for the word of South's officer."""

    def __init__(self, *assets: str) -> None:
        self.memory_coalition = MemoryCoalition()
        self.intent = self.memory_coalition[INSTITUTE].intent(*(assets or ("pooled",)), run="asked")
        self.add_officer()

    def add_officer(self, member: str = SOUTH, **changes: Any) -> SignedRecord:
        fields: dict[str, Any] = {"classes": (DPO,), "actions": ("approve",), "assets": ASSETS, **changes}
        return self.memory_coalition[member].credential(APPROVER, **fields)

    def evaluate_approvals(
        self,
        *approvals: SignedRecord,
        without_chain: bool = False,
        who: str = "automation/main",
        t: int = START,
    ) -> tuple[frozenset[str], list[str]]:
        """The classes that approved, and the reasons why others do not count."""
        coalition = self.memory_coalition
        institute = self.memory_coalition[INSTITUTE]
        links = [c for m in (SOUTH, INSTITUTE) for _, c in coalition[m].credentials.values()]
        dependency_records = get_verified_records(coalition, *links, *approvals)
        requester = verify_credential_chain(
            institute.credentials[who][1].id,
            dependency_records,
            institute.record_set.epoch,
            coalition.taxonomy,
            START,
        )
        assert isinstance(requester, CredentialChain)
        if without_chain:
            dependency_records = {r.id: dependency_records[r.id] for r in approvals}
        verified = get_verified_records(coalition, self.intent)[self.intent.id]
        classes, notes = evaluate_approvals(
            verified, requester, dependency_records, institute.record_set.epoch, coalition.taxonomy, t
        )
        assert all(note.mode is OutcomeKind.EXECUTE for note in notes)
        return classes, [str(note.cause.parameters["reason"]) for note in notes]


@pytest.fixture
def scenario() -> ApprovalScenario:
    return ApprovalScenario()


def test_approval_carries_authority_classes_of_approver(scenario: ApprovalScenario) -> None:
    approval = scenario.memory_coalition[SOUTH].approve(APPROVER, scenario.intent)
    assert scenario.evaluate_approvals(approval) == (frozenset({DPO}), [])
    assert scenario.evaluate_approvals() == (frozenset(), [])


def test_approval_with_other_outcome_is_rejected(scenario: ApprovalScenario) -> None:
    holder, _ = scenario.memory_coalition[SOUTH].credentials[APPROVER]
    body = Observation(salt=NO_SALT, claim="approval", shown=scenario.intent.header.body.digest)
    approval = holder.create_record(
        "observation", body, START, subject=(scenario.intent.id,), outcome="passed"
    )
    assert scenario.evaluate_approvals(approval) == (frozenset(), ["not_an_approval"])


@pytest.mark.parametrize("signer", ["owner", "node"])
def test_approval_signed_by_organization_or_node_key_is_rejected(
    scenario: ApprovalScenario, signer: str
) -> None:
    """An organization or its node approves nothing: a person does, by the key of a credential."""
    body = Observation(salt=NO_SALT, claim="approval", shown=scenario.intent.header.body.digest)
    author = getattr(scenario.memory_coalition[SOUTH], signer)
    approval = author.create_record(
        "observation", body, START, subject=(scenario.intent.id,), outcome="approved"
    )
    assert scenario.evaluate_approvals(approval) == (frozenset(), ["not_an_approval"])


def test_non_approval_observation_is_ignored(scenario: ApprovalScenario) -> None:
    approval = scenario.memory_coalition[SOUTH].approve(APPROVER, scenario.intent, claim="check")
    assert scenario.evaluate_approvals(approval) == (frozenset(), [])


def test_approval_for_another_intent_is_rejected(scenario: ApprovalScenario) -> None:
    """What was shown may be equal: the approval is for the intent that its header lists."""
    other = scenario.memory_coalition[INSTITUTE].intent("pooled", run="other")
    holder, _ = scenario.memory_coalition[SOUTH].credentials[APPROVER]
    body = Observation(salt=NO_SALT, claim="approval", shown=scenario.intent.header.body.digest)
    approval = holder.create_record("observation", body, START, subject=(other.id,), outcome="approved")
    assert scenario.evaluate_approvals(approval) == (frozenset(), ["another_intent"])


@pytest.mark.parametrize(("not_after", "counts"), [(0, True), (START + 1, True), (START, False)])
def test_approval_expires_at_not_after(scenario: ApprovalScenario, not_after: int, *, counts: bool) -> None:
    approval = scenario.memory_coalition[SOUTH].approve(APPROVER, scenario.intent, not_after=not_after)
    assert scenario.evaluate_approvals(approval) == (
        (frozenset({DPO}), []) if counts else (frozenset(), ["expired"])
    )


def test_approval_without_credential_chain_is_rejected(scenario: ApprovalScenario) -> None:
    approval = scenario.memory_coalition[SOUTH].approve(APPROVER, scenario.intent)
    assert scenario.evaluate_approvals(approval, without_chain=True) == (frozenset(), ["credential_missing"])


def test_self_approval_under_another_name_is_rejected(scenario: ApprovalScenario) -> None:
    """The key of the node that asks, in a credential for somebody else."""
    scenario.memory_coalition[INSTITUTE].credential(
        APPROVER, holder_key="node/n1", classes=(DPO,), actions=("approve",), assets=ASSETS
    )
    approval = scenario.memory_coalition[INSTITUTE].approve(APPROVER, scenario.intent)
    assert scenario.evaluate_approvals(approval) == (frozenset(), ["own_intent"])


def test_self_approval_with_another_key_is_rejected(scenario: ApprovalScenario) -> None:
    scenario.memory_coalition[INSTITUTE].credential("operator/both")
    requester = scenario.memory_coalition[INSTITUTE].credentials["operator/both"]
    second = scenario.memory_coalition[INSTITUTE].credential(
        "operator/both", holder_key="second key", classes=(DPO,), actions=("approve",), assets=ASSETS
    )
    approval = scenario.memory_coalition[INSTITUTE].approve("operator/both", scenario.intent)
    scenario.memory_coalition[INSTITUTE].credentials["operator/first"] = requester
    assert second.id != requester[1].id
    assert scenario.evaluate_approvals(approval, who="operator/first") == (frozenset(), ["own_intent"])


def test_approval_by_requesters_delegator_is_rejected(scenario: ApprovalScenario) -> None:
    institute = scenario.memory_coalition[INSTITUTE]
    institute.credential(
        "operator/lead", classes=(DPO,), actions=("approve", "materialize"), assets=ASSETS, delegations=2
    )
    institute.credential("agent/a", delegator="operator/lead", classes=(DPO,), actions=("materialize",))
    approval = institute.approve("operator/lead", scenario.intent)
    assert scenario.evaluate_approvals(approval, who="agent/a") == (frozenset(), ["own_intent"])


def test_approver_credential_must_cover_every_output() -> None:
    """Every class of the intent lies within the approver's bounds, not only the first."""
    scenario = ApprovalScenario("pooled", "plain/b")
    fields: dict[str, Any] = {"classes": (DPO,), "actions": ("approve",)}
    scenario.memory_coalition[SOUTH].credential(APPROVER, assets=(f"{INSTITUTE}/pooled",), **fields)
    approval = scenario.memory_coalition[SOUTH].approve(APPROVER, scenario.intent)
    assert scenario.evaluate_approvals(approval) == (frozenset(), ["credential_bound"])
    both_assets = (f"{INSTITUTE}/pooled", f"{INSTITUTE}/plain/b")
    scenario.memory_coalition[SOUTH].credential(APPROVER, assets=both_assets, **fields)
    approval = scenario.memory_coalition[SOUTH].approve(APPROVER, scenario.intent)
    assert scenario.evaluate_approvals(approval) == (frozenset({DPO}), [])


def test_multiple_approvals_are_combined_and_expired_one_is_reported(scenario: ApprovalScenario) -> None:
    scenario.memory_coalition[SOUTH].credential(
        "operator/two", classes=("data-steward",), actions=("approve",), assets=ASSETS
    )
    first = scenario.memory_coalition[SOUTH].approve(APPROVER, scenario.intent)
    second = scenario.memory_coalition[SOUTH].approve("operator/two", scenario.intent)
    expired_approval = scenario.memory_coalition[SOUTH].approve(APPROVER, scenario.intent, not_after=START)
    assert scenario.evaluate_approvals(first, second, expired_approval) == (
        frozenset({DPO, "data-steward"}),
        ["expired"],
    )
    assert {entry.name for entry in build_taxonomy_body().classes} >= {DPO, "data-steward"}
