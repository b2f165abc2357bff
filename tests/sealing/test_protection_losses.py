"""Tests that a recipient can't remove a partner's column classes or sealing unnoticed, even after a waiver."""

import re
from contextlib import suppress
from itertools import pairwise

import pandas as pd
import pytest

import comity
from comity.node.client import NodeError
from script_clinic import run_copy_step, run_source_step
from sealed_study import EACH_VERSION, RELEASED, UNSEALED_POLICY, create_sealed_study, find_unencrypted_files
from study_coalitions import (
    INSTITUTE,
    NORTH,
    back_up_node,
    build_policy_toml,
    run_study_harness,
    wait_until_truthy,
)

pytestmark = pytest.mark.slow

PERSONAL_RULE = """
@id("personal-stays") @mode("restrict") @reason("personal_column")
forbid(principal, action == Action::"include", resource in DataClass::"outgoing")
when { resource.column_class == "personal" };
"""
SEALED = 'sealed = ["health"]\n'
SHARED = {
    "*/released": 'health\ncolumn_classes = { personal = ["name"] }',
    "*/work/**": "working",
    "*/pub/**": "outgoing",
}
OWN = {"*/**": "internal"}
PLAIN = '\ncolumns = { name = "plain", days = "plain" }'


class Study:
    """A clinic's released table, and an institute that has its own policy too."""

    def __init__(self, harness, header="", own=OWN, own_header=""):
        self.harness = harness
        self.study = create_sealed_study(harness, header + build_policy_toml(SHARED), PERSONAL_RULE)
        self.north, self.institute = self.study.north, self.study.institute
        harness.create_coalition("home", [self.institute], own_header + build_policy_toml(own))
        back_up_node(self.institute)
        self.study.release()

    def copy(self, *assets):
        for source, asset in pairwise(assets):
            run_copy_step(source, asset, **self.study.build_step_options(self.institute))

    def wait_for_clinic(self, asset):
        def has_record():
            with suppress(NodeError):
                return self.north.reader("study").get_lineage(f"{INSTITUTE}/{asset}")["actuations"]

        wait_until_truthy(has_record)

    def waive(self, asset, *options):
        self.north.comity("waive", "--asset", f"{INSTITUTE}/{asset}", "--accept-loss", *options)
        wait_until_truthy(lambda: self.institute.reader("study").list_transitions())

    def write_policy(self, coalition, text):
        return self.harness.write_policy_files(coalition, text, PERSONAL_RULE) / "policy.toml"


@pytest.fixture
def harness():
    with run_study_harness() as harness:
        yield harness


def list_losing_tables(text, phrase):
    """Return the institute's tables that a message reports as losing a protection."""
    pattern = rf"{INSTITUTE}/(\S+)( \(not written yet\))? will lose a protection: [^.]*no longer {phrase}"
    return {name + note for name, note in re.findall(pattern, " ".join(text.split()))}


def test_publisher_and_signer_must_accept_each_table_that_loses_a_column_class(harness):
    study = Study(harness)
    study.copy(RELEASED, "work/other")
    study.institute.step("work/new", RELEASED)
    study.institute.step("work/unwritten", "work/other")
    study.copy(RELEASED, "work/cohort", "pub/all")
    study.wait_for_clinic("pub/all")
    publish = ("policy", "publish", "--coalition", "study")

    # The source's class is removed.
    policy = study.write_policy("study", build_policy_toml(SHARED | {"*/released": "health"}))
    refusal = study.north.run_for_output(*publish, "--policy", policy, "--yes", status=2)
    assert list_losing_tables(refusal, "classify name") == {"work/cohort", "work/other", "pub/all"}

    # The recipient's entries override the class.
    entries = {f"{INSTITUTE}/work/{name}": f"working{PLAIN}" for name in ("cohort", "new")}
    policy = study.write_policy("study", build_policy_toml(entries | SHARED))
    draft = policy.with_name("next.toml")
    expected = {"work/cohort", "work/new (not written yet)", "pub/all"}
    for arguments in (("--policy", policy), (policy, "--out", draft)):
        refusal = study.institute.run_for_output(*publish, *arguments, "--yes", status=2)
        assert list_losing_tables(refusal, "classify name") == expected
    study.institute.comity(*publish, policy, "--out", draft, "--accept-loss")
    unsigned = draft.read_bytes()
    for options in ((), ("--yes",)):
        refusal = study.north.run_for_output("coalition", "sign", draft, *options, status=2)
        assert list_losing_tables(refusal, "classify name") == expected
    assert draft.read_bytes() == unsigned

    study.north.comity("coalition", "sign", draft, "--accept-loss")
    for member in (study.north, study.institute):
        member.comity("coalition", "join", draft)
    study.copy(RELEASED, "work/cohort", "pub/all")
    assert "name" in pd.read_parquet(study.institute.home / "data/pub/all.parquet")


