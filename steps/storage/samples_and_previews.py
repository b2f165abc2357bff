"""Chooses where to store outputs in a preview or a non-default execution mode, and samples their rows.

Such outputs never replace an asset's current version. The node chooses the execution mode, such as a dry run or a
sample, in its response to the step (docs/spec/governance.md section 4). This module applies that choice.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from comity.node.client import StepResponse
    from comity.steps.tables.arrow import Table

SAMPLE_ROWS_MAX: Final = 1_000
"""The maximum number of rows in a sample, which is enough to see whether a step works as intended."""
IN_PLACE: Final = "staged"
"""The output folder value that means that a step's results replace the current version."""


def get_output_folder(response: StepResponse) -> str:
    """Return where a step's results are stored: `IN_PLACE`, or a separate folder's name, such as `preview/pr-12`."""
    return response.way if response.way != IN_PLACE else response.apart or IN_PLACE


def is_isolated_folder(folder: str) -> bool:
    """Check whether `folder` keeps a step's results apart from production data, where later steps can read them.

    Such a folder belongs to a preview or an execution mode. The result is false for regular versions and for dry runs.
    """
    return folder not in (IN_PLACE, "dry_run")


def sample_rows(value: object) -> Table:
    """Return up to `SAMPLE_ROWS_MAX` evenly spaced rows of a table, starting with the first row.

    The same table always produces the same sample. Obligations about groups of rows, such as a minimum group size, are
    later checked against the sample rather than the whole table.

    Raises:
        `UnwritableError`: if the value is not a table.
    """
    from comity.steps.tables.arrow import convert_to_arrow

    table: Any = convert_to_arrow(value)
    rows = table.num_rows
    if rows <= SAMPLE_ROWS_MAX:
        return table
    return table.take([rows * number // SAMPLE_ROWS_MAX for number in range(SAMPLE_ROWS_MAX)])
