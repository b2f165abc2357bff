"""Tests the type that represents asset names and patterns."""

from __future__ import annotations

import shlex

import pytest

from comity.attestation.state_machines.releases import ReleaseNeeds
from comity.node.messages.copy_causes import explain_missing_permissions
from comity.node.messages.escaping import escape_invisible, quote_for_shell
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import (
    AssetName,
    AssetPartitionKey,
    escape_asset_name,
    has_member_prefix,
    qualify_asset_pattern,
)

OWN_MEMBER = "north.example"
PARTNER = "south.example"
CASES = escape_asset_name("Fälle")


def test_asset_id_converts_to_every_name_representation() -> None:
    name = AssetName.from_id(f"{OWN_MEMBER}/study/{CASES}")
    assert (name.member, name.path, name.id) == (OWN_MEMBER, f"study/{CASES}", f"{OWN_MEMBER}/study/{CASES}")
    assert (name.parts, name.unescaped_parts) == (("study", CASES), ("study", "Fälle"))
    assert (name.to_relative_name(OWN_MEMBER), name.to_relative_name(PARTNER)) == (name.path, name.id)
    assert name.unescaped_path == "study/Fälle"
    assert {name} == {AssetName.from_user_input("study/Fälle", OWN_MEMBER)}


def test_removing_member_from_slot_preserves_partition() -> None:
    assert AssetPartitionKey(f"{OWN_MEMBER}/study/visits", "2026/01").strip_member() == AssetPartitionKey(
        "study/visits", "2026/01"
    )


def test_id_without_slash_parses_as_member() -> None:
    assert AssetName.from_id(OWN_MEMBER) == AssetName(OWN_MEMBER, "")


@pytest.mark.parametrize(
    ("text", "domains", "expected"),
    [
        ("released", None, False),
        (PARTNER, None, False),
        (PARTNER, {PARTNER}, False),
        ("study/v1.0", None, False),
        ("v1.0/released", None, True),
        ("v1.0/released", {PARTNER}, False),
        (f"{PARTNER}/released", {PARTNER}, True),
        (f"{PARTNER}/released", set[str](), False),
        ("south/released", {"south"}, True),
        ("/released", None, False),
    ],
)
def test_member_prefix_is_detected_by_known_domains_or_dot(
    text: str, domains: set[str] | None, *, expected: bool
) -> None:
    assert has_member_prefix(text, domains) == expected
    assert AssetName.from_user_input(text, OWN_MEMBER, domains).id == (
        text if expected else f"{OWN_MEMBER}/{text}"
    )
    assert AssetName.from_user_input(text, domains=domains).id == text


@pytest.mark.parametrize(
    ("text", "domains", "expected"),
    [
        ("**", (), f"{OWN_MEMBER}/**"),
        ("*/Fälle/*", (PARTNER,), f"*/{CASES}/*"),
        (f"{OWN_MEMBER}/*", (PARTNER,), f"{OWN_MEMBER}/*"),
        ("v1.0/*", (), "v1.0/*"),
        ("v1.0/*", (PARTNER,), f"{OWN_MEMBER}/v1.0/*"),
    ],
)
def test_pattern_gets_member_prefix_like_asset_name(
    text: str, domains: tuple[str, ...], expected: str
) -> None:
    assert AssetName.from_user_pattern(text, OWN_MEMBER, domains).id == expected
    assert qualify_asset_pattern(text, member=OWN_MEMBER, domains=domains) == expected


@pytest.mark.parametrize(
    ("text", "member"),
    [
        ("monthly*", OWN_MEMBER),
        (f"{PARTNER}/", OWN_MEMBER),
        ("", OWN_MEMBER),
        ("fä.x/y", OWN_MEMBER),
        ("released", ""),
    ],
)
def test_invalid_pattern_is_rejected(text: str, member: str) -> None:
    with pytest.raises(ConfigError, match="Invalid asset pattern"):
        qualify_asset_pattern(text, member=member)


@pytest.mark.parametrize("part", ["größe der praxis", "a; touch b", "it's", "$(id)", "plain"])
def test_asset_name_in_displayed_command_stays_one_shell_argument(part):
    name = escape_asset_name(f"exports/{part}")
    assert shlex.split(escape_invisible(f"comity why {quote_for_shell(name)}")) == [
        "comity",
        "why",
        f"exports/{part}",
    ]
    within = escape_asset_name(f"exports/x {name.removeprefix('exports/')}")
    assert len(shlex.split(escape_invisible(f"comity why {quote_for_shell(within)}"))) == len(
        ["comity", "why", "name"]
    )
    (missing_permission,) = explain_missing_permissions(name, "*", ReleaseNeeds(approvals=("officer",)))
    assert shlex.split(escape_invisible(missing_permission.message).split("`")[1])[3] == f"exports/{part}"
