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


def held(world: MemoryCoalition, *records: SignedRecord) -> dict[bytes, VerifiedRecord[Any]]:
    """Records as an ask that relies on exactly these would bring them."""
    holdings = world[INSTITUTE].holdings
    assert not holdings.admit(records).rejected
    found = {record.id: holdings.get(record.id) for record in records}
    return {i: record for i, record in found.items() if record is not None}


def read(
    world: MemoryCoalition, last: SignedRecord, *above: SignedRecord, t: int = START
) -> CredentialChain | Finding:
    return verify_credential_chain(
        last.id, held(world, last, *above), world[INSTITUTE].holdings.epoch, world.taxonomy, t
    )


def code_of(finding: object) -> str:
    assert isinstance(finding, Finding)
    return finding.cause.code


@pytest.fixture
def world() -> MemoryCoalition:
    return MemoryCoalition()


# Chains


def test_credential_validity_includes_start_and_excludes_end(world: MemoryCoalition) -> None:
    link = world[INSTITUTE].credential("operator/a", not_before=START, not_after=START + 10)
    assert code_of(read(world, link, t=START - 1)) == "credential_early"
    assert isinstance(read(world, link, t=START), CredentialChain)
    assert isinstance(read(world, link, t=START + 9), CredentialChain)
    assert code_of(read(world, link, t=START + 10)) == "credential_expired"


def test_delegated_credential_expires_with_its_parent(world: MemoryCoalition) -> None:
    """Each link's time is looked at, also where the one below could not have been narrowed to it."""
    institute = world[INSTITUTE]
    lead = institute.credential("operator/lead", not_before=START - 20, not_after=START + 10)
    below = institute.credential(
        "agent/a", under="operator/lead", delegations=0, not_before=START - 20, not_after=START + 10
    )
    assert isinstance(read(world, below, lead, t=START + 9), CredentialChain)
    assert code_of(read(world, below, lead, t=START + 10)) == "credential_expired"


def chain_of(world: MemoryCoalition, links: int) -> list[SignedRecord]:
    institute = world[INSTITUTE]
    records: list[SignedRecord] = []
    for number in range(links):
        under = f"agent/{number - 1}" if number else None
        records.append(institute.credential(f"agent/{number}", under=under, delegations=links - 1 - number))
    return records[::-1]


def test_credential_chain_length_is_limited(world: MemoryCoalition) -> None:
    found = read(world, *chain_of(world, CHAIN_MAX))
    assert isinstance(found, CredentialChain)
    assert len(found.links) == CHAIN_MAX
    assert code_of(read(world, *chain_of(world, CHAIN_MAX + 1))) == "credential_chain_long"


def test_chain_rejects_non_credential_record(world: MemoryCoalition) -> None:
    record = world[INSTITUTE].certificate
    assert code_of(read(world, record)) == "credential_wrong"


def test_missing_parent_credential_defers_and_reports_its_id(world: MemoryCoalition) -> None:
    lead, agent = chain_of(world, 2)[::-1]
    held(world, lead)
    found = read(world, agent)
    assert code_of(found) == "credential_missing"
    assert found.mode is OutcomeKind.DEFER
    assert found.needs[0].parameters == {"id": lead.id.hex()[:16]}


def test_root_credential_must_be_signed_by_key_in_epoch() -> None:
    """A key that the organization had under another epoch roots nothing from then on."""
    world = MemoryCoalition()
    other = MemoryCoalition((BOARD, NORTH, SOUTH))
    link = world[INSTITUTE].credential("operator/a")
    relied = held(world, link)
    here = world[INSTITUTE].holdings.epoch
    there = other[NORTH].holdings.epoch
    assert isinstance(verify_credential_chain(link.id, relied, here, world.taxonomy, START), CredentialChain)
    assert (
        code_of(verify_credential_chain(link.id, relied, there, world.taxonomy, START))
        == "credential_unrooted"
    )


def test_node_signed_credential_is_not_valid_root(world: MemoryCoalition) -> None:
    """A certificate vouches for a node's key and is no link: only organizations and holders delegate."""
    institute = world[INSTITUTE]
    own = next(iter(held(world, institute.credentials["automation/main"][1]).values())).body
    signed = institute.node.create_record("credential", own, START - 500, name="signed")
    assert code_of(read(world, signed, institute.certificate)) == "credential_wrong"
    assert code_of(read(world, signed)) == "credential_missing"


