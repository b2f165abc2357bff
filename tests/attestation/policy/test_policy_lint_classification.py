"""Tests that the linter reports policy entries that can never apply, and not entries that work as intended."""

from __future__ import annotations

import itertools

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from comity.attestation.policy.classification_lint import lint_classification
from comity.protocol.bodies.governance import AssetRule, ColumnClass, Policy, Purpose
from comity.protocol.serialization.identifiers import matches_pattern
from memory_coalition import NORTH, SOUTH, build_policy_body

MEMBERS = (NORTH, SOUTH)


def parse_entry(text: str) -> AssetRule:
    """An entry from `PATTERN CLASS COLUMN=CLASS ...`."""
    pattern, data_class, *columns = text.split()
    column_classes = (column.split("=") for column in columns)
    return AssetRule(pattern, data_class, tuple(ColumnClass(name, kind) for name, kind in column_classes))


def build_policy(*entries: str, purpose: tuple[str, ...] = ()) -> Policy:
    return build_policy_body(assets=tuple(map(parse_entry, entries)), purposes=(Purpose("study", purpose),))


def lint(written: Policy, *members: str) -> list[tuple[object, str, str]]:
    return [
        (problem.key[1], problem.code, problem.hint)
        for problem in lint_classification(written, members or None)
    ]


@pytest.mark.mostly_slow(2)
@pytest.mark.parametrize(
    ("pattern", "known", "unknown"),
    [
        ("clinic-nord.example/**", "did you mean clinic-north.example/**?", ""),
        (
            "clinic-nord.example",
            "did you mean clinic-north.example/**?",
            "did you mean clinic-nord.example/**?",
        ),
        ("elsewhere.test/a", "the members' namespaces are clinic-north.example, clinic-south.example", ""),
        ("visits", "did you mean */visits?", "did you mean */visits?"),
        ("exports/daily", "did you mean */exports/daily?", "did you mean */exports/daily?"),
        ("*", "did you mean */**?", "did you mean */**?"),
        (NORTH, f"did you mean {NORTH}/**?", f"did you mean {NORTH}/**?"),
        (f"{NORTH}/a", "", ""),
        ("*/a", "", ""),
    ],
)
def test_warns_about_pattern_matching_no_member_asset(pattern: str, known: str, unknown: str) -> None:
    written = build_policy(f"{pattern} health")
    assert lint(written, *MEMBERS) == ([(0, "pattern_unmatched", known)] if known else [])
    assert lint(written) == ([(0, "pattern_unmatched", unknown)] if unknown else [])


@pytest.mark.mostly_slow(11)
@pytest.mark.parametrize(
    ("entries", "shadowed_indices"),
    [
        (("*/** data", "*/patients health"), [1]),
        (("*/** data", f"{NORTH}/a/b health"), [1]),
        (("*/a/** data", "*/a/* health", "*/a/b/** health", "*/a health"), [1, 2]),
        (("*/a/* data", "*/a/** other"), []),
        (("*/a data", "*/a health"), [1]),
        (("*/a data x=plain", "*/a data x=identifying"), [1]),
        # It says the same: nothing is lost.
        (("*/** data", "*/a data"), []),
        # Narrow ones first, and what is left.
        (("*/patients health", f"{NORTH}/** own", "*/** data"), []),
        # The last is for members that join one day, the next one for nobody but them by mistake.
        ((f"{NORTH}/** north", f"{SOUTH}/** south", "*/** data"), []),
        ((f"{NORTH}/** north", f"{SOUTH}/** south", "*/patients health"), [2]),
        ((f"{NORTH}/** north", "*/patients health"), []),
    ],
)
def test_warns_about_pattern_shadowed_by_earlier_entry(
    entries: tuple[str, ...], shadowed_indices: list[int]
) -> None:
    problems = lint(build_policy(*entries), *MEMBERS)
    assert [(index, code) for index, code, _ in problems] == [
        (index, "pattern_behind") for index in shadowed_indices
    ]


def test_shadowing_message_distinguishes_entry_reachable_by_future_members() -> None:
    for entries, message in (
        (
            ("*/** data", "*/patients health"),
            "*/patients never applies, because the same assets are matched earlier by */**",
        ),
        (
            (f"{NORTH}/** data", "*/patients health"),
            (
                "*/patients does not apply to any current member's assets, "
                "because the same assets are matched earlier by clinic-north"
            ),
        ),
    ):
        (doubt,) = lint_classification(build_policy(*entries), [NORTH])
        assert doubt.message.startswith(message)


