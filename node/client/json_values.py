"""Converts API types and record bodies to JSON values, encoding bytes as hex and omitting internal fields."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Final, cast

import msgspec

if TYPE_CHECKING:
    from comity.node.client.responses import ExecutionModeEntry, PermittedPart, ReasonEntry
    from comity.node.client.step_schemas import CodedReason, ExecutionModePrediction, PermittedOutput


def to_json_value(value: object) -> Any:
    """Recursively convert a struct or collection to JSON-compatible values.

    Bytes are encoded as hex. Struct fields that are `None`, and the fields `salt` and `critical`, are omitted.
    """
    match value:
        case bytes():
            return value.hex()
        case msgspec.Struct():
            return {
                name: to_json_value(getattr(value, name))
                for name in value.__struct_fields__
                if getattr(value, name) is not None and name not in ("salt", "critical")
            }
        case tuple() | list() | frozenset():
            return [to_json_value(part) for part in cast("Iterable[object]", value)]
        case dict():
            return {
                str(key): to_json_value(part) for key, part in cast("dict[object, object]", value).items()
            }
        case _:
            return value


reason_to_json: Final[Callable[[CodedReason], ReasonEntry]] = msgspec.to_builtins
execution_mode_to_json: Final[Callable[[ExecutionModePrediction], ExecutionModeEntry]] = msgspec.to_builtins


def to_permitted_part(output: PermittedOutput) -> PermittedPart:
    """Convert a permitted output to JSON for display, omitting the internal fields that only steps can use."""
    part = msgspec.to_builtins(output)
    del part["withheld_keys"], part["values"], part["classed"], part["ended"], part["unbound"], part["copied"]
    del (
        part["exempt"],
        part["export"],
        part["allowed_upstream"],
        part["classified_keys"],
        part["is_filter_list"],
    )
    return cast("PermittedPart", part | ({"is_listed": True} if output.has_allowlist else {}))
