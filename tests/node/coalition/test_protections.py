"""Tests which changes to releases `comity policy publish` reports as a lost protection."""

from __future__ import annotations

import pytest

from comity.node.coalition.governance_files import read_policy
from comity.node.coalition.protections import PolicyComparison
from comity.protocol.bodies.governance import AssetRule, Release
from memory_coalition import build_policy_body

NORTH, SOUTH = "north.example", "south.example"


def release(member=NORTH, approvals=("officer",), *, each_version=False):
    return Release("shared", (member,), approvals, each_version)


@pytest.mark.parametrize(
    ("before", "after", "is_lost"),
    [
        ([release()], [release(each_version=True)], False),
        ([release()], [release(approvals=("officer", "chair"))], False),
        ([release("*")], [release()], False),
        ([release(each_version=True)], [release()], True),
        ([release()], [release(approvals=("chair",))], True),
        ([release()], [release(), release(SOUTH)], True),
        ([release()], [release("*")], True),
        ([release(each_version=True), release("*", ())], [release("*")], True),
        ([release()], [], True),
    ],
)
def test_relaxing_release_requirements_is_reported_as_lost_protection(before, after, is_lost):
    assets = (AssetRule("*/export", "shared"),)
    policies = (build_policy_body(assets=assets, releases=tuple(releases)) for releases in (before, after))
    lost = PolicyComparison(*policies).list_lost_protections(f"{SOUTH}/export")
    assert lost == ["restrict which partners can receive copies of it"] * is_lost


def test_lost_withdrawal_period_is_not_worded_as_guarantee(tmp_path):
    file, policies = tmp_path / "policy.toml", []
    for line in ('without_listed = { id = { list = "gone", within_days = 30 } }', ""):
        file.write_text(f'name = "main"\n[[assets]]\npattern = "*/export"\ndata_class = "internal"\n{line}\n')
        policies.append(read_policy(file).policy)
    (lost,) = PolicyComparison(*policies).list_lost_protections(f"{SOUTH}/export")
    assert lost.endswith("gone, with withdrawals taking effect within 30 days")


@pytest.mark.parametrize(
    ("before", "after", "is_lost"),
    [
        ("", 'keep = ["id"]', False),
        ("", 'keep = ["id"]\nmask = ["email"]', False),
        ("", 'keep = ["id"]\nkeep_personal = ["email"]', True),
        ("", 'keep = ["*"]', True),
        ('withhold = ["id"]', 'keep = ["id"]', True),
        ('keep = ["id"]', 'keep = ["id", "plan"]', True),
    ],
)
def test_first_allowlist_is_not_a_lost_protection(tmp_path, before, after, is_lost):
    file, policies = tmp_path / "policy.toml", []
    header = 'closed = ["outgoing"]\n[column_classes]\npersonal = ["*email"]\n'
    for lines in (before, after):
        file.write_text(f'{header}[[assets]]\npattern = "*/export"\ndata_class = "outgoing"\n{lines}\n')
        policies.append(read_policy(file).policy)
    comparison = PolicyComparison(*policies)
    assert bool(comparison.list_lost_protections(f"{SOUTH}/export")) == is_lost
    assert is_lost or comparison.list_added_or_changed_protections(f"{SOUTH}/export")
