"""Generates a new policy's `[[tables]]` blocks from the sample files passed to `comity coalition invite --table`."""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import cycle
from pathlib import Path
from typing import TYPE_CHECKING

from comity.node.coalition.personal_column_names import is_special_category, list_possibly_personal_columns
from comity.node.messages.escaping import quote_if_needed
from comity.protocol.errors import ConfigError
from comity.protocol.pooling.terms import GROUP_SIZE_MIN
from comity.protocol.serialization.identifiers import ClassName, Code, matches_type

if TYPE_CHECKING:
    from comity.steps.pooling.proposed_terms import ProposedTable


def generate_table_definitions(
    samples: Sequence[str], persons: Sequence[str], approval: str, encoding: str = ""
) -> tuple[str, list[str]]:
    """Validate the table options, and infer a table definition from each sample file.

    Returns:
        The definitions as TOML text, and messages that describe the assumptions behind them.
    """
    if not samples and (persons or approval or encoding):
        raise ConfigError("--person, --approval, and --encoding apply only to tables. Add --table FILE.")
    if approval and not matches_type(approval, ClassName):
        raise ConfigError("--approval must be an authority class, such as data-protection-officer.")
    files = dict(map(_parse_table_option, samples))
    if len(files) < len(samples):
        raise ConfigError(
            "Two samples have the same table name. Give each table a unique name, as in --table visits=FILE."
        )
    if len(persons) not in (0, 1, len(files)):
        raise ConfigError("Pass --person either once for all tables, or once per --table in the same order.")
    text = ""
    notes = list[str]()
    for (name, path), person in zip(files.items(), cycle(persons or [""]), strict=False):
        table = _infer_table_from_sample(name, path, person, encoding)
        text += _format_table_toml(name, table, approval)
        if not person:
            guess = (
                f"{quote_if_needed(table.person)} identifies a person"
                if table.person
                else "every row represents a different person"
            )
            notes.append(
                f"{name}: Comity assumed that {guess}. If this is incorrect, create a new invitation with"
                " --person COLUMN."
            )
        if table.excluded:
            columns = ", ".join(
                f"{quote_if_needed(column)} ({reason})" for column, reason in table.excluded.items()
            )
            notes.append(f"{name}: The table definition omits {columns}.")
        if table.unlisted:
            notes.append(
                f"{name}: The allowed values for {', '.join(map(quote_if_needed, table.unlisted))} were not added to"
                " the table definition and will not be validated, because at least one value is shared by"
                f" fewer than {GROUP_SIZE_MIN} people in the sample. Agree on the values with all sites, or"
                " list them in the table definition."
            )
    return text, notes


def _parse_table_option(sample: str) -> tuple[str, Path]:
    name, _, file = sample.partition("=")
    if not file or Path(sample).exists():
        name = re.sub("[ -]+", "_", Path(sample).name.partition(".")[0].lower())
        file = sample
    if not matches_type(name, Code):
        raise ConfigError(
            f"--table {sample}: A table name must start with a letter and contain only lowercase letters (a"
            " to z), digits, and underscores. Set the name explicitly, as in --table visits=FILE."
        )
    return name, Path(file).expanduser()


def _infer_table_from_sample(name: str, path: Path, person: str, encoding: str) -> ProposedTable:
    try:
        from comity.steps.pooling.offered_files import read_offered_file
        from comity.steps.pooling.proposed_terms import propose_table
    except ModuleNotFoundError as exc:
        raise ConfigError(
            f"--table requires the {exc.name} package. Install Comity with the `tables` and `duckdb` extras."
        ) from exc
    sample = read_offered_file(path, encoding, [person] if person else [])
    # Pooled queries return only aggregates, and exist to group by columns such as a diagnosis.
    personal = list_possibly_personal_columns(name, sample.column_names)
    identifying = [column for column in personal if not is_special_category(column)]
    try:
        table = propose_table(sample, person, dict.fromkeys(identifying, "personal"))
    except ConfigError as exc:
        raise ConfigError(f"{path}: {exc}") from exc
    if not table.keys | table.measures:
        raise ConfigError(
            f"{path}: None of the columns can be used as a key or a measure. Provide a sample with more"
            " rows, or define [[tables]] in a policy file and pass it with --policy."
        )
    return table


def _format_table_toml(name: str, table: ProposedTable, approval: str) -> str:
    from comity.protocol.serialization.toml_values import quote_toml_string

    settings = {"name": name, "person": table.person, "approval": approval}
    lines = [
        "",
        "# Generated from a sample. Pooled queries can group and filter by keys, and sum measures.",
        "[[tables]]",
    ]
    lines += (f"{key} = {quote_toml_string(value)}" for key, value in settings.items() if value)
    for role, columns in (("keys", table.keys), ("measures", table.measures)):
        lines += ["", f"[tables.{role}]"]
        lines += (
            f"{column if matches_type(column, Code) else quote_toml_string(column)} = {entry}"
            for column, entry in columns.items()
        )
    return "\n".join([*lines, ""])
