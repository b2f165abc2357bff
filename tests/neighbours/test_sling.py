"""Tests that Comity checks a table that Sling loads from a file into PostgreSQL under Dagster."""

import os
import re
import subprocess

from proxies import run_proxy
from third_party_environments import ROOT, install_python_environment
from warehouse_clinic import run_warehouse_clinic
from warehouses import create_warehouse

PACKAGES = ("dagster-sling==0.29.27", "sling==1.4.11", "sling-linux-amd64==1.4.11", "psycopg2-binary")
"""The last release whose program is in the package index. Without `SLING_BINARY`, an import downloads it."""
PROJECT = """
import contextlib, pathlib, sys
import comity, dagster as dg, psycopg2
from comity.dagster_bridge import govern
from dagster_sling import SlingConnectionResource, SlingResource, sling_assets

host, mode = sys.argv[1:]
url = f"postgresql://comity@/postgres?host={host}&sslmode=disable"
stream = {"object": "clinic.visits", "mode": mode, "meta": {"dagster": {"asset_key": "listed.visits"}}}
streams = {pathlib.Path("visits.csv").resolve().as_uri(): stream}

@sling_assets(replication_config={"source": "LOCAL", "target": "OWN", "streams": streams})
def visits(context, sling: SlingResource):
    yield from sling.replicate(context=context)

resources = {
    "sling": SlingResource(connections=[SlingConnectionResource(name="OWN", type="postgres", connection_string=url)]),
    "warehouse": dg.ResourceDefinition.hardcoded_resource(lambda: contextlib.closing(psycopg2.connect(url))),
}
defs = dg.Definitions(assets=[visits], resources=resources)
GOVERN
dg.materialize([visits], resources=resources)
"""


def test_load_is_recorded_unless_it_contains_withheld_column(tmp_path):
    programs = install_python_environment("sling", "-e", ".[dagster,postgresql]", *PACKAGES)
    (sling,) = programs.parent.glob("lib/*/site-packages/sling_linux_amd64/bin/sling-linux*")
    (line,) = re.findall(r"defs = govern\(defs, data=.*", (ROOT / "docs/warehouses.md").read_text())
    (tmp_path / "load.py").write_text(PROJECT.replace("GOVERN", line.replace("dlt_registry_", "listed/")))
    warehouse = create_warehouse("postgresql")
    with warehouse.connection() as connection:
        host = connection.info.host

    def load(rows, mode):
        (tmp_path / "visits.csv").write_text(rows)
        settings = {"HOME": str(tmp_path), "PATH": os.environ["PATH"], "COMITY_HOME": str(node.home)}
        settings |= {
            "SLING_BINARY": str(sling),
            "SLING_DISABLE_TELEMETRY": "true",
            "AWS_EC2_METADATA_DISABLED": "true",
        }
        # Sling's check for updates has no switch, and ends at this proxy.
        settings |= {
            "HTTPS_PROXY": blocking_proxy.url,
            "HTTP_PROXY": blocking_proxy.url,
            "DAGSTER_DISABLE_TELEMETRY": "1",
        }
        command = [programs / "python", "load.py", host, mode]
        return subprocess.run(
            command, cwd=tmp_path, env=settings, capture_output=True, text=True, check=False
        )

    with run_warehouse_clinic() as node, run_proxy({}) as blocking_proxy:
        for mode, rows in (("full-refresh", 2), ("snapshot", 4)):
            loaded = load("id,ward\n1,A\n2,B\n", mode)
            assert loaded.returncode == 0, loaded.stderr
            version = node.get_latest_version("listed/visits")
            assert (version["columns"][:2], version["rows"], version["bound"]) == (["id", "ward"], rows, True)
            assert "permit=checked" in version["media_type"]
        refused = load("id,email\n1,ada@mail.example\n", "full-refresh")
        assert (refused.returncode, "Affected columns: 'email'" in refused.stderr) == (1, True), (
            refused.stderr
        )
        assert node.get_latest_version("listed/visits")["actuation"] == version["actuation"]
