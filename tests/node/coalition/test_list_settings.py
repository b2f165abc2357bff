"""Tests how `max_age` and `max_loss` in `policy.toml` are compiled, validated, compared, and recovered."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from comity.attestation.policy.rules import compile_rules
from comity.node.coalition.governance_files import read_policy
from comity.node.coalition.protections import PolicyComparison
from comity.node.coalition.shared_policy_file import build_policy_files
from comity.node.derived_state.list_settings import ListLimits, read_policy_list_limits
from comity.protocol.errors import ConfigError

LIST = "north.example/lists/opt_outs"
BOTH = 'max_age = "26h"\nmax_loss = "50%"'


def compile_policy(settings="", *, pattern="*/lists/opt_outs", export="", code="without_listed", first=""):
    path = Path("policy.toml")
    text = f"""{first}
[[assets]]
pattern = "{pattern}"
data_class = "internal"
{settings}
[[assets]]
pattern = "*/export"
data_class = "outgoing"
{code} = {{ id = "lists/opt_outs" }}
{export}
"""
    return read_policy(path, {path: text}).policy


@pytest.mark.parametrize("pattern", ["*/lists/opt_outs", "*/lists/**", LIST])
def test_settings_are_signed_but_change_no_rule(pattern):
    policy = compile_policy(BOTH, pattern=pattern)
    plain = compile_policy(pattern=pattern)
    assert read_policy_list_limits(policy, LIST) == ListLimits(26 * 3_600, 50)
    assert read_policy_list_limits(plain, LIST) == ListLimits(None, 10)
    assert compile_rules(policy.rules).rules == compile_rules(plain.rules).rules
    assert (policy.assets, policy.critical) == (plain.assets, plain.critical)
    # Published policies contain these lines, so they can't be reworded.
    for setting in ("max_age=26h", "max_loss=50%"):
        assert f"\n// comity-list-limit: {pattern} {setting}\n" in policy.rules


def test_only_the_first_matching_entry_applies():
    policy = compile_policy(BOTH, first=f'[[assets]]\npattern = "{LIST}"\ndata_class = "internal"')
    assert read_policy_list_limits(policy, LIST) == ListLimits()
    assert read_policy_list_limits(policy, "south.example/lists/opt_outs").max_loss_percent == 50


@pytest.mark.parametrize(
    ("arguments", "line"),
    [
        *(({"settings": f"max_age = {value}"}, 5) for value in ("26", '"26"', '"0h"', '""', '"1h\\n"')),
        *(({"settings": f"max_loss = {value}"}, 5) for value in ("0.5", '"50"', '"101%"', '"-1%"')),
        ({"export": 'max_age = "26h"'}, 10),
        ({"settings": 'max_age = "26h"', "pattern": "*/lists/optouts"}, 5),
        ({"settings": BOTH, "code": "only_listed"}, 6),
        ({"settings": BOTH, "first": '[[assets]]\npattern = "*/**"\ndata_class = "internal"'}, 7),
    ],
)
def test_mistake_is_reported_with_its_line(arguments, line):
    with pytest.raises(ConfigError, match=rf"policy.toml:{line}: assets\[\d\].max_"):
        compile_policy(**arguments)


@pytest.mark.parametrize(
    ("strict", "loose"),
    [
        ('max_age = "26h"', 'max_age = "2d"'),
        ('max_age = "26h"', ""),
        ("", 'max_loss = "11%"'),
        ('max_loss = "5%"', ""),
    ],
)
def test_looser_limit_is_a_lost_protection_of_the_list(strict, loose):
    policies = [compile_policy(settings, pattern="*/lists/**") for settings in (strict, loose)]
    assert len(PolicyComparison(*policies).list_lost_protections(LIST)) == 1
    assert PolicyComparison(*policies).list_lost_protections("north.example/lists/unused") == []
    assert PolicyComparison(*reversed(policies)).list_lost_protections(LIST) == []


def test_settings_are_recovered_from_the_signed_policy(tmp_path):
    path = tmp_path / "policy.toml"
    policy = compile_policy(BOTH)
    entry = read_policy(path, build_policy_files(path, "main", policy, None)).lines.document.values["assets"][
        0
    ]
    assert (entry["max_age"], entry["max_loss"]) == ("26h", "50%")

    # A member on 0.8.0 can remove the filter without the settings, which are comments in its Cedar file.
    orphaned = replace(policy, rules=policy.rules.partition('\n@id("without_listed')[0], sentences={})
    assert read_policy(path, build_policy_files(path, "main", orphaned, None)).policy.is_same_as(orphaned)
