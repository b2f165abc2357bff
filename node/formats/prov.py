"""A lineage as a document of W3C PROV, in the form PROV-JSONLD. The document is not signed.

A version is an entity, its making an activity, and the permit the plan of that activity. Members and requesters are
agents.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final
from urllib.parse import quote

import msgspec

from comity.node.formats.facts import (
    URN,
    Json,
    Records,
    Version,
    file_digest,
    governance,
    name_of,
    versions_in,
)
from comity.protocol.exchange.bundle import Bundle
from comity.protocol.writing.toml_values import date_of

_PREFIXES: Final = {"comity": f"{URN}term:"} | {
    name: f"{URN}{name}:" for name in ("record", "work", "crossing", "member", "requester")
}
_CONTEXT: Final = "https://openprovenance.org/prov-jsonld/context.jsonld"
_OF_WORK: Final = ("outcome", "purpose", "columnsWithheld", "columnsNotAllowed", "enforcement", "seen")


def document(bundle: Bundle) -> Json:
    """The target of a bundle, and all versions that it was made from.

    Raises:
        ConfigError: the target is not a version.
    """
    records = Records.of(bundle)
    said = (each for version in versions_in(bundle, records) for each in _statements(records, version))
    # Versions share agents and permits.
    once = {msgspec.json.encode(each): each for each in said}
    return {"@context": [_PREFIXES, _CONTEXT], "@graph": list(once.values())}


def _element(kind: str, name: str, label: str, **terms: str | int | list[str]) -> Json:
    """An entity, an activity or an agent, with attributes in Comity's namespace. Empty attributes are left out."""
    said: Json = {"@type": kind, "@id": name, "label": [{"@value": label}]}
    for term, value in terms.items():
        if isinstance(value, int):
            said[f"comity:{term}"] = [{"@value": str(value), "@type": "xsd:long"}]
        elif value:
            said[f"comity:{term}"] = [
                {"@value": each} for each in ([value] if isinstance(value, str) else value)
            ]
    return said


def _statements(records: Records, version: Version) -> Iterator[Json]:
    made, header, asker = version.made, version.header, version.permitted.intent.requester
    decided = governance(records, made.permit, version.permitted, {}, made)
    entity, permit = f"record:{version.id.hex()}", f"record:{made.permit.hex()}"
    work, member = f"work:{version.id.hex()}", f"member:{header.member}"
    requester = f"requester:{quote(asker.removeprefix('spiffe://'))}"
    yield _element(
        "Entity",
        entity,
        name_of(made),
        generation=made.generation,
        state=header.outcome or "",
        sha256=file_digest(made.content),
        **{term: decided[term] for term in ("realm", "owners", "dataClasses")},
    )
    yield _element(
        "Activity",
        work,
        f"{'adopt' if version.is_adopted else 'make'} {name_of(made)}",
        causes=[cause["message"] for cause in decided["causes"]],
        votes=[f"{voter} {mode}" for voter, mode in decided["votes"].items()],
        **{term: decided.get(term, "") for term in _OF_WORK},
    ) | {"startTime": date_of(records.header(made.start).at), "endTime": date_of(header.at)}
    yield _element("Entity", permit, "permit", epoch=decided["epoch"]) | {"type": ["prov:Plan"]}
    yield _element("Agent", member, header.member) | {"type": ["prov:Organization"]}
    yield _element("Agent", requester, asker)
    yield {"@type": "Attribution", "entity": entity, "agent": member}
    yield {"@type": "Association", "activity": work, "agent": requester, "plan": permit}
    yield {"@type": "Delegation", "delegate": requester, "responsible": member, "activity": work}
    if version.is_adopted:
        yield {"@type": "Usage", "activity": work, "entity": entity}
    else:
        yield {"@type": "Generation", "entity": entity, "activity": work, "time": date_of(header.at)}
    sources = [f"record:{each.hex()}" for each in made.inputs]
    for crossing in version.permitted.group.crossings:
        sources.append(f"crossing:{crossing.origin.hex()}")
        yield _element("Entity", sources[-1], "data of another coalition", owners=list(crossing.state.owners))
    for source in sources:
        yield {"@type": "Usage", "activity": work, "entity": source}
        yield {"@type": "Derivation", "generatedEntity": entity, "usedEntity": source, "activity": work}
