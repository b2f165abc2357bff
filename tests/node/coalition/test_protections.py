"""Tests which changes `comity policy publish` reports as a lost protection."""

from __future__ import annotations

import pytest

from comity.node.coalition.governance_files import read_policy
from comity.node.coalition.protections import PolicyComparison
from comity.protocol.bodies.governance import AssetRule, Release
from memory_coalition import build_policy_body

NORTH = "north.example"
SOUTH = "south.example"


def build_release(member=NORTH, approvals=("officer",), *, each_version=False):
    return Release("shared", (member,), approvals, each_version)


@pytest.mark.parametrize(
    ("before", "after", "losses"),
    [
        ([build_release()], [build_release(each_version=True)], []),
        ([build_release()], [build_release(approvals=("officer", "chair"))], []),
        ([build_release("*")], [build_release()], []),
        ([build_release(each_version=True)], [build_release()], ["each version"]),
        ([build_release()], [build_release(approvals=("chair",))], ["officer"]),
        ([build_release()], [build_release(), build_release(SOUTH)], ["which partners"]),
        ([build_release()], [build_release("*")], ["which partners"]),
        ([build_release(each_version=True), build_release("*", ())], [build_release("*")], ["each version"]),
        ([build_release()], [], ["which partners"]),
    ],
)
def test_relaxing_release_requirements_is_reported_as_lost_protection(before, after, losses):
    assets = (AssetRule("*/export", "shared"),)
    policies = (build_policy_body(assets=assets, releases=tuple(releases)) for releases in (before, after))
    lost = PolicyComparison(*policies).list_lost_protections(f"{SOUTH}/export")
    assert all(loss in phrase for loss, phrase in zip(losses, lost, strict=True))


def compare_entries(tmp_path, before, after):
    file = tmp_path / "policy.toml"
    policies = []
    for line in (before, after):
        file.write_text(f'[[assets]]\npattern = "*/export"\ndata_class = "internal"\n{line}\n')
        policies.append(read_policy(file).policy)
    return PolicyComparison(*policies)


@pytest.mark.parametrize(
    ("setting", "weak", "strict"),
    [
        ('without_listed = { id = { list = "gone", within_days = N } }', "30", "0"),
        ('only_listed = { id = { list = "consents", within_days = N } }', "30", "7"),
        ('without_listed = { id = { list = "gone"N } }', "", ", within_days = 0"),
        ('min_group = { by = "ward", size = N }', "5", "10"),
        ('min_group = { by = "ward", size = 5N }', "", ', distinct = "id"'),
        ("min_count = { persons = N }", "5", "10"),
        ("generalize = { zip = { first = N } }", "3", "2"),
        ("generalize = { age = { step = N } }", "5", "10"),
        ("generalize = { born = N }", '"month"', '"year"'),
    ],
)
def test_only_relaxing_a_number_loses_a_protection(tmp_path, setting, weak, strict):
    weak = setting.replace("N", weak)
    strict = setting.replace("N", strict)
    asset = f"{SOUTH}/export"
    comparison = compare_entries(tmp_path, weak, strict)
    assert not comparison.list_lost_protections(asset)
    assert comparison.list_gained_protections(asset)
    assert compare_entries(tmp_path, strict, weak).list_lost_protections(asset)


def test_shorter_period_for_another_list_loses_a_protection(tmp_path):
    before = 'without_listed = { id = { list = "gone", within_days = 30 } }'
    after = 'without_listed = { id = { list = "other", within_days = 0 } }'
    assert compare_entries(tmp_path, before, after).list_lost_protections(f"{SOUTH}/export")


def test_larger_number_in_custom_obligation_is_not_assumed_to_be_stricter():
    rule = (
        '@id("a") @mode("restrict") @reason("r") @obliges("sample(rows={})")'
        ' forbid(principal, action == Action::"materialize", resource);'
    )
    assets = (AssetRule("*/export", "shared"),)
    policies = (build_policy_body(rule.format(rows), assets=assets) for rows in (10, 1000))
    assert PolicyComparison(*policies).list_lost_protections(f"{SOUTH}/export")


def test_lost_withdrawal_period_is_not_worded_as_guarantee(tmp_path):
    before = 'without_listed = { id = { list = "gone", within_days = 30 } }'
    (lost,) = compare_entries(tmp_path, before, "").list_lost_protections(f"{SOUTH}/export")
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
    file = tmp_path / "policy.toml"
    policies = []
    header = 'closed = ["outgoing"]\n[column_classes]\npersonal = ["*email"]\n'
    for lines in (before, after):
        file.write_text(f'{header}[[assets]]\npattern = "*/export"\ndata_class = "outgoing"\n{lines}\n')
        policies.append(read_policy(file).policy)
    comparison = PolicyComparison(*policies)
    assert bool(comparison.list_lost_protections(f"{SOUTH}/export")) == is_lost
    assert is_lost or comparison.list_added_or_changed_protections(f"{SOUTH}/export")
