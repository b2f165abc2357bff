"""Tests the filter options of the `list` commands."""

from __future__ import annotations

import pytest

from comity.node.cli.terminal.listing import build_list_filter
from comity.node.cli.terminal.options import ListOptions
from command_line import get_root_command


@pytest.mark.parametrize(
    ("displayed_name", "json_value"),
    [
        ("active", "in force"),
        ("not yet valid", "not yet"),
        ("committed", "promoted"),
        ("rolled back", "rolled_back"),
        ("revoked", "revoked"),
    ],
)
def test_outcome_accepts_the_displayed_status_and_the_json_value(
    displayed_name: str, json_value: str
) -> None:
    for typed in (displayed_name, json_value):
        assert build_list_filter(ListOptions(outcome=typed)).outcome == json_value


def test_outcome_help_is_specific_to_each_command() -> None:
    def get_outcome_help(group: str) -> str:
        parameters = get_root_command().commands[group].commands["list"].params
        return str(next(parameter.help for parameter in parameters if parameter.name == "outcome"))

    assert "`active`" in get_outcome_help("credential")
    assert "`active`" not in get_outcome_help("decision")
