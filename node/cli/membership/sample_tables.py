"""The option `--table` of `comity coalition invite`: writes the `[[tables]]` of a first policy from sample files."""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import cycle
from pathlib import Path
from typing import TYPE_CHECKING

from comity.node.coalition.personal_names import looking_personal
from comity.node.messages.escaping import named
from comity.protocol.errors import ConfigError
from comity.protocol.pooling.terms import LEAST_GROUP
from comity.protocol.writing.identifiers import ClassName, Code, has_form

if TYPE_CHECKING:
    from comity.steps.pooling.proposed_terms import ProposedTable


def proposed_tables(
    samples: Sequence[str], persons: Sequence[str], approval: str, encoding: str = ""
) -> tuple[str, list[str]]:
    """Check the options and samples. Return the tables in TOML, and sentences on the guesses in them."""
    if not samples and (persons or approval or encoding):
        raise ConfigError("--person, --approval and --encoding describe a table: add --table FILE")
    if approval and not has_form(approval, ClassName):
        raise ConfigError("--approval: name a class of authority, such as data-protection-officer")
    files = dict(map(_name_and_file, samples))
    if len(files) < len(samples):
        raise ConfigError("two samples have the same name: name each table, as in --table visits=FILE")
    if len(persons) not in (0, 1, len(files)):
        raise ConfigError("give --person once for all tables, or once for each --table, in their order")
    text, notes = "", list[str]()
    for (name, path), person in zip(files.items(), cycle(persons or [""]), strict=False):
        table, assumed = _propose_from_sample(name, path, person, encoding)
        notes += [f"{name}: {sentence}" for sentence in assumed]
        text += _in_toml(name, table, approval)
        if not person:
            guess = (
                f"{named(table.person)} identifies a person" if table.person else "each row is another person"
            )
            notes.append(f"{name}: Comity guessed that {guess}. If not, invite again with --person COLUMN.")
        if table.left_out:
            columns = ", ".join(f"{named(column)} ({reason})" for column, reason in table.left_out.items())
            notes.append(f"{name}: the terms leave out {columns}.")
        if table.unlisted:
            notes.append(
                f"{name}: the codes of {', '.join(map(named, table.unlisted))} are not listed, and so not checked:"
                f" fewer than {LEAST_GROUP} persons of the sample share one of the codes."
                " Agree on the codes with all sites, or list them in the terms."
            )
    return text, notes


def _name_and_file(sample: str) -> tuple[str, Path]:
    name, _, file = sample.partition("=")
    if not file or Path(sample).exists():
        name, file = re.sub("[ -]+", "_", Path(sample).name.partition(".")[0].lower()), sample
    if not has_form(name, Code):
        raise ConfigError(
            f"--table {sample}: a table's name begins with a letter, and has only a to z, digits and underscores."
            " Name it, as in --table visits=FILE"
        )
    return name, Path(file).expanduser()


def _propose_from_sample(
    name: str, path: Path, person: str, encoding: str
) -> tuple[ProposedTable, list[str]]:
    try:
        from comity.steps.pooling.offered_files import assumed_encoding, read_offered
        from comity.steps.pooling.proposed_terms import propose_table
    except ModuleNotFoundError as exc:
        raise ConfigError(
            f"--table needs {exc.name}: install Comity with its extras `tables` and `duckdb`"
        ) from exc
    sample = read_offered(path, encoding)
    try:
        table = propose_table(
            sample, person, dict.fromkeys(looking_personal(name, sample.column_names), "personal")
        )
    except ConfigError as exc:
        raise ConfigError(f"{path}: {exc}") from exc
    if not table.keys | table.measures:
        raise ConfigError(
            f"{path}: no column can be a key or a measure. Give a sample with more rows, or write [[tables]]"
            f" for --policy"
        )
    return table, assumed_encoding(sample)


def _in_toml(name: str, table: ProposedTable, approval: str) -> str:
    from comity.protocol.writing.toml_values import quote

    settings = {"name": name, "person": table.person, "approval": approval}
    lines = [
        "",
        "# Proposed from a sample. Questions group and filter by keys, and sum measures.",
        "[[tables]]",
    ]
    lines += (f"{key} = {quote(value)}" for key, value in settings.items() if value)
    for role, columns in (("keys", table.keys), ("measures", table.measures)):
        lines += ["", f"[tables.{role}]"]
        lines += (
            f"{column if has_form(column, Code) else quote(column)} = {entry}"
            for column, entry in columns.items()
        )
    return "\n".join([*lines, ""])
