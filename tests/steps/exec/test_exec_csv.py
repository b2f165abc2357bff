"""Tests that `comity exec` normalizes CSV dialects, or reports the setting that resolves an ambiguity."""

from __future__ import annotations

import pytest

from comity.protocol.errors import ConfigError
from comity.protocol.serialization.toml_document import parse_toml
from comity.steps.exec.intent_file import read_plan
from exec_runs import ExecWorkspace
from fake_node import FakeNode

pytestmark = pytest.mark.xdist_group("exec")

REQUIRED_FIELDS = 'home = "/h"\nfolder = "/f"\nrun = "1"\ncommand = ["true"]\n'
HEAD = 'step = "import"\n'
OUTPUT = '[outputs.{0}]\nasset = "{0}"\nfile = "own/{0}.csv"\nformat = "csv"\n'
TEXT = "time;site\n1,5;Zoë\n"


@pytest.mark.slow
def test_csv_output_is_normalized_or_reported_as_ambiguous(
    node: FakeNode, exec_workspace: ExecWorkspace
) -> None:
    outputs = [
        OUTPUT.format("known"),
        OUTPUT.format("asked"),
        OUTPUT.format("set") + 'encoding = "cp1252"\ndecimal = ","\n',
    ]
    exec_workspace.intent.write_text(HEAD + "".join(outputs))
    exec_workspace.work.write_text(
        "import os\n"
        f"text = {TEXT!r}\n"
        "open(os.environ['COMITY_OUTPUT_KNOWN'], 'w', encoding='utf-16').write(text.replace(',', '.'))\n"
        "open(os.environ['COMITY_OUTPUT_ASKED'], 'w', encoding='utf-8').write(text)\n"
        "open(os.environ['COMITY_OUTPUT_SET'], 'w', encoding='cp1252').write(text)\n"
    )
    result = exec_workspace.run()
    assert result.status == 1
    assert "line 2, column 1 ('time') of the CSV file is ambiguous" in result.errors
    assert "Specify these settings under [outputs.asked] in the intent file" in result.errors
    for name in ("known", "set"):
        assert (exec_workspace.own / f"{name}.csv").read_text(encoding="utf-8") == "time,site\n1.5,Zoë\n"
    assert [(materialization.rows, materialization.columns) for materialization in node.materializations] == [
        (1, ["time", "site"])
    ] * 2
    (discard,) = node.discards
    assert (discard.size, discard.causes[0].code) == (len(TEXT.encode()), "not_a_table")


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        ('separator = ";;"', 'a single character, such as ";"'),
        ('decimal = "x"', 'decimal must be "," or "."'),
        ("header = -1", "a line number"),
        ('encoding = "windows"', "such as"),
        ('encoding = "base64"', 'such as "cp1252"'),
        ("units = 1", "true or false"),
    ],
)
def test_invalid_csv_setting_is_rejected_when_parsing_intent_file(line: str, problem: str) -> None:
    text = REQUIRED_FIELDS + HEAD + OUTPUT.format("visits") + line
    with pytest.raises(ConfigError, match=problem):
        read_plan(parse_toml(text.encode(), 10_000, "import.toml"))
    with pytest.raises(ConfigError, match="format"):
        read_plan(
            parse_toml(text.replace(line, "header = 2").replace('"csv"', '"parquet"').encode(), 10_000, "i")
        )
