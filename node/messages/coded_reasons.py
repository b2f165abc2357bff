"""Converts reason codes between their signed record format and the local API's format.

This covers causes, obligations, and needs (the requirements that a deferred step is waiting for). Converting to the API
format adds a readable message, using the policy's own wording if there is any. Converting from the API format validates
the code that the client sent.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

import msgspec

from comity.node.client.problems import RequestRefusedError
from comity.node.client.reason_schemas import CodedReason, GovernanceSummary
from comity.node.messages.escaping import escape_inline
from comity.node.messages.reason_text import format_cause, format_need, format_obligation
from comity.protocol.bodies.outcome import Cause, Need, Obligation
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.limits import NAME_BYTES_MAX
from comity.protocol.serialization.name_escaping import escape_column_name, unescape_asset_names

_NO_MESSAGES: Final[Mapping[str, str]] = MappingProxyType({})
ROWS_BY_MISSING: Final = "rows_by_missing"
"""The only cause that refers to a rule without being that rule's own reason. It means that the policy can't be applied.
"""


def convert_obligation_to_reason(obligation: Obligation) -> CodedReason:
    parameters = dict(obligation.parameters)
    return CodedReason(
        obligation.code,
        parameters,
        message=unescape_asset_names(format_obligation(obligation.code, parameters)),
    )


def convert_need_to_reason(need: Need) -> CodedReason:
    parameters = dict(need.parameters)
    return CodedReason(
        need.code, parameters, message=unescape_asset_names(format_need(need.code, parameters))
    )


def convert_cause_to_reason(cause: Cause, rule_messages: Mapping[str, str] = _NO_MESSAGES) -> CodedReason:
    """Convert a cause from a signed record to the API's format, which adds a readable message.

    `rule_messages` contains the policy's own messages, keyed by rule ID. They take precedence over the default messages
    in `causes.json`.
    """
    parameters = dict(cause.parameters)
    message = "" if cause.code == ROWS_BY_MISSING else rule_messages.get(cause.rule, "")
    message = message or unescape_asset_names(format_cause(cause.code, parameters))
    if "column_classes" in parameters:
        message = message or "a rule does not allow these columns in this asset"
        message = f"{message} ({_describe_class_origins(parameters)})"
    return CodedReason(cause.code, parameters, cause.rule, message)


def _describe_class_origins(parameters: Mapping[str, int | str]) -> str:
    """Describe the classes of the columns that a cause refers to, and the assets in which they were assigned.

    For example, the result could be "class personal, assigned in patients". A class isn't always inherited, because a
    column pattern or a definition can assign it in the output itself.
    """
    classes, assets = (str(parameters.get(name, "")).split(",") for name in ("column_classes", "classed_in"))
    phrase = f"class {', '.join(map(escape_inline, classes))}"
    origins = ", ".join(escape_inline(unescape_asset_names(asset)) for asset in assets if asset)
    return f"{phrase}, assigned in {origins}" if origins else phrase


def require_valid_code(label: str, text: str) -> None:
    """Check that user input is a well-formed reason code, and explain the format if it isn't.

    Raises:
        `RequestRefusedError`: `form_invalid`.
    """
    if re.fullmatch(r"[a-z][a-z0-9_]{0,63}", text) is None:
        error = (
            f"{label.capitalize()} {text!r:.80} is not a valid code. Use up to 64 lowercase letters, digits,"
            " and underscores, starting with a letter, such as row_count_wrong."
        )
        raise RequestRefusedError("form_invalid", error, 422)


def convert_reason_to_cause(reason: CodedReason) -> Cause:
    """Convert a reason code that an API client submitted into a cause that can be stored in a signed record.

    At most eight parameters are kept. String values are escaped and truncated, because a value such as a column name
    may contain line breaks or be too long for a record.

    Raises:
        `RequestRefusedError`: `form_invalid`.
    """
    require_valid_code("the cause", reason.code)
    parameters = {
        name: escape_column_name(value)[:NAME_BYTES_MAX] if isinstance(value, str) else value
        for name, value in list(reason.parameters.items())[:8]
    }
    raw = {"code": reason.code, "rule": reason.rule, "parameters": parameters}
    try:
        return msgspec.convert(raw, Cause, strict=True)
    except msgspec.ValidationError as exc:
        raise RequestRefusedError("form_invalid", f"Invalid cause {reason.code[:64]!r}: {exc}", 422) from exc


def build_governance_summary(state: GovernanceState) -> GovernanceSummary:
    return GovernanceSummary(
        tier=state.tier,
        realm=state.realm,
        owners=list(state.owners),
        purpose=state.purpose,
        weight=state.weight,
        data_classes=list(state.data_classes),
        authority_classes=list(state.authority_classes),
        restrictions=[convert_obligation_to_reason(obligation) for obligation in state.restrictions],
    )
