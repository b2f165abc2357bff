"""Checks steps against the coalition's limits on the number of assets, columns, and inputs.

The limits depend on the coalition's protocol version. This module also builds the error messages for a step or a policy
that exceeds a limit.
"""

from __future__ import annotations

from typing import Final

from comity.node.client.problems import RequestRefusedError
from comity.node.messages.escaping import quote_for_shell
from comity.protocol.bodies.execution import Intent
from comity.protocol.decision_inputs.editions import (
    EDITION_LIMITS,
    Edition,
    LimitViolation,
    find_limit_violation,
)
from comity.protocol.limits import BODY_BYTES_MAX, MATERIALIZATION_BYTES_MAX, PARTITION_GROUPS_MAX
from comity.protocol.serialization.encoding import encode

_EXCESS_MESSAGES: Final = {
    "classes": "it materializes {count} assets at once, but the coalition's limit is {most}",
    "classes_of_all": (
        "it defines classes directly under [column_classes], which the coalition does not support yet"
    ),
    "closed": "it uses `closed`, but the coalition does not support closed exports yet",
    "keep": "it uses `keep` or `closed`, but the coalition does not support closed exports yet",
    "column_chars": "a column name has {count:,} characters, but the coalition's limit is {most:,}",
    "column_classes": "an entry has {count} names in column_classes, but the coalition's limit is {most}",
    "columns": "a table has {count} columns, but the coalition's limit is {most}",
    "crossings": (
        "an asset is derived from {count} assets in other coalitions, but the coalition's limit is {most}"
    ),
    "cutoffs": "a measure uses `edges`, but the coalition does not support conditions on measures yet",
    "each_version": "a release uses each_version, which the coalition does not support yet",
    "recognises": "it recognizes another coalition, but this coalition does not support vouchers yet",
    "sealed": "it seals data, but the coalition does not support sealing yet",
    "tables": "it defines tables for pooled queries, which the coalition does not support yet",
    "inputs": (
        "an asset is derived from {count} input versions (counting each partition), but the coalition's"
        " limit is {most}"
    ),
}
_SPLIT_HINT: Final = (
    "Split the step into smaller steps with fewer assets or partitions. For a dbt project, build the upstream models"
    " first, as in `comity dbt build --select +MODEL`, and then the rest, with `comity dbt build --exclude +MODEL`."
    " With Dagster, define several @dbt_assets with the same `select` and `exclude` values."
)
_RECORD_OVERHEAD_BYTES: Final = 16_384
"""Bytes reserved in a record for everything other than its lists: IDs, names, and a signature."""


def require_output_count(count: int) -> None:
    """Refuse a step that writes more assets than any protocol version allows, before its intent is built.

    Raises:
        `RequestRefusedError`: `intent_unwritable`, with a hint that explains how to split the step.
    """
    if count > PARTITION_GROUPS_MAX:
        text = (
            f"The step is too large: it materializes {count:,} assets at once, but the limit is"
            f" {PARTITION_GROUPS_MAX:,}."
        )
        raise RequestRefusedError("intent_unwritable", text, 422, _SPLIT_HINT)


def require_within_limits(intent: Intent, edition: Edition) -> None:
    """Check that an intent and its materialization records fit within the size limits that members accept.

    Raises:
        `RequestRefusedError`: `intent_unwritable` if a limit is exceeded. The message identifies the limit, and the
            hint suggests a fix.
    """
    exceeded = find_limit_violation(intent, edition)
    if exceeded is not None:
        raise RequestRefusedError(
            "intent_unwritable",
            f"The step is too large: {describe_exceeded_limit(exceeded)}.",
            422,
            _format_step_size_hint(intent, edition),
        )
    column_bytes = max(sum(len(name.encode()) + 3 for name in group.columns) for group in intent.classes)
    input_bytes = 34 * len(intent.collect_input_ids())
    for size, limit, description in (
        (len(encode(intent)), BODY_BYTES_MAX, "its assets, partitions, columns, and inputs"),
        (column_bytes + input_bytes, MATERIALIZATION_BYTES_MAX, "the columns and inputs of one asset"),
    ):
        if size > limit - _RECORD_OVERHEAD_BYTES:
            text = (
                f"The step is too large: {description} need {size:,} bytes in a record, but the limit is"
                f" {limit - _RECORD_OVERHEAD_BYTES:,}."
            )
            raise RequestRefusedError("intent_unwritable", text, 422, _format_step_size_hint(intent, edition))


def describe_exceeded_limit(excess: LimitViolation) -> str:
    """Return a message that describes which limit an intent or a policy exceeds."""
    return _EXCESS_MESSAGES[excess.what].format(count=excess.count, most=excess.limit)


def _format_step_size_hint(intent: Intent, edition: Edition) -> str:
    if edition < max(EDITION_LIMITS) and find_limit_violation(intent, max(EDITION_LIMITS)) is None:
        return (
            "Split the step into smaller steps, or raise the limits by running `comity coalition upgrade`"
            " once all nodes run this version of Comity."
        )
    return _SPLIT_HINT


def suggest_upgrade(coalition: str) -> str:
    """Return a complete sentence that tells the user how to upgrade the coalition."""
    return f"Upgrade the coalition {format_upgrade_hint(coalition)}"


def format_upgrade_hint(coalition: str) -> str:
    return (
        "once all of its nodes run this version of Comity: comity coalition upgrade --coalition"
        f" {quote_for_shell(coalition)}"
    )
