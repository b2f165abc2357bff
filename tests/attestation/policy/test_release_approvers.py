"""Tests whose approvals release a version, and which of several releases decides who may receive it."""

from __future__ import annotations

import msgspec
import pytest

from comity.attestation.policy.releases import ReleaseTerms, get_release_terms_for_classes
from comity.attestation.state_machines.releases import find_release_needs, sign_asset_release_approval
from comity.protocol.bodies.governance import Release
from comity.protocol.decision_inputs.editions import Edition
from lineage_scenarios import copy_execution_records, obtain_permit
from memory_coalition import (
    INSTITUTE,
    NORTH,
    SOUTH,
    START,
    MemoryCoalition,
    build_policy_body,
    build_taxonomy_body,
)

OFFICER = "data-protection-officer"
STEWARD = "data-steward"


class Scenario:
    """A version that NORTH wrote, under a release that needs approvals."""

    def __init__(self, approvals=(OFFICER,), approvers=(), issuers=(), edition=Edition.SEVENTH):
        release = Release("plain", ("*",), approvals, approvers=approvers)
        taxonomy = build_taxonomy_body()
        classes = [
            msgspec.structs.replace(entry, issuers=issuers) if entry.name == OFFICER else entry
            for entry in taxonomy.classes
        ]
        self.coalition = MemoryCoalition(
            policy=build_policy_body(releases=(release,)),
            taxonomy=msgspec.structs.replace(taxonomy, classes=tuple(classes)),
            edition=edition,
        )
        self.write(NORTH)

    def write(self, member, *inputs):
        writer = self.coalition[member]
        permit = obtain_permit(self.coalition, writer.intent("plain/a", inputs=inputs))
        self.record_set = writer.record_set
        self.version = self.record_set.get(writer.record_materialization(permit).id)
        copy_execution_records(self.coalition, member, SOUTH)

    def approve(self, member, who, *classes, **changes):
        organization = self.coalition[member]
        credential = organization.credential(
            who, classes=classes, actions=("approve",), assets=("*/**",), **changes
        )
        holder, _ = organization.credentials[who]
        approval = sign_asset_release_approval(holder, self.version.body.asset, "*", START + 60, START)
        self.coalition.distribute_records(credential, approval)

    def list_missing(self, recipient=INSTITUTE):
        governance = self.record_set.get_governance()
        return find_release_needs(self.record_set, governance, self.version, recipient, START).approvals


@pytest.mark.parametrize("edition", [Edition.SIXTH, Edition.SEVENTH])
@pytest.mark.parametrize(
    ("member", "options", "counts"),
    [
        (NORTH, {}, True),
        (INSTITUTE, {}, False),
        (SOUTH, {}, False),
        (SOUTH, {"approvers": (SOUTH,)}, True),
        (INSTITUTE, {"approvers": (SOUTH,)}, False),
        (INSTITUTE, {"approvers": (INSTITUTE,)}, True),
        (INSTITUTE, {"issuers": (NORTH, INSTITUTE)}, True),
    ],
)
def test_approval_counts_only_from_writer_or_listed_member(edition, member, options, counts):
    scenario = Scenario(edition=edition, **options)
    scenario.approve(member, "officer/1", OFFICER)
    assert scenario.list_missing() == (() if counts else (OFFICER,))


def test_owner_approves_copies_for_others_but_not_for_itself():
    scenario = Scenario()
    scenario.write(SOUTH, scenario.version.id)
    scenario.approve(NORTH, "officer/1", OFFICER)
    assert scenario.list_missing(INSTITUTE) == ()
    assert scenario.list_missing(NORTH) == (OFFICER,)


@pytest.mark.parametrize("kind", ["agent", "automation"])
def test_only_a_person_approves(kind):
    scenario = Scenario()
    scenario.approve(NORTH, "bot/1", OFFICER, kind=kind)
    assert scenario.list_missing() == (OFFICER,)


@pytest.mark.parametrize("second_role", [OFFICER, STEWARD])
def test_one_person_fills_one_role(second_role):
    scenario = Scenario(approvals=(OFFICER, STEWARD))
    scenario.approve(NORTH, "officer/1", OFFICER, STEWARD)
    scenario.approve(NORTH, "alias/1", second_role, holder_key="officer/1")
    assert len(scenario.list_missing()) == 1
    scenario.approve(NORTH, "officer/2", second_role)
    assert scenario.list_missing() == ()


@pytest.mark.parametrize("is_broad_first", [False, True])
def test_most_specific_class_decides_recipients_and_keeps_approvals(is_broad_first):
    releases = [Release("out/cards", (SOUTH,), (OFFICER,)), Release("out", ("*",), (STEWARD,))]
    policy = build_policy_body(releases=tuple(reversed(releases) if is_broad_first else releases))
    for data_class in ("out/cards", "out/cards/gold"):
        assert get_release_terms_for_classes([policy], [data_class], INSTITUTE).withheld == (data_class,)
        approvals = (OFFICER, STEWARD) if is_broad_first else (OFFICER,)
        assert get_release_terms_for_classes([policy], [data_class], SOUTH) == ReleaseTerms((), approvals)
    assert get_release_terms_for_classes([policy], ["out/cardsets"], INSTITUTE) == ReleaseTerms(
        (), (STEWARD,)
    )
