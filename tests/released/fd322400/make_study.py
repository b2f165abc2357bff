"""Create `study.tar.xz`: a delivery with an imported list, list baselines, a suspect export, a share, and reports.

The clinic and its partner use the Dagster projects of the study for 0.6.0, and the shop uses the dbt project of the
study for 0.7.0. Run this script in a checkout of 0.8.0, with that checkout's environment and dbt-duckdb. It works in
/tmp/clinic:

    .venv/bin/python -P .../make_study.py
"""

from __future__ import annotations

import contextlib
import json
import runpy
import shutil
import tarfile
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

from comity.node.node_dir.config import read_config, write_config

HERE = Path(__file__).parent
PREVIOUS = runpy.run_path(str(HERE.parent / "50a9b657/make_study.py"))

from make_study import STUDY, Pipeline, comity, end, kept, start  # noqa: E402  found by the line above

CLINIC = PREVIOUS["PREVIOUS"]
PROJECT = PREVIOUS["PROJECT"]
DBT_PROJECT = PREVIOUS["DBT_PROJECT"]
VENDOR_ENTRIES = """[[assets]]
pattern = "*/exports/vendor"
data_class = "outgoing"
keep = ["plan"]
pseudonymize = ["customer_id"]
without_listed = { customer_id = "lists/opt_outs" }

[[assets]]
pattern = "*/lists/opt_outs"
data_class = "internal"

"""
EXPORT = "export exports/vendor --from customers.csv --to vendor.csv"
IMPORT = "--list lists/opt_outs=opt_outs.csv --id-column customer_id"
STABLE_COMMANDS = (
    "coalition list",
    "lineage show partner_export --coalition study",
    "verify registry_export.bundle --roots own-roots.toml",
    "verify own-report --roots own-roots.toml",
    "verify study-report --roots study-roots.toml",
    "verify vendor.bundle --data vendor.csv --roots shop-roots.toml",
    "verify shop-report --roots shop-roots.toml",
)
"""Commands whose output must be the same in later releases."""


def change_settings(home: str, **settings: Any) -> None:
    file = STUDY / home / "node.toml"
    write_config(file, replace(read_config(file), **settings), replace=True)


def deliver_to_vendor() -> None:
    """Send 20 of the shop's 40 customers to a vendor. The others are on an imported opt-out list."""
    ids = [f"C{number:03}" for number in range(40)]
    rows = "".join(f"{customer},{('free', 'paid')[number % 2]}\n" for number, customer in enumerate(ids))
    (STUDY / "customers.csv").write_text(f"customer_id,plan\n{rows}")
    (STUDY / "opt_outs.csv").write_text("\n".join(["customer_id", *ids[:20], ""]))
    policy = DBT_PROJECT / "comity/policy.toml"
    policy.write_text(policy.read_text().replace("\n[[assets]]\n", f"\n{VENDOR_ENTRIES}[[assets]]\n", 1))
    change_settings("shop", stop_on_opt_out_loss=True)
    node = start("shop")
    try:
        PREVIOUS["run_in_dbt_project"]("policy", "publish", "--yes")
        comity(*EXPORT.split(), *IMPORT.split(), "--bundle", "vendor.bundle", home="shop")
        comity("coalition", "roots", "--out", "shop-roots.toml", home="shop")
        comity("audit", "--out", "shop-report", home="shop")
    finally:
        end(node)


def export_with_incomplete_list() -> None:
    """Write the clinic's export with a list that has lost most of its entries, and then correct only the list."""
    with contextlib.chdir(PROJECT):
        assert (
            Pipeline(PROJECT / "definitions.py", STUDY, OPT_OUTS="2")
            .run("opt_outs", "registry_export")
            .success
        )
        assert Pipeline(PROJECT / "definitions.py", STUDY, OPT_OUTS="20").run("opt_outs").success


def main() -> None:
    shutil.rmtree(STUDY, ignore_errors=True)
    STUDY.mkdir()
    PREVIOUS["build_dbt_export"]()
    deliver_to_vendor()
    CLINIC["create_nodes"]()
    change_settings("clinic", workers_listen="")
    CLINIC["create_coalition"]()
    nodes = [start(home) for home in CLINIC["PORTS"]]
    try:
        CLINIC["issue_credentials_and_publish_policy"]()
        tables = CLINIC["export_and_share"]()
        PREVIOUS["inspect_and_block"]()
        comity("lineage", "export", "registry_export", "--out", "registry_export.bundle")
        export_with_incomplete_list()
        comity("audit", "--coalition", "clinic.example", "--out", "own-report")
        comity("audit", "--coalition", "study", "--out", "study-report")
        comity("node", "backup", "clinic.backup")
        outputs = {command: comity(*command.split()) for command in STABLE_COMMANDS}
    finally:
        end(*nodes)
    made = {"at": int(time.time()), "ids": {}, "steps": {}, "said": outputs, "tables": tables}
    (STUDY / "made.json").write_text(json.dumps(made))
    # These files contain the path of the Python environment.
    for folder in (PROJECT / "__pycache__", DBT_PROJECT / "target", DBT_PROJECT / "logs"):
        shutil.rmtree(folder, ignore_errors=True)
    for unit in STUDY.glob("*/comity-node.service"):
        unit.unlink()
    with tarfile.open(HERE / "study.tar.xz", "w:xz", preset=9) as archive:
        archive.add(STUDY, ".", filter=kept)


if __name__ == "__main__":
    main()
