"""Explains why an asset loses a personal column that its input may export, and suggests a policy entry."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence

from comity.node.client import PermittedOutput
from comity.protocol.decision_inputs.column_classes import filter_listed_columns
from comity.protocol.serialization.name_escaping import unescape_asset_names
from comity.protocol.serialization.toml_values import quote_toml_string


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
        yield (
            f"The coalition {allowance.coalition} withholds {', '.join(personal)} from {asset}, because"
            " `keep_personal` applies only to the upstream export. To allow it here too, add this entry to the"
            " coalition's policy, above any other entry that matches the asset:\n\n"
            f'[[assets]]\npattern = {quote_toml_string(asset)}\ndata_class = "outgoing"\n'
            f"keep = [{', '.join(map(quote_toml_string, keep))}]\n"
            f"keep_personal = [{', '.join(map(quote_toml_string, personal))}]\n\n"
            f"Then run `comity policy publish --coalition {shlex.quote(allowance.coalition)}`, and ask your"
            " partners to sign the change."
        )
