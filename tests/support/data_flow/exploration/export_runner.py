"""Sends an episode's export with `comity export`, and imports its lists with `--list`."""

from __future__ import annotations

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
        destination = layout.get_export_file("")
        # The recipient has collected the previous file.
        destination.unlink(missing_ok=True)
        if layout.combination.source == "governed" and self._source_batch != self.job.batch:
            run = self.write_source()
            if not run.success:
                return run
        arguments = ["export", layout.export, *self._prepare_source(), "--to", destination, "--wait", 3]
        if layout.combination.imports_lists and not self.job.omits_list_option:
            for role in sorted(self.job.imported_lists):
                file = layout.get_list_file(role + self.job.list_suffix)
                arguments += [
                    "--list",
                    f"{self.job.get_list_asset(layout, role)}={file}",
                    "--id-column",
                    "pid",
                ]
        with pytest.MonkeyPatch.context() as monkeypatch:
            if self.job.interruption:
                self._interrupt_at_first_row(monkeypatch)
            result = self.deployment.comity(*arguments, status=None)
        return RunResult(not result.status, result.output + result.errors)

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
        create_export = command.Export

        def create_interrupted_export(options, show_progress):
            def interrupt(status: str) -> None:
                if status.startswith("read "):
                    self._is_running = True
                    self.job.interrupt_if_requested()
                    self._is_running = False
                show_progress(status)

            return create_export(options, interrupt)

        monkeypatch.setattr(command, "Export", create_interrupted_export)