@pytest.mark.parametrize(
    ("issuers", "code"),
    [((), None), ((INSTITUTE,), None), ((NORTH,), "authority_class_not_issued")],
)
def test_authority_class_requires_issuer_allowed_by_taxonomy(
    issuers: tuple[str, ...], code: str | None
) -> None:
    body = Taxonomy(salt=sha256(b"t"), classes=(AuthorityClass("data-steward", 600_000, issuers=issuers),))
    world = MemoryCoalition(taxonomy=body)
    found = read(world, world[INSTITUTE].credential("operator/a"))
    assert code is None if isinstance(found, CredentialChain) else code_of(found) == code
    assert isinstance(found, CredentialChain) == (code is None)


def test_root_credential_with_unknown_authority_class_is_rejected(world: MemoryCoalition) -> None:
    link = world[INSTITUTE].credential("operator/a", classes=("data-steward", "invented"))
    found = read(world, link)
    assert code_of(found) == "authority_class_unknown"
    assert found.cause.parameters == {"authority_class": "invented"}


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
    every = msgspec.structs.replace(ABOVE, purposes=())
    below = msgspec.structs.replace(ABOVE, delegations=0)
    assert find_widened_field(below, every) is None
    assert find_widened_field(msgspec.structs.replace(below, purposes=()), every) is None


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
    world: MemoryCoalition,
    changes: dict[str, Any],
    action: str,
    asset: str,
    realm: str,
    purpose: str,
    bound: str | None,
) -> None:
    chain = read(world, world[INSTITUTE].credential("operator/a", **changes))
    assert isinstance(chain, CredentialChain)
    problem = check_credential_scope(chain, action, f"{INSTITUTE}/{asset}", realm, purpose)
    assert (problem.cause.parameters["bound"] if problem else None) == bound


# Launch tickets


def ticketed(
    world: MemoryCoalition, intent: SignedRecord, *tickets: SignedRecord, who: str, t: int = START
) -> Any:
    chain = read(world, world[INSTITUTE].credentials[who][1])
    assert isinstance(chain, CredentialChain)
    verified = held(world, intent)[intent.id]
    return find_launch_ticket(verified, chain, held(world, *tickets), t)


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
    world: MemoryCoalition, changes: dict[str, Any], code: str | None, bound: str | None
) -> None:
    institute = world[INSTITUTE]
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
    found = ticketed(world, intent, ticket, who="operator/a")
    if code is None:
        assert isinstance(found, VerifiedRecord)
        assert found.id == ticket.id
    else:
        assert code_of(found) == code
        assert found.cause.parameters.get("bound") == bound


def test_matching_ticket_is_found_among_mismatched_tickets(world: MemoryCoalition) -> None:
    institute = world[INSTITUTE]
    institute.credential("operator/a")
    intent = institute.intent("plain/a", who="operator/a")
    good = institute.ticket("operator/a", ["plain/a"])
    wrong = [institute.ticket("operator/a", ["plain/b"], run=f"run-{n}") for n in range(4)]
    assert ticketed(world, intent, *wrong, good, who="operator/a").id == good.id
    assert code_of(ticketed(world, intent, *wrong, who="operator/a")) == "ticket_bound"


def test_ticket_from_another_holder_is_ignored(world: MemoryCoalition) -> None:
    institute = world[INSTITUTE]
    institute.credential("operator/a")
    institute.credential("operator/b")
    intent = institute.intent("plain/a", who="operator/a")
    world.distribute_records(institute.credentials["operator/b"][1])
    other = institute.ticket("operator/b", ["plain/a"])
    found = ticketed(world, intent, other, who="operator/a")
    assert code_of(found) == "ticket_missing"
    assert found.mode is OutcomeKind.DEFER


def test_holders_approval_is_not_accepted_as_ticket(world: MemoryCoalition) -> None:
    institute = world[INSTITUTE]
    institute.credential("operator/a", actions=("materialize", "approve"))
    intent = institute.intent("plain/a", who="operator/a")
    world.distribute_records(institute.credentials["operator/a"][1])
    approval = institute.approve("operator/a", intent)
    assert code_of(ticketed(world, intent, approval, who="operator/a")) == "ticket_missing"


