"""Warns when a command option refers to an unknown class, purpose, asset, member, or person.

The options are compared with the names in the coalition's active configuration, and the warning suggests the closest
match. Signing a record with an unknown name is not an error, because a later epoch may add the name. Until then,
anything that uses the name has no effect, so the signer gets a warning.
"""

from __future__ import annotations

import contextlib
import difflib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from comity.node.client import NodeError
from comity.node.client.problems import format_truncated_list
from comity.node.coalition.cards import read_card
from comity.node.coalition.coalition_file import CoalitionFile
from comity.node.signing.context import SigningContext
from comity.node.signing.counterparts import list_coalition_contexts
from comity.protocol.bodies.governance import Member
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.identifiers import matches_pattern
from comity.protocol.serialization.name_escaping import AssetName, has_member_prefix

if TYPE_CHECKING:
    from comity.node.client.governance_responses import Coalition


@dataclass(frozen=True, slots=True)
class KnownNames:
    """The names that an epoch defines: member domains, authority classes, and the names used in its policies."""

    domains: tuple[str, ...]
    classes: tuple[str, ...]
    purposes: tuple[str, ...]
    data_classes: tuple[str, ...]
    patterns: tuple[str, ...]
    issuers: Mapping[str, Sequence[str]] = field(default_factory=dict[str, Sequence[str]])
    """The members that may issue each authority class. An empty list means all members."""

    def list_class_warnings(self, names: Iterable[str]) -> list[str]:
        return _list_unknown_name_warnings("class", "the active taxonomy", names, self.classes)

    def list_purpose_warnings(self, names: Iterable[str]) -> list[str]:
        return _list_unknown_name_warnings(
            "purpose", "any active policy", (name for name in names if name), self.purposes
        )

    def list_data_class_warnings(self, names: Iterable[str]) -> list[str]:
        """Return a warning for each data class that no active policy assigns to an asset.

        The wildcard `*`, which means all other classes, is always accepted.
        """
        return _list_unknown_name_warnings(
            "data class", "any active policy", (name for name in names if name != "*"), self.data_classes
        )

    def list_asset_warnings(
        self, patterns: Iterable[str], where: str = "any active policy", *, near_only: bool = False
    ) -> list[str]:
        """Warn about asset patterns that specify an unknown member, or that no policy covers.

        The patterns must be fully qualified. The warnings are returned as a list.

        Args:
            near_only: if true, warn about an uncovered asset only when a policy lists an asset with a similar name.
        """
        warnings: list[str] = []
        covered = [AssetName.from_id(pattern) for pattern in self.patterns]
        for pattern in map(AssetName.from_id, dict.fromkeys(patterns)):
            if pattern.member != "*" and pattern.member not in self.domains:
                warnings += _list_unknown_name_warnings(
                    "member", "this coalition", (pattern.member,), self.domains
                )
                continue
            first = pattern.parts[0]
            if has_member_prefix(pattern.path) and difflib.get_close_matches(first, self.domains, n=1):
                # One of the organization's own assets could have this name, but a misspelled member name is more
                # likely.
                warnings += _list_unknown_name_warnings("member", "this coalition", (first,), self.domains)
                continue
            if any(_may_overlap(pattern, other) for other in covered):
                continue
            # A shared wildcard doesn't make two patterns similar.
            paths = {other.path.strip("*/"): other.path for other in covered}
            near = difflib.get_close_matches(pattern.path.strip("*/"), paths, n=1)
            hint = (
                f"did you mean {paths[near[0]]}?" if near else "the policy needs an [[assets]] entry for it"
            )
            if (near or not near_only) and pattern.path not in paths.values():
                warnings.append(f"asset {pattern.path} was not found in {where}; {hint}")
        return warnings


def _may_overlap(one: AssetName, other: AssetName) -> bool:
    """Check whether two asset patterns may cover the same asset.

    The check treats one pattern as a literal asset name and matches the other against it, in both directions.
    """
    if "*" not in (one.member, other.member) and one.member != other.member:
        return False
    left = f"x/{one.path}"
    right = f"x/{other.path}"
    return matches_pattern(left, right) or matches_pattern(right, left)


def _list_unknown_name_warnings(
    kind: str, where: str, names: Iterable[str], known: Iterable[str]
) -> list[str]:
    choices = list(known)
    warnings: list[str] = []
    for name in names:
        if name in choices:
            continue
        close_matches = difflib.get_close_matches(name, choices, n=1)
        hint = (
            f"did you mean {close_matches[0]}?"
            if close_matches
            else f"valid choices: {format_truncated_list(choices) or 'none'}"
        )
        warnings.append(f"{kind} {name} was not found in {where}; {hint}")
    return warnings


