"""Tests certifications of a partner's credential, and that a requester's own claims add no weight to others' data."""

from __future__ import annotations

import pytest

from comity.protocol.decision_inputs.editions import Edition
from edition7_certifications import extend_taxonomy, sign_certification
from lineage_scenarios import copy_execution_records, obtain_permit
from memory_coalition import (
    INSTITUTE,
    NORTH,
    RULES,
    SOUTH,
    START,
    MemoryCoalition,
    build_policy_body,
    build_taxonomy_body,
)

NODE = {"kind": "automation", "holder_key": "node/n1"}
CERTIFIED_ONLY = RULES + (
    '@id("certified") @mode("refuse") @reason("not_certified")\n'
    'forbid(principal, action == Action::"materialize", resource is Asset)\n'
    f'when {{ context.input_owners.contains("{NORTH}") }} unless {{ principal in AuthorityClass::"certified" }};\n'
)


class Study:
    """A coalition in which the institute reads a table of the clinic, to which `certified` is reserved."""

    def __init__(self, rules=CERTIFIED_ONLY, edition=Edition.SEVENTH, **policy):
        self.coalition = MemoryCoalition(
            policy=build_policy_body(rules, **policy),
            taxonomy=extend_taxonomy(build_taxonomy_body()),
            edition=edition,
        )
        self.owner = self.coalition[NORTH]
        self.reader = self.coalition[INSTITUTE]
        self.credential = self.reader.credentials["automation/main"][1]
        self.coalition.distribute_records(
            self.owner.credential("automation/w", classes=("certified",), **NODE)
        )
        permit = obtain_permit(self.coalition, self.owner.intent("plain/a", who="automation/w"))
        self.version = self.owner.record_materialization(permit)
        copy_execution_records(self.coalition, NORTH, INSTITUTE)
        self.runs = 0

    def read(self, *offered, who="automation/main", inputs=None):
        self.runs += 1
        inputs = (self.version.id,) if inputs is None else inputs
        intent = self.reader.intent("plain/b", who=who, inputs=inputs, run=f"run-{self.runs}")
        return self.coalition.decide(intent, (*offered, self.reader.evidence(intent)))


def list_codes(tracked):
    return {cause.code for cause in tracked.causes}


def get_weight(tracked):
    return next(iter(tracked.votes.values())).body.judgements[0].weight


def test_certified_class_counts_until_it_is_revoked():
    study = Study()
    assert list_codes(study.read()) == {"not_certified"}
    certification = sign_certification(study.owner.owner, study.credential)
    study.coalition.distribute_records(certification, recipients=[INSTITUTE])
    (claim,) = study.read().permit.body.claims
    assert claim.state.authority_classes == ("certified", "data-steward")

    # A requester that pretends not to have the revocation gains nothing.
    revocation = study.owner.revoke(certification.id)
    study.coalition.distribute_records(revocation, recipients=set(study.coalition.members) - {INSTITUTE})
    assert "credential_revoked" in list_codes(study.read())

    # An honest requester stops listing the certification, so steps that don't need the class still run.
    study.coalition.distribute_records(revocation)
    assert list_codes(study.read()) == {"not_certified"}
    assert study.read(inputs=()).status == "permitted"


@pytest.mark.parametrize("flaw", ["self", "third", "node_key", "expired", "other_credential", "edition"])
def test_invalid_certification_is_ignored(flaw):
    study = Study(edition=Edition.SIXTH if flaw == "edition" else Edition.SEVENTH)
    signers = {
        "self": study.reader.owner,
        "third": study.coalition[SOUTH].owner,
        "node_key": study.owner.node,
    }
    credential = study.reader.credential("operator/x") if flaw == "other_credential" else study.credential
    certification = sign_certification(
        signers.get(flaw, study.owner.owner), credential, not_after=START if flaw == "expired" else START + 60
    )
    assert list_codes(study.read(certification)) == {"not_certified"}


def test_class_that_anyone_may_issue_cannot_be_certified():
    study = Study(RULES)
    certification = sign_certification(study.owner.owner, study.credential, "data-protection-officer")
    assert study.read(certification).permit.body.claims[0].state.authority_classes == ("data-steward",)


def test_certification_is_not_passed_to_a_delegate_or_successor():
    study = Study()
    certification = sign_certification(study.owner.owner, study.credential)
    study.coalition.distribute_records(
        study.reader.credential("automation/next", previous=study.credential.id, **NODE),
        study.reader.credential("automation/delegate", delegator="automation/main", delegations=0, **NODE),
    )
    for who in ("automation/next", "automation/delegate"):
        assert study.read(certification, who=who).status == "refused"


def test_own_claims_add_no_weight_to_a_step_that_reads_a_partners_data():
    study = Study(RULES, weight_min=650_000)
    old = study.reader.credential(
        "earlier", subject=f"spiffe://{INSTITUTE}/automation/heavy", not_before=START - 40 * 86_400, **NODE
    )
    heavy = study.reader.credential(
        "automation/heavy", classes=("data-protection-officer",), previous=old.id, **NODE
    )
    study.coalition.distribute_records(old, heavy)
    waiting = study.read(who="automation/heavy")
    assert (waiting.status, get_weight(waiting), list_codes(waiting)) == ("deferred", 0, {"weight_low"})
    certified = study.read(sign_certification(study.owner.owner, heavy), who="automation/heavy")
    assert (certified.status, get_weight(certified)) == ("permitted", 700_000)


@pytest.mark.parametrize(
    ("edition", "age_s", "weight"),
    [(Edition.SEVENTH, 120, 640_000), (Edition.SEVENTH, 30 * 86_400, 676_000), (Edition.SIXTH, 120, 676_000)],
)
def test_reissuing_a_new_credential_adds_no_weight(edition, age_s, weight):
    study = Study(RULES, edition)
    old = study.reader.credential(
        "earlier", subject=f"spiffe://{INSTITUTE}/automation/again", not_before=START - age_s, **NODE
    )
    new = study.reader.credential("automation/again", previous=old.id, **NODE)
    study.coalition.distribute_records(old, new)
    assert get_weight(study.read(who="automation/again", inputs=())) == weight
