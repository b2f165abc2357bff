"""A clinic's real node, policy rules, and step helpers, shared by tests of scripts that use `comity.step`."""

from __future__ import annotations

import re
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import pandas as pd

import comity
import command_line
from comity.node.node_dir.config import read_config, write_config
from comity.node.node_dir.node_directory import NodeDirectory
from example_project import add_column_allowlist
from http_receiver import Receiver, run_receiver
from ports import find_free_ports
from study_coalitions import (
    APPROVED,
    DEFERRED,
    NORTH,
    REFUSED,
    StudyMember,
    build_asset_rule,
    build_policy_toml,
    run_study_harness,
)

MANUAL_PAGE = (Path(__file__).parents[2] / "docs/python.md").read_text()
_CODE = {"code_root": Path(__file__).parents[1] / "steps/python_api"}
"""A small code root. Without it, each step would hash all of `tests/support`."""
NAMES = ["Ada_zq", "Bo_zq", "Cy_zq"]
EXECUTION_MODE_PURPOSES = (
    '[[purposes]]\nname = "dry_run"\nways = ["dry_run"]\n[[purposes]]\nname = "sampled"\nways = ["sampled"]\n'
)
POLICY = build_policy_toml(
    {
        "*/patients": 'health\ncolumns = { name = "identifier", days = "plain" }',
        "*/released": "released",
        "*/out/**": "released",
        "*/own/**": "internal",
    },
    ("study", "research"),
    EXECUTION_MODE_PURPOSES,
)
NO_NAMES = """
@id("no-names") @mode("restrict") @reason("names_stay")
forbid(principal, action == Action::"include", resource in DataClass::"released")
when { resource.column_class == "identifier" };
"""
RULES = (
    NO_NAMES
    + build_asset_rule("own/approved", DEFERRED, APPROVED)
    + build_asset_rule("own/refused", REFUSED)
    + build_asset_rule(
        "own/counts", '@mode("restrict") @reason("low") @obliges("min_count(column=days, least=3)")'
    )
)


@dataclass
class ScriptClinic:
    node: StudyMember
    coalition: str
    lineage: Receiver


@contextmanager
def run_script_clinic() -> Generator[ScriptClinic]:
    """Run a single-member coalition whose node also accepts workers and posts OpenLineage events."""
    with run_receiver() as lineage, run_study_harness() as harness:
        north = harness.member(NORTH)
        file = NodeDirectory(north.home).config
        settings = {"workers_listen": f"127.0.0.1:{find_free_ports(1)[0]}", "openlineage_url": lineage.url}
        write_config(file, replace(read_config(file), **settings), replace=True)
        yield ScriptClinic(north, harness.create_coalition("home", [north], POLICY, RULES), lineage)


@contextmanager
def run_documented_clinic() -> Generator[StudyMember]:
    """Run a node for the example in `docs/python.md`, under the policy that is generated from its script."""
    with run_study_harness() as harness:
        site = harness.directory / "script"
        site.mkdir()
        (site / "export.py").write_text(list_code_blocks("python")[0])
        command_line.run_comity("policy", "template", site, "--scripts", site, "--closed")
        add_column_allowlist(MANUAL_PAGE, site / "policy.toml")
        text, rules = ((site / name).read_text() for name in ("policy.toml", "policy.cedar"))
        node = harness.member("clinic.example")
        file = NodeDirectory(node.home).config
        write_config(file, replace(read_config(file), purpose="operations"), replace=True)
        harness.create_coalition("home", [node], text, rules[rules.index('@id("personal-stays")') :])
        yield node


def build_patients_table() -> pd.DataFrame:
    return pd.DataFrame({"name": NAMES, "days": [3, 0, 8]})


def run_source_step(asset, table=None, **options) -> comity.Step:
    """Run a step without inputs that writes `table` to `asset`. The default is the sample patients table."""
    with comity.step(outputs=[asset], **_CODE | options) as step:
        step.write(getattr(asset, "name", asset), build_patients_table() if table is None else table)
    return step


def run_copy_step(source, asset, **options) -> comity.Step:
    """Run a step that copies the asset `source` to `asset` unchanged."""
    with comity.step(inputs=[source], outputs=[asset], **_CODE | options) as step:
        step.write(getattr(asset, "name", asset), step.read(getattr(source, "name", source)))
    return step


def read_all_files(folder: Path | str = ".") -> dict[str, bytes]:
    return {str(path): path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


def list_code_blocks(language: str) -> list[str]:
    """Return the code blocks in `docs/python.md` that are written in `language`."""
    return re.findall(rf"^```{language}\n(.*?)^```", MANUAL_PAGE, re.MULTILINE | re.DOTALL)
