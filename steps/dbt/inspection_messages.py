"""Defines the messages that a pipeline exchanges with the dbt process that inspects its models' tables."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Final, Literal

from comity.node.client import CodedReason, PermittedOutput
from comity.node.client.problems import format_truncated_list
from comity.node.client.stored_data_schemas import Relation
from comity.steps.dbt.personal_keys import PersonalKeys
from comity.steps.dbt.plan import ModelResult

INSPECT_COMMAND: Final = "--inspect"
"""The argument of `comity.steps.dbt`, in place of a plan, that makes it answer requests on its standard input."""
RESPONSE_PREFIX: Final = b"comity-response "
"""The start of each response's line, which distinguishes the line from dbt's own output."""


@dataclass(frozen=True, slots=True)
class TableRequest:
    """A request about one model. `relation` defaults to the model's relation under the current target.

    The actions are `describe` (list the columns), `hash`, `find_values` (list those of `columns` that aren't empty),
    `check` (against `permitted`), and `measure` (check, and then describe the content as a build would).
    `find_copies` compares the columns that `permitted` allows with the upstream columns in `personal_keys`.
    `manifest` requests the parsed project, and needs no model. `list_schema` lists the relation's neighbors.
    With a `relation`, the project doesn't need to have the model any more.
    """

    action: Literal[
        "describe", "hash", "find_values", "find_copies", "check", "measure", "manifest", "list_schema"
    ]
    model: str
    relation: Relation | None = None
    permitted: PermittedOutput | None = None
    columns: list[str] = field(default_factory=list[str])
    personal_keys: PersonalKeys = field(default_factory=PersonalKeys)


@dataclass(frozen=True, slots=True)
class Backup:
    """A table in which Comity has saved withheld data.

    Attributes:
        readers: The roles besides its owner that have been granted access, or `None` if Comity can't tell.
    """

    name: str
    readers: list[str] | None
    is_in_model_schema: bool

    @property
    def may_have_readers(self) -> bool:
        return self.readers is None or bool(self.readers)

    def describe(self) -> str:
        """Describe a backup that was found for an export, and say what to do about it."""
        location = " in an export's schema" if self.is_in_model_schema else ""
        subject = f"{self.name} is a backup of withheld data{location}"
        if self.readers:
            return f"{subject}, and is readable by {format_truncated_list(self.readers)}. Drop it, or make it private."
        if self.is_in_model_schema:
            return f"{subject}, where the export's readers may get access. Drop it, or move it to a private schema."
        return f"{subject}. Drop it when you no longer need it."


@dataclass(frozen=True, slots=True)
class TableResponse:
    """The result of a request. It contains names, counts, and digests, but no values.

    Attributes:
        error: Why the table couldn't be read, or an empty string.
        is_missing: Whether that is because it doesn't exist.
        is_table: Whether the relation's rows should change only when something writes to it, unlike those of a view.
        is_metered: Whether the warehouse may bill for reading the rows.
        bookkeeping_columns: Those of the `columns` that dbt adds by itself.
        problem: How the rows violate the permit, or why they can't prove it.
        unchecked: What the check left out.
        backups: The backups in the table's schema and in its backup schema.
        tables: For `list_schema`, the columns of each table and view.
        copies: For `find_copies`, a phrase that names the source of each copied column.
    """

    relation: Relation | None = None
    error: str = ""
    is_missing: bool = False
    is_table: bool = False
    is_metered: bool = False
    columns: list[str] = field(default_factory=list[str])
    bookkeeping_columns: list[str] = field(default_factory=list[str])
    problem: CodedReason | None = None
    unchecked: list[str] = field(default_factory=list[str])
    content: ModelResult | None = None
    manifest: dict[str, Any] | None = None
    backups: list[Backup] = field(default_factory=list[Backup])
    tables: dict[str, list[str]] = field(default_factory=dict[str, list[str]])
    copies: dict[str, str] = field(default_factory=dict[str, str])
