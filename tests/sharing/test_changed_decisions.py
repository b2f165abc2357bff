"""Tests that an owner's change of mind takes effect at once: a new approval, a dropped column, an undone draft."""

import time

import pytest

from comity.node.client import NodeError, share_client
from comity.node.client.share_schemas import FetchRangeRequest
from comity.node.coalition.coalition_file import read_coalition_file
from comity.node.coalition.epoch_signing import requires_ballot
from comity.node.signing import context
from memory_coalition import BOARD, SOUTH
from node_barrier import settle
from sealed_study import RELEASED, SEALED_POLICY, UNSEALED_POLICY, create_sealed_study, fetch_decryption_keys
from shared_study import create_shared_study
from study_coalitions import BASE, INSTITUTE, NORTH, back_up_node, build_policy_toml, run_study_harness

pytestmark = pytest.mark.slow

RELEASE = '[[releases]]\ndata_class = "health"\nrecipients = ["*"]\napprovals = ["officer"]\n'
MASK_NAME = """
@id("mask") @mode("restrict") @reason("personal") @obliges("fixed(columns=name)")
forbid(principal, action == Action::"materialize", resource is Asset);
"""


@pytest.fixture
def harness():
    with run_study_harness() as harness:
        yield harness


def test_approval_counts_although_an_identical_one_was_withdrawn_in_the_same_second(harness, monkeypatch):
    study = create_shared_study(harness, UNSEALED_POLICY + RELEASE)
    study.release()
    run_as_officer = study.create_release_officer()
    frozen = int(time.time())
    monkeypatch.setattr(context, "now", lambda: frozen)

    run_as_officer("approve", "released", "--to", INSTITUTE)
    (approval,) = study.north.reader().list_releases()
    run_as_officer("withdraw", approval["record"])
    run_as_officer("approve", "released", "--to", INSTITUTE)
    settle()
    assert len(study.read()) == 3


def withhold_name(study, how, policy):
    """Have the clinic drop or mask a column of its table. Only a change of the shared `policy` needs the partner."""
    harness = study.harness
    if how == "own":
        harness.change_policy(
            "home", [study.north], build_policy_toml({"*/released": 'outgoing\nkeep = ["days"]'})
        )
    elif how == "shared":
        policy = policy.replace('data_class = "health"\n', 'data_class = "health"\ndrop = ["name"]\n', 1)
        harness.change_policy("study", [study.north, study.institute], policy)
    else:
        rules = harness.directory / "own.cedar"
        rules.write_text(BASE + MASK_NAME)
        options = ("--consent", "*=standing:90", "--rules", rules, "--coalition", "study")
        study.north.comity("owner-policy", "publish", *options)


@pytest.mark.parametrize("how", ["own", "shared", "owner_policy"])
@pytest.mark.parametrize("sent", ["key", "copy"])
def test_permit_from_before_a_column_was_dropped_gets_no_key_or_copy(harness, sent, how):
    policy = SEALED_POLICY if sent == "key" else UNSEALED_POLICY
    study = create_sealed_study(harness) if sent == "key" else create_shared_study(harness)
    harness.create_coalition("home", [study.north], build_policy_toml({"*/released": "internal"}))
    study.release()

    def fetch(step):
        if sent == "key":
            return fetch_decryption_keys(study.institute, step)
        (file,) = share_client.list_partner_files(study.institute.bridge, step.intent, RELEASED)
        return share_client.fetch_file_range(
            study.institute.bridge, FetchRangeRequest(step.intent, [file.version])
        )

    back_up_node(study.institute)
    used, unused = (study.institute.step(name, RELEASED) for name in ("pooled", "other"))
    assert fetch(used)
    assert unused.permit

    withhold_name(study, how, policy)
    # A refused request renews its permit. An owner policy restricts the reader's output, so only that permit is valid.
    for step in (used, unused) * (1 if how == "owner_policy" else 2):
        with pytest.raises(NodeError) as raised:
            fetch(step)
        assert raised.value.code in ("key_refused", "fetch_refused", "permit_expired", "not_permitted")
        settle()


@pytest.mark.parametrize("order", [1, -1])
def test_replaced_draft_stays_signed_until_both_drafts_are_undone(harness, order):
    study = create_sealed_study(harness, UNSEALED_POLICY)

    def write_draft(member, name):
        policy = harness.write_policy_files(
            name, UNSEALED_POLICY + f'[[assets]]\npattern = "{NORTH}/{name}"\ndata_class = "open"\n'
        )
        member.comity(
            "policy", "publish", policy / "policy.toml", "--out", policy / "next.toml", "--accept-loss"
        )
        return policy / "next.toml"

    drafts = [write_draft(study.north, name) for name in ("first", "second")]
    rival = write_draft(study.institute, "rival")
    for draft in drafts[::order]:
        study.north.comity("coalition", "sign", rival, "--accept-loss", status=2)
        study.north.comity("coalition", "sign", draft, "--undo", "--yes")
        assert not draft.exists()
    study.north.comity("coalition", "sign", rival, "--accept-loss", "--out", rival.with_name("signed.toml"))

    # A draft that was sent after it had been replaced can't be undone, but its replacement can.
    replacement = write_draft(study.institute, "replacement")
    study.institute.comity("coalition", "propose", rival)
    study.institute.comity("coalition", "sign", replacement, "--undo", "--yes")
    study.institute.comity("coalition", "sign", rival, "--undo", "--yes", status=2)


def test_unsent_draft_for_a_ballot_can_be_undone(harness):
    others = [harness.member(name) for name in (SOUTH, BOARD)]
    study = create_sealed_study(harness, UNSEALED_POLICY, "", *others)
    upgrade = harness.directory / "upgrade.toml"
    study.north.comity("coalition", "upgrade", "--ballots", "--out", upgrade)
    for member in (study.institute, *others):
        member.comity("coalition", "sign", upgrade)
    study.north.comity("coalition", "join", upgrade)
    policy = harness.write_policy_files("study", SEALED_POLICY) / "policy.toml"
    draft = policy.with_name("next.toml")
    study.north.comity("policy", "publish", policy, "--out", draft)
    assert requires_ballot(read_coalition_file(draft).draft)
    study.north.comity("coalition", "sign", draft, "--undo", "--yes")
    assert not draft.exists()
