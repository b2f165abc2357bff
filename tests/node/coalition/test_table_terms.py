"""Tests the terms of tables for pooled queries: parsing, proposing them from a sample, and display to signers."""

import re
from pathlib import Path

import pytest

from comity.attestation.bundles.engine_ids import ENGINES
from comity.node.cli.membership.invitation_rules import NewCoalitionSpec
from comity.node.cli.membership.sample_tables import generate_table_definitions
from comity.node.cli.terminal.options import SigningOptions
from comity.node.coalition.epoch_signing import compute_policy_digests
from comity.node.coalition.governance_files import NamedPolicy, read_policy
from comity.node.coalition.policy_editions import require_supported_policies
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.errors import ConfigError
from comity.protocol.pooling.terms import Column
from command_line import run_comity
from in_process_nodes import (
    create_member,
    create_short_temp_dir,
    draft_test_coalition,
    join_coalition,
    sign_coalition_file,
)

POLICY = """\
[[tables]]
name = "visits"
person = "patient_id"
least_group = 10
keys = { ward = "text", sex = ["female", "male"], age = "integer", died = [0, 1] }
[tables.measures]
age = { type = "integer", bins = { from = 0, to = 100, step = 50 } }
cost = { type = "decimal", places = 2, bins = [0, 0.1, 100] }
"""


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_policy(text=POLICY):
    Path("policy.toml").write_text(text)
    return read_policy(Path("policy.toml"))


def test_policy_with_only_tables_gets_default_entries_and_purpose():
    source = write_policy()
    policy = source.policy
    assert policy.tables[0].columns[2:] == (
        Column("age", "integer", key=True, measure=True, edges=("0", "50", "100")),
        Column("died", "integer", key=True, values=("0", "1")),
        Column("cost", "decimal", measure=True, places=2, edges=("0", "0.1", "100")),
    )
    assert [entry.data_class for entry in policy.assets] == ["answers", "pooled"]
    assert (policy.critical, policy.purposes[0].name) == (("tables",), "research")
    assert (
        len(write_policy(POLICY + '[[assets]]\npattern = "*/**"\ndata_class = "internal"').policy.assets) == 1
    )
    with pytest.raises(ConfigError, match="Table visits is defined in two policies"):
        compute_policy_digests([source, NamedPolicy("other", policy)])
    with pytest.raises(ConfigError, match=r"requires a coalition upgrade.*coalition upgrade"):
        require_supported_policies(
            [source], [engine for engine, edition in ENGINES.items() if edition == Edition.FOURTH]
        )


@pytest.mark.parametrize(
    ("valid_text", "invalid_text", "error"),
    [
        ("person", "persons", ":3:.*did you mean person"),
        ("= 10\n", "= 4\n", ":4:.*from 5"),
        ('"text"', '"txt"', ":5:.*did you mean text"),
        ("ward", "Patient_ID", ":5:.*`person` column"),
        ("ward", "Sex", "case-insensitive"),
        ("[0, 1]", '[0, "1"]', "the same type"),
        ("\nage", "\ndied", ":7:.*two possible values"),
        ("from", "form", ":7:.*did you mean from"),
        ("50", "0", "`to` must be greater than `from`"),
        ("50", "0.001", "wider bins"),
        ("0.1", "200", ":8:.*ascend"),
        ("0.1", "nan", "18 digits"),
        ("places = 2, ", "", "`places` is required"),
        ("places", "place", "did you mean places"),
        ('age = "integer"', 'age = "float"', "a different type"),
        ("least_group = 10", "askers = []", "one or more"),
    ],
)
def test_invalid_table_error_includes_line_number(valid_text, invalid_text, error):
    with pytest.raises(ConfigError, match=error):
        write_policy(POLICY.replace(valid_text, invalid_text))


def test_publish_shows_table_terms_changes_and_unknown_names():
    with create_short_temp_dir() as directory:
        home = create_member(directory, "north.example")
        join_coalition(sign_coalition_file(draft_test_coalition([home]), home), home)

        def publish_policy(text):
            write_policy(text)
            return run_comity(
                "policy", "publish", "--policy", "policy.toml", "--accept-loss", "--home", home.path
            ).output

        assert "+ Queries may group and filter by sex (text; values female, male)." in publish_policy(POLICY)
        assert "at least 10 individuals" in run_comity("coalition", "show", "--home", home.path).output
        changed = POLICY.replace("least_group = 10", 'askers = ["nort.example"]\napproval = "data-stewart"')
        output = publish_policy(changed + '[[releases]]\ndata_class = "pooled"\nrecipients = ["*"]')
    assert re.findall(r"(.) A site shares an aggregate .* (\d+) individuals", output) == [
        ("-", "10"),
        ("+", "5"),
    ]
    assert "female" not in output
    for warning in ("did you mean north.example", "did you mean data-steward", "answers_unreleased"):
        assert warning in output


def sample(first="patient_id"):
    rows = (
        f"p{n // 6},{n},Name {n // 6},{'rare' if n < 24 else 'usual'},{'FM'[n // 6 % 2]},{n % 2},"
        f"{20 + n // 6},{98765.5 if n < 24 else n / 4},2024-01-{n % 28 + 1:02},seen {n},0{n % 3}"
        for n in range(360)
    )
    Path("Visits.csv").write_text(
        "\n".join([f"{first},line,last_name,ward,sex,died,age,cost,day,story,area", *rows])
    )
    return ["Visits.csv"]


def test_terms_proposed_from_sample_omit_rare_and_extreme_values():
    text, notes = generate_table_definitions(sample(), [], "data-protection-officer")
    NewCoalitionSpec.from_options("study", [], "research", [], None, text).save_generated_files(
        SigningOptions()
    )
    (terms,) = read_policy(Path("comity/study/policy.toml")).policy.tables
    assert (terms.name, terms.person, terms.approval) == ("visits", "patient_id", "data-protection-officer")
    assert [(c.name, c.type, c.key, c.measure, c.values, c.edges[-1:]) for c in terms.columns] == [
        ("ward", "text", True, False, (), ()),
        ("sex", "text", True, False, ("F", "M"), ()),
        ("died", "integer", True, False, ("0", "1"), ()),
        ("age", "integer", True, True, (), ("74",)),
        ("day", "date", True, False, (), ()),
        ("area", "text", True, False, ("00", "01", "02"), ()),
        ("cost", "float", False, True, (), ("85",)),
    ]
    assert "assumed that patient_id" in notes[0]
    policy = NewCoalitionSpec.from_options("study", ["export"], "research", [], None, text).policies[0].policy
    assert (policy.tables, len(policy.assets)) == ((terms,), 3)
    with pytest.raises(ConfigError, match="did you mean data-protection-officer"):
        NewCoalitionSpec.from_options("study", [], "research", [], None, text.replace("officer", "oficer"))


def test_ambiguous_person_column_is_not_guessed():
    with pytest.raises(ConfigError, match="case_no or last_name may identify a person"):
        generate_table_definitions(sample("case_no"), [], "")
    text, _ = generate_table_definitions(["a=Visits.csv", "b=Visits.csv"], ["CASE_NO", "none"], "")
    assert [terms.person for terms in write_policy(text).policy.tables] == ["case_no", None]
