"""The output of `--json`, from the types of the answers in node/client and the words below their fields."""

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
from comity.node.client.subject_index_schemas import SubjectReport
from comity.node.client.version_responses import (
    AdoptionReport,
    AssetUses,
    DerivedAssetsResponse,
    ExecReport,
    Lineage,
    PartitionList,
)
from comity.node.messages.reason_text import STATUS_DESCRIPTIONS
from manual.markdown import prose, table

_TYPES: Final[Mapping[str, type]] = {
    "why": WhyResponse,
    "why --subject": SubjectReport,
    "intent list": IntentSummary,
    "waiting": WaitingIntent,
    "intent show": IntentDetails,
    "decision show": DecisionDetails,
    "node status": NodeStatus,
    "lineage show": Lineage,
    "uses": AssetUses,
    "adopt": AdoptionReport,
    "exec": ExecReport,
    "audit-mode report": AuditModeReport,
    "observe report": AuditModeReport,
    "evidence check": EvidenceCheck,
}
"""By command: the type of what it prints, or of each entry of the list."""
PRINTED: Final = {command: kind.__name__ for command, kind in _TYPES.items()}
LISTS: Final = {"intent list": "newest first", "waiting": "oldest first"}
"""Commands that print a list, with its order."""
BESIDE: Final = {
    "node status": ("If the node belongs to several coalitions and you don't specify one", CoalitionStatuses),
    "lineage show": ("If the asset has several partitions and you don't specify one", PartitionList),
    "uses": ("With `--downstream`", DerivedAssetsResponse),
}
"""Types that a command prints in another case."""
FIELDS_OF: Final = {"waiting": "intent list", "intent show": "intent list"}
"""Commands whose tables leave out the fields of another command."""
HEAD: Final = """\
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
    """Return the page."""
    schemas = build_json_schemas([*_TYPES.values(), *(form for _, form in BESIDE.values())])
    standings = [(f"`{name}`", STATUS_DESCRIPTIONS[name]) for name in get_args(IntentStatus)]
    parts = [HEAD, "## Intent statuses", table(("`standing`", "Description"), standings)]
    for command, form in PRINTED.items():
        left_out = read_field_descriptions()[PRINTED[FIELDS_OF[command]]] if command in FIELDS_OF else {}
        parts += [
            f"## `comity {command}`",
            _introduction(command, schemas[form]),
            _fields(schemas, form, left_out),
        ]
    parts.append("## Types")
    for form in sorted(schemas.keys() - PRINTED.values()):
        parts += [f"### {form}", prose(schemas[form]["description"]), _fields(schemas, form)]
    return "\n\n".join(parts)


def _introduction(command: str, schema: Any) -> str:
    sentences = [prose(schema["description"])]
    if command in LISTS:
        sentences.append(f"The command prints a list of these objects, {LISTS[command]}.")
    if command in FIELDS_OF:
        sentences.append(
            f"The object has the same fields as in `comity {FIELDS_OF[command]}`, plus the following."
        )
    if command in BESIDE:
        case, form = BESIDE[command]
        sentences.append(f"{case}, the output type is {_link(form.__name__)} instead.")
    return "\n".join(sentences)


def _fields(schemas: dict[str, Any], form: str, left_out: Collection[str] = ()) -> str:
    schema, words = schemas[form], read_field_descriptions()[form]
    names = sorted(
        (name for name in words if name not in left_out), key=lambda name: name not in schema["required"]
    )
    rows = [(f"`{name}`", _kind(schema["properties"][name]), words[name]) for name in names]
    return table(("Field", "Type", "Description"), rows)


def _link(form: str) -> str:
    command = next((command for command, printed in PRINTED.items() if printed == form), "")
    return f"[{form}](#{f'comity {command}'.replace(' ', '-') if command else form.lower()})"


def _kind(schema: Any) -> str:
    """Return a type in words, with a link if the page has a table for it."""
    if "$ref" in schema:
        return _link(schema["$ref"].rpartition("/")[2])
    if "anyOf" in schema:
        return " or ".join(map(_kind, schema["anyOf"]))
    if "items" in schema:
        return f"list of {_kind(schema['items'])}"
    if "additionalProperties" in schema:
        return f"map of {_kind(schema['additionalProperties'])}"
    return str(schema.get("type", "string" if "enum" in schema else "any"))
