"""Converts lineage to an unsigned W3C PROV document (PROV-JSONLD), for `comity lineage export --format prov`.

A version is an entity, its materialization is an activity, and the permit is that activity's plan. Members and
requesters are agents.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final
from urllib.parse import quote

import msgspec

from comity.node.formats.lineage_data import (
    URN_PREFIX,
    ExportedVersion,
    Json,
    RecordReader,
    build_governance_facet,
    format_version_name,
    get_file_sha256,
    list_lineage_versions,
)
from comity.protocol.exchange.bundle import Bundle
from comity.protocol.serialization.toml_values import format_utc_timestamp

_PREFIXES: Final = {"comity": f"{URN_PREFIX}term:"} | {
    name: f"{URN_PREFIX}{name}:" for name in ("record", "work", "crossing", "member", "requester")
}
_CONTEXT: Final = "https://openprovenance.org/prov-jsonld/context.jsonld"
_ACTIVITY_ATTRIBUTES: Final = (
    "outcome",
    "purpose",
    "columnsWithheld",
    "columnsNotAllowed",
    "enforcement",
    "seen",
)


def build_prov_document(bundle: Bundle) -> Json:
    """Build a PROV document that describes a bundle's target version and all of its upstream versions.

    Raises:
        `ConfigError`: if the target is not an asset version.
    """
    records = RecordReader.from_bundle(bundle)
    graph = (
        entry
        for version in list_lineage_versions(bundle, records)
        for entry in _iter_prov_statements(records, version)
    )
    # Remove duplicates, because versions share agents and permits.
    distinct = {msgspec.json.encode(entry): entry for entry in graph}
    return {"@context": [_PREFIXES, _CONTEXT], "@graph": list(distinct.values())}


def _build_prov_element(kind: str, name: str, label: str, **attributes: str | int | list[str]) -> Json:
    """Build a PROV entity, activity, or agent with attributes in Comity's namespace, omitting empty attributes."""
    element: Json = {"@type": kind, "@id": name, "label": [{"@value": label}]}
    for attribute, value in attributes.items():
        if isinstance(value, int):
            element[f"comity:{attribute}"] = [{"@value": str(value), "@type": "xsd:long"}]
        elif value:
            element[f"comity:{attribute}"] = [
                {"@value": text} for text in ([value] if isinstance(value, str) else value)
            ]
    return element


def _iter_prov_statements(records: RecordReader, version: ExportedVersion) -> Iterator[Json]:
    body = version.materialization
    header = version.header
    requester_id = version.permitted.intent.requester
    governance_facet = build_governance_facet(records, body.permit, version.permitted, {}, body)
    entity = f"record:{version.id.hex()}"
    permit = f"record:{body.permit.hex()}"
    activity = f"work:{version.id.hex()}"
    member = f"member:{header.member}"
    requester = f"requester:{quote(requester_id.removeprefix('spiffe://'))}"
    yield _build_prov_element(
        "Entity",
        entity,
        format_version_name(body),
        generation=body.generation,
        state=header.outcome or "",
        sha256=get_file_sha256(body.content),
        **{attribute: governance_facet[attribute] for attribute in ("realm", "owners", "dataClasses")},
    )
    yield _build_prov_element(
        "Activity",
        activity,
        f"{'adopt' if version.is_adopted else 'make'} {format_version_name(body)}",
        causes=[cause["message"] for cause in governance_facet["causes"]],
        votes=[f"{voter} {mode}" for voter, mode in governance_facet["votes"].items()],
        **{attribute: governance_facet.get(attribute, "") for attribute in _ACTIVITY_ATTRIBUTES},
    ) | {
        "startTime": format_utc_timestamp(records.get_header(body.start).at),
        "endTime": format_utc_timestamp(header.at),
    }
    yield _build_prov_element("Entity", permit, "permit", epoch=governance_facet["epoch"]) | {
        "type": ["prov:Plan"]
    }
    yield _build_prov_element("Agent", member, header.member) | {"type": ["prov:Organization"]}
    yield _build_prov_element("Agent", requester, requester_id)
    yield {"@type": "Attribution", "entity": entity, "agent": member}
    yield {"@type": "Association", "activity": activity, "agent": requester, "plan": permit}
    yield {"@type": "Delegation", "delegate": requester, "responsible": member, "activity": activity}
    if version.is_adopted:
        yield {"@type": "Usage", "activity": activity, "entity": entity}
    else:
        yield {
            "@type": "Generation",
            "entity": entity,
            "activity": activity,
            "time": format_utc_timestamp(header.at),
        }
    sources = [f"record:{version_id.hex()}" for version_id in body.inputs]
    for crossing in version.permitted.group.crossings:
        sources.append(f"crossing:{crossing.origin.hex()}")
        yield _build_prov_element(
            "Entity", sources[-1], "data from another coalition", owners=list(crossing.state.owners)
        )
    for source in sources:
        yield {"@type": "Usage", "activity": activity, "entity": source}
        yield {"@type": "Derivation", "generatedEntity": entity, "usedEntity": source, "activity": activity}