def load_known_names(signing: SigningContext) -> KnownNames | None:
    """Load the names in the active epoch from the node, or from the coalition file if the node doesn't respond.

    Return `None` if neither source is available, in which case there is nothing to warn about.
    """
    with contextlib.suppress(NodeError, ConfigError):
        return _extract_names_from_response(signing.create_reader_client().get_coalition())
    with contextlib.suppress(ConfigError):
        return extract_names_from_coalition_file(signing.read_coalition_file())
    return None


def list_requested_purpose_warnings(signing: SigningContext, purpose: str) -> list[str]:
    """Return a warning if a request specifies a purpose that no active policy or credential mentions.

    There is no warning if the policies and credentials mention no purposes at all, because the rules then don't depend
    on the purpose.
    """
    known = load_known_names(signing)
    names = set(known.purposes) if known is not None else set[str]()
    with contextlib.suppress(NodeError, ConfigError):
        credentials = signing.create_reader_client().list_credentials()
        names |= {name for row in credentials if row["state"] == "in force" for name in row["purposes"]}
    if not purpose or not names or purpose in names:
        return []
    close_matches = difflib.get_close_matches(purpose, sorted(names))
    listed = format_truncated_list([*close_matches, *sorted(names.difference(close_matches))])
    return [
        (
            f"purpose {purpose!r:.80} was not found in any active policy or credential; known purposes:"
            f" {listed}"
        )
    ]


def list_unknown_person_warnings(signing: SigningContext, person: str) -> list[str]:
    """Return a warning if the node has no credential for a person or agent, given as a SPIFFE ID or its suffix."""
    subjects = (
        {row["subject"] for row in signing.create_reader_client().list_credentials()}
        if person
        else set[str]()
    )
    if not person or any(subject == person or subject.endswith(f"/{person}") for subject in subjects):
        return []
    names = sorted({subject.removeprefix("spiffe://").partition("/")[2] for subject in subjects})
    return _list_unknown_name_warnings("person or agent", "any credential on this node", (person,), names)


def _extract_names_from_response(coalition: Coalition) -> KnownNames:
    policies = [policy for policy in coalition["policies"] if policy["held"]]
    rules = [rule for policy in policies for rule in policy.get("assets", ())]
    return KnownNames(
        domains=tuple(sorted(name for member in coalition["members"] for name in member["namespaces"])),
        classes=tuple(row["name"] for row in coalition["authority_classes"]),
        purposes=tuple(sorted({row["name"] for policy in policies for row in policy.get("purposes", ())})),
        data_classes=tuple(sorted({rule["data_class"] for rule in rules})),
        patterns=tuple(sorted({rule["pattern"] for rule in rules})),
        issuers={row["name"]: row["issuers"] for row in coalition["authority_classes"]},
    )


def extract_names_from_coalition_file(file: CoalitionFile) -> KnownNames | None:
    """Return the names in a coalition file's latest epoch, or `None` if the file has no readable epoch.

    The file is not verified, because the names are used only for warnings.
    """
    # Imported here because most commands get the names from the node instead.
    from comity.node.coalition.epoch_view import get_epoch_policies, get_epoch_taxonomy

    if not file.epochs:
        return None
    try:
        taxonomy = get_epoch_taxonomy(file, file.epochs[-1])
        policies = get_epoch_policies(file, file.epochs[-1]).values()
    except ConfigError:
        return None
    return KnownNames(
        domains=tuple(sorted(name for member in file.current_members.values() for name in member.namespaces)),
        classes=tuple(entry.name for entry in taxonomy.classes) if taxonomy is not None else (),
        purposes=tuple(sorted({purpose.name for policy in policies for purpose in policy.purposes})),
        data_classes=tuple(sorted({rule.data_class for policy in policies for rule in policy.assets})),
        patterns=tuple(sorted({rule.pattern for policy in policies for rule in policy.assets})),
        issuers={entry.name: entry.issuers for entry in taxonomy.classes} if taxonomy is not None else {},
    )


def load_known_members(
    home: Path | None, cards: Iterable[Path], coalition: str = ""
) -> tuple[Member, ...] | None:
    """Load the members to check a policy against, from the node's coalitions and from the given card files.

    Return `None` if neither source has any members. If `home` is `None`, the default node directory doesn't have to
    exist.

    Raises:
        ConfigError: if a card can't be read, or `home` is not a node directory.
    """
    members = {card.member: card.to_member_entry().to_member() for card in map(read_card, cards)}
    signing = SigningContext.from_directory(home, None, coalition)
    if home is not None:
        signing.require_node_directory()
    if signing.home.selection_error:
        for coalition_signing in list_coalition_contexts(signing):
            members |= coalition_signing.read_coalition_file().current_members
    elif signing.home.coalition.exists():
        members |= signing.read_coalition_file().current_members
    return tuple(members.values()) or None
