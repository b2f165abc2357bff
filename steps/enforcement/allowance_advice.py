"""Stops an asset from losing a personal column that its input may export, and suggests a policy entry."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from dataclasses import replace

from comity.node.client import PermittedOutput
from comity.node.client.export_schemas import REVIEW_COMMAND
from comity.node.client.local_node import POLICY_FILE, RULES_FOLDER
from comity.protocol.decision_inputs.column_classes import filter_listed_columns
from comity.protocol.serialization.name_escaping import unescape_asset_names
from comity.protocol.serialization.toml_values import quote_toml_string
from comity.steps.tables.formats import build_unwritable_error


def require_upstream_columns_kept(output: PermittedOutput, columns: Sequence[str]) -> None:
    """Raise `UnwritableError` if an asset without its own entry would lose a column that was allowed upstream."""
    allowances = [allowance for allowance in output.allowed_upstream if allowance.lacks_entry]
    advice = " ".join(iter_allowance_advice(replace(output, allowed_upstream=allowances), columns))
    if advice:
        text = f"The stored table would be incomplete. {advice} If you don't need that data, omit it from the result."
        raise build_unwritable_error("export_unplaced", text, asset=output.asset)


def iter_allowance_advice(output: PermittedOutput, columns: Sequence[str] | None = None) -> Iterator[str]:
    """Yield one message for each coalition that withholds such a column.

    `columns` lists the columns of the step's result, including withheld ones. Omit it if the step returns no table.
    """
    for allowance in output.allowed_upstream:
        names = [*allowance.allowed, *allowance.withheld] if columns is None else columns
        personal = filter_listed_columns(names, allowance.withheld)
        if not personal:
            continue
        keep = allowance.allowed if columns is None else output.filter_allowed_columns(columns)
        asset = unescape_asset_names(output.asset)
        option = f"--coalition {shlex.quote(allowance.coalition)}"
        warning = (
            f"With this entry, {asset} would no longer be sealed (encrypted), unless you also add its data class to"
            " `sealed`. "
            if allowance.unseals
            else ""
        )
        yield (
            f"The coalition {allowance.coalition} withholds {', '.join(personal)} from {asset}, because"
            " `keep_personal` applies only to the upstream export. To allow it here too, run"
            f" `{REVIEW_COMMAND} {option}` in your project directory, which creates or updates your copy of the"
            f" coalition's policy (by default, {RULES_FOLDER}/{allowance.coalition}/{POLICY_FILE}). Add this entry"
            " to that file, above any other entry that matches the asset:\n\n"
            f"[[assets]]\npattern = {quote_toml_string(asset)}\n"
            f"data_class = {quote_toml_string(allowance.data_class)}\n"
            f"keep = [{', '.join(map(quote_toml_string, keep))}]\n"
            f"keep_personal = [{', '.join(map(quote_toml_string, personal))}]\n\n"
            f"{warning}Then run `comity policy publish {option}`. After your partners have signed the change,"
            " run the step again."
        )
