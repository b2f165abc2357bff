"""Loads the catalog of reason codes from `causes.json`, and suggests similar codes for `comity cause`.

That file is the source for `comity cause`, `comity why`, the local API's messages, the web UI,
docs/reference/causes.md, and the tables in docs/spec/causes.md.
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
"""What the codes in each family explain."""
SUGGESTIONS_MAX: Final = 3
"""Maximum number of suggestions for an unknown code."""


@dataclass(frozen=True, kw_only=True, slots=True)
class CatalogEntry:
    """The messages and documentation for one reason code.

    Attributes:
        family: The category of the code. For example, a `cause` explains a decision, and a `need` says what a deferred
            step is waiting for.
        effect: For a `cause` code, how the cause changes the step's outcome. Empty for other categories.
        retryable: Whether the blocked step or request may succeed later without changes. `None` if the code blocks
            nothing.
        sentence: A message template with parameters in braces. It is a fragment that is printed after the word
            "because" or "needs".
        meaning: What happened and why.
        who: Who can fix the problem.
        how: How to fix the problem.
        commands: Commands that help with the fix, with uppercase placeholders.
        deed: A one-line instruction for unblocking the step, with parameters in braces. Used mainly for `need` codes.
        related: Related codes from any category.
        example: Example values for the parameters in the message template.
        optional: The parameters that aren't always present.
    """

    code: str
    family: Family
    effect: Literal["", "refuses", "defers", "restricts", "explains"] = ""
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
    """Load the documentation of all reason codes from `causes.json`, keyed by code.

    The same code can appear in several categories, such as `cause` and `verification`. It then has one entry per
    category, in the order given by `FAMILIES`.
    """
    raw_entries = json.loads(Path(__file__).with_name("causes.json").read_bytes())
    entries = [CatalogEntry(**fields) for fields in raw_entries]
    order = list(FAMILIES)
    by_code: dict[str, tuple[CatalogEntry, ...]] = {}
    for entry in sorted(entries, key=lambda entry: (entry.code, order.index(entry.family))):
        by_code[entry.code] = (*by_code.get(entry.code, ()), entry)
    return by_code


def find_catalog_entry(code: str, *families: Family) -> CatalogEntry | None:
    """Look up the messages and documentation for a reason code.

    `families` lists the categories of code to search, in order, such as `cause` or `obligation`. Return `None` if there
    is no entry, for example because a policy defines the code.
    """
    entries = {entry.family: entry for entry in load_catalog().get(code, ())}
    return next((entries[family] for family in families or FAMILIES if family in entries), None)


def suggest_similar_codes(code: str) -> tuple[str, ...]:
    """Return known codes that are spelled similarly to `code` or that contain it."""
    import difflib

    containing = [known for known in load_catalog() if code and code in known]
    close = difflib.get_close_matches(code, list(load_catalog()), n=SUGGESTIONS_MAX)
    return tuple(dict.fromkeys([*close, *containing]))[:SUGGESTIONS_MAX]


def is_builtin_restriction(code: str, rule: str) -> bool:
    """Check whether a cause is a restriction that doesn't come from a rule, such as an export's allowlist."""
    entry = None if rule else find_catalog_entry(code, "cause")
    return entry is not None and entry.effect == "restricts"
