"""Tests that `comity verify` runs from the base wheel, without the Python features that Windows lacks."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys

import pytest

import simulated_windows
from audit_scenario import run_audit_scenario, run_cli
from command_line import run_comity
from system_tools import TOOL_TIMEOUT_S

STRICT_PYTHON = (sys.executable, "-P", "-X", "warn_default_encoding", "-W", "error::EncodingWarning")
LOCALE = {"LC_ALL": "C", "PYTHONCOERCECLOCALE": "0", "PYTHONUTF8": "0", "TZ": "FAR-13:45"}


def run_portable_cli(*arguments: object, encoding: str = "cp1252", status: int = 0) -> bytes:
    process = subprocess.run(
        [*STRICT_PYTHON, simulated_windows.__file__, *map(str, arguments)],
        env=os.environ | LOCALE | {"PYTHONIOENCODING": encoding},
        capture_output=True,
        timeout=TOOL_TIMEOUT_S,
        check=False,
    )
    errors = process.stderr.decode(encoding)
    assert "Traceback" not in errors, errors
    assert process.returncode == status, errors
    return process.stdout


@pytest.mark.mostly_slow(3)
@pytest.mark.parametrize(
    ("arguments", "encoding", "expected"),
    [("--help", "cp1252", b"verify"), ("--version", "ascii", b"."), ("verify --help", "ascii", b"roots")],
)
def test_help_and_version_print_in_legacy_encodings(arguments, encoding, expected):
    assert expected in run_portable_cli(*arguments.split(), encoding=encoding)


@pytest.mark.slow
async def test_verify_output_matches_linux(temp_dir):
    async with run_audit_scenario(temp_dir) as scenario:
        report, _ = await scenario.generate_report()
        later, _ = await scenario.generate_report("--after", report)
        await run_cli(scenario.north, "usage", "--since", "2020-01-01", "--out", temp_dir / "usage")
    for name in ("a.txt", "B.txt", "log/c.txt"):
        (report / name).touch()
    archive = shutil.make_archive(str(temp_dir / "report"), "zip", report)
    for arguments in ([archive], [later, "--after", report, "--require", "witnessed"], [temp_dir / "usage"]):
        assert (
            run_portable_cli("verify", *arguments, encoding="ascii").decode()
            == run_comity("verify", *arguments).output
        )

    roots = temp_dir / "roots.toml"
    name = "Zürich Łódź "
    text = (report / "roots.toml").read_text("utf-8").replace('name = "', f'name = "{name}')
    bundle_arguments = ("verify", report / "bundles/0001.bundle", "--roots", roots)
    roots.write_text(text, "utf-8")
    expected = run_comity(*bundle_arguments, "--json").json
    assert expected["coalition_name"].startswith(name)
    assert b"Z\xfcrich \\u0141" in run_portable_cli(*bundle_arguments)
    for encoding in ("utf-8-sig", "utf-16"):
        roots.write_text(text, encoding, newline="\r\n")
        assert json.loads(run_portable_cli(*bundle_arguments, "--json")) == expected

    (report / "report.html").write_bytes(b"changed")
    assert b"report.html" in run_portable_cli("verify", report, "--json", status=1)
    assert b"comity audit" in run_portable_cli("verify", temp_dir, "--roots", roots, "--json", status=2)
