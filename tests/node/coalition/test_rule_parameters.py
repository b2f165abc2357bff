"""Tests that no command publishes a new rule with an unknown parameter, and that a published one blocks nothing."""

from contextlib import contextmanager

import pytest

from comity.attestation.policy import term_parameters
from comity.attestation.policy.lint import lint_rules
from comity.node.coalition.coalition_file import read_coalition_file
from comity.node.coalition.rule_parameters import describe_unknown_parameters
from command_line import run_comity
from memory_coalition import INSTITUTE, NORTH
from study_coalitions import build_policy_toml, run_study_harness

RULE = """
@id("two-approvals") @mode("defer") @reason("not_approved") @needs("approval(class=officer, count=2)")
forbid(principal, action == Action::"materialize", resource) unless { context.approvals.contains("officer") };
"""
EDITED = RULE.replace("not_approved", "unapproved")
NOISE = "".join(
    f'@id("noise{number}") permit(principal, action, resource) when {{ context.tier > 9 }};\n'
    for number in range(4)
)
POLICY = build_policy_toml({"*/**": "open"})
CHANGED = build_policy_toml({"*/**": "open"}, ("study", "care"))


@contextmanager
def as_earlier_release():
    """Accept the parameter in `RULE`, as Comity did before 0.8.0."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(term_parameters.NEED_PARAMETERS, "approval", ("class", "count"))
        yield


def is_reported(text):
    return all(f"`{name}`" in text for name in ("two-approvals", "count", "class"))


def assert_rejected(member, *arguments):
    assert is_reported(run_comity(*arguments, "--home", member.home, status=2).errors)


@pytest.mark.parametrize(
    ("rules", "is_exempt"),
    [
        (NOISE + RULE.replace(" unless", " // A comment.\n  unless"), True),
        (EDITED, False),
        (RULE.replace("count=2", "count=3"), False),
        (RULE.replace('contains("officer")', 'contains("steward")'), False),
        (RULE + RULE.replace("two-approvals", "copy"), False),
    ],
)
def test_only_an_unchanged_rule_is_exempt(rules, is_exempt):
    assert len(describe_unknown_parameters(rules, [RULE])) == (0 if is_exempt else 1)


@pytest.mark.parametrize(
    ("name", "is_rejected"),
    [
        *((name, True) for name in ("approvals", "aproval", "apporval", "approve", "code_reviews")),
        *((name, False) for name in ("legal_approval", "dpo_approval", "site_visit", "timer", "content")),
    ],
)
def test_misspelled_need_is_checked_like_the_built_in_one(name, is_rejected):
    rule = RULE.replace("approval(", f"{name}(")
    assert bool(describe_unknown_parameters(rule)) == is_rejected
    assert any(problem.code == "need_without_effect" for problem in lint_rules(rule)) == is_rejected
    assert not describe_unknown_parameters(rule, [rule])
    assert not describe_unknown_parameters(rule.replace(", count=2", ""))


@pytest.mark.slow
def test_new_rule_is_rejected_by_every_command():
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        site = harness.write_policy_files("bad", POLICY, RULE)
        policy = ("--policy", site / "policy.toml")
        out = ("--out", site / "draft.toml")
        files = (*policy, "--taxonomy", site / "taxonomy.toml")
        assert_rejected(
            north, "coalition", "new", "--name", "bad", "--card", north.home / "card.toml", *files, *out
        )
        harness.create_coalition("home", [north], POLICY)
        assert_rejected(north, "policy", "publish", *policy, "--yes")
        assert_rejected(north, "policy", "publish", site / "policy.toml", *out)
        assert_rejected(north, "coalition", "invite", "--name", "bad", *files, "--expect-key", "00" * 32)
        assert_rejected(
            north, "owner-policy", "publish", "--consent", "*=live", "--rules", site / "policy.cedar"
        )
        assert not (site / "draft.toml").exists()
        assert north.comity("coalition", "show")["epoch"] == 0
        assert north.reader().list_owner_policies() == []


@pytest.mark.slow
def test_published_rule_blocks_no_other_change_until_it_is_edited():
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        with as_earlier_release():
            harness.create_coalition("home", [north], POLICY, RULE)
        site = harness.write_policy_files("home", CHANGED, NOISE + RULE)
        published = north.comity("policy", "publish", "--policy", site / "policy.toml", "--yes")
        assert published["epoch"] == 1
        assert any(is_reported(warning["message"]) for warning in published["warnings"])

        edited_policy = harness.write_policy_files("home", CHANGED, EDITED) / "policy.toml"
        assert_rejected(north, "policy", "publish", "--policy", edited_policy, "--yes")
        # A second policy can't take over the rule, but the only policy can be renamed.
        renamed = site / "renamed.toml"
        renamed.write_text(f'name = "other"\n{CHANGED}')
        assert_rejected(
            north, "policy", "publish", site / "policy.toml", renamed, "--out", site / "next.toml"
        )
        north.comity("policy", "publish", "--accept-loss", renamed, "--out", site / "next.toml")

        card = ("--card", north.home / "card.toml")
        north.comity(
            "coalition",
            "create-successor",
            north.home / "coalition.toml",
            *card,
            "--out",
            site / "successor.toml",
        )
        assert read_coalition_file(site / "successor.toml").latest_epoch_or_draft


@pytest.mark.slow
@pytest.mark.parametrize("is_running", [True, False])
def test_published_owner_rule_blocks_no_change_of_consent(is_running):
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        harness.create_coalition("home", [north], POLICY)
        rules = harness.write_policy_files("owner", POLICY, RULE) / "policy.cedar"
        publish_arguments = ("owner-policy", "publish", "--rules", rules, "--consent")
        with as_earlier_release():
            north.comity(*publish_arguments, "*=live")
        if not is_running:
            north.stop()
        signed = north.comity(*publish_arguments, "*=standing:5", "--out", rules.with_name("signed"))
        assert any(map(is_reported, signed["warnings"]))
        rules.write_text(EDITED)
        assert_rejected(north, *publish_arguments, "*=live", "--out", rules.with_name("edited"))


@pytest.mark.slow
def test_draft_from_an_earlier_release_is_not_proposed_and_its_signer_is_warned():
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        institute = harness.member(INSTITUTE)
        harness.create_coalition("study", [north, institute], POLICY)
        site = harness.write_policy_files("study", POLICY, NOISE + RULE)
        draft = site / "next.toml"
        with as_earlier_release():
            north.comity("policy", "publish", site / "policy.toml", "--out", draft)
        assert_rejected(north, "coalition", "propose", draft)
        for command in (("show", draft), ("sign", draft, "--yes")):
            assert is_reported(run_comity("coalition", *command, "--home", institute.home).output)
