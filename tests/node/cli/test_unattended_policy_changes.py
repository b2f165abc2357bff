"""Tests that `--yes` never weakens a policy in `comity policy review` or `comity policy publish`."""

import re
import shlex

import pandas as pd
import pytest
import typer

import comity
from comity.node.cli.terminal.options import CommonOptions, SigningOptions
from comity.node.coalition.entry_settings import PERSONAL_RULE
from study_coalitions import NORTH, build_policy_toml, run_study_harness
from warehouse_clinic import open_step

PEOPLE = pd.DataFrame(
    {"customer_id": [f"c{row}" for row in range(60)], "plan": ["free", "pro"] * 30, "tier": ["a", "b"] * 30}
)
FILTERED = 'outgoing\nkeep = ["plan"]\nwithout_listed = { customer_id = "opt_outs" }'


def format_policy(entries):
    entries = {**entries, "*/out/**": "outgoing", "*/**": "internal"}
    return 'closed = ["outgoing"]\n' + build_policy_toml(entries)


class Project:
    def __init__(self, harness):
        self.node = harness.member(NORTH)
        harness.create_coalition("home", [self.node], format_policy({}), PERSONAL_RULE)
        self.file = harness.write_policy_files("home", format_policy({}), PERSONAL_RULE) / "policy.toml"

    def run(self, *arguments, status=0):
        return self.node.run_for_output("policy", *arguments, "--policy", self.file, status=status)

    def publish(self, entries, flag="--yes", status=0):
        self.file.write_text(format_policy(entries))
        return self.run("publish", flag, status=status)

    def write(self, asset, table=PEOPLE):
        name = "opt_outs" if isinstance(asset, comity.Asset) else asset
        with open_step(self.node, outputs=[asset], store=self.node.home / "data") as block:
            block.write(name, table)
        return pd.read_parquet(self.node.home / f"data/{name}.parquet")

    def expect_blocked(self, name, table=PEOPLE):
        with pytest.raises(comity.StepError):
            self.write(name, table)


@pytest.fixture
def project():
    with run_study_harness() as harness:
        project = Project(harness)
        project.write(comity.Asset("opt_outs", subject="customer_id"), PEOPLE[["customer_id"]][:10])
        yield project


def test_review_withholds_special_categories_and_never_extends_an_allowlist(project):
    table = PEOPLE[["plan"]].assign(hivStatus="negative", is_pregnant=False, health_check_status="ok")
    project.expect_blocked("out/vendor", table)
    project.run("review", "--yes")
    assert list(project.write("out/vendor", table.assign(tier="a"))) == ["plan", "health_check_status"]
    project.run("review", "--yes")
    assert "tier" not in project.write("out/vendor", table.assign(tier="a"))
    project.run("review", "--check", status=1)


@pytest.mark.slow
@pytest.mark.parametrize("remaining", [{}, {"*/out/vendor": "outgoing"}])
def test_review_does_not_recreate_a_removed_allowlist(project, remaining):
    project.publish({"*/out/vendor": FILTERED})
    project.write("out/vendor")
    project.file.write_text(format_policy(remaining))
    assert "--accept-loss" in project.run("review", "--yes", status=2)
    project.publish(remaining, "--accept-loss")
    project.expect_blocked("out/vendor")
    project.run("review", "--yes")
    assert project.file.read_text() == format_policy(remaining)
    project.expect_blocked("out/vendor")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("entry", "new"),
    [
        (FILTERED, "out/mailer"),
        (FILTERED.replace("without", "only"), "to_partner"),
        ('outgoing\nkeep = ["plan"]\nmask = { tier = "hidden" }', "out/mailer"),
        ('outgoing\nkeep = ["plan"]', "out/mailer"),
    ],
)
def test_review_of_a_renamed_export_prints_the_entry_to_carry_over(project, entry, new):
    project.publish({"*/out/vendor": entry})
    expected = project.write("out/vendor")
    project.expect_blocked(new)
    before = project.file.read_text()
    refusal = project.run("review", "--yes", status=2)
    assert project.file.read_text() == before
    project.expect_blocked(new)

    printed = re.search(r"(?s)\[\[assets]].*\n(?=If it is)", refusal)[0]
    project.file.write_text(before.replace("[[assets]]", f"{printed}\n[[assets]]", 1))
    project.run("review", "--yes")
    pd.testing.assert_frame_equal(project.write(new), expected)


@pytest.mark.slow
def test_enter_skips_a_renamed_export_and_an_unrelated_export_is_reviewed(project, monkeypatch):
    project.publish({"*/out/vendor": FILTERED})
    project.write("out/vendor")
    stock = pd.DataFrame({"depot": ["east", "west"] * 30, "plan": "free"})
    project.expect_blocked("out/stock", stock)
    project.run("review", "--yes")
    assert list(project.write("out/stock", stock)) == ["depot", "plan"]

    project.expect_blocked("out/mailer")
    for options in (CommonOptions, SigningOptions):
        monkeypatch.setattr(options, "is_interactive", True)
    monkeypatch.setattr(typer, "prompt", lambda *_, default, **__: default)
    monkeypatch.setattr(typer, "confirm", lambda *_, default=False, **__: default)
    project.run("review")
    project.expect_blocked("out/mailer")
    monkeypatch.setattr(typer, "confirm", lambda *_, **__: True)
    project.run("review")
    assert len(project.write("out/mailer")) == 60


@pytest.mark.slow
@pytest.mark.parametrize(
    "weaker", ['outgoing\nkeep = ["plan"]', FILTERED.replace('"plan"', '"plan", "tier"')]
)
def test_losing_a_protection_needs_its_own_flag(project, weaker):
    project.publish({"*/out/vendor": FILTERED})
    refusal = project.publish({"*/out/vendor": weaker}, status=2)
    assert project.write("out/vendor").shape == (50, 1)
    project.node.run_for_output(
        *shlex.split(re.search(r"comity (policy publish --accept-loss.*)", refusal)[1])
    )
    assert project.write("out/vendor").shape != (50, 1)


def test_first_allowlist_may_keep_personal_columns_but_not_every_column(project):
    project.publish({"*/out/vendor": 'outgoing\nkeep = ["*"]'}, status=2)
    project.publish({"*/out/vendor": 'outgoing\nkeep = ["plan"]\nkeep_personal = ["customer_id"]'})
    assert list(project.write("out/vendor")) == ["customer_id", "plan"]


@pytest.mark.slow
def test_review_after_two_renames_covers_both_names(project):
    project.publish({"*/out/vendor": FILTERED})
    expected = project.write("out/vendor")
    project.expect_blocked("out/between")
    project.expect_blocked("out/mailer")
    refusal = project.run("review", "--yes", status=2)

    printed = re.search(r'(?s)\[\[assets]]\npattern = "\*/out/mailer".*?\n(?=If it is)', refusal)[0]
    settings = re.search(r"name out/between, .*`(.*)` and `(.*)`", refusal).groups()
    retired = "\n".join(['[[assets]]\npattern = "*/out/between"', *settings])
    text = project.file.read_text()
    project.file.write_text(text.replace("[[assets]]", f"{printed}\n{retired}\n[[assets]]", 1))
    project.run("review", "--yes")
    pd.testing.assert_frame_equal(project.write("out/mailer"), expected)
    project.expect_blocked("out/between")
