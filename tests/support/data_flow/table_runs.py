"""Runs the assets of `table_project`, and the `comity` commands that load that project."""

from __future__ import annotations

import json
import runpy
import sys

import dagster as dg

from data_flow.deployment import run_assets
from released_pipeline import override_environment


class TableRunner:
    """Runs `table_project` with a persistent Dagster instance, in whose event log Comity looks for lost writes."""

    def __init__(self, deployment, files):
        self.deployment = deployment
        self.files = files
        self.file = deployment.directory / "code/table_project.py"
        self.home = deployment.directory / "dagster"
        self.home.mkdir()
        (self.home / "dagster.yaml").write_text("telemetry: {enabled: false}\n")

    def materialize(self, asset, test_inputs, member="clinic", *, is_governed=True):
        variables = self._build_variables(member, is_governed=is_governed)
        with override_environment(variables | {"GIVEN": json.dumps(test_inputs)}):
            loaded = self.deployment.loaded
            key = variables["TABLE_PROJECT"]
            if key not in loaded:
                loaded[key] = runpy.run_path(str(self.file))["defs"]
            return run_assets(loaded[key], [asset], instance=dg.DagsterInstance.get())

    def run_command(self, command, assets, member="clinic"):
        """Run `comity adopt` or `comity inspect` on `assets`, with `--json`."""
        import_path = list(sys.path)
        try:
            with override_environment(self._build_variables(member)):
                arguments = (command, ",".join(assets), "--file", self.file, "--json")
                return self.deployment.comity(*arguments, member=member, status=None)
        finally:
            sys.path[:] = import_path
            sys.modules.pop(self.file.stem, None)

    def wipe(self, asset):
        """Delete an asset's materializations from Dagster's event log, as `dagster asset wipe` does."""
        with dg.DagsterInstance.from_config(str(self.home)) as instance:
            instance.wipe_assets([dg.AssetKey(asset.split("/"))])

    def _build_variables(self, member, *, is_governed=True):
        settings = {"member": member, "names": self.files.names, "is_governed": is_governed}
        return {
            "FOLLOWED": str(self.deployment.directory),
            "DAGSTER_HOME": str(self.home),
            "TABLE_PROJECT": json.dumps(settings),
        }
