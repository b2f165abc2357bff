"""Tests that renamed commands and options keep their former names as hidden aliases."""

import re

import pytest

from command_line import get_root_command, run_comity

OPTIONS = [
    ("offer", "--least-group", "--min-group-size"),
    ("offer", "--asker", "--requester"),
    ("offer", "--let-go", "--release-withheld"),
    ("decision show", "--working", "--trace"),
    ("intent explain", "--apart", "--isolated"),
    ("intent explain", "--not-apart", "--not-isolated"),
    ("uses", "--made", "--downstream"),
    ("credential issue", "--realm", "--environment"),
    ("credential issue", "--rows-per-answer", "--max-rows"),
    ("agent narrow", "--rows-per-answer", "--max-rows"),
    ("worker issue", "--realm", "--environment"),
    ("renew", "--let-end", "--let-expire"),
    ("page", "--look-only", "--read-only"),
    ("key renew", "--again", "--re-sign"),
    ("coalition leave", "--at-once", "--immediately"),
    ("transition publish", "--tier-to", "--min-tier"),
]


def find_command(name):
    command = get_root_command()
    for word in name.split():
        command = command.commands[word]
    return command


@pytest.mark.parametrize(("name", "former_name", "current"), OPTIONS)
def test_former_option_is_accepted_but_not_shown(name, former_name, current, monkeypatch):
    monkeypatch.setattr("typer.rich_utils.MAX_WIDTH", 200)
    listed_options = re.findall(r"--[a-z-]+", run_comity(*name.split(), "--help").output)
    assert current in listed_options
    assert former_name not in listed_options
    spellings = [
        names for option in find_command(name).params for names in (option.opts, option.secondary_opts)
    ]
    assert [current, former_name] in spellings


@pytest.mark.parametrize(
    ("group", "former_name", "current"),
    [("key", "take", "import"), ("lineage", "carry", "link"), ("coalition", "succeed", "create-successor")],
)
def test_former_command_is_accepted_but_not_listed(group, former_name, current):
    listed = re.findall(r"^│ (\S+)", run_comity(group, "--help").output, re.MULTILINE)
    assert current in listed
    assert former_name not in listed
    old, new = (find_command(f"{group} {name}").callback for name in (former_name, current))
    assert old.__wrapped__ is new.__wrapped__
