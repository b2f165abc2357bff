"""Generates the reference for the names that Cedar rules can use, and the keys of the policy and taxonomy files."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from typing import Final

import msgspec

from comity.attestation.policy.annotations import ANNOTATIONS, MODES
from comity.attestation.policy.count_lint import COUNT_OBLIGATIONS
from comity.attestation.policy.lint import CONTEXT_FACT_BY_NEED
from comity.attestation.policy.rules import read_cedar_schema
from comity.attestation.policy.term_parameters import NEED_PARAMETERS
from comity.node.coalition.policy_file_keys import (
    AssetEntry,
    ClassEntry,
    PolicyFile,
    PurposeEntry,
    RecognitionEntry,
    ReleaseEntry,
    TableEntry,
)
from comity.node.messages.catalog import Family, find_catalog_entry
from comity.protocol.decision_inputs.value_obligations import EXAMPLES, VALUE_OBLIGATIONS
from manual.markdown import format_table

_INTRODUCTION: Final = """\
# Rule attributes and policy keys

This page lists the actions, entities, attributes, and annotations that you can use in a Cedar rule, followed by the
keys in `policy.toml` and `taxonomy.toml`. See [policies](../policies.md) for an introduction to these files, the
[cookbook](../rules.md) for example rules, and the [specification](../spec/policy.md) for the formal definition of the
language."""
_RULE_VARIABLES: Final = {
    "Subject": "principal",
    "Asset": "resource",
    "Column": "resource",
    "Facts": "context",
}
"""For each Cedar type, the variable through which a rule reads its attributes."""
_POLICY_STRUCTS: Final[tuple[type[msgspec.Struct], ...]] = (
    PolicyFile,
    AssetEntry,
    PurposeEntry,
    RecognitionEntry,
    ReleaseEntry,
    TableEntry,
    ClassEntry,
)
_GROUP_SIZE_EXAMPLES: Final = {
    "min_count": "min_count(column=persons, least=5)",
    "min_group_rows": (
        "min_group_rows(rows=5), optionally with column=ward (or several columns) and distinct=patient_id"
    ),
}


def page() -> str:
    """Render the rule attributes and policy keys reference page as Markdown."""
    schema = read_cedar_schema()
    actions = re.findall(r'^// (.*)\naction "(\w+)".*resource: \[(\w+)\]', schema, re.MULTILINE)
    entities = re.findall(r"^// (.*)\nentity (\w+)", schema, re.MULTILINE)
    obligations = (
        (code, (EXAMPLES | _GROUP_SIZE_EXAMPLES)[code]) for code in (*VALUE_OBLIGATIONS, *COUNT_OBLIGATIONS)
    )
    parts = (
        _INTRODUCTION,
        "## Actions",
        format_table(
            ("Action", "Resource", "Description"),
            ((f'`Action::"{a}"`', f"`{on}`", meaning) for meaning, a, on in actions),
        ),
        "## Entities",
        format_table(("Entity", "Description"), ((f"`{name}`", meaning) for meaning, name in entities)),
        "## Attributes",
        format_table(("Attribute", "Applies to", "Type", "Description"), _iter_attribute_rows(schema)),
        "## Annotations",
        format_table(
            ("Annotation", "Required on", "Value"),
            ((f"`@{name}`", *_describe_annotation(name)) for name in ANNOTATIONS),
        ),
        "## Requirements",
        (
            "A `defer` rule lists its requirements in `@needs`. The rule's condition must check the attribute that"
            " changes when the requirement is met. Otherwise, the step is deferred indefinitely."
        ),
        format_table(
            ("Requirement", "Attribute", "Description"), map(_build_requirement_row, CONTEXT_FACT_BY_NEED)
        ),
        "## Obligations",
        format_table(
            ("Obligation", "Example", "Description"),
            (
                (f"`{code}`", _format_example(example), _get_code_meaning(code, "obligation"))
                for code, example in obligations
            ),
        ),
        '<a id="keys-of-the-files"></a>',
        "## Policy and taxonomy keys",
        *map(_render_key_section, _POLICY_STRUCTS),
    )
    return "\n\n".join(parts)


def _iter_attribute_rows(schema: str) -> Iterator[tuple[str, ...]]:
    for kind, body in re.findall(r"^(?:entity|type) (\w+)[^;{]*\{(.*?)^\}", schema, re.MULTILINE | re.DOTALL):
        for line in body.strip().splitlines():
            declared, meaning = line.split("// ")
            name, of_type = declared.strip(" ,").split(": ")
            yield (
                f"`{_RULE_VARIABLES[kind]}.{name}`",
                "the step" if kind == "Facts" else f"`{kind}`",
                f"`{of_type}`",
                meaning,
            )


def _describe_annotation(name: str) -> tuple[str, str]:
    return {
        "id": ("every rule", "A name for the rule. It must be unique within the file."),
        "mode": ("every `forbid`", f"One of {', '.join(f'`{mode}`' for mode in MODES)}."),
        "reason": ("every `forbid`", "A lowercase code of your choice, which is recorded as the cause."),
        "needs": ("`defer`", "The requirements that the step must wait for, separated by `;`."),
        "obliges": (
            "`restrict` on `materialize`",
            "The obligations to apply to the table, separated by `;`.",
        ),
    }[name]


def _build_requirement_row(code: str) -> tuple[str, ...]:
    parameters = ", ".join(f"{name}=..." for name in NEED_PARAMETERS[code])
    return (
        f"`{code}({parameters})`" if parameters else f"`{code}`",
        f"`context.{CONTEXT_FACT_BY_NEED[code]}`",
        _get_code_meaning(code, "need"),
    )


def _get_code_meaning(code: str, family: Family) -> str:
    explanation = find_catalog_entry(code, family)
    if explanation is None:
        raise LookupError(f"the cause catalog has no entry for the {family} {code}")
    return explanation.meaning


def _format_example(example: str) -> str:
    return re.sub(r"\w+\([^)]*\)|\w+=\w+", r"`\g<0>`", example)


def _render_key_section(form: type[msgspec.Struct]) -> str:
    """Render the section that lists the keys of one TOML table in a policy or taxonomy file.

    The docstring of the struct `form` must describe every key.
    """
    title, attributes = inspect.cleandoc(form.__doc__ or "").split("\n\nAttributes:\n")
    descriptions = dict(re.findall(r"^    (\w+): (.*(?:\n        .*)*)", attributes, re.MULTILINE))
    rows = (
        (f"`{field.name}`", "yes" if field.required else "no", descriptions[field.name])
        for field in msgspec.structs.fields(form)
    )
    return f"### {title.removesuffix('.')}\n\n{format_table(('Key', 'Required', 'Description'), rows)}"
