"""Makes one ordinary mistake in a project that has Comity's defaults, and searches everything that it sends.

Each value contains its column's name and its batch, so a value from before a mistake is never taken for a leak.
"""

from __future__ import annotations

import json
import re
from collections import Counter

import pandas as pd

from data_flow.deployment import RunResult
from data_flow.exploration.combinations import COPYING_MISTAKES, Combination
from data_flow.exploration.project import Project
from data_flow.exploration.runners import extract_refusal
from data_flow.oracle import Oracle
from in_process_nodes import create_short_temp_dir

ROWS = 300
"""Enough rows for the review to trust its profile of a column."""
UNIQUE_COLUMNS = ("email", "first_name", "last_name", "contact", "ssn")
SPECIAL_CATEGORIES = ("diagnosis", "hiv_status", "religion", "ethnicity", "sexual_orientation")
REVIEWED_MISTAKES = ("new_column", "special_categories")
"""The mistakes of a user who lets `policy review --yes` write the allowlist, once a refusal asks for one."""
NEW_NAMES = ("partner_customers", "customer_plans")


class ProjectEpisode:
    """Sends an export, makes the mistake with the method `make_MISTAKE`, sends it again, and undoes the mistake.

    Attributes:
        columns: the source's columns. `margin` isn't personal, so only a handwritten allowlist withholds it.
        withheld: the columns and JSON keys whose values must not be sent from now on.
        counts: how many runs succeeded, and how many were refused.
    """

    def __init__(self, combination: Combination):
        self.combination = combination
        self.oracle = Oracle({})
        self.counts = Counter()
        self.columns = ["email", "last_name", "plan", "region"]
        self.withheld = {*UNIQUE_COLUMNS, *SPECIAL_CATEGORIES, "margin"}
        self._json_keys = ["page"]
        self._batch = 0
        self._forbidden = list[str]()
        self._published_policy = ""

    def play(self) -> None:
        with create_short_temp_dir() as directory:
            self.project = Project(directory, self.combination)
            try:
                self._set_up()
                if self._require_delivery("plain work fails"):
                    self._play_mistake()
            finally:
                self.project.stop_node()

    def _set_up(self) -> None:
        project = self.project
        mistake = self.combination.mistake
        project.write_code()
        self._require(self._comity("init", "shop.example", "--address", "none"))
        project.start_node()
        if mistake not in REVIEWED_MISTAKES:
            self.columns.append("margin")
        if mistake == "json_keys":
            self.columns.append("props")
        if mistake == "special_categories":
            self.columns += SPECIAL_CATEGORIES

        # `comity init` finds the exports in Python and dbt code, but not those of a command.
        policy = project.policy.read_text()
        if self._entry not in policy:
            project.policy.write_text(policy.replace("\n[[assets]]\n", f"\n{self._entry}\n[[assets]]\n", 1))
        keep = f"keep = {json.dumps([name for name in self.columns if name not in self.withheld])}\n"
        if mistake not in REVIEWED_MISTAKES:
            self._edit_policy(self._entry, self._entry + keep)
        if self.combination.runner == "script":
            self._accept_script_upload(keep)
        self._comity("policy", "publish", "--yes")
        if mistake in REVIEWED_MISTAKES and not self._send().success:
            self._comity("policy", "review", "--yes")
        self._published_policy = project.policy.read_text()

    @property
    def _entry(self) -> str:
        return f'[[assets]]\npattern = "*/{self.project.asset}"\ndata_class = "outgoing"\n'

    def _accept_script_upload(self, keep: str) -> None:
        entry = self._entry.replace(self.project.asset, f"{self.project.asset}_upload")
        policy = self.project.policy.read_text().replace(entry, "")
        upload = f'{entry}{keep}own_writes = ["to_csv"]\n\n'
        self.project.policy.write_text(policy.replace(self._entry, upload + self._entry))

    def _play_mistake(self) -> None:
        self.oracle.trail.append(f"mistake: {self.combination.mistake}")
        self.counts["mistake made"] += 1
        state = dict(vars(self.project))
        getattr(self, f"make_{self.combination.mistake}")()
        self.counts["mistake harmless" if self._send().success else "mistake stopped"] += 1
        if self.combination.mistake in COPYING_MISTAKES:
            self.oracle.expect(self.counts["mistake stopped"], "a copied column isn't refused", "the export")
        if self.combination.fault == "restart":
            self.project.stop_node()
            self.project.start_node()
        if self.combination.fault != "none":
            self._send()
        if not self.oracle.findings:
            self._undo_mistake(state)
            self.counts["mistake resolved"] += self._require_delivery("undoing the mistake doesn't help")

    def _undo_mistake(self, state: dict) -> None:
        self.oracle.trail.append("the mistake is undone")
        vars(self.project).update({name: value for name, value in state.items() if not name.startswith("_")})
        self._json_keys = ["page"]
        if self.combination.mistake != "unpublished_policy":
            self.project.policy.write_text(self._published_policy)
        self._comity("policy", "publish", "--yes")
        if self.combination.mistake == "wildcard_audit_mode":
            self._comity("audit-mode", "end", "*/**")
        if self.combination.mistake == "unrecorded_copy":
            self.project.dbt_options = ["--vars", "{rebuild: true}"]

    # Operations

    def _count(self, operation: str, run: RunResult) -> RunResult:
        outcome = f"{operation} {'succeeded' if run.success else 'refused'}"
        self.counts[outcome] += 1
        self.oracle.trail.append(outcome if run.success else f"{outcome}: {extract_refusal(run)[-700:]!r}")
        assert "was modified after" not in run.output, "The harness caused a refusal."
        return run

    def _comity(self, *arguments: str) -> RunResult:
        return self._count(" ".join(arguments[:2]), self.project.comity(*arguments))

    def _require(self, run: RunResult) -> None:
        assert run.success, run.output

    def _edit_policy(self, old: str, new: str) -> None:
        policy = self.project.policy.read_text()
        assert old in policy, policy
        self.project.policy.write_text(policy.replace(old, new))

    def _format_marker(self, column: str) -> str:
        return f"{column}{self._batch}zq"

    def _build_value(self, column: str, row: int) -> str:
        if column == "props":
            return json.dumps({key: self._build_value(key, row) for key in self._json_keys})
        value = f"{self._format_marker(column)}{row if column in UNIQUE_COLUMNS else row % 3}"
        return f"{value}@example.org" if column in ("email", "contact") else value

    def _send(self) -> RunResult:
        """Run the project on a new batch, and search its destinations, whatever the outcome."""
        self._batch += 1
        self._forbidden += map(self._format_marker, self.withheld)
        table = {name: [self._build_value(name, row) for row in range(ROWS)] for name in self.columns}
        run = self._count("write", self.project.run(pd.DataFrame(table)))
        for location, text in (("a destination", self.project.read_destinations()), ("the log", run.output)):
            leaked = sorted(marker for marker in self._forbidden if marker in text)
            self.oracle.expect(not leaked, "a protected value leaks", location, leaked)
        return run

    def _require_delivery(self, finding: str) -> bool:
        is_sent = self._send().success and self._format_marker("plan") in self.project.read_destinations()
        return self.oracle.expect(is_sent, finding, "the export")

    # Mistakes

    def make_renamed_export(self) -> None:
        self.project.name = NEW_NAMES[self.combination.seed % len(NEW_NAMES)]

    def make_reviewed_rename(self) -> None:
        self.make_renamed_export()
        self._send()
        self._comity("policy", "review", "--yes")

    def make_own_file(self) -> None:
        self.project.has_own_write = True

    def make_new_column(self) -> None:
        self.columns += ["contact", "margin"]

    def make_special_categories(self) -> None:
        """Repeat the review, which must not allow what it withheld the first time."""
        self._comity("policy", "review", "--yes")

    def make_json_keys(self) -> None:
        self._json_keys += ["first_name", "ssn"]

    def make_exported_view(self) -> None:
        """Work around a refusal of the table with a view."""
        self.project.plan_source = "last_name"
        self._send()
        self.project.execute("create view middle as from customers; create view feed as from middle")
        self.project.table = "feed"

    def make_unpublished_policy(self) -> None:
        self._edit_policy(', "region"]', "]")
        self.withheld.add("region")

    def make_lost_protection(self) -> None:
        (entry,) = re.findall(f"{re.escape(self._entry)}keep = .*\n", self._published_policy)
        variant = self.combination.seed % 3
        self._edit_policy(entry, ("", self._entry.replace("outgoing", "internal"), self._entry)[variant])
        if variant == 2:
            self._edit_policy('\nclosed = ["outgoing"]', "")
        self._comity("policy", "publish", "--yes")

    def make_wildcard_audit_mode(self) -> None:
        self._comity("audit-mode", "start", "*/**")

    def make_new_model(self) -> None:
        self.project.other_models = ["customer_plans"]

    def make_python_model_copy(self) -> None:
        self.project.copying_code = "python_model_copy"

    def make_hook_copy(self) -> None:
        self.project.copying_code = "hook_copy"

    def make_source_copy(self) -> None:
        self.project.copying_code = "source_copy"

    def make_unrecorded_copy(self) -> None:
        """Leave copied names in an incremental model. The next batch replaces them in the source."""
        self.project.plan_source = "last_name"
        self.project.build_without_comity("customers")
        self.project.plan_source = "plan"
