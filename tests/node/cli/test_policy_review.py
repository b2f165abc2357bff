"""Tests how `comity policy review` turns blocked or open exports into policy entries and edits the policy file."""

from __future__ import annotations

import tomllib

import pandas as pd
import pytest
import typer

import comity
from comity.node.cli.terminal.options import CommonOptions, SigningOptions
from comity.node.coalition.entry_settings import PERSONAL_RULE
from comity.node.coalition.policy_edits import PolicyEditor
from comity.protocol.serialization.toml_document import parse_toml
from study_coalitions import NORTH, build_policy_toml, run_study_harness
from warehouse_clinic import open_step

ROWS = range(60)
PEOPLE = pd.DataFrame(
    {
        "email": [f"zorb{row}@mail.example" for row in ROWS],
        "shownAs": [f"Zorb{row}" for row in ROWS],
        "ward": ["north", "south"] * 30,
        "days": [row % 7 for row in ROWS],
    }
)
NAMES = '# Our own names\n[column_classes.outgoing]\npersonal = ["*email"]\n'


def write_and_list_columns(node, name):
    with open_step(node, outputs=[name], store=node.home / "data") as block:
        block.write(name, PEOPLE)
    return list(block.versions[0].columns)


@pytest.fixture
def project():
    """A node under an open policy, and the arguments of a review of its file."""
    text = build_policy_toml({"*/out/**": "outgoing", "*/**": "internal"}, more=NAMES)
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        harness.create_coalition("home", [north], text, PERSONAL_RULE)
        file = harness.write_policy_files("home", text, PERSONAL_RULE) / "policy.toml"
        yield north, file, ("policy", "review", "--policy", file)


def test_accepting_proposals_closes_policy_and_allowlists_columns(project):
    north, file, review = project
    assert write_and_list_columns(north, "out/wards") == ["shownAs", "ward", "days"]
    file.write_text(before := f"\ufeff{file.read_text()}")
    (undecided,) = north.comity(*review, "--check", status=1)["undecided"]
    assert [column["decision"] for column in undecided["columns"]] == ["withhold", "withhold", "keep", "keep"]
    assert "zorb" not in north.run_for_output(*review, status=1).lower()
    assert file.read_text() == before
    north.run_for_output(*review, "--yes")
    assert "# Our own names\n[column_classes]\n" in file.read_text()
    assert file.read_text().startswith("\ufeff")
    assert write_and_list_columns(north, "out/wards") == ["ward", "days"]
    assert "shownAs of north.example/out/wards was withheld" in north.run_for_output(
        "why", "out/wards.shownAs"
    )
    assert "it is not in the export's allowlist" in north.run_for_output("why", "out/wards.other")
    assert north.comity(*review, "--check")["undecided"] == []
    with pytest.raises(comity.WriteRefused, match="no policy entry says whether it is one"):
        write_and_list_columns(north, "to_partner")
    north.run_for_output(*review, "--yes")
    assert write_and_list_columns(north, "to_partner") == ["ward", "days"]


@pytest.mark.slow
def test_interactive_review_overrides_individual_columns(project, monkeypatch):
    north, _, review = project
    write_and_list_columns(north, "out/wards")
    replies = iter(["keep email", "keep nothing", "mask email", "withhold DAYS", ""])
    for options in (CommonOptions, SigningOptions):
        monkeypatch.setattr(options, "is_interactive", True)
    monkeypatch.setattr(typer, "prompt", lambda *_, **__: next(replies))
    monkeypatch.setattr(typer, "confirm", lambda *_, **__: True)
    output = north.run_for_output(*review)
    assert "Choose mask, keep_personal, or plain" in output
    assert "no undecided column named nothing" in output
    assert write_and_list_columns(north, "out/wards") == ["email", "ward"]
    assert pd.read_parquet(north.home / "data/out/wards.parquet").email.isna().all()


@pytest.mark.slow
def test_review_reports_what_stopped_run_and_unpublished_edits(project):
    north, file, review = project
    write_and_list_columns(north, "out/wards")
    north.run_for_output(*review, "--yes")
    with (
        pytest.raises(comity.WriteRefused),
        open_step(north, outputs=["out/wards"], store=north.home / "data") as block,
    ):
        block.write("out/wards", PEOPLE.assign(ward="zorb@mail.example"))
    assert "which stopped the last run" in north.run_for_output(*review, "--check", status=1)
    file.write_text(file.read_text().replace("\nkeep = [", '\nmask = ["ward"]\nkeep = ['))
    assert "out/wards, but they are not active yet" in north.run_for_output(*review, "--check")
    north.run_for_output(*review, "--yes")
    assert "not active" not in north.run_for_output(*review, "--check")


def test_new_entry_copies_broader_entry_and_preserves_comments():
    text = """\
# All exports
[[assets]]
pattern = "*/out/**"  # wide
data_class = "outgoing"
keep = [
    "ward",  # for the map
    "notes"  # last
]
mask = { email = "hidden" }
[assets.generalize]
born = "year"

[sentences]
"""
    editor = PolicyEditor(parse_toml(text, 10_000, "policy.toml"))
    editor.add_column_decisions(
        "a.example/out/x", {"keep": ['say "hi"'], "mask": ["phone"], "withhold": ["ssn"]}
    )
    own_entry, wildcard_entry = tomllib.loads(editor.document.text)["assets"]
    assert wildcard_entry == tomllib.loads(text)["assets"][0]
    assert own_entry == wildcard_entry | {
        "pattern": "*/out/x",
        "keep": ["ward", "notes", 'say "hi"'],
        "mask": {"email": "hidden", "phone": ""},
        "withhold": ["ssn"],
    }
    assert text in editor.document.text
    assert '"notes",  # last' in editor.document.text
    editor.add_column_decisions("a.example/out/x", {"withhold": ["Notes"]})
    assert editor.find_entry("a.example/out/x")["keep"] == ["ward", 'say "hi"']
    assert editor.document.text.count("# for the map") == 2