def test_signer_is_told_about_a_renamed_column(harness):
    study = Study(harness)
    options = study.study.build_step_options(study.institute)
    rows = pd.DataFrame({"name": [f"Person Number {n}" for n in range(50)], "days": range(50)})
    run_source_step("released", rows, **study.study.build_step_options(study.north))
    for asset in ("work/cohort", "pub/all"):
        with comity.step(inputs=[RELEASED], outputs=[asset], **options) as step:
            step.write(asset, step.read(RELEASED).assign(who=lambda table: table["name"]))
        study.wait_for_clinic(asset)

    def read_losses(entries, rules):
        policy = harness.write_policy_files("study", build_policy_toml(entries), rules) / "policy.toml"
        draft = policy.with_name("next.toml")
        publish = ("policy", "publish", policy, "--out", draft, "--coalition", "study", "--force")
        warnings = study.institute.comity(*publish, "--accept-loss")["warnings"]
        assert "protection_lost" in [warning["code"] for warning in warnings]
        return study.north.run_for_output("coalition", "sign", draft, "--yes", status=2)

    refusal = read_losses(SHARED | {"*/released": "health"}, PERSONAL_RULE)
    assert list_losing_tables(refusal, "classify name, who") == {"work/cohort", "pub/all"}

    # The policy lists only the original name.
    listed = SHARED | {"*/pub/**": 'outgoing\ncolumn_classes = { personal = ["name"] }'}
    harness.change_policy("study", [study.institute, study.north], build_policy_toml(listed), PERSONAL_RULE)
    assert "pub/all" in list_losing_tables(read_losses(listed, ""), "drop other columns of class personal")


def test_signer_is_told_that_an_entry_lists_another_column(harness):
    def build_policy(columns):
        return build_policy_toml({f"{INSTITUTE}/listed": f"working\ncolumns = {{ {columns} }}"})

    study = create_sealed_study(harness, build_policy('days = "plain"'))
    policy = (
        harness.write_policy_files("study", build_policy('days = "plain", ward = "plain"')) / "policy.toml"
    )
    draft = policy.with_name("next.toml")
    study.institute.comity("policy", "publish", policy, "--out", draft, "--accept-loss")
    refusal = study.north.run_for_output("coalition", "sign", draft, "--yes", status=2)
    assert list_losing_tables(refusal, "leave out [^.]*ward") == {"listed"}


def test_signer_must_accept_the_removal_of_a_release_approval(harness):
    study = create_sealed_study(harness, UNSEALED_POLICY + EACH_VERSION)
    release = EACH_VERSION.partition("approvals")[0]
    policy = harness.write_policy_files("study", UNSEALED_POLICY + release) / "policy.toml"
    draft = policy.with_name("next.toml")
    study.institute.comity("policy", "publish", policy, "--out", draft, "--accept-loss")
    unsigned = draft.read_bytes()

    refusal = study.north.run_for_output("coalition", "sign", draft, "--yes", status=2)

    assert "--accept-loss" in refusal
    assert draft.read_bytes() == unsigned
    study.north.comity("coalition", "sign", draft, "--accept-loss")
    assert draft.read_bytes() != unsigned


def test_recipients_own_entry_does_not_remove_column_classes_after_a_waiver(harness):
    study = Study(harness, own={"*/relabeled": f"internal{PLAIN}"} | OWN)
    refusal = study.north.run_for_output("waive", "--asset", f"{INSTITUTE}/waived", status=2)
    assert "--accept-loss" in refusal
    assert not study.north.reader("study").list_transitions()

    study.waive("waived")
    study.copy(RELEASED, "waived", "next", "relabeled", "pub/all")
    assert list(pd.read_parquet(study.institute.home / "data/pub/all.parquet")) == ["days"]


def test_coalition_stops_deciding_once_no_protection_remains(harness):
    study = Study(harness)
    study.waive("waived", "--column-classes")
    study.copy(RELEASED, "waived")
    assert set(study.institute.step("next", "waived").votes) == {INSTITUTE}


def test_only_the_named_coalitions_unseal_an_export_after_a_waiver(harness):
    export = {"*/vendor": 'outgoing\nkeep = ["days"]'}
    own = {"*/waived": "internal", "*/next": "internal"} | export | OWN
    study = Study(harness, SEALED, own, 'closed = ["outgoing"]\n')
    study.waive("waived", "--column-classes")
    study.copy(RELEASED, "waived", "next")
    data = study.institute.home / "data"
    assert not find_unencrypted_files(data)

    sent = harness.directory / "vendor.csv"
    command = ("export", "vendor", "--from", data / "next.parquet", "--source-asset", "next", "--to", sent)
    refusal = study.institute.run_for_output(*command, status=1)
    assert re.search(r"seals it \((.*?)\)", " ".join(refusal.split()))[1] == "study"
    assert not sent.exists()

    policy = SEALED + build_policy_toml({"*/vendor": "open"} | SHARED)
    harness.change_policy("study", [study.institute, study.north], policy, PERSONAL_RULE)
    study.institute.run_for_output(*command)
    assert list(pd.read_csv(sent)) == ["days"]


