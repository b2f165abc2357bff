"""Chooses the folder for previews and less harmful ways, whose results replace no version, and samples rows.

The node's answer to the step says in which way to work (docs/spec/governance.md section 4). This module applies the
answer.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from comity.node.client import StepResponse
    from comity.steps.tables.arrow import Table

SAMPLE_ROWS_MAX: Final = 1_000
"""Most rows of a sample: enough to see whether the work does what it should."""
IN_PLACE: Final = "staged"
"""The results replace the version before."""


def get_output_folder(response: StepResponse) -> str:
    """The place for the results of a step: `IN_PLACE`, or the name of a separate folder, such as `preview/pr-12`."""
    return response.way if response.way != IN_PLACE else response.apart or IN_PLACE


def is_isolated_folder(folder: str) -> bool:
    """Whether results are kept in a separate folder, where the next step of the same preview or way finds them."""
    return folder not in (IN_PLACE, "dry_run")


def sample_rows(value: object) -> Table:
    """A sample of a table: all rows, or `SAMPLE_ROWS_MAX` rows at even distances, beginning with the first row.

    The same table always gives the same sample. Obligations about groups of rows are checked against the sample.

    Raises:
        UnwritableError: the value is not a table.
    """
    from comity.steps.tables.arrow import convert_to_arrow

    table: Any = convert_to_arrow(value)
    rows = table.num_rows
    if rows <= SAMPLE_ROWS_MAX:
        return table
    return table.take([rows * number // SAMPLE_ROWS_MAX for number in range(SAMPLE_ROWS_MAX)])
