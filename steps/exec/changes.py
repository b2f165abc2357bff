"""The changes that Comity makes to the table of a command, in words."""

from __future__ import annotations

from typing import TYPE_CHECKING

from comity.node.client import PermittedOutput
from comity.protocol.value_obligations import CONDITIONS
from comity.steps.permits.names import changes_of_columns

if TYPE_CHECKING:
    from comity.steps.exec.plan import PlannedOutput
    from comity.steps.permits.restriction import Restricted


def changes_of(kept: Restricted, permitted: PermittedOutput, planned: PlannedOutput) -> list[str]:
    """A sentence for each change that Comity has made to a table, with its reason. No sentence shows a value."""
    asset, gone = planned.asset, kept.columns_withheld
    undeclared = [name for name in gone if planned.columns is not None and name not in planned.columns]
    others = [name for name in gone if name not in undeclared]
    said: list[str] = []
    if undeclared:
        said.append(f"{_left_out(undeclared)}: not listed in `columns` of the output in the intent file")
    if others and permitted.all_columns:
        said.append(f"{_left_out(others)}: not listed in `columns` of {asset} in the policy")
    elif others:
        said.append(
            f"{_left_out(others)}: not included in the permit. `comity why {asset}` names the rule. If no rule names a"
            " column, add it to `columns` of the asset in the policy"
        )
    said += [
        f"{'1 row is' if each.rows == 1 else f'{each.rows} rows are'} left out: the permit asks for {each.obligation}"
        f" of {each.column!r}"
        for each in kept.withheld
    ]
    return said + [
        f"values of {each.column!r} are replaced: the permit asks for {each.code}"
        for each in changes_of_columns(kept.table.schema.names, permitted)
        if each.code not in CONDITIONS
    ]


def _left_out(names: list[str]) -> str:
    listed = ", ".join(map(repr, names))
    return f"the column {listed} is left out" if len(names) == 1 else f"the columns {listed} are left out"
