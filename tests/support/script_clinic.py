"""A clinic whose scripts use `comity.step`: a real node that many tests share, and rules for each case."""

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
"""A small folder. Otherwise each step would measure all of the tests' support."""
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
    """A coalition of one that also serves workers, and posts events of OpenLineage."""
    with run_receiver() as lineage, run_study_harness() as here:
        north = here.member(NORTH)
        file = NodeDirectory(north.home).config
        settings = {"workers_listen": f"127.0.0.1:{find_free_ports(1)[0]}", "openlineage_url": lineage.url}
        write_config(file, replace(read_config(file), **settings), replace=True)
        yield ScriptClinic(north, here.create_coalition("home", [north], POLICY, RULES), lineage)


@contextmanager
def run_documented_clinic() -> Generator[StudyMember]:
    """A node of the example's organization, under the rules that are proposed from the page's script."""
    with run_study_harness() as here:
        site = here.place / "script"
        site.mkdir()
        (site / "export.py").write_text(list_code_blocks("python")[0])
        command_line.run_comity("policy", "template", site, "--scripts", site, "--closed")
        add_column_allowlist(MANUAL_PAGE, site / "policy.toml")
        text, rules = ((site / name).read_text() for name in ("policy.toml", "policy.cedar"))
        node = here.member("clinic.example")
        file = NodeDirectory(node.home).config
        write_config(file, replace(read_config(file), purpose="operations"), replace=True)
        here.create_coalition("home", [node], text, rules[rules.index('@id("personal-stays")') :])
        yield node


def build_patients_table() -> pd.DataFrame:
    return pd.DataFrame({"name": NAMES, "days": [3, 0, 8]})


def run_source_step(asset, table=None, **options) -> comity.Step:
    """A step without inputs. It writes the patients, if no table is given."""
    with comity.step(outputs=[asset], **_CODE | options) as step:
        step.write(getattr(asset, "name", asset), build_patients_table() if table is None else table)
    return step


def run_copy_step(source, asset, **options) -> comity.Step:
    """A step that passes on all of its input."""
    with comity.step(inputs=[source], outputs=[asset], **_CODE | options) as step:
        step.write(getattr(asset, "name", asset), step.read(getattr(source, "name", source)))
    return step


def read_all_files(folder: Path | str = ".") -> dict[str, bytes]:
    return {str(path): path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


def list_code_blocks(language: str) -> list[str]:
    """The examples of the page."""
    return re.findall(rf"^```{language}\n(.*?)^```", MANUAL_PAGE, re.MULTILINE | re.DOTALL)
