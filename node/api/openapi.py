"""Builds `/openapi.json`, the OpenAPI document for the local API, which has enough detail to write a client.

The document is built on request, so that the node starts quickly. Each field's description is the docstring below that
field in the source of its request or response class.
"""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Iterable, Mapping
from functools import cache
from http import HTTPStatus
from importlib.resources import files
from itertools import pairwise
from typing import Any, Final, get_args, get_origin

import msgspec

from comity.node.api.access import BODY_BYTES_MAX
from comity.node.api.operations import BodyContent, HandlerParameters, Operation
from comity.node.client.coalition_choice import COALITION_HEADER
from comity.node.client.list_filters import NEXT_PAGE_HEADER, REMAINING_COUNT_HEADER
from comity.node.client.node_version import VERSION_HEADER
from comity.node.client.problems import ErrorResponse

CONVENTIONS: Final = f"""\
- Authenticate by sending a role's token as `Authorization: Bearer TOKEN`. No role can override a decision.
- A token only authorizes the call. A record's validity depends on its own signature. If `/v1/records` accepts a
  record, the record is well-formed and signed. To check whether an approval is effective, call `/v1/why/INTENT`.
- IDs and digests are lowercase hexadecimal, and records are base64-encoded.
- Request bodies are limited to {BODY_BYTES_MAX:,} bytes.
- The `{VERSION_HEADER}` response header contains the node's version. Don't rely on a node that is older than your
  program expects, because it ignores the fields that it doesn't recognize.
- Errors have a stable `code` and a human-readable `message`.
- If the node is in more than one coalition, set the `{COALITION_HEADER}` header to a coalition's ID or \
percent-encoded name.
  Requests from steps do not need this header. Ambiguous requests fail with `coalition_missing`.
- Lists are paginated. If there are more entries, pass the value of the `{NEXT_PAGE_HEADER}` header as `before` \
to get the next
  page. `{REMAINING_COUNT_HEADER}` contains the number of remaining entries if the node counted them; \
10001 means more than 10,000.
"""
"""The description of the API as a whole, in Markdown."""
ROLE_DESCRIPTIONS: Final[Mapping[str, str]] = {
    "agent": (
        "For `comity mcp`. Use a token from `comity worker issue --agent`, or the token in `tokens/bridge`."
    ),
    "bridge": "For programs that run steps. Use the token in `tokens/bridge` or a worker token.",
    "reader": "For read-only clients. Use the token in `tokens/reader` or `tokens/operator`.",
    "operator": (
        "For programs that submit signed records or have the node sign records. Use the token in"
        " `tokens/operator`."
    ),
}
"""The description of each role, keyed by the OpenAPI tag of its operations."""
_SCHEME: Final = "token"
_PROBLEM_STATUSES: Final = (401, 403, 404, 409, 413, 422, 500, 503)
_SCHEMAS: Final = "#/components/schemas/"


def build_openapi_document(info: Mapping[str, str], operations: Iterable[Operation]) -> dict[str, Any]:
    """Build the OpenAPI document for `operations`. `info` provides the API's title and version."""
    paths: dict[str, dict[str, Any]] = {}
    request_types: list[type] = []
    response_types: set[type] = set()
    for operation in operations:
        path = operation.route.path_format
        paths.setdefault(path, {})[operation.method.lower()] = _build_operation_entry(
            operation, path, response_types
        )
        if operation.parameters.body_parameter is not None:
            request_types.append(operation.parameters.body_parameter[1])
    schemas = build_json_schemas(request_types) | build_json_schemas(
        sorted(response_types.difference(request_types), key=lambda kind: kind.__name__)
    )
    _add_field_descriptions(schemas)
    return {
        "openapi": "3.1.0",
        "info": info,
        "tags": [{"name": name, "description": text} for name, text in ROLE_DESCRIPTIONS.items()],
        "security": [{_SCHEME: []}],
        "paths": paths,
        "components": {
            "schemas": schemas,
            "securitySchemes": {_SCHEME: {"type": "http", "scheme": "bearer"}},
        },
    }


