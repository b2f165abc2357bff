"""Sends an episode's export with `comity export`, and imports its lists with `--list`."""

from __future__ import annotations

from pathlib import Path

import pyarrow as pa
import pytest

from comity.steps.export import command
from data_flow.deployment import RunResult
from data_flow.exploration import sample_data, stores
from data_flow.exploration.combinations import TEXT_RESULTS
from data_flow.exploration.runners import Runner


class ExportRunner(Runner):
    """Runs the steps of an episode whose export is a file for a recipient.

    The command can't add the `batch` column, so the source gets that column, and is rewritten for each batch.
    """

    _source_batch = ""
    _is_running = False

    def write_source(self, table: pa.Table | None = None) -> RunResult:
        self._source_batch = self.job.batch
        return super().write_source(self._build_source() if table is None else table)

    def _build_source(self) -> pa.Table:
        source = sample_data.build_source_table(self.layout.combination)
        return sample_data.transform(self.layout.combination, source, self.job.batch, [""])

    def _record_list_files(self) -> RunResult:
        if self._is_running:
            # Another job records the change.
            return self._call_script("write_lists", self.job)
        return RunResult(True, "")

    def write_export(self) -> RunResult:
        layout = self.layout
        # The recipient has collected the previous file.
        layout.get_export_file("").unlink(missing_ok=True)
        if layout.combination.source == "governed" and self._source_batch != self.job.batch:
            run = self.write_source()
            if not run.success:
                return run
        with pytest.MonkeyPatch.context() as monkeypatch:
            if self.job.interruption:
                self._interrupt_at_first_row(monkeypatch)
            return self._send()

    def _send(self) -> RunResult:
        return self._send_file(self.layout.export, self._prepare_source(), self.layout.get_export_file(""))

    def _send_file(self, asset: str, source: list, destination: Path) -> RunResult:
        arguments = ["export", asset, *source, "--to", destination, "--wait", 3]
        for name, file in self._list_imports().items():
            arguments += ["--list", f"{name}={file}", "--id-column", "pid"]
        result = self.deployment.comity(*arguments, status=None)
        return RunResult(not result.status, result.output + result.errors)

    def _list_imports(self) -> dict[str, Path]:
        """Return the file of each list that the job imports."""
        layout = self.layout
        if not layout.combination.imports_lists or self.job.omits_list_option:
            return {}
        return {
            self.job.get_list_asset(layout, role): layout.get_list_file(role + self.job.list_suffix)
            for role in sorted(self.job.imported_lists)
        }

    def _prepare_source(self) -> list:
        layout = self.layout
        combination = layout.combination
        if self.job.failures:
            self.job.failures = 0
            return ["--from", layout.scratch / "missing.parquet"]
        if combination.source == "governed":
            return ["--from", layout.source_file]
        if combination.result == "query":
            stores.replace_table(layout, "landing", self._build_source())
            return ["--from", layout.database, "--table", layout.get_relation("landing")]
        file_format = combination.result if combination.result in TEXT_RESULTS else "parquet_file"
        return ["--from", sample_data.write_file(self._build_source(), layout.scratch, file_format)]

    def _interrupt_at_first_row(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """Run the job's interruption when the command reports that it has read some rows."""
        initialize = command.Export.__init__

        def initialize_with_interruption(export, options, attempt, show_progress, imported_lists):
            def interrupt(status: str) -> None:
                if status.startswith("read "):
                    self._is_running = True
                    self.job.interrupt_if_requested()
                    self._is_running = False
                show_progress(status)

            initialize(export, options, attempt, interrupt, imported_lists)

        monkeypatch.setattr(command.Export, "__init__", initialize_with_interruption)
