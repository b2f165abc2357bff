"""Defines the values that each attribute in a Cedar rule can have, and the names that policies publish.

It also suggests corrections for misspelled names.

Spec: docs/spec/policy.md section 3.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import pairwise
from typing import Annotated, Any, Final, Literal, TypeAlias

import msgspec

from comity.attestation.policy.cedar_errors import suggest_name
from comity.attestation.policy.engine import expand_class_ancestors
from comity.protocol.bodies.governance import AssetRule, Epoch, Policy, Taxonomy
from comity.protocol.limits import CHAIN_MAX, COLUMNS_MAX, INTENT_PARTITIONS_MAX, NAME_BYTES_MAX
from comity.protocol.serialization.identifiers import (
    AssetId,
    ClassName,
    Code,
    MemberId,
    Realm,
    SpiffeId,
    get_member_id,
    matches_pattern,
)
from comity.protocol.serialization.name_escaping import AssetName, split_asset_name

NameKind: TypeAlias = Literal[
    "asset",
    "authority class",
    "check",
    "column class",
    "data class",
    "kind",
    "organization",
    "purpose",
    "realm",
    "subject",
]
"""The kind of object that a string in a rule refers to."""
Glob: TypeAlias = tuple[str | None, ...]
"""A parsed glob pattern: a sequence of characters, in which `None` is a wildcard for any number of characters."""

PPM: Final = 1_000_000
INTEGER_ATTRIBUTES: Final[Mapping[str, tuple[int, int]]] = {
    "columns": (0, COLUMNS_MAX),
    "depth": (0, CHAIN_MAX),
    "input_tier_min": (0, 3),
    "input_weight_min": (0, PPM),
    "items": (1, INTENT_PARTITIONS_MAX),
    "tier": (0, 3),
    "weight": (0, PPM),
}
"""The minimum and maximum of each integer attribute that rules can use."""

STRING_ATTRIBUTES: Final[Mapping[str, NameKind]] = {
    "column_class": "column class",
    "kind": "kind",
    "member": "organization",
    "name": "asset",
    "purpose": "purpose",
    "realm": "realm",
    "writer": "organization",
}
SET_ATTRIBUTES: Final[Mapping[str, NameKind]] = {
    "approvals": "authority class",
    "code_authors": "subject",
    "code_reviewer_members": "organization",
    "code_reviewers": "subject",
    "code_reviews": "authority class",
    "delegators": "subject",
    "input_checks": "check",
    "input_classes": "data class",
    "input_owners": "organization",
    "input_purposes": "purpose",
}
REVIEW_ATTRIBUTES: Final = frozenset({"code_reviewer_members", "code_reviewers", "code_reviews"})
"""The context attributes that a code review changes."""
ENTITY_KINDS: Final[Mapping[str, NameKind]] = {
    "Asset": "asset",
    "AuthorityClass": "authority class",
    "DataClass": "data class",
    "Subject": "subject",
}
ATTRIBUTE_KINDS: Final[Mapping[str, NameKind]] = {**STRING_ATTRIBUTES, **SET_ATTRIBUTES}
CHOICES: Final[Mapping[str, tuple[str, ...]]] = {
    "kind": ("person", "agent", "automation"),
    "realm": ("production", "preview/name"),
}
"""The possible values of the string attributes that have only a few."""

_NAME_TYPES: Final[Mapping[NameKind, Any]] = {
    "asset": AssetId,
    "authority class": ClassName,
    "check": Annotated[
        str, msgspec.Meta(pattern=r"^[A-Za-z0-9._/-]+:[A-Za-z0-9_]+\Z", max_length=NAME_BYTES_MAX)
    ],
    "column class": Code,
    "data class": ClassName,
    "kind": Literal["person", "agent", "automation"],
    "organization": MemberId,
    "purpose": Code,
    "realm": Realm,
    "subject": SpiffeId,
}
_LOWER: Final = frozenset("abcdefghijklmnopqrstuvwxyz0123456789")
_CHARACTERS: Final[Mapping[NameKind, frozenset[str]]] = {
    "asset": _LOWER | frozenset("ABCDEFGHIJKLMNOPQRSTUVWXYZ._-/"),
    "authority class": _LOWER | frozenset("._-/"),
    "check": _LOWER | frozenset("ABCDEFGHIJKLMNOPQRSTUVWXYZ._-/:"),
    "column class": _LOWER | frozenset("_"),
    "data class": _LOWER | frozenset("._-/"),
    "kind": _LOWER,
    "organization": _LOWER | frozenset(".-"),
    "purpose": _LOWER | frozenset("_"),
    "realm": _LOWER | frozenset("._-/"),
    "subject": _LOWER | frozenset("._-/:"),
}
_NAME_PATTERNS: Final[Mapping[NameKind, tuple[str, ...]]] = {
    "asset": ("*/*",),
    "check": ("*:*",),
    "kind": ("person", "agent", "automation"),
    "realm": ("production", "preview/*"),
    "subject": ("spiffe://*/*",),
}
_FORMAT_HINTS: Final[Mapping[NameKind, str]] = {
    "asset": (
        "use the full asset ID, which is the member's domain followed by the path, such as"
        " clinic.example/released"
    ),
    "check": "use the asset path and the check name, such as released:row_count",
    "subject": "use a SPIFFE ID, such as spiffe://clinic.example/operator/7f3a",
}


@lru_cache(maxsize=4_096)
def is_valid_name(kind: NameKind, text: str) -> bool:
    """Check whether `text` has a valid format for a name of the given kind."""
    if text == "" and kind == "column class":
        return True
    try:
        msgspec.convert(text, _NAME_TYPES[kind], strict=True)
    except msgspec.ValidationError:
        return False
    return True


def parse_glob(pattern: str) -> Glob:
    """Parse a pattern in which every `*` matches any sequence of characters.

    This interpretation is at least as broad as that of a policy's asset patterns (`AssetPattern`), so it never misses a
    match.
    """
    return tuple(None if c == "*" else c for c in pattern.replace("**", "*"))


@lru_cache(maxsize=16_384)
def _split_on_wildcards(pattern: Glob) -> tuple[str, ...]:
    """Return the literal strings before, between, and after a pattern's wildcards.

    Return an empty tuple if their total length exceeds the maximum length of a name.
    """
    stars = [-1, *(index for index, character in enumerate(pattern) if character is None), len(pattern)]
    texts = tuple("".join(map(str, pattern[star + 1 : end])) for star, end in pairwise(stars))
    return texts if sum(map(len, texts)) <= NAME_BYTES_MAX else ()


def globs_overlap(one: Glob, other: Glob) -> bool:
    """Check whether at least one string matches both glob patterns."""
    fewer, more = sorted((_split_on_wildcards(one), _split_on_wildcards(other)), key=len)
    if len(fewer) > 1:
        # Each pattern's wildcards can absorb the middle of the other pattern, so only the two ends matter.
        ends_alike = fewer[-1].endswith(more[-1]) or more[-1].endswith(fewer[-1])
        return ends_alike and (fewer[0].startswith(more[0]) or more[0].startswith(fewer[0]))
    if not fewer or len(more) == 1:
        return bool(fewer) and fewer == more
    text = fewer[0]
    index = len(more[0])
    for middle in more[1:-1]:
        if (start := text.find(middle, index)) < 0:
            return False
        index = start + len(middle)
    return text.startswith(more[0]) and text.endswith(more[-1], index)


def get_name_patterns(kind: NameKind) -> tuple[Glob, ...] | None:
    """Return glob patterns that together cover every valid name of `kind`, or `None` if none are defined."""
    known = _NAME_PATTERNS.get(kind)
    return None if known is None else tuple(parse_glob(shape) for shape in known)


@lru_cache(maxsize=4_096)
def can_name_match(kind: NameKind, pattern: Glob) -> bool:
    """Check whether a valid name of the given kind could match `pattern`."""
    if not _CHARACTERS[kind].issuperset(c for c in pattern if c is not None):
        return False
    return any(globs_overlap(pattern, shape) for shape in get_name_patterns(kind) or (parse_glob("*"),))


def add_ancestor_classes(names: Iterable[str]) -> frozenset[str]:
    """Return the given classes together with all of their ancestors in the class path hierarchy."""
    return frozenset(expand_class_ancestors(names, {}))


@dataclass(frozen=True, slots=True)
class PolicyNames:
    """The names that a coalition has published, used to detect rules that refer to unpublished names.

    Some attributes cover only the policy that is being linted, and others cover all policies in the epoch. An attribute
    is `None` if its names are unknown.

    Attributes:
        authority_classes: The classes in the taxonomy.
        authority_within: The parent class of each authority class that declares a parent.
        data_classes: The classes that any policy assigns to assets.
        column_classes: The classes that this policy assigns to columns.
        purposes: The purposes in all policies.
        named_columns: The columns that this policy lists as needed for a purpose.
        assets: This policy's entries.
        patterns: The asset patterns in the entries of all policies.
        members: The organizations in the epoch.
        namespaces: The namespaces in which the members write assets.
    """

    authority_classes: frozenset[str] | None = None
    authority_within: Mapping[str, str] = field(default_factory=dict[str, str])
    data_classes: frozenset[str] | None = None
    column_classes: frozenset[str] | None = None
    purposes: frozenset[str] | None = None
    named_columns: frozenset[str] = frozenset()
    assets: tuple[AssetRule, ...] | None = None
    patterns: frozenset[str] | None = None
    members: frozenset[str] | None = None
    namespaces: frozenset[str] | None = None

    @classmethod
    def from_policy(
        cls,
        policy: Policy,
        taxonomy: Taxonomy | None = None,
        epoch: Epoch | None = None,
        others: Iterable[Policy] = (),
    ) -> PolicyNames:
        """Collect the names, such as classes and purposes, that the rules in `policy` may refer to.

        `others` contains the other policies in the same epoch. Their names are included because an asset under this
        policy may be derived from an asset under another.
        """
        policies = (policy, *others)
        rules = [rule for bundle in policies for rule in bundle.assets]
        return cls(
            authority_classes=None if taxonomy is None else frozenset(c.name for c in taxonomy.classes),
            authority_within={c.name: c.within for c in taxonomy.classes if c.within} if taxonomy else {},
            data_classes=frozenset(rule.data_class for rule in rules),
            column_classes=frozenset(
                c.column_class for rule in policy.list_entries() for c in rule.list_column_classes()
            ),
            purposes=frozenset(purpose.name for bundle in policies for purpose in bundle.purposes),
            named_columns=frozenset(name for purpose in policy.purposes for name in purpose.columns),
            assets=policy.list_entries(),
            patterns=frozenset(rule.pattern for rule in rules),
            members=None if epoch is None else frozenset(member.id for member in epoch.members),
            namespaces=None if epoch is None else frozenset(n for m in epoch.members for n in m.namespaces),
        )

    def get_known_names(self, kind: NameKind) -> frozenset[str] | None:
        """Return all published names of the given kind, or `None` if they are unknown or cannot be listed."""
        listed: Mapping[NameKind, frozenset[str] | None] = {
            "authority class": None
            if self.authority_classes is None
            else add_ancestor_classes(self.authority_classes),
            "column class": None if self.column_classes is None else self.column_classes | {""},
            "data class": None if self.data_classes is None else add_ancestor_classes(self.data_classes),
            "organization": self.members,
            "purpose": self.purposes,
        }
        return listed.get(kind)

    def has_name(self, kind: NameKind, text: str) -> bool:
        """Check whether `text` is a published name of the given kind. Return `True` if those names are unknown."""
        known = self.get_known_names(kind)
        if known is not None:
            return text in known
        if kind == "subject":
            return self.members is None or get_member_id(text) in self.members
        if kind == "asset":
            return (self.namespaces is None or get_member_id(text) in self.namespaces) and (
                self.patterns is None or any(matches_pattern(pattern, text) for pattern in self.patterns)
            )
        return True

    def has_matching_name(self, kind: NameKind, pattern: Glob) -> bool:
        """Check whether a published name of the given kind matches `pattern`.

        Return `True` if the published names of that kind are unknown.
        """
        known = self.patterns if kind == "asset" else self.get_known_names(kind)
        return known is None or any(globs_overlap(pattern, parse_glob(name)) for name in known)

    def suggest_name(self, kind: NameKind, text: str) -> str:
        """Return a hint for a misspelled name: the closest published name, followed by a question mark.

        If no name is close, describe the expected format or the valid choices instead. The hint may be empty.
        """
        suggestion = self._suggest_asset(text) if kind == "asset" else ""
        if kind == "subject" and (closest := suggest_name(get_member_id(text), self.members or ())):
            suggestion = text.replace(get_member_id(text), closest[:-1], 1) + "?"
        if kind in _FORMAT_HINTS:
            return suggestion or ("" if is_valid_name(kind, text) else _FORMAT_HINTS[kind])
        choice = CHOICES.get(kind, ())
        return suggest_name(text, (self.get_known_names(kind) or frozenset(choice)) - {""}) or " | ".join(
            choice
        )

    def _suggest_asset(self, text: str) -> str:
        """Suggest the closest asset to `text` by full ID, or by path alone if `text` omits the writer."""
        candidates = list(self._iter_candidate_assets(text))
        closest = suggest_name(text, candidates)
        if closest or is_valid_name("asset", text):
            return closest
        by_path = {AssetName.from_id(candidate).path: candidate for candidate in reversed(candidates)}
        path = suggest_name(split_asset_name(text)[-1], by_path)
        return f"{by_path[path[:-1]]}?" if path else ""

    def _iter_candidate_assets(self, text: str) -> Iterator[str]:
        """Yield the asset IDs and patterns that the misspelled name `text` could have been meant to refer to."""
        writers = sorted(self.namespaces or ())
        domain, *path = split_asset_name(text)
        if path and (not writers or domain in writers):
            writers = [domain]
        for pattern in sorted(self.patterns or ()):
            name = AssetName.from_id(pattern)
            if name.member == "*" and writers:
                yield from (f"{writer}/{name.path}" for writer in writers)
            else:
                yield pattern
