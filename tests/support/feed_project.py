"""A project with a closed policy and one export, for tests of steps that write data directly."""

from __future__ import annotations

import dagster as dg
import pandas as pd

import comity
from comity.dagster_bridge import govern
from comity.node.coalition.entry_settings import PERSONAL_RULE
from study_coalitions import NORTH, build_policy_toml

PEOPLE = pd.DataFrame({"email": [f"zorb{row}@mail.example" for row in range(60)], "ward": ["a", "b"] * 30})
ENTRIES = {"*/feed": 'outgoing\nkeep = ["ward"]', "*/feed_upload": "outgoing", "*/**": "internal"}
POLICY = 'closed = ["outgoing"]\n' + build_policy_toml(
    ENTRIES, more='[column_classes]\npersonal = ["*email"]\n'
)


class Project:
    def __init__(self, harness, folder):
        self.node = harness.member(NORTH)
        self.folder = folder
        self.policy = folder / "comity/policy.toml"
        self.sent = []
        # A class that is created at run time has no source, like a library's client.
        self.bucket = type("Client", (), {"upload_file": self.sent.append})()
        harness.create_coalition("home", [self.node], POLICY, PERSONAL_RULE)
        self.policy.parent.mkdir()
        for file in harness.write_policy_files("home", POLICY, PERSONAL_RULE).glob("policy.*"):
            (self.policy.parent / file.name).write_text(file.read_text())
        (folder / "pyproject.toml").touch()
        (folder / "job.py").touch()

    def run(self, *assets, resources=None, **options):
        """Materialize `people` and the assets, and return the messages of the failures."""
        assets = [dg.asset(name="people")(lambda: PEOPLE), *assets]
        definitions = dg.Definitions(assets=assets, resources=resources)
        govern(definitions, home=self.node.home, code_root=self.folder, purpose="study")
        result = dg.materialize(assets, resources=resources, raise_on_error=False, **options)
        errors = [event.step_failure_data.error for event in result.all_events if event.is_step_failure]
        return "\n".join(error.to_string() for error in errors)

    def open_step(self, **options):
        return comity.step(
            home=self.node.home, code_root=self.folder, purpose="study", store=self.folder / "data", **options
        )

    def edit(self, old, new):
        assert old in self.policy.read_text()
        self.policy.write_text(self.policy.read_text().replace(old, new, 1))
        self.node.run_for_output("policy", "publish", "--yes", "--policy", self.policy)

    def add_entry(self, entry):
        self.edit("[[assets]]", f"{entry}\n[[assets]]")

    def list_predicted(self):
        rows = self.node.reader().get_audit_mode_report()["observations"]
        return {row["asset"].partition("/")[2]: str(row) for row in rows if row["outcome"] == "refuse"}
