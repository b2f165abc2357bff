"""Tests that `rules.toml` maps every MUST sentence in `docs/spec` to existing tests."""

from __future__ import annotations

import ast
import tomllib
from collections import Counter
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from spec_sentences import Sentence, iter_page_sentences, list_spec_pages, list_spec_sentences

TESTS = Path(__file__).resolve().parents[1]
RULES: list[dict[str, Any]] = tomllib.loads((Path(__file__).parent / "rules.toml").read_text("utf-8"))["rule"]
BINDING = [sentence for sentence in list_spec_sentences() if sentence.is_normative]


def matches_sentence(rule: dict[str, Any], sentence: Sentence) -> bool:
    is_same_section = (rule["page"], rule["section"]) == (sentence.page, sentence.section)
    return is_same_section and sentence.text.startswith(rule["says"])


@cache
def list_test_functions(path: str) -> frozenset[str]:
    """The test functions of a file that are collected: those at its top."""
    tree = ast.parse((TESTS / path).read_text(encoding="utf-8"))
    return frozenset(
        node.name
        for node in tree.body
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name.startswith("test_")
    )


def test_every_must_sentence_has_exactly_one_entry() -> None:
    rows = {sentence: sum(matches_sentence(rule, sentence) for rule in RULES) for sentence in BINDING}
    assert len(BINDING) > 90
    mismatches = [
        f"{s.page}.md section {s.section}: {count} rows: {s.text}" for s, count in rows.items() if count != 1
    ]
    assert mismatches == []


def test_every_entry_matches_exactly_one_must_sentence() -> None:
    match_counts = [
        (rule["page"], rule["says"], sum(matches_sentence(rule, s) for s in BINDING)) for rule in RULES
    ]
    assert [row for row in match_counts if row[2] != 1] == []


def test_entries_follow_specification_order() -> None:
    order = [next(i for i, s in enumerate(BINDING) if matches_sentence(rule, s)) for rule in RULES]
    assert order == sorted(order)


@pytest.mark.mostly_slow(175)
@pytest.mark.parametrize("rule", RULES, ids=lambda rule: f"{rule['page']}: {rule['says'][:40]}")
def test_tests_listed_in_entry_exist(rule: dict[str, Any]) -> None:
    assert set(rule) == {"page", "section", "says", "shown_by"}
    test_names = rule["shown_by"]
    assert test_names
    assert len(set(test_names)) == len(test_names)
    for test in test_names:
        path, _, name = test.partition("::")
        assert name in list_test_functions(path), test


def test_sentence_splitter_handles_all_page_elements() -> None:
    """A page with every part that a page can have."""
    text = """\
# Title

The key words MUST are those of BCP 14.

## 1. First

A reader MUST look. It MUST NOT, e.g. Sundays, sleep
and eat.

    an example MUST not count

### `Form`

| a | b |
|---|---|
| `x` | it MUST stand |

1. One MAY.
2. Two MUST
   go on.

```
code MUST not count
```

### 1.2 Second

**Bold.** `this` MUST be.
"""
    sentences = [(s.section, s.text) for s in iter_page_sentences("page", text) if s.is_normative]
    assert sentences == [
        ("1", "A reader MUST look."),
        ("1", "It MUST NOT, e.g. Sundays, sleep and eat."),
        ("1", "| `x` | it MUST stand |"),
        ("1", "Two MUST go on."),
        ("1.2", "`this` MUST be."),
    ]


@pytest.mark.slow
def test_sentence_splitter_finds_every_must_keyword() -> None:
    """As many MUST as the pages have, but for those that say what the word means."""
    written = Counter({path.stem: path.read_text("utf-8").count("MUST") for path in list_spec_pages()})
    read = Counter(s.page for s in list_spec_sentences() for _ in range(s.text.count("MUST")))
    assert {page: count for page, count in read.items() if count} == {p: c for p, c in written.items() if c}
