"""Tests that the table of record kinds is complete, unambiguous, and consistent with the specification."""

from __future__ import annotations

import re
from pathlib import Path
from typing import get_args

import pytest

from comity.protocol.serialization.kinds import KINDS, RecordKind, Trait

SPECIFICATION = Path(__file__).parents[2] / "docs" / "spec" / "kinds.md"

EVERY_KIND = (
    # governance
    "epoch proposal prepare commit node_certificate address taxonomy policy owner_policy credential revocation "
    "suspension acknowledgement comment reference_values endorsement recognised_epoch offer question "
    # execution
    "intent observation launch_ticket attestation appraisal challenge ask vote permit refusal start actuation "
    "verification transition share_release voucher "
    # accountability
    "checkpoint cosignature misbehaviour erased"
)


def test_table_lists_every_record_kind() -> None:
    assert list(KINDS) == EVERY_KIND.split()


def test_kind_numbers_are_unique_and_ascending() -> None:
    numbers = [kind.number for kind in KINDS.values()]
    assert numbers == sorted(set(numbers))
    assert all(0 < number < 96 for number in numbers)


def test_table_keys_match_kind_names() -> None:
    assert all(KINDS[name].name == name for name in KINDS)


def test_every_kind_has_distinct_body_type() -> None:
    assert len({kind.form for kind in KINDS.values()}) == len(KINDS)


def test_all_traits_are_used_and_dependency_fields_exist() -> None:
    assert set().union(*(kind.traits for kind in KINDS.values())) == set(get_args(Trait))
    for kind in KINDS.values():
        assert set(kind.depends_on) <= set(kind.form.__struct_fields__)


def test_table_is_read_only() -> None:
    with pytest.raises(TypeError):
        KINDS["decree"] = KINDS["vote"]


@pytest.mark.mostly_slow(8)
@pytest.mark.parametrize("kind", KINDS.values(), ids=lambda kind: kind.name)
def test_polarity_log_and_erasability_are_consistent(kind: RecordKind) -> None:
    assert bool(kind.outcomes) == (kind.polarity == "by_outcome")
    assert bool(kind.adverse_outcomes) == (kind.polarity == "by_outcome")
    assert kind.adverse_outcomes < kind.outcomes or not kind.outcomes
    # What a state rests on is never erased, and what everybody needs is in the governance log.
    assert kind.erasable == (kind.log == "execution")
    for outcome in (*kind.outcomes, None):
        if kind.is_adverse(outcome):
            assert kind.select_log(outcome) == "governance"
        else:
            assert kind.select_log(outcome) == kind.log


def test_adverse_kinds_and_outcomes_match_expected_set() -> None:
    adverse = {
        (kind.name, outcome)
        for kind in KINDS.values()
        for outcome in (*kind.outcomes, None)
        if kind.is_adverse(outcome)
    }
    assert {name for name, outcome in adverse if outcome is None} == {
        "revocation",
        "suspension",
        "misbehaviour",
        "recognised_epoch",
    }
    assert {(name, outcome) for name, outcome in adverse if outcome is not None} == {
        ("observation", "failed"),
        ("observation", "disputed"),
        ("observation", "withdrawn"),
        ("appraisal", "warning"),
        ("appraisal", "contraindicated"),
        ("actuation", "rolled_back"),
        ("actuation", "quarantined"),
        ("verification", "failed"),
    }


def format_row(kind: RecordKind) -> tuple[str, ...]:
    """A kind as the specification writes it: adverse outcomes are marked with a dagger."""
    outcomes = [
        f"`{name}`†" if name in kind.adverse_outcomes else f"`{name}`" for name in sorted(kind.outcomes)
    ]
    return (
        str(kind.number),
        f"`{kind.name}`",
        kind.log,
        kind.polarity.replace("_", " "),
        kind.signer,
        "yes" if kind.erasable else "no",
        ", ".join(outcomes),
        f"`{kind.form.__name__}`",
    )


def test_table_matches_specification() -> None:
    text = SPECIFICATION.read_text(encoding="utf-8")
    rows = [
        tuple(cell.strip() for cell in line.strip("|").split("|"))
        for line in text.splitlines()
        if re.match(r"\| *\d+ *\|", line)
    ]
    assert rows == [format_row(kind) for kind in KINDS.values()]
