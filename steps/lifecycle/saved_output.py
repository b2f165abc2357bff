"""Handles outputs that are stored by a Dagster IO manager or by the `save` function of a `comity.Asset`.

It also determines whether the store has kept rows from earlier runs.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING

from comity.node.client import NodeError
from comity.protocol.decision_inputs.masked_columns import OLDER_ROWS_SUFFIX
from comity.protocol.errors import ComityError
from comity.steps.lifecycle.errors import APPENDED_ROWS_NOTE, build_node_access_error
from comity.steps.lifecycle.output import InPlaceOutputWriter
from comity.steps.project_stores.enforceable import OutputUnderPermit, ValueSummary
from comity.steps.storage.interfaces import LAKE_TABLE_MEDIA_TYPE, MeasuredVersion, mark_older_rows
from comity.steps.tables.formats import UnwritableError

if TYPE_CHECKING:
    from comity.libraries.data_subjects.subject_index import SubjectSet
    from comity.steps.lifecycle.sharing import UploadedTable
    from comity.steps.lifecycle.step_lifecycle import StepLifecycle


@contextmanager
def mark_errors_after_append(lifecycle: StepLifecycle) -> Generator[None]:
    """Add a note to any Comity error in the block if the step has appended rows, so that the step isn't retried."""
    try:
        yield
    except ComityError as exc:
        if lifecycle.has_appended and APPENDED_ROWS_NOTE not in getattr(exc, "__notes__", ()):
            exc.add_note(APPENDED_ROWS_NOTE)
        raise


class SavedOutput(InPlaceOutputWriter):
    """An output that the project's own code saves, possibly by appending it to older rows.

    The step calls `OutputWriter.prepare_result`, then writes the `value` attribute to its store, and then calls
    `check`.

    Attributes:
        under_permit: The output paired with its permit, as set by `OutputWriter.apply_permit`.
        value_summary: A description of the value that the store received, or `None` if the step stored its data
            directly.
        subjects: For each partition, the people whose data that value contains.
        appends: Whether the store is instructed to append the value to its older rows.
    """

    under_permit: OutputUnderPermit
    value_summary: ValueSummary | None = None
    subjects: Mapping[str, SubjectSet] = {}
    appends = False
    _sent: Mapping[str, UploadedTable] = {}

    @abstractmethod
    def measure_partition(self, under_permit: OutputUnderPermit) -> MeasuredVersion:
        """Check one partition against the permit as it is currently stored, and return its hashed content."""

    def upload_shared_files(self, get_table: Callable[[str], object]) -> None:
        """Upload the file of each shared partition to the node, before the store receives the value.

        Call this method in `OutputWriter.apply_permit`, after all of its checks.

        Args:
            get_table: Returns the permitted table for a partition, or `None` if the value has no table for it.

        Raises:
            `UnwritableError`: if the node doesn't accept a file.
        """
        shared = [version for version in self.versions if version.output.is_shared]
        if not shared:
            return
        from comity.steps.lifecycle import sharing

        restricted = self.value_summary.restricted if self.value_summary is not None else None
        withheld = restricted.columns_withheld if restricted is not None else ()
        self._sent = sent = dict[str, sharing.UploadedTable]()
        try:
            for version in shared:
                value = get_table(version.slot.partition)
                if value is not None and (
                    table := sharing.upload_shared_table(version.output, value, withheld)
                ):
                    sent[version.slot.partition] = table
        except sharing.UploadRejectedError:
            raise
        except UnwritableError as exc:
            self.lifecycle.client.warn(f"{shared[0].slot.name} will not be available to partners: {exc}")

    def require_recordable(self) -> None:
        """On a worker, wait for the node or raise `StepError`, before the store overwrites the recorded data."""
        if not self.lifecycle.client.is_worker:
            return
        try:
            self.lifecycle.client.get_governed_assets()
        except NodeError as exc:
            raise build_node_access_error(f"{self.slots[0].name} was not written", exc) from exc

    def may_have_older_rows(self) -> bool:
        """Check whether the table may contain rows from earlier runs. This is used if row counts can't be compared."""
        return True

    def check(self) -> None:
        self.lifecycle.has_appended |= self.appends
        with mark_errors_after_append(self.lifecycle):
            super().check()

    def record(self) -> None:
        with mark_errors_after_append(self.lifecycle):
            super().record()

    def measure_stored_partitions(self) -> dict[str, MeasuredVersion]:
        self.restricted = self.value_summary.restricted if self.value_summary is not None else None
        contents = {
            output.partition: self.measure_partition(replace(self.under_permit, permitted=output))
            for output in self.permitted
        }
        rows = sum(content.rows for content in contents.values())
        return {
            partition: self._with_subjects_and_shared_file(partition, self._with_older_rows(content, rows))
            for partition, content in contents.items()
        }

    def _with_subjects_and_shared_file(self, partition: str, content: MeasuredVersion) -> MeasuredVersion:
        """Return a partition's content description with two additions for its materialization record.

        - The people whose data the partition contains (its data subjects).
        - The digest and size of the file that was uploaded to the node for sharing with partners. These are added only
          if that file contains the entire stored table.
        """
        content = replace(content, subjects=self.subjects.get(partition))
        sent = self._sent.get(partition)
        may_have_older_rows = content.media_type.endswith(OLDER_ROWS_SUFFIX) or (
            not content.media_type and self.may_have_older_rows()
        )
        if sent is None or not sent.is_entire_stored_table(content, may_have_older_rows=may_have_older_rows):
            return content
        return replace(content, shared=(sent.digest, sent.size))

    def _with_older_rows(self, content: MeasuredVersion, rows: int) -> MeasuredVersion:
        """Mark in a partition's content description whether the store has kept rows from earlier runs.

        Return the marked description. Older rows are detected as follows:

        - For a single partition whose new rows were counted, older rows exist if the store contains more rows than this
          run wrote.
        - A Delta or Iceberg table's files already show whether it has older rows, so its description is returned
          unchanged.
        - In all other cases, the method `may_have_older_rows` decides.

        Args:
            rows: The number of stored rows in all partitions of this output.
        """
        saved_table = self.value_summary
        if content.media_type.startswith(LAKE_TABLE_MEDIA_TYPE):
            return content
        if saved_table is None:
            return mark_older_rows(content, has_older_rows=self.may_have_older_rows())
        content = replace(
            content, older_columns=saved_table.list_columns_with_older_data(content.columns, rows)
        )
        can_compare_counts = saved_table.is_counted and content.rows and len(self.slots) == 1
        has_older_rows = rows > saved_table.rows if can_compare_counts else self.may_have_older_rows()
        return mark_older_rows(content, has_older_rows=has_older_rows)
