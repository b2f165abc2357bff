"""Loads every stable code with its texts from causes.json, and suggests similar codes for `comity cause`.

`comity cause`, `comity why`, the messages of the local API, the people's page, docs/reference/causes.md and the
tables of docs/spec/causes.md are made from that file.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Final, Literal, TypeAlias

Parameter: TypeAlias = int | str
Family: TypeAlias = Literal[
    "cause", "need", "obligation", "decline", "problem", "policy fault", "verification", "node", "bridge"
]

FAMILIES: Final[Mapping[Family, str]] = {
    "cause": "why a step was restricted, deferred, or refused, or why its input has no valid lineage",
    "need": "what a deferred step needs in order to continue",
    "obligation": "a transformation that a permit requires",
    "decline": "why a member did not vote",
    "problem": "why a node could not respond to a request from another node",
    "policy fault": "why a node could not evaluate a policy and did not vote",
    "verification": "why a record or bundle failed verification",
    "node": "why your node rejected a request",
    "bridge": "why Comity stopped a step in the process that handles the data",
}
"""The question that the codes of a family answer."""
SUGGESTIONS_MAX: Final = 3
"""Suggestions for an unknown code."""


@dataclass(frozen=True, kw_only=True, slots=True)
class CatalogEntry:
    """One code in one family.

    Attributes:
        effect: how a cause changes the outcome; empty in other families.
        retryable: whether the same step or request, unchanged, may pass later. None if the code stops neither.
        sentence: what happened, with parameters in braces, as a part of a sentence: "because ...", "needs ...".
        meaning: what happened and why.
        who: who can fix it.
        how: how to fix it. The `commands` have placeholders in capitals.
        deed: of a need, how to meet it in one line, with parameters in braces.
        related: codes of any family.
        example: parameters as a cause or need of this code has them.
        optional: parameters that are not always given.
    """

    code: str
    family: Family
    effect: Literal["", "refuses", "defers", "explains"] = ""
    retryable: bool | None = None
    sentence: str = ""
    meaning: str
    who: str = "no one (this intent or record cannot be repaired)"
    how: str
    deed: str = ""
    commands: Sequence[str] = ()
    related: Sequence[str] = ()
    example: Mapping[str, Parameter] = field(default_factory=dict[str, Parameter])
    optional: Sequence[str] = ()


@cache
def load_catalog() -> Mapping[str, tuple[CatalogEntry, ...]]:
    """Each code with its texts, one for each family that has the code, in the order of the families."""
    raw_entries = json.loads(Path(__file__).with_name("causes.json").read_bytes())
    entries = [CatalogEntry(**fields) for fields in raw_entries]
    order = list(FAMILIES)
    by_code: dict[str, tuple[CatalogEntry, ...]] = {}
    for entry in sorted(entries, key=lambda entry: (entry.code, order.index(entry.family))):
        by_code[entry.code] = (*by_code.get(entry.code, ()), entry)
    return by_code


def find_catalog_entry(code: str, *families: Family) -> CatalogEntry | None:
    """The texts of a code in the first of these families that has it; None for a code of a policy."""
    entries = {entry.family: entry for entry in load_catalog().get(code, ())}
    return next((entries[family] for family in families or FAMILIES if family in entries), None)


def suggest_similar_codes(code: str) -> tuple[str, ...]:
    """Codes with a similar spelling, and codes that contain the given text."""
    import difflib

    containing = [known for known in load_catalog() if code and code in known]
    close = difflib.get_close_matches(code, list(load_catalog()), n=SUGGESTIONS_MAX)
    return tuple(dict.fromkeys([*close, *containing]))[:SUGGESTIONS_MAX]
