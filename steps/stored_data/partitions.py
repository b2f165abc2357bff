"""Defines how a stored partition is compared with its record and checked against a permit, whatever its store."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, ClassVar, Final

from comity.node.client import PermittedOutput
from comity.node.client.adoption_schemas import LatestRecord
from comity.node.client.stored_data_schemas import Relation
from comity.protocol.bodies.engine_media_types import is_engine_table
from comity.protocol.decision_inputs.value_obligations import LIST_FILTERS
from comity.steps.enforcement.checking import TableToCheck, require_within_permit
from comity.steps.enforcement.column_names import fold_case
from comity.steps.enforcement.existing_data import require_no_pseudonyms
from comity.steps.enforcement.nested_fields import NESTED_SEPARATOR
from comity.steps.enforcement.obligations import (
    NOT_ENFORCEABLE,
    requires_table,
)
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.storage.interfaces import UNBOUND, FileMissingError, MeasuredVersion
from comity.steps.tables.formats import build_unwritable_error

if TYPE_CHECKING:
    from comity.libraries.data_subjects.subject_index import SubjectSet
    from comity.steps.dbt.inspection_messages import Backup

NOT_YET_HASHED: Final = replace(UNBOUND, bound_by="")
"""A stand-in that matches no record, for a table that gets its hash when it is adopted."""


class EmptyPartitionError(FileMissingError):
    """A table exists, but contains no rows for a partition."""


@dataclass
class StoredPartition:
    """A partition's stored data. The base class stands for data that Comity can't open.

    Attributes:
        content: The data's digest, computed as for its record where possible.
        unreadable_reason: Why Comity can't open the data, or one of its recorded tables, if it knows the location.
        is_record_out_of_reach: Whether the latest record describes a table that this project's connection can't reach.
        skip_reason: Why an inspection has nothing to check, if the record states that nothing was stored.
    """

    keeps_rows: ClassVar[bool] = False
    """Whether this kind of table retains rows from earlier versions."""

    content: MeasuredVersion = UNBOUND
    unreadable_reason: str = ""
    is_record_out_of_reach: bool = False
    skip_reason: str = ""

    @property
    def is_readable(self) -> bool:
        return type(self) is not StoredPartition

    @property
    def columns(self) -> Sequence[str]:
        """The table's columns. Empty if the data isn't a table, or if its columns are unknown."""
        return ()

    @property
    def has_other_table(self) -> bool:
        """Whether the project reads the asset from another table than the one that its record describes."""
        return False

    @property
    def backups(self) -> Sequence[Backup]:
        """The backups of withheld data that belong to the table's schema."""
        return ()

    @property
    def dbt_relation(self) -> Relation | None:
        """The table or view that contains the data, if it is a dbt model's."""
        return None

    @property
    def relation_keys(self) -> Sequence[str]:
        """The keys of the dbt relations that an inspection of this partition covers."""
        return ()

    def accept_hook_writes(self, record: LatestRecord) -> bool:
        """Let the hashes from after dbt's hooks stand in for the recorded ones, and return whether any of them does."""
        del record
        return False

    def explain_other_table(self) -> str:
        """Explain why no record describes that other table, or return an empty string if an earlier one does."""
        return ""

    def matches(self, record: LatestRecord) -> bool:
        digests = ((self.content.digest, self.content.size), self.content.unfiltered)
        is_hashed = self.content.bound_by != "nothing" and self.content is not NOT_YET_HASHED
        return (
            is_hashed
            and (record.digest, record.size) in digests
            and record.is_sealed == bool(self.content.seal)
        )

    def is_comparable(self, record: LatestRecord) -> bool:
        """Check whether the digests of the data and the record would be equal if the data were unchanged."""
        is_hashed = self.content.bound_by != "nothing" and self.content is not NOT_YET_HASHED
        is_same_kind = is_engine_table(record.media_type) <= is_engine_table(self.content.media_type)
        return is_hashed and bool(record.digest) and is_same_kind

    def is_compacted(self, record: LatestRecord) -> bool:
        """Check whether the data's files differ from its record, but its rows don't."""
        del record
        return False

    def list_column_changes(self, record: LatestRecord) -> tuple[list[str], list[str]]:
        """Return the columns that were added and removed since a record. There are none if either list is unknown.

        A record omits the bookkeeping columns of the loading tool dlt, and includes the columns of dlt's child tables.
        An empty column doesn't count as added if it may be the placeholder of a withheld column.
        """
        if not (self.columns and record.columns):
            return [], []
        old = set(map(str.casefold, record.columns))
        new = set(map(str.casefold, self.columns))
        removed = [
            name for name in record.columns if name.casefold() not in new and NESTED_SEPARATOR not in name
        ]
        added = [name for name in self.columns if name.casefold() not in old and not name.startswith("_dlt_")]
        if added and record.limits_columns:
            added = self.list_non_empty_columns(added)
        return added, removed

    def list_non_empty_columns(self, names: Sequence[str]) -> list[str]:
        """Return the columns among `names` in which Comity finds a value."""
        del names
        return []

    def hash_if_deferred(self) -> None:
        """Hash a table whose scan was put off because its warehouse bills for it."""

    def has_changed_since_opened(self, record: LatestRecord) -> bool:
        """Hash data that matched `record` again, if its store doesn't check the same rows that it first hashed."""
        del record
        return False

    def needs_filter_lists(self, permitted: PermittedOutput) -> bool:
        """Check whether `measure_for_adoption` needs values that the node provides only when the work starts."""
        return any(obligation.code in LIST_FILTERS for obligation in permitted.obligations)

    def check(self, permitted: PermittedOutput) -> MeasuredVersion:
        """Check the data against a permit, including the PII scan, and return its content with the permitted columns.

        Raises:
            `UnwritableError`: if the data violates the permit, or with `NOT_ENFORCEABLE` if that can't be ruled out.
        """
        if requires_table(permitted):
            raise build_unwritable_error(
                NOT_ENFORCEABLE,
                f"Comity cannot read the data as a table, so it cannot check it against the policy."
                f" {self.unreadable_reason}".rstrip(),
            )
        columns = require_within_permit(
            TableToCheck(self.columns, fold_name=fold_case, what="The table"), permitted
        )
        return replace(self.content, columns=columns) if columns else self.content

    def list_withheld_columns(self, permitted: PermittedOutput) -> list[str]:
        """Return the columns that contain values although the permit withholds them."""
        del permitted
        return []

    def list_unchecked(self, permitted: PermittedOutput) -> list[str]:
        """Describe what `check` leaves out in this kind of store."""
        del permitted
        return []

    def measure_for_adoption(
        self, lifecycle: StepLifecycle, permitted: PermittedOutput, subject: str
    ) -> MeasuredVersion:
        """Check that the data proves a permit, and return the content to record, with the IDs in column `subject`."""
        del lifecycle
        require_no_pseudonyms(self.columns, permitted)
        content = self.check(permitted)
        return replace(content, subjects=self.collect_subjects(subject)) if subject else content

    def collect_subjects(self, column: str) -> SubjectSet:
        raise build_unwritable_error(
            NOT_ENFORCEABLE,
            f"It declares the subject column {column!r}, but Comity cannot read the data as a table.",
        )


def require_database_file(missing_path: str) -> None:
    if missing_path:
        raise FileMissingError(f"The database file {missing_path} doesn't exist.")
