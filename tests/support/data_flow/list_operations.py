"""The data leak test's operations that replace the withdrawal list, including with one that has lost entries."""

from __future__ import annotations

from data_flow.oracle import build_person_row
from data_flow.table_operations import TableOperations
from data_flow.tables import STORED_TABLES

LIST = "withdrawals"
STOPPED = "list_loss_unconfirmed"


class ListOperations(TableOperations):
    """Adds the operations on the withdrawal list, and checks that exports stop after it has shrunk.

    Attributes:
        earlier_entries: the entries that the list had before a loss that must stop its exports, or `None`.
    """

    def __init__(self, directory, coalitions, findings, counts):
        super().__init__(directory, coalitions, findings, counts)
        self.earlier_entries = None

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
        super().confirm_list()
        self.earlier_entries = None

    def write(self, name, shape="plain"):
        """Write a table. While the list has an unconfirmed loss, an export must fail."""
        is_filtered = STORED_TABLES[name].is_export and self.oracle.outgoing.listed
        if not is_filtered or not (self.earlier_entries or self._has_reported_loss()):
            return super().write(name, shape)
        count_before = self.counts[f"write {name}"]
        was_calm = self.is_calm
        self.is_calm = False
        run = super().write(name, shape)
        self.is_calm = was_calm
        is_stopped = self.counts[f"write {name}"] == count_before
        self.oracle.expect(is_stopped, "a list shrinks without stopping an export", name)
        self.counts["export with a shrunken list"] += 1
        return run

    def _has_reported_loss(self):
        return bool(self.deployment.comity("policy", "confirm-list", status=None).status)

    def restore(self):
        super().restore()
        self.earlier_entries = None

    def _get_entries(self):
        return {entry.lower() for entry in self.test_inputs["withdrawn"]}

    def _build_list_input(self, numbers, others):
        ids = [build_person_row(number)["pid"] for number in sorted(numbers)]
        return self.test_inputs | {"withdrawn": ids + [f"Other{number}" for number in range(others)]}

    def _use_list(self, numbers, others):
        before = self.earlier_entries or self._get_entries()
        self.test_inputs["withdrawn"] = self._build_list_input(numbers, others)["withdrawn"]
        self.oracle.withdrawn = frozenset(numbers)
        self.disruptions += 1
        entries = self._get_entries()
        lost = len(before - entries)
        is_loss = (before and not entries) or (lost > 1 and 10 * lost > len(before))
        self.earlier_entries = before if is_loss and self.is_calm and self.oracle.own.listed else None