PARTS = st.sampled_from(("a", "b"))
PATHS = st.builds(
    lambda parts, end: "/".join((*parts, *end)) or "**",
    st.lists(PARTS, max_size=2),
    st.sampled_from(((), ("*",), ("**",))),
)
PATTERNS = st.builds(lambda domain, path: f"{domain}/{path}", st.sampled_from(("*", NORTH)), PATHS)
ASSETS = [
    "/".join((member, *path))
    for member in (NORTH, "newcomer.example")
    for length in range(1, 5)
    for path in itertools.product("abc", repeat=length)
]


@pytest.mark.slow
@given(st.lists(PATTERNS, min_size=1, max_size=5))
def test_entry_is_reported_exactly_when_no_asset_reaches_it(patterns: list[str]) -> None:
    """Law: with every entry saying something else, the named ones are those that hold for no asset."""
    written = build_policy(*(f"{pattern} class{index}" for index, pattern in enumerate(patterns)))
    reached_indices = {
        next((i for i, pattern in enumerate(patterns) if matches_pattern(pattern, asset)), None)
        for asset in ASSETS
    }
    assert [index for index, _, _ in lint(written)] == [
        index for index in range(len(patterns)) if index not in reached_indices
    ]


def test_warns_about_unknown_columns_in_purpose() -> None:
    classified_entry = "*/released data time=plain sex=plain"
    assert lint(build_policy(classified_entry, purpose=("time", "sx", "income")), *MEMBERS) == [
        (0, "unknown_column", "did you mean sex?"),
        (0, "unknown_column", "known columns: time, sex"),
    ]
    # An asset without listed columns may have any; a name that is nearly one of the others is still in doubt.
    assert lint(build_policy(classified_entry, "*/open data", purpose=("time", "tme", "income"))) == [
        (0, "unknown_column", "did you mean time?")
    ]
    # What another policy of the epoch lists is there, too.
    other = build_policy("*/more data income=plain")
    assert lint_classification(build_policy(classified_entry, purpose=("income",)), MEMBERS, [other]) == []


def test_warns_about_conflicting_or_wildcard_column_entries() -> None:
    assert lint(build_policy("*/a data id=plain id=identifying")) == [
        (0, "column_twice", "remove one of the two entries")
    ]
    assert lint(build_policy("*/a data id=plain id=plain count(*)=plain")) == []
    assert [code for _, code, _ in lint(build_policy("*/a data id_*=identifying"))] == ["column_wildcard"]


RULES = """
@id("out") @mode("restrict") @reason("r")
forbid(principal, action == Action::"include", resource in DataClass::"outgoing")
when { ["personal", "pii"].contains(resource.column_class) && principal.kind == "person" };
"""


@pytest.mark.parametrize(
    ("misspelling", "suggestion"),
    [
        ("persnal", "personal"),
        ("personall", "personal"),
        ("presonal", "personal"),
        ("personel", "personal"),
        ("pi", "pii"),
        ("plan", "plain"),
        ("quasiidentifier", "quasi_identifier"),
        *(
            (name, "")
            for name in ("personal", "impersonal", "phi", "persons", "level_2", "region_b", "plain")
        ),
    ],
)
def test_suggests_fix_for_misspelled_column_class(misspelling: str, suggestion: str) -> None:
    others = "a=plain b=plain c=quasi_identifier d=quasi_identifier e=level_1 f=region_a g=region_a"
    written = build_policy(f"*/a outgoing {others}", f"*/b outgoing name={misspelling}")
    warnings = lint_classification(msgspec.structs.replace(written, rules=RULES))
    assert [(problem.key, problem.hint) for problem in warnings] == (
        [(("assets", 1, "columns", "name"), f"did you mean {suggestion}?")] if suggestion else []
    )


@pytest.mark.parametrize(
    ("misspelling", "suggestion"),
    [
        ("outgiong", "outgoing"),
        ("outgong/partners", "outgoing/partners"),
        ("outgoing/prtners", "outgoing/partners"),
        ("internl", "internal"),
        ("external", ""),
        ("outgoing/research", ""),
    ],
)
def test_suggests_fix_for_misspelled_data_class(misspelling: str, suggestion: str) -> None:
    written = build_policy("*/a internal", "*/b internal", "*/c outgoing/partners", f"*/d {misspelling}")
    problems = lint(msgspec.structs.replace(written, rules=RULES))
    assert problems == ([(3, "unknown_class", f"did you mean {suggestion}?")] if suggestion else [])
