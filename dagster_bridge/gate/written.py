"""The metadata of a governed output in Dagster: its record, and the parts that the permit withheld."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import dagster as dg

from comity.dagster_bridge.gate.failures import Metadata
from comity.dagster_bridge.gate.governed_step import BOUND, CONTENT, GovernedStep
from comity.node.client import PermittedOutput
from comity.protocol.values import REPLACEMENTS

if TYPE_CHECKING:
    from comity.steps.permits.restriction import Restricted

RECORD: Final = "comity/record"
COLUMNS_WITHHELD: Final = "comity/columns_withheld"
ROWS_WITHHELD: Final = "comity/rows_withheld"


@dataclass(frozen=True, slots=True)
class Written:
    """One partition that was written, and the actuation that says so."""

    permitted: PermittedOutput
    restricted: Restricted | None
    """The table without the withheld parts; None if nothing was taken out of what the function made."""
    actuation: str


def say_left_out(log: dg.DagsterLogManager, name: str, written: Iterable[Written]) -> None:
    """Name the columns and count the rows that are not written, so that nobody has to find out by what is missing."""
    unnamed, withheld = set[str](), set[str]()
    rows = 0
    changes: dict[str, None] = {}
    for each in written:
        changes |= {term.message: None for term in each.permitted.obligations if term.code in REPLACEMENTS}
        if each.restricted is not None:
            rows += each.restricted.rows_withheld
            (unnamed if each.permitted.all_columns else withheld).update(each.restricted.columns_withheld)
    for said in changes:
        log.info("Comity: the permit of %s asks to %s. `comity why %s` names the rule.", name, said, name)
    if unnamed:
        log.warning(
            "Comity: %s is written without %s. Neither the asset's definition nor the policy lists them, so the permit"
            " does not cover them. To keep them, add them to `columns` of the asset in the policy.",
            name,
            ", ".join(sorted(unnamed)),
        )
    if withheld:
        log.info(
            "Comity: %s is written without %s, because the permit does not include them. `comity why %s` names the"
            " rule. If no rule names a column, add it to `columns` of the asset in the policy.",
            name,
            ", ".join(sorted(withheld)),
            name,
        )
    if rows:
        log.info(
            "Comity: %s is written without %s, under an obligation of its permit. `comity withheld %s` says more.",
            name,
            "1 row" if rows == 1 else f"{rows} rows",
            name,
        )


def written_metadata(step: GovernedStep, written: Mapping[str, Written]) -> dict[str, Any]:
    """The metadata of the materialization. It never contains withheld values, which stay with the node."""
    first = next(iter(written.values()))
    metadata: Metadata = {
        **step.output_metadata(first.permitted),
        CONTENT: dg.MetadataValue.text(BOUND),
        **({RECORD: dg.MetadataValue.text(first.actuation)} if len(written) == 1 else records_of(written)),
    }
    restricted = [made.restricted for made in written.values() if made.restricted is not None]
    columns = sorted({column for each in restricted for column in each.columns_withheld})
    rows = sum(each.rows_withheld for each in restricted)
    if columns:
        metadata[COLUMNS_WITHHELD] = dg.MetadataValue.json(columns)
    if rows:
        metadata[ROWS_WITHHELD] = dg.MetadataValue.int(rows)
    return dict(metadata)


def records_of(written: Mapping[str, Written]) -> Metadata:
    """The metadata that name the records of some partitions."""
    return {RECORD: dg.MetadataValue.json({partition: made.actuation for partition, made in written.items()})}
