"""Answers of a node compared with the types that its client promises."""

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
    name: each
    for module in (responses, governance_responses, explanation_responses, version_responses)
    for name, each in vars(module).items()
}

READ_METHODS = [
    name
    for name, method in vars(NodeClient).items()
    if set(re.findall(r"\w+", str(getattr(method, "__annotations__", {}).get("return"))))
    & (_TYPES.keys() - {"Any"})
    and name not in ("submit_record", "page_link", "withheld", "propose", "withdraw_proposal", "invite")
]
"""The methods by which readers ask."""


def find_type_mismatches(promised: str, value: Any) -> list[str]:
    """The fields that an answer has or lacks against its type, and the values of another type.

    Args:
        promised: a type in words, as in an annotation, or the name of a method of the client that returns it.
    """
    method = getattr(NodeClient, promised, None)
    text = method.__annotations__["return"] if method is not None else promised
    return [
        f"{each.instance_path}: {each.message:.300}" for each in _build_validator(text).iter_errors(value)
    ]


@cache
def _build_validator(text: str) -> Any:
    types = [eval(each, dict(_TYPES)) for each in text.split(" | ")]  # noqa: S307  # an annotation of our own
    schemas, components = msgspec.json.schema_components(types, ref_template="#/$defs/{name}")
    for component in components.values():
        # Programs have to expect further fields. Here each has to be in the type.
        component["additionalProperties"] = False
    one_of = schemas[0] if len(schemas) == 1 else {"anyOf": list(schemas)}
    return jsonschema_rs.validator_for({**one_of, "$defs": components})