def test_writer_is_warned_only_by_the_change_that_unseals_its_table(harness):
    study = Study(harness, SEALED)
    study.copy(RELEASED, "work/cohort", "pub/all")
    own = build_policy_toml({"*/work/cohort": "internal"} | OWN)
    shared = SEALED + build_policy_toml({"*/work/cohort": "working"} | SHARED)

    def write_draft(coalition, text, status):
        policy = study.write_policy(coalition, text)
        arguments = (policy, "--out", policy.with_name("next.toml"), "--coalition", coalition)
        return study.institute.run_for_output("policy", "publish", *arguments, status=status)

    # Either coalition still seals the tables if only the other one changes.
    assert not list_losing_tables(write_draft("home", own, 0), "seal")
    assert not list_losing_tables(write_draft("study", shared, 0), "seal")
    harness.change_policy("home", [study.institute], own)
    study.copy(RELEASED, "work/cohort")
    assert not find_unencrypted_files(study.institute.home / "data")

    assert list_losing_tables(write_draft("study", shared, 2), "seal") == {"work/cohort", "pub/all"}
    harness.change_policy("study", [study.institute, study.north], shared, PERSONAL_RULE)
    study.copy(RELEASED, "work/cohort")
    assert find_unencrypted_files(study.institute.home / "data")


READER_RULE = """
@id("readers") @mode("refuse") @reason("not_certified")
forbid(principal, action == Action::"materialize", resource is Asset)
when { context.input_classes.contains("health") && context.external_effect };
"""


def test_changes_that_stop_a_rule_on_inputs_must_be_accepted(harness):
    entries = {"*/released": "health", "*/labs": "health"}
    study = create_sealed_study(harness, build_policy_toml(entries), READER_RULE)
    harness.create_coalition("home", [study.institute], build_policy_toml(OWN))
    study.release()
    run_copy_step(RELEASED, "mine", **study.build_step_options(study.institute))

    def publish(changed, rules=READER_RULE):
        policy = harness.write_policy_files("study", build_policy_toml(changed), rules) / "policy.toml"
        command = ("policy", "publish", "--coalition", "study", "--policy", policy, "--yes")
        return " ".join(study.institute.run_for_output(*command, status=2).split())

    # The source gets another class, its copy gets an entry, or the rule is deleted.
    assert re.search(
        r"released will lose [^.]*apply rule readers", publish(entries | {"*/released": "internal"})
    )
    assert "mine" in list_losing_tables(
        publish(entries | {f"{INSTITUTE}/**": "internal"}), "apply rule readers"
    )
    assert "mine" in list_losing_tables(publish(entries, ""), "apply rule readers")


@pytest.mark.parametrize(
    "widened",
    [
        'name = "certified"',
        f'name = "certified"\nissuers = ["{NORTH}"]\n[[classes]]\nname = "own"\nwithin = "certified"',
        f'name = "certified"\nissuers = ["{NORTH}"]\n[[classes]]\nname = "certified/own"',
    ],
    ids=["issuers-removed", "subclass-added", "subclass-by-path"],
)
def test_letting_a_partner_grant_a_reserved_class_must_be_accepted(harness, tmp_path, widened):
    study = create_sealed_study(harness, UNSEALED_POLICY)
    policy = harness.write_policy_files("study", UNSEALED_POLICY) / "policy.toml"
    taxonomy = tmp_path / "taxonomy.toml"
    draft = tmp_path / "next.toml"
    publish = ("policy", "publish", policy, "--taxonomy", taxonomy, "--out", draft, "--force")

    def write_taxonomy(text):
        classes = f'[[classes]]\nname = "data-steward"\n[[classes]]\n{text}\n'
        taxonomy.write_text(classes.replace("]]\n", "]]\nweight = 600000\n"))

    write_taxonomy(f'name = "certified"\nissuers = ["{NORTH}"]')
    study.institute.comity(*publish)
    study.north.comity("coalition", "sign", draft, "--yes")
    for member in (study.north, study.institute):
        member.comity("coalition", "join", draft)

    write_taxonomy(widened)
    study.institute.run_for_output(*publish, "--yes", status=2)
    study.institute.comity(*publish, "--accept-loss")
    refusal = study.north.run_for_output("coalition", "sign", draft, "--yes", status=2)
    assert INSTITUTE in refusal
    assert "--accept-loss" in refusal
