"""Builds `/openapi.json`, the OpenAPI document of the local API, which is enough to write a client.

It is made when somebody asks for it, so that a node starts quickly. The words for a field stand below the field in the
source of its form or answer.
"""

from __future__ import annotations

import ast
import importlib
import inspect
import re
from collections.abc import Iterable, Mapping
from functools import cache
from http import HTTPStatus
from itertools import pairwise
from typing import Any, Final

import msgspec

from comity.node.api.access import BODY_BYTES_MAX
from comity.node.api.operations import Operation, Parameters
from comity.node.client.coalition_choice import COALITION
from comity.node.client.selections import LEFT_OUT, NEXT

CONVENTIONS: Final = f"""\
- Send the token of a role as `Authorization: Bearer TOKEN`. No role can change a decision.
- A token authorizes a call. A record counts only by its own signature. If `/v1/records` accepts a record, it is
  well-formed and signed. For an approval, `/v1/why/INTENT` says whether it counts.
- Ids and digests are in lower-case hexadecimal, and records are in base64.
- A request body has at most {BODY_BYTES_MAX:,} bytes.
- An error has a stable `code`, and a `message` for people.
- If the node has several coalitions, name one in the header `{COALITION}`, by its id or its percent-encoded name.
  Steps need no such header. An ambiguous request gets `coalition_missing`.
- If a list has more entries, the header `{NEXT}` has the value of `before` for the next page. `{LEFT_OUT}`
  has the number of further entries if the node has counted them; 10001 means more than 10,000.
"""
"""The description of the whole API, in Markdown."""
ROLES_SAID: Final[Mapping[str, str]] = {
    "agent": "For `comity mcp`, with the token of `comity worker issue --agent`, or that in `tokens/bridge`.",
    "bridge": "For programs that run steps, with the token in `tokens/bridge` or a worker's token.",
    "reader": "For programs that only read, with the token in `tokens/reader` or `tokens/operator`.",
    "operator": "For programs that submit signed records or let the node sign, with the token in `tokens/operator`.",
}
"""By the tag of an operation."""
_SCHEME: Final = "token"
_TYPES: Final = tuple(
    f"comity.node.client.{subject}"
    for subject in (
        "forms",
        "governance_forms",
        "launch_forms",
        "problems",
        "answers",
        "governance_answers",
        "reason_answers",
        "version_answers",
        "agent_forms",
        "audit_forms",
        "pool_forms",
        "value_forms",
        "column_forms",
        "ending_forms",
        "export_forms",
        "evidence_forms",
        "subject_forms",
        "code_forms",
        "look_forms",
        "key_forms",
        "share_forms",
    )
)
"""The modules with the types of requests and answers."""
_SCHEMAS: Final = "#/components/schemas/"


def answer_named(*names: str) -> dict[int, dict[str, Any]]:
    """The response of an operation: one or more types of the modules in `_TYPES`, by name."""
    schemas: list[dict[str, Any]] = [{"$ref": f"{_SCHEMAS}{name}"} for name in names]
    return {200: content_of("application/json", schemas[0] if len(schemas) == 1 else {"anyOf": schemas})}


def list_named(name: str) -> dict[int, dict[str, Any]]:
    """The response of an operation that answers with a list."""
    return {200: content_of("application/json", {"type": "array", "items": {"$ref": f"{_SCHEMAS}{name}"}})}


def content_of(media_type: str, schema: Mapping[str, Any]) -> dict[str, Any]:
    return {"content": {media_type: {"schema": schema}}}


def document(info: Mapping[str, str], operations: Iterable[Operation]) -> dict[str, Any]:
    """The OpenAPI document of some operations. `info` has the title and the version."""
    paths: dict[str, dict[str, Any]] = {}
    forms: list[type] = []
    for operation in operations:
        path = operation.route.path_format
        paths.setdefault(path, {})[operation.method.lower()] = _operation_entry(operation, path)
        if operation.parameters.form is not None:
            forms.append(operation.parameters.form[1])
    named = set(re.findall(rf"'{_SCHEMAS}(\w+)'", str(paths)))
    schemas = _schemas(forms) | answer_schemas(named - {form.__name__ for form in forms})
    _describe_fields(schemas)
    return {
        "openapi": "3.1.0",
        "info": info,
        "tags": [{"name": name, "description": text} for name, text in ROLES_SAID.items()],
        "security": [{_SCHEME: []}],
        "paths": paths,
        "components": {
            "schemas": schemas,
            "securitySchemes": {_SCHEME: {"type": "http", "scheme": "bearer"}},
        },
    }


def _operation_entry(operation: Operation, path: str) -> dict[str, Any]:
    name = re.sub(r"\W", "_", f"{operation.function.__name__}{path}")
    entry: dict[str, Any] = {
        "tags": [operation.tag],
        "summary": (operation.function.__doc__ or "").removesuffix("."),
        "operationId": f"{name}_{operation.method.lower()}",
        "responses": {
            str(status): {"description": HTTPStatus(status).phrase, **response}
            for status, response in operation.responses.items()
        },
    }
    if parameters := [*_parameters(operation.parameters)]:
        entry["parameters"] = parameters
    if operation.parameters.form is not None:
        reference = {"$ref": f"{_SCHEMAS}{operation.parameters.form[1].__name__}"}
        entry["requestBody"] = {"required": True, **content_of("application/json", reference)}
    return entry


def _parameters(parameters: Parameters) -> Iterable[dict[str, Any]]:
    for place, form in (("path", parameters.path), ("query", parameters.query)):
        (schema,) = _schemas([form]).values()
        for name, value in schema["properties"].items():
            description = {"description": value.pop("description")} if "description" in value else {}
            required = name in schema["required"]
            yield {"name": name, "in": place, "required": required, "schema": value, **description}
    for nested in parameters.made.values():
        yield from _parameters(nested)


def answer_schemas(names: Iterable[str]) -> dict[str, Any]:
    """The JSON schemas of forms and answers, and of the types that they name."""
    known = {name: kind for module in _TYPES for name, kind in vars(importlib.import_module(module)).items()}
    return _schemas([known[name] for name in sorted(names)])


def _schemas(types: Iterable[Any]) -> dict[str, Any]:
    return msgspec.json.schema_components(types, ref_template=f"{_SCHEMAS}{{name}}")[1]


def _describe_fields(schemas: Mapping[str, Any]) -> None:
    """Give the fields of forms and answers the words that stand below them in the source."""
    for name, fields in field_words().items():
        properties = schemas.get(name, {}).get("properties", {})
        for field in properties.keys() & fields.keys():
            properties[field]["description"] = fields[field]


@cache
def field_words() -> Mapping[str, Mapping[str, str]]:
    """By form or answer: the words for each field. Fields of base classes come first."""
    by_form: dict[str, dict[str, str]] = {}
    for module in _TYPES:
        try:
            source = inspect.getsource(importlib.import_module(module))
        except OSError:  # Only compiled files are installed. The document then lacks these words.
            continue
        for form in ast.parse(source).body:
            if isinstance(form, ast.ClassDef):
                fields = by_form[form.name] = {}
                for base in form.bases:
                    fields |= by_form.get(base.id, {}) if isinstance(base, ast.Name) else {}
                fields |= _field_docstrings(form)
    return by_form


def _field_docstrings(form: ast.ClassDef) -> dict[str, str]:
    by_field: dict[str, str] = {}
    for stated, after in pairwise(form.body):
        match stated, after:
            case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(text))):
                by_field[name] = inspect.cleandoc(text)
            case _:
                pass
    return by_field
