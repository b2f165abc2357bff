"""Tests that the English text compiled into signed policies and taxonomies is never reworded."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
import pytest

from comity.node.coalition.entry_settings import BASE_RULES, PERSONAL_RULE, STANDARD_SENTENCES
from comity.node.coalition.governance_files import read_policy, read_taxonomy
from comity.node.coalition.initial_policy import generate_shared_policy_files
from comity.node.coalition.policy_edits import PolicyEditor

POLICY: Final = Path("policy.toml")
EXPLANATION: Final = """\
This text is compiled into signed policies or taxonomies, so it can't be reworded, not even in a Cedar comment.
Comity recompiles users' files and compares the result exactly with the published policy. After a change, unedited
files would appear to have unpublished edits, which fails steps. Members on
different releases would also be unable to regenerate each other's shared policy files.
Line numbers in policy.toml are compiled in too, so comments in shared files must keep their number of lines.
Revert the change instead of updating the digest."""

# This policy has no Cedar file, so it gets the standard rules. It uses every setting that generates a sentence.
ALL_SETTINGS: Final = """\
name = "main"

[[assets]]
pattern = "*/exports/internal_notes"
data_class = "outgoing"

[[assets]]
pattern = "*/exports/**"
data_class = "outgoing"
drop = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l", "m", "n", "o", "p", "q", "r", "s", "t", "u"]
mask = { email = "hidden" }
pseudonymize = ["patient_id"]
generalize = { born = "year" }
without_listed = { patient_id = "withdrawals" }
only_listed = { patient_id = "consents" }
without_flagged = ["opted_out"]
min_group = { by = ["ward", "sex"], size = 5 }
min_count = { persons = 5 }
"""


def compile_policy(texts: dict[Path, str]) -> object:
    """Compile policy files and return the body that would be signed, without its random salt."""
    return msgspec.structs.replace(read_policy(POLICY, texts).policy, salt=b"")


def compile_shared_policy(*, is_closed: bool) -> object:
    """Compile an invitation's policy after a review has masked a column, which records a line number."""
    files = generate_shared_policy_files("study", ["*/shared/visits"], "research", is_closed=is_closed)
    texts = {Path(name): text for name, text in files.items()}
    editor = PolicyEditor(read_policy(POLICY, texts).lines.document)
    editor.add_column_decisions("*/shared/visits", {"keep": ["ward"], "mask": ["email"]})
    return compile_policy(texts | {POLICY: editor.document.text})


SIGNED_TEXTS: Final[dict[str, Callable[[], object]]] = {
    "base_rules": lambda: BASE_RULES,
    "personal_rule": lambda: PERSONAL_RULE,
    "standard_sentences": lambda: STANDARD_SENTENCES,
    "generated_rules_and_sentences": lambda: compile_policy({POLICY: ALL_SETTINGS}),
    "open_shared_policy": partial(compile_shared_policy, is_closed=False),
    "closed_shared_policy": partial(compile_shared_policy, is_closed=True),
    # `production` was added later. Existing coalitions keep their own taxonomy, which is never regenerated.
    "default_taxonomy": lambda: tuple(c for c in read_taxonomy(None).classes if c.name != "production"),
}
# These digests were computed at commit cfccffa3, before the user-facing text was rewritten.
DIGESTS: Final = {
    "base_rules": "c73a94b69b02bc5f297280bb9f95fd8ea712d578a680249638031e3672fbe36b",
    "personal_rule": "13b9406aa79ef53c5aa6e13def5c02d7209e196a080362a2c0cfe8c45ebb14ea",
    "standard_sentences": "c46b584652819aabd2e25b1ea58b919b6b811cffa6a5978063d6b67756d82209",
    "generated_rules_and_sentences": "e15ecd7f188f32eae3626efd96bc5b8e92f8f99ec39078b5346e5acde3007840",
    "open_shared_policy": "6a594afb4d8835879121d4277e8d442b29f8c7647e78c68f10ebd207336c7285",
    "closed_shared_policy": "393258583270c470910e7f33d3e3953e101e7f961a140d90ca35080fe452527a",
    "default_taxonomy": "85317b9e48e9563f050d87b318f6b3eba53ccead95b7da6e2cbd7124f1312db9",
}


def compute_digest(name: str) -> str:
    """Return the SHA-256 digest of one of the signed texts."""
    value = msgspec.to_builtins(SIGNED_TEXTS[name]())
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()


@pytest.mark.parametrize("name", SIGNED_TEXTS)
def test_signed_text_is_unchanged(name: str) -> None:
    assert compute_digest(name) == DIGESTS[name], EXPLANATION