def test_only_automation_using_intent_signing_key_needs_no_ticket(world: MemoryCoalition) -> None:
    institute = world[INSTITUTE]
    cases = (
        ("automation/own", "automation", "node/n1", None),
        ("operator/node", "person", "node/n1", "ticket_missing"),
        ("automation/apart", "automation", None, "ticket_missing"),
    )
    for who, kind, held_by, code in cases:
        institute.credential(who, kind=kind, held_by=held_by)
        found = ticketed(world, institute.intent("plain/a", who=who), who=who)
        assert (None if found is None else code_of(found)) == code, who


# Approvals


class Asked:
    """An intent of the institute that waits for the word of South's officer."""

    def __init__(self, *assets: str) -> None:
        self.world = MemoryCoalition()
        self.intent = self.world[INSTITUTE].intent(*(assets or ("pooled",)), run="asked")
        self.officer()

    def officer(self, member: str = SOUTH, **changes: Any) -> SignedRecord:
        fields: dict[str, Any] = {"classes": (DPO,), "actions": ("approve",), "assets": ASSETS, **changes}
        return self.world[member].credential(APPROVER, **fields)

    def approvals(
        self,
        *approvals: SignedRecord,
        without_chain: bool = False,
        who: str = "automation/main",
        t: int = START,
    ) -> tuple[frozenset[str], list[str]]:
        """The classes that approved, and the reasons why others do not count."""
        world = self.world
        institute = self.world[INSTITUTE]
        links = [c for m in (SOUTH, INSTITUTE) for _, c in world[m].credentials.values()]
        relied = held(world, *links, *approvals)
        requester = verify_credential_chain(
            institute.credentials[who][1].id, relied, institute.holdings.epoch, world.taxonomy, START
        )
        assert isinstance(requester, CredentialChain)
        if without_chain:
            relied = {r.id: relied[r.id] for r in approvals}
        verified = held(world, self.intent)[self.intent.id]
        classes, notes = evaluate_approvals(
            verified, requester, relied, institute.holdings.epoch, world.taxonomy, t
        )
        assert all(note.mode is OutcomeKind.EXECUTE for note in notes)
        return classes, [str(note.cause.parameters["reason"]) for note in notes]


@pytest.fixture
def asked() -> Asked:
    return Asked()


def test_approval_carries_authority_classes_of_approver(asked: Asked) -> None:
    mine = asked.world[SOUTH].approve(APPROVER, asked.intent)
    assert asked.approvals(mine) == (frozenset({DPO}), [])
    assert asked.approvals() == (frozenset(), [])


def test_approval_with_other_outcome_is_rejected(asked: Asked) -> None:
    holder, _ = asked.world[SOUTH].credentials[APPROVER]
    body = Observation(salt=NO_SALT, claim="approval", shown=asked.intent.header.body.digest)
    said = holder.create_record("observation", body, START, subject=(asked.intent.id,), outcome="passed")
    assert asked.approvals(said) == (frozenset(), ["not_an_approval"])


@pytest.mark.parametrize("by", ["owner", "node"])
def test_approval_signed_by_organization_or_node_key_is_rejected(asked: Asked, by: str) -> None:
    """An organization or its node approves nothing: a person does, by the key of a credential."""
    body = Observation(salt=NO_SALT, claim="approval", shown=asked.intent.header.body.digest)
    author = getattr(asked.world[SOUTH], by)
    said = author.create_record("observation", body, START, subject=(asked.intent.id,), outcome="approved")
    assert asked.approvals(said) == (frozenset(), ["not_an_approval"])


def test_non_approval_observation_is_ignored(asked: Asked) -> None:
    said = asked.world[SOUTH].approve(APPROVER, asked.intent, claim="check")
    assert asked.approvals(said) == (frozenset(), [])


