"""The tables of docs/json.md, made from the types of the answers.

`PYTHONPATH=tests/support .venv/bin/python -P -m json_page --write` writes them into the page.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from comity.node.api.openapi import answer_schemas, field_words

PAGE = Path(__file__).parents[2] / "docs" / "json.md"
PRINTED = {
    "intent list": "IntentSummary",
    "waiting": "WaitingIntent",
    "intent show": "IntentDetails",
    "decision show": "DecisionDetails",
    "node status": "NodeStatus",
    "lineage show": "Lineage",
    "uses": "AssetUses",
    "why --subject": "SubjectReport",
    "adopt": "AdoptionReport",
    "exec": "ExecReport",
    "observe report": "ObservationReport",
}
"""By command: the type of what it prints, or of each entry of the list."""
BESIDE = ("AssetsMade", "PartitionList")
"""Types that a command prints in other cases."""
FIELDS_OF = {"waiting": "intent list", "intent show": "intent list"}
"""Commands whose tables leave out the fields of another command, because the page names that command."""
TYPES = "\n## Types\n"


def fields_said(command: str) -> set[str]:
    """The fields in the table of a command."""
    section = PAGE.read_text(encoding="utf-8").partition(f"## `comity {command}`\n")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| (`[^|]+) \|", section, re.MULTILINE)
    return {name for row in rows for name in re.findall(r"`(\w+)`", row)}


def page_text(text: str) -> str:
    """The page with its tables written anew; all else stays."""
    schemas = answer_schemas({*PRINTED.values(), *BESIDE})
    for command, form in PRINTED.items():
        before, heading, section = text.partition(f"\n## `comity {command}`\n")
        section, end, after = section.partition("\n## ")
        above, _, table = section.partition("\n|")
        below = table.rpartition("|\n")[2]
        left_out = field_words()[PRINTED[FIELDS_OF[command]]] if command in FIELDS_OF else {}
        written = "".join(_table(schemas[form], form, left_out))
        text = f"{before}{heading}{above}\n{written}{below}{end}{after}"
    beside = sorted(schemas.keys() - PRINTED.values())
    return text.partition(TYPES)[0] + TYPES + "".join(_section(name, schemas[name]) for name in beside)


def _section(name: str, schema: Any) -> str:
    return f"\n### {name}\n\n{schema['description']}\n\n{''.join(_table(schema, name))}"


def _table(schema: Any, form: str, left_out: Any = ()) -> Iterator[str]:
    yield "| field | type | |\n|---|---|---|\n"
    fields = {name: words for name, words in field_words()[form].items() if name not in left_out}
    for name in sorted(fields, key=lambda name: name not in schema["required"]):
        yield f"| `{name}` | {_kind(schema['properties'][name])} | {' '.join(fields[name].split())} |\n"


def _kind(schema: Any) -> str:
    """A type in words, with a link if the page has a table for it."""
    match schema:
        case {"$ref": str(path)}:
            name = path.rpartition("/")[2]
            return f"[{name}](#{name.lower()})"
        case {"anyOf": list(kinds)}:
            return " or ".join(map(_kind, kinds))
        case {"items": kind}:
            return f"list of {_kind(kind)}"
        case {"additionalProperties": kind}:
            return f"map of {_kind(kind)}"
        case {"type": str(kind)}:
            return {"string": "text", "integer": "number"}.get(kind, kind)
        case {"enum": _}:
            return "text"
        case _:
            return "any"


def main() -> None:
    """Compare, or with `--write` write. Ends with 1 if something differs."""
    text = PAGE.read_text(encoding="utf-8")
    if "--write" in sys.argv[1:]:
        PAGE.write_text(page_text(text), encoding="utf-8")
    elif page_text(text) != text:
        sys.exit(f"{PAGE} differs from the types of the answers: {__doc__}")


if __name__ == "__main__":
    main()
