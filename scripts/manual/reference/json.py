"""Generates the reference for `--json` output, from the response types in node/client and their field docstrings."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, Final, get_args

from comity.node.api.openapi import build_json_schemas, read_field_descriptions
from comity.node.client.evidence_schemas import EvidenceCheck
from comity.node.client.explanation_responses import WhyResponse
from comity.node.client.governance_responses import AuditModeReport
from comity.node.client.responses import (
    CoalitionStatuses,
    DecisionDetails,
    IntentDetails,
    IntentStatus,
    IntentSummary,
    NodeStatus,
    WaitingIntent,
)
from comity.node.client.transfer_schemas import PersonReport
from comity.node.client.version_responses import (
    AdoptionReport,
    AssetUses,
    DerivedAssetsResponse,
    ExecReport,
    InspectionReport,
    Lineage,
    PartitionList,
)
from comity.node.messages.reason_text import STATUS_DESCRIPTIONS
from manual.markdown import escape_prose, format_table

_TYPES: Final[Mapping[str, type]] = {
    "why": WhyResponse,
    "why --subject": PersonReport,
    "intent list": IntentSummary,
    "waiting": WaitingIntent,
    "intent show": IntentDetails,
    "decision show": DecisionDetails,
    "node status": NodeStatus,
    "lineage show": Lineage,
    "uses": AssetUses,
    "adopt": AdoptionReport,
    "inspect": InspectionReport,
    "exec": ExecReport,
    "audit-mode report": AuditModeReport,
    "evidence check": EvidenceCheck,
}
"""The type that each command prints or, if it prints a list, the type of the list's entries."""
OUTPUT_TYPE_NAMES: Final = {command: kind.__name__ for command, kind in _TYPES.items()}
LIST_ORDERS: Final = {"intent list": "newest first", "waiting": "oldest first"}
"""The commands that print a list, with the list's sort order."""
ALTERNATIVE_TYPES: Final = {
    "node status": ("If the node belongs to several coalitions and you don't specify one", CoalitionStatuses),
    "lineage show": ("If the asset has several partitions and you don't specify one", PartitionList),
    "uses": ("With `--downstream`", DerivedAssetsResponse),
}
"""The commands that sometimes print a different type, with the condition and that type."""
INHERITS_FIELDS_FROM: Final = {"waiting": "intent list", "intent show": "intent list"}
"""Maps a command to another command whose fields it shares. Its own table omits those fields."""
INTRODUCTION: Final = """\
# JSON output

When you pass `--json`, a command prints a single JSON value on one line. If the command fails, it prints
`{"error": {"code", "message", "hint"}}` instead. Future releases may add fields, but will not remove any.

IDs and digests are hexadecimal, and records are Base64-encoded. Times are Unix timestamps in seconds, where 0 means
that the time is not set. Empty fields are included in the output unless their description says otherwise.

For example, to list what each pending step is waiting for:

```console
$ comity waiting --json | jq -r '.[].needs[].message'
```"""


def page() -> str:
    """Render the JSON output reference page as Markdown."""
    schemas = build_json_schemas(
        [*_TYPES.values(), *(output_type for _, output_type in ALTERNATIVE_TYPES.values())]
    )
    statuses = [(f"`{name}`", STATUS_DESCRIPTIONS[name]) for name in get_args(IntentStatus)]
    parts = [INTRODUCTION, "## Intent statuses", format_table(("`standing`", "Description"), statuses)]
    for command, output_type in OUTPUT_TYPE_NAMES.items():
        inherited = (
            read_field_descriptions()[OUTPUT_TYPE_NAMES[INHERITS_FIELDS_FROM[command]]]
            if command in INHERITS_FIELDS_FROM
            else {}
        )
        parts += [
            f"## `comity {command}`",
            _render_introduction(command, schemas[output_type]),
            _render_field_table(schemas, output_type, inherited),
        ]
    parts.append("## Types")
    for output_type in sorted(schemas.keys() - OUTPUT_TYPE_NAMES.values()):
        parts += [
            f"### {output_type}",
            escape_prose(schemas[output_type]["description"]),
            _render_field_table(schemas, output_type),
        ]
    return "\n\n".join(parts)


def _render_introduction(command: str, schema: Any) -> str:
    sentences = [escape_prose(schema["description"])]
    if command in LIST_ORDERS:
        sentences.append(f"The command prints a list of these objects, {LIST_ORDERS[command]}.")
    if command in INHERITS_FIELDS_FROM:
        sentences.append(
            f"The object has the same fields as in `comity {INHERITS_FIELDS_FROM[command]}`, plus the following."
        )
    if command in ALTERNATIVE_TYPES:
        condition, output_type = ALTERNATIVE_TYPES[command]
        sentences.append(
            f"{condition}, the output type is {_format_type_link(output_type.__name__)} instead."
        )
    return "\n".join(sentences)


def _render_field_table(schemas: dict[str, Any], form: str, left_out: Collection[str] = ()) -> str:
    schema = schemas[form]
    descriptions = read_field_descriptions()[form]
    names = sorted(
        (name for name in descriptions if name not in left_out),
        key=lambda name: name not in schema["required"],
    )
    rows = [(f"`{name}`", _describe_type(schema["properties"][name]), descriptions[name]) for name in names]
    return format_table(("Field", "Type", "Description"), rows)


def _format_type_link(form: str) -> str:
    command = next((command for command, type_name in OUTPUT_TYPE_NAMES.items() if type_name == form), "")
    return f"[{form}](#{f'comity {command}'.replace(' ', '-') if command else form.lower()})"


def _describe_type(schema: Any) -> str:
    """Describe the type in a JSON schema as text, with a link if the page has a table for that type."""
    if "$ref" in schema:
        return _format_type_link(schema["$ref"].rpartition("/")[2])
    if "anyOf" in schema:
        return " or ".join(map(_describe_type, schema["anyOf"]))
    if "items" in schema:
        return f"list of {_describe_type(schema['items'])}"
    if "additionalProperties" in schema:
        return f"map of {_describe_type(schema['additionalProperties'])}"
    return str(schema.get("type", "string" if "enum" in schema else "any"))
