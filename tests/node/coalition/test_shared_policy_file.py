"""Tests that a member's copy of a shared policy can be updated to match a partner's changes."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from comity.attestation.bundles.roots import Roots, format_roots
from comity.node.coalition.governance_files import read_policy
from comity.node.coalition.initial_policy import generate_shared_policy_files
from comity.node.coalition.policy_templates import POLICY_TEMPLATE, RULES_TEMPLATE
from comity.node.coalition.shared_policy_file import (
    _apply_column_lists,
    _build_initial_policy_files,
    build_policy_files,
    compiles_to_policy,
)

FILES = generate_shared_policy_files(
    "study", ["*/export", "*/out/**"], "study", is_closed=True, keep=["days"]
)


@pytest.mark.parametrize("is_missing", [True, False])
@pytest.mark.parametrize(
    "above", ['[[assets]]\npattern = "*/export"', '[[assets]]\npattern = "*/out/**"', ""]
)
@pytest.mark.parametrize(
    "entry",
    [
        'pattern = "lab.example/out/totals"\ndata_class = "outgoing"\nkeep = ["n"]\nkeep_personal = ["email"]',
        'pattern = "lab.example/per person"\ndata_class = "outgoing"\nkeep = []\nkeep_personal = ["email"]',
        'pattern = "lab.example/scratch"\ndata_class = "internal"',
    ],
)
def test_partners_entry_is_recreated(tmp_path, entry, above, is_missing):
    path = tmp_path / "policy.toml"
    texts = {tmp_path / name: text for name, text in FILES.items()}
    added = f"[[assets]]\n{entry}\n\n"
    changed = texts[path].replace(above, added + above) if above else texts[path] + added
    active = read_policy(path, texts | {path: changed}).policy
    if is_missing:
        texts = _build_initial_policy_files(path, active)
    texts[path] = _apply_column_lists(read_policy(path, texts), active)
    assert compiles_to_policy(read_policy(path, texts), active)


def derive(tmp_path, texts, previous=None):
    """Compile the author's files, and check that the files derived from the result compile to the same policy."""
    path = tmp_path / "policy.toml"
    published = read_policy(path, {tmp_path / name: text for name, text in texts.items()})
    derived = build_policy_files(path, published.name, published.policy, previous)
    result = read_policy(path, derived)
    assert (result.name, replace(result.policy, salt=published.policy.salt)) == (
        published.name,
        published.policy,
    )
    return result


SETTINGS = [
    'pseudonymize = ["member_id", "email"]',
    'pseudonymize = { a = "shared", b = "own", c = "shared" }',
    'mask = { email = "hidden", "Fälle" = "n/a; \\"😀\\"", n = 0, note = "", zip = "007", "a|b" = -1 }',
    'mask = ["class:personal"]',
    'generalize = { born = "year", zip = { first = 2 }, age = { step = 10 } }\nmask = ["phone"]',
    'drop = ["class:secret", "ssn", "*fax"]\ncolumn_classes = { secret = ["pin"], plain = ["work_email"] }',
    'without_listed = { id = "opt outs" }\nonly_listed = { id = { list = "consents", within_days = 0 } }',
    'min_count = { n = 5, m = 7 }\n\n# Why.\nwithout_flagged = ["gone"]\nunbound = false',
    'min_group = { by = ["ward", "sex"], size = 5, distinct = "id" }\nrows_by = "ward"',
    'columns = { ward = "plain", email = "personal", x = "secret" }\nmask = ["email"]\ndrop = ["x"]',
    'column_classes = { personal = ["nick"], secret = ["pin"] }\nmask = ["nick"]',
    'column_classes = { plain = ["email"] }\nmask = ["email"]',
]


@pytest.mark.parametrize("is_closed", [True, False])
@pytest.mark.parametrize(
    "keep", ["", 'keep = ["*"]', 'keep = ["days", "text"]\nkeep_personal = ["who"]\nplain = ["text"]']
)
@pytest.mark.parametrize("setting", SETTINGS)
def test_entry_settings_are_recovered(tmp_path, setting, keep, is_closed):
    texts = generate_shared_policy_files("study", ["*/first"], "study", is_closed=is_closed)
    for pattern in ("*/out/a b", "*/out/**"):
        texts["policy.toml"] += (
            f'\n[[assets]]\npattern = "{pattern}"\ndata_class = "outgoing"\n{setting}\n{keep}\n'
        )
    result = derive(tmp_path, texts)
    # The settings are editable keys again, instead of Cedar rules with fixed sentences.
    assert result.lines.source_rules == texts["policy.cedar"]
    assert "sentences" not in result.lines.document.values


def test_handwritten_policy_is_recovered(tmp_path):
    tables = """
[[releases]]
data_class = "released"
recipients = ["*"]
approvals = ["data-protection-officer"]
each_version = true
[[recognises]]
roots = "other.toml"
classes = { regional = "health" }
until = 2030-01-01
[[tables]]
name = "visits"
person = "id"
keys = { sex = ["f", "m"], n = [1, 2, 3], ok = [true], fee = { type = "decimal", places = 2, values = [1.5] } }
measures = { n = "integer", bmi = { type = "float", bins = { from = 0, to = 2, step = 0.5 }, edges = [25] } }
"""
    roots = format_roots(Roots(bytes(32), 0, bytes(32), "other", 1))
    policy = POLICY_TEMPLATE.replace('"main"', '"second"') + tables
    derive(tmp_path, {"policy.toml": policy, "policy.cedar": RULES_TEMPLATE, "other.toml": roots})


def test_policy_without_rules_file_is_recovered(tmp_path):
    derive(tmp_path, {"policy.toml": 'assets = [{ pattern = "*/a", data_class = "outgoing", mask = ["b"] }]'})


def test_new_entry_inherits_column_classes_of_its_data_class(tmp_path):
    texts = generate_shared_policy_files("study", ["*/first"], "study")
    texts["policy.toml"] += 'mask = ["email"]\n'
    assert "*email" in derive(tmp_path, texts).lines.document.values["column_classes"]["outgoing"]["personal"]


def test_outdated_file_keeps_unpublished_settings(tmp_path):
    texts = {tmp_path / name: text for name, text in FILES.items()}
    texts[tmp_path / "policy.toml"] += 'harmless = ["help@shop.example"]\n'
    previous = read_policy(tmp_path / "policy.toml", texts)
    changed = generate_shared_policy_files("study", ["*/out/**", "*/export"], "other")
    entries = derive(tmp_path, changed, previous).lines.document.values["assets"]
    assert [entry.get("harmless") for entry in entries] == [["help@shop.example"], None]


def test_policy_that_no_file_compiles_to_is_not_approximated(tmp_path):
    path = tmp_path / "policy.toml"
    policy = read_policy(path, {tmp_path / name: text for name, text in FILES.items()}).policy
    assert not build_policy_files(path, "main", replace(policy, critical=()), None)
