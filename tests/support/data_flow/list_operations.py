"""The data leak test's operations that replace the withdrawal list, including with one that has lost most entries."""

from __future__ import annotations

from data_flow.oracle import build_person_row
from data_flow.table_operations import TableOperations
from data_flow.tables import STORED_TABLES

LIST = "withdrawals"
LOST_ENTRIES_MIN = 10
"""Comity warns if a list has lost at least this many entries, and more than half of them."""


class ListOperations(TableOperations):
    """Adds the operations on the withdrawal list, and checks that exports warn after it has shrunk.

    Attributes:
        used_lists: for each export, the entries of the list that it last used without a reason to warn.
    """

    def __init__(self, directory, coalitions, findings, counts):
        super().__init__(directory, coalitions, findings, counts)
        self.used_lists = {}

    def replace_list(self, numbers, others):
        """Replace the list with the people in `numbers`, and `others` more IDs that occur in no table."""
        run = self.runner.materialize(LIST, self._build_list_input(numbers, others))
        if (
            self.oracle.expect(run.success or not self.is_calm, "plain work fails", LIST, run.output)
            and run.success
        ):
            self._use_list(numbers, others)
            self.counts["replace list"] += 1

    def replace_list_unrecorded(self, numbers, method, export):
        """Replace the list `in audit mode` or `ungoverned`, write an export, and finally rematerialize the list.

        After audit mode, the export must not be filtered with the list's previous version. Comity can't notice an
        ungoverned write, so that version applies until the list is adopted.
        """
        test_inputs = self._build_list_input(numbers, 0)
        if method == "ungoverned":
            self.runner.materialize(LIST, test_inputs, is_governed=False)
            result = self.runner.run_command("adopt", [LIST])
            is_effective = bool(result.output and result.json["adopted"])
        else:
            is_effective = not self.deployment.comity("audit-mode", "start", LIST, status=None).status
            self.runner.materialize(LIST, test_inputs)
            self.deployment.comity("audit-mode", "end", LIST, status=None)
        if is_effective:
            self._use_list(numbers, 0)
            was_calm = self.is_calm
            self.is_calm = False
            self.write(export)
            self.is_calm = was_calm
            self.counts[f"replace list {method}"] += 1
        self.replace_list(numbers, 0)

    def confirm_list(self):
        """Confirm every change to the list that is waiting for confirmation, as the operator."""
        for loss in self.deployment.comity("policy", "confirm-list", "--json", status=None).json[
            "unconfirmed"
        ]:
            result = self.deployment.comity("policy", "confirm-list", LIST, loss["change"], status=None)
            self.oracle.expect(not result.status, "plain work fails", "confirming a list", result)
            self.used_lists = dict.fromkeys(self.used_lists, self._get_entries())
            self.counts["confirm list"] += 1
        result = self.deployment.comity("policy", "confirm-list", status=None)
        self.oracle.expect(not result.status, "a confirmed change is still reported", LIST, result)

    def write(self, name, shape="plain"):
        count_before = self.counts[f"write {name}"]
        asset = self.files.get_asset(name)
        run = super().write(name, shape)
        is_filtered = STORED_TABLES[name].is_export and self.oracle.own.listed
        if is_filtered and self.counts[f"write {name}"] > count_before:
            self._check_list_warning(asset, run)
        return run

    def _check_list_warning(self, asset, run):
        entries = self._get_entries()
        used = self.used_lists.get(asset, entries)
        lost = len(used - entries)
        if lost < LOST_ENTRIES_MIN or 2 * lost <= len(used):
            self.used_lists[asset] = entries
            return
        has_warned = any(LIST in warning for warning in run.warnings)
        self.oracle.expect(has_warned, "a list shrinks without a warning", "a run", f"{lost} of {len(used)}")
        self.counts["export with a shrunken list"] += 1

    def restore(self):
        super().restore()
        self.used_lists.clear()

    def _get_entries(self):
        return {entry.lower() for entry in self.test_inputs["withdrawn"]}

    def _build_list_input(self, numbers, others):
        ids = [build_person_row(number)["pid"] for number in sorted(numbers)]
        return self.test_inputs | {"withdrawn": ids + [f"Other{number}" for number in range(others)]}

    def _use_list(self, numbers, others):
        self.test_inputs["withdrawn"] = self._build_list_input(numbers, others)["withdrawn"]
        self.oracle.withdrawn = frozenset(numbers)
        self.disruptions += 1