def _build_operation_entry(operation: Operation, path: str, response_types: set[type]) -> dict[str, Any]:
    """Build the OpenAPI entry for one operation, and add the types that its responses use to `response_types`."""
    responses = {200: _build_content_entry(operation.response_type, response_types)}
    if operation.headers:
        responses[200]["headers"] = operation.headers
    responses |= dict.fromkeys(_PROBLEM_STATUSES, _build_content_entry(ErrorResponse, response_types))
    name = re.sub(r"\W", "_", f"{operation.function.__name__}{path}")
    entry: dict[str, Any] = {
        "tags": [operation.tag],
        "summary": (operation.function.__doc__ or "").removesuffix("."),
        "operationId": f"{name}_{operation.method.lower()}",
        "responses": {
            str(status): {"description": HTTPStatus(status).phrase, **response}
            for status, response in responses.items()
        },
    }
    if parameters := [*_iter_parameter_entries(operation.parameters)]:
        entry["parameters"] = parameters
    if operation.parameters.body_parameter is not None:
        entry["requestBody"] = {
            "required": True,
            **_build_content_entry(operation.parameters.body_parameter[1], set()),
        }
    return entry


def _build_content_entry(kind: Any, referenced_types: set[type]) -> dict[str, Any]:
    content = (
        kind
        if isinstance(kind, BodyContent)
        else BodyContent("application/json", _build_type_schema(kind, referenced_types))
    )
    return {"content": {content.media_type: {"schema": content.schema} if content.schema else {}}}


def _build_type_schema(kind: Any, referenced_types: set[type]) -> dict[str, Any]:
    """Build the JSON schema for a type, using `$ref` for API classes and adding each of them to `referenced_types`."""
    parts = [_build_type_schema(part, referenced_types) for part in get_args(kind)]
    if get_origin(kind) is list:
        return {"type": "array", "items": parts[0]}
    if parts:
        return {"anyOf": parts}
    if kind is str:
        return {"type": "string"}
    referenced_types.add(kind)
    return {"$ref": f"{_SCHEMAS}{kind.__name__}"}


def _iter_parameter_entries(parameters: HandlerParameters) -> Iterable[dict[str, Any]]:
    for location, struct_type in (("path", parameters.path), ("query", parameters.query)):
        (schema,) = build_json_schemas([struct_type]).values()
        for name, value in schema["properties"].items():
            description = {"description": value.pop("description")} if "description" in value else {}
            required = name in schema["required"]
            yield {"name": name, "in": location, "required": required, "schema": value, **description}
    for nested in parameters.resolved_parameters.values():
        yield from _iter_parameter_entries(nested)


def build_json_schemas(types: Iterable[Any]) -> dict[str, Any]:
    """Return the JSON schemas of the given request and response types, and of the types that they refer to."""
    return msgspec.json.schema_components(types, ref_template=f"{_SCHEMAS}{{name}}")[1]


def _add_field_descriptions(schemas: Mapping[str, Any]) -> None:
    """Add each field's docstring from the source code to `schemas` as the field's description."""
    for name, fields in read_field_descriptions().items():
        properties = schemas.get(name, {}).get("properties", {})
        for field in properties.keys() & fields.keys():
            properties[field]["description"] = fields[field]


@cache
def read_field_descriptions() -> Mapping[str, Mapping[str, str]]:
    """Return the field docstrings of the API's request and response classes, keyed by class name and then field name.

    The result is empty if only compiled Python files are installed.
    """
    sources = (file for file in files("comity.node.client").iterdir() if file.name.endswith(".py"))
    statements = (statement for file in sources for statement in ast.parse(file.read_bytes()).body)
    classes = {class_def.name: class_def for class_def in statements if isinstance(class_def, ast.ClassDef)}
    return {name: _extract_field_docstrings(class_def, classes) for name, class_def in classes.items()}


def _extract_field_docstrings(class_def: ast.ClassDef, classes: Mapping[str, ast.ClassDef]) -> dict[str, str]:
    """Return the docstring of each field in a class definition, starting with the fields of its base classes."""
    by_field: dict[str, str] = {}
    for base in map(ast.unparse, class_def.bases):
        if base in classes:
            by_field |= _extract_field_docstrings(classes[base], classes)
    for statement, next_statement in pairwise(class_def.body):
        match statement, next_statement:
            case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(text))):
                by_field[name] = inspect.cleandoc(text)
            case _:
                pass
    return by_field
