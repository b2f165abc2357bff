"""Tests `comity credential certify`, and how an owner's node treats a partner's own claims of weight."""

from __future__ import annotations

import base64
from pathlib import Path

import pytest

from card_study import CARDS, STUDY, CardStudy
from comity.attestation.state_machines import voter
from comity.node.client import NodeError
from comity.protocol.decision_inputs.editions import Edition
from sealed_study import fetch_decryption_keys
from study_coalitions import BASE, use_founding_edition, wait_until_truthy

pytestmark = pytest.mark.slow


def list_codes(error):
    return {cause.code for cause in error.causes}


def list_certified_classes(study, member):
    (row,) = (
        row
        for row in member.reader("study").list_credentials()
        if row["credential"] == study.operator.credential
    )
    return [entry["authority_class"] for entry in row.get("certifications", ()) if entry["counts"]]


def test_operator_reads_only_while_certified(study_harness):
    study = CardStudy(study_harness)
    study.check()
    study.review()
    assert list_codes(study.read_as_operator()) == {"not_certified"}
    study.auditor.comity("credential", "certify", study.operator.credential, "--class", "certified", status=2)
    study.certify("--revoke", status=2)

    # The lab receives the certifications although it is offline when they are signed.
    study.lab.stop()
    study.certify()
    study.certify("--days", 5)
    study_harness.restart(study.bank)
    study_harness.start(study.lab)
    for member in (study.lab, study.bank):
        study_harness.wait_until_connected(member, "study")
    wait_until_truthy(lambda: list_certified_classes(study, study.lab))
    assert list_codes(study.run_script()) == {"not_certified"}, "the node's own credential isn't certified"
    assert not study.list_releases()
    assert study.read_as_operator() is None
    assert study.list_releases()

    assert len(study.certify("--revoke")["revocations"]) == 2
    assert list_certified_classes(study, study.bank) == []
    assert list_codes(study.read_as_operator()) == {"not_certified"}


def test_open_subclass_stops_certification_until_the_printed_fix_reserves_it(study_harness):
    study = CardStudy(study_harness)
    site = study.project.parent
    taxonomy = site / "taxonomy.toml"

    def append_to_taxonomy(text):
        taxonomy.write_text(taxonomy.read_text() + text)
        draft = site / f"next-{len(text)}.toml"
        study.bank.comity(
            "policy", "publish", site / "study.toml", "--taxonomy", taxonomy, "--out", draft, "--accept-loss"
        )
        for member in (study.lab, study.auditor):
            member.comity("coalition", "sign", draft, "--accept-loss")
        for member in (study.bank, study.lab, study.auditor):
            member.comity("coalition", "join", draft)

    append_to_taxonomy('[[classes]]\nname = "trainee"\nweight = 1\nwithin = "certified"\n')
    message = study.certify(status=2)["error"]["message"]
    append_to_taxonomy(message.split("`")[1])
    study.certify()


def issue_heavier_credential(study):
    """Give the lab's node a credential that succeeds its first one, which raises its claimed weight to 676,000."""
    rows = study.lab.reader("study").list_credentials()
    (first,) = (
        row for row in rows if row["member"] == study.lab.name and row["subject_kind"] == "automation"
    )
    holder = (
        "--kind",
        "automation",
        "--node-key",
        "--subject",
        "automation/dagster",
        "--class",
        "data-steward",
    )
    study.lab.comity("credential", "issue", *holder, "--previous", first["credential"], "--yes", *STUDY)


def create_weighted_study(harness):
    """Create the study with an owner policy of the bank that requires a weight of 650,000."""
    study = CardStudy(harness, rules=BASE)
    rules = harness.directory / "owner.cedar"
    rules.write_text(
        f'{BASE}@id("weight") @mode("defer") @reason("too_light") @needs("corroboration(weight=650000)")\n'
        'forbid(principal, action == Action::"materialize", resource is Asset) when { context.weight < 650000 };'
    )
    issue_heavier_credential(study)
    return study, ("owner-policy", "publish", "--rules", rules, "--consent")


def test_deferral_gives_the_weight_and_a_certification_raises_it(study_harness):
    study, publish = create_weighted_study(study_harness)
    study.bank.comity(*publish, "*=live")
    (need,) = study.run_script().answer.needs
    assert need.code == "corroboration"
    assert " 0 ppm" in need.message
    study.certify()
    assert study.read_as_operator() is None


def test_revocation_stops_the_key_for_a_permitted_step(study_harness):
    study, publish = create_weighted_study(study_harness)
    study.bank.comity(*publish, "*=standing:9")
    study.certify()
    ticket = base64.b64encode(Path(study.sign_ticket()).read_bytes()).decode()
    permitted = study.lab.step("spending", CARDS, ticket=ticket, job="spending")
    assert permitted.outcome == "execute"
    study.certify("--revoke")
    with pytest.raises(NodeError):
        fetch_decryption_keys(study.lab, permitted, CARDS)
    assert not study.list_releases()


@pytest.mark.parametrize("code", ["weight_claimed", "fetch_refused"])
def test_owner_sends_nothing_for_claimed_weight_under_edition_6(study_harness, monkeypatch, code):
    with use_founding_edition(Edition.SIXTH):
        study, publish = create_weighted_study(study_harness)
    study.bank.comity(*publish, "*=standing:9")
    if code == "fetch_refused":
        # In a larger coalition, the other members would issue the permit without the bank's vote.
        monkeypatch.setattr(voter, "explain_claimed_weight", lambda *_: "")
    error = study.run_script()
    assert code in list_codes(error)
    assert "comity coalition upgrade" in str(error)
    assert not study.list_releases()
    assert "comity coalition upgrade" in str(study.certify(status=2))
