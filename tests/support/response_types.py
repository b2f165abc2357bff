"""Checks that a node's API responses match the return types that `NodeClient` declares."""

from __future__ import annotations

import re
from functools import cache
from typing import Any

import jsonschema_rs
import msgspec

from comity.node.client import (
    NodeClient,
    explanation_responses,
    governance_responses,
    responses,
    version_responses,
)

_TYPES = {
    name: value
    for module in (responses, governance_responses, explanation_responses, version_responses)
    for name, value in vars(module).items()
}

READ_METHODS = [
    name
    for name, method in vars(NodeClient).items()
    if set(re.findall(r"\w+", str(getattr(method, "__annotations__", {}).get("return"))))
    & (_TYPES.keys() - {"Any"})
    and name
    not in (
        "submit_record",
        "create_web_ui_link",
        "list_withheld_rows",
        "propose_epoch",
        "withdraw_proposal",
        "open_invitation",
    )
]
"""The names of the `NodeClient` methods that read data from a node."""


def find_type_mismatches(declared_type: str, value: Any) -> list[str]:
    """List the extra fields, missing fields, and wrongly typed values in a response.

    Args:
        declared_type: The expected type, written as in an annotation, or the name of a client method that returns it.
    """
    method = getattr(NodeClient, declared_type, None)
    text = method.__annotations__["return"] if method is not None else declared_type
    return [
        f"{error.instance_path}: {error.message:.300}" for error in _build_validator(text).iter_errors(value)
    ]


@cache
def _build_validator(text: str) -> Any:
    types = [eval(type_name, dict(_TYPES)) for type_name in text.split(" | ")]  # noqa: S307  # evaluates only our own annotations
    schemas, components = msgspec.json.schema_components(types, ref_template="#/$defs/{name}")
    for component in components.values():
        # Clients must tolerate additional fields, but this check requires every field to be declared in the type.
        component["additionalProperties"] = False
    one_of = schemas[0] if len(schemas) == 1 else {"anyOf": list(schemas)}
    return jsonschema_rs.validator_for({**one_of, "$defs": components})
