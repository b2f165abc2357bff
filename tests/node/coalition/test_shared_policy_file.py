"""Tests that a member's copy of a shared policy can be updated to match a partner's changes."""

from __future__ import annotations

import pytest

from comity.node.coalition.governance_files import read_policy
from comity.node.coalition.initial_policy import generate_shared_policy_files
from comity.node.coalition.shared_policy_file import (
    _apply_column_lists,
    _build_initial_policy_files,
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