def test_approval_for_another_intent_is_rejected(asked: Asked) -> None:
    """What was shown may be equal: the approval is for the intent that its header lists."""
    other = asked.world[INSTITUTE].intent("pooled", run="other")
    holder, _ = asked.world[SOUTH].credentials[APPROVER]
    body = Observation(salt=NO_SALT, claim="approval", shown=asked.intent.header.body.digest)
    said = holder.create_record("observation", body, START, subject=(other.id,), outcome="approved")
    assert asked.approvals(said) == (frozenset(), ["another_intent"])


@pytest.mark.parametrize(("not_after", "counts"), [(0, True), (START + 1, True), (START, False)])
def test_approval_expires_at_not_after(asked: Asked, not_after: int, *, counts: bool) -> None:
    said = asked.world[SOUTH].approve(APPROVER, asked.intent, not_after=not_after)
    assert asked.approvals(said) == ((frozenset({DPO}), []) if counts else (frozenset(), ["expired"]))


def test_approval_without_credential_chain_is_rejected(asked: Asked) -> None:
    said = asked.world[SOUTH].approve(APPROVER, asked.intent)
    assert asked.approvals(said, without_chain=True) == (frozenset(), ["credential_missing"])


def test_self_approval_under_another_name_is_rejected(asked: Asked) -> None:
    """The key of the node that asks, in a credential for somebody else."""
    asked.world[INSTITUTE].credential(
        APPROVER, held_by="node/n1", classes=(DPO,), actions=("approve",), assets=ASSETS
    )
    said = asked.world[INSTITUTE].approve(APPROVER, asked.intent)
    assert asked.approvals(said) == (frozenset(), ["own_intent"])


def test_self_approval_with_another_key_is_rejected(asked: Asked) -> None:
    asked.world[INSTITUTE].credential("operator/both")
    requester = asked.world[INSTITUTE].credentials["operator/both"]
    second = asked.world[INSTITUTE].credential(
        "operator/both", held_by="second key", classes=(DPO,), actions=("approve",), assets=ASSETS
    )
    said = asked.world[INSTITUTE].approve("operator/both", asked.intent)
    asked.world[INSTITUTE].credentials["operator/first"] = requester
    assert second.id != requester[1].id
    assert asked.approvals(said, who="operator/first") == (frozenset(), ["own_intent"])


def test_approval_by_requesters_delegator_is_rejected(asked: Asked) -> None:
    institute = asked.world[INSTITUTE]
    institute.credential(
        "operator/lead", classes=(DPO,), actions=("approve", "materialize"), assets=ASSETS, delegations=2
    )
    institute.credential("agent/a", under="operator/lead", classes=(DPO,), actions=("materialize",))
    said = institute.approve("operator/lead", asked.intent)
    assert asked.approvals(said, who="agent/a") == (frozenset(), ["own_intent"])


def test_approver_credential_must_cover_every_output() -> None:
    """Every class of the intent lies within the approver's bounds, not only the first."""
    asked = Asked("pooled", "plain/b")
    fields: dict[str, Any] = {"classes": (DPO,), "actions": ("approve",)}
    asked.world[SOUTH].credential(APPROVER, assets=(f"{INSTITUTE}/pooled",), **fields)
    said = asked.world[SOUTH].approve(APPROVER, asked.intent)
    assert asked.approvals(said) == (frozenset(), ["credential_bound"])
    both = (f"{INSTITUTE}/pooled", f"{INSTITUTE}/plain/b")
    asked.world[SOUTH].credential(APPROVER, assets=both, **fields)
    said = asked.world[SOUTH].approve(APPROVER, asked.intent)
    assert asked.approvals(said) == (frozenset({DPO}), [])


def test_multiple_approvals_are_combined_and_expired_one_is_reported(asked: Asked) -> None:
    asked.world[SOUTH].credential(
        "operator/two", classes=("data-steward",), actions=("approve",), assets=ASSETS
    )
    first = asked.world[SOUTH].approve(APPROVER, asked.intent)
    second = asked.world[SOUTH].approve("operator/two", asked.intent)
    stale = asked.world[SOUTH].approve(APPROVER, asked.intent, not_after=START)
    assert asked.approvals(first, second, stale) == (frozenset({DPO, "data-steward"}), ["expired"])
    assert {entry.name for entry in build_taxonomy_body().classes} >= {DPO, "data-steward"}
