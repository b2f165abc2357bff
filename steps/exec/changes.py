"""The changes that Comity makes to the table of a command: in words, and those that only Comity can make."""

from __future__ import annotations

from typing import TYPE_CHECKING

from comity.node.client import PermittedOutput, TermForm
from comity.protocol.values import CONDITIONS
from comity.steps.permits.obligations import obliged_columns
from comity.steps.tables.formats import UnwritableError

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
    from comity.steps.permits.obligations import changes_in

    written = {name.casefold() for name in kept.table.schema.names}
    return said + [
        f"values of {each.column!r} are replaced: the permit asks for {each.code}"
        for each in changes_in(permitted.obligations)
        if each.code not in CONDITIONS and each.column.casefold() in written
    ]


def _left_out(names: list[str]) -> str:
    listed = ", ".join(map(repr, names))
    return f"the column {listed} is left out" if len(names) == 1 else f"the columns {listed} are left out"


def require_groups_seen(permitted: PermittedOutput, name: str, *, narrows: bool) -> None:
    """Check that a table with only permitted columns shows the groups and counts that its permit asks for.

    Args:
        name: the output in the intent file.
        narrows: the command may also write withheld columns, which Comity then removes.

    Raises:
        UnwritableError: the permit withholds the column of such an obligation, so nobody can see that it is met.
    """
    obliged = obliged_columns(permitted)
    unseen = sorted(obliged.difference(permitted.allowed(obliged)))
    if not unseen:
        return
    cure = (
        "have the command write that column too. Comity counts by it, and then leaves it out"
        if narrows
        else f'remove `beyond_permit = "discard"` from [outputs.{name}], and have the command write that column too'
    )
    message = f"the permit leaves out rows by the column {unseen[0]!r}, which it withholds: {cure}"
    raise UnwritableError(TermForm("obligation_column_missing", {"column": unseen[0]}, message=message))
