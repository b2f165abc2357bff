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
from example_project import list_columns
from ports import free_ports
from receivers import Receiver, receiver
from studies import APPROVED, DEFERRED, NORTH, REFUSED, Member, on, policy, studies

PAGE = (Path(__file__).parents[2] / "docs/python.md").read_text()
_CODE = {"code_root": Path(__file__).parents[1] / "steps/python_api"}
"""A small folder. Otherwise each step would measure all of the tests' support."""
NAMES = ["Ada_zq", "Bo_zq", "Cy_zq"]
WAYS = (
    '[[purposes]]\nname = "dry_run"\nways = ["dry_run"]\n[[purposes]]\nname = "sampled"\nways = ["sampled"]\n'
)
POLICY = policy(
    {
        "*/patients": 'health\ncolumns = { name = "identifier", days = "plain" }',
        "*/released": "released",
        "*/out/**": "released",
        "*/own/**": "internal",
    },
    ("study", "research"),
    WAYS,
)
NO_NAMES = """
@id("no-names") @mode("restrict") @reason("names_stay")
forbid(principal, action == Action::"include", resource in DataClass::"released")
when { resource.column_class == "identifier" };
"""
RULES = (
    NO_NAMES
    + on("own/approved", DEFERRED, APPROVED)
    + on("own/refused", REFUSED)
    + on("own/counts", '@mode("restrict") @reason("low") @obliges("min_count(column=days, least=3)")')
)


@dataclass
class Clinic:
    node: Member
    coalition: str
    lineage: Receiver


@contextmanager
def running_clinic() -> Generator[Clinic]:
    """A coalition of one that also serves workers, and posts events of OpenLineage."""
    with receiver() as lineage, studies() as here:
        north = here.member(NORTH)
        file = NodeDirectory(north.home).config
        settings = {"workers_listen": f"127.0.0.1:{free_ports(1)[0]}", "openlineage_url": lineage.url}
        write_config(file, replace(read_config(file), **settings), replace=True)
        yield Clinic(north, here.found("home", [north], POLICY, RULES), lineage)


@contextmanager
def clinic_of_the_page() -> Generator[Member]:
    """A node of the example's organization, under the rules that are proposed from the page's script."""
    with studies() as here:
        site = here.place / "script"
        site.mkdir()
        (site / "export.py").write_text(blocks("python")[0])
        command_line.comity("policy", "template", site, "--scripts", site, "--closed")
        list_columns(PAGE, site / "policy.toml")
        text, rules = ((site / name).read_text() for name in ("policy.toml", "policy.cedar"))
        node = here.member("clinic.example")
        file = NodeDirectory(node.home).config
        write_config(file, replace(read_config(file), purpose="operations"), replace=True)
        here.found("home", [node], text, rules[rules.index('@id("personal-stays")') :])
        yield node


def patients() -> pd.DataFrame:
    return pd.DataFrame({"name": NAMES, "days": [3, 0, 8]})


def make(asset, table=None, **options) -> comity.Step:
    """A step without inputs. It writes the patients, if no table is given."""
    with comity.step(outputs=[asset], **_CODE | options) as step:
        step.write(getattr(asset, "name", asset), patients() if table is None else table)
    return step


def copy(source, asset, **options) -> comity.Step:
    """A step that passes on all of its input."""
    with comity.step(inputs=[source], outputs=[asset], **_CODE | options) as step:
        step.write(getattr(asset, "name", asset), step.read(getattr(source, "name", source)))
    return step


def files(folder: Path | str = ".") -> dict[str, bytes]:
    return {str(path): path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


def blocks(language: str) -> list[str]:
    """The examples of the page."""
    return re.findall(rf"^```{language}\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)
