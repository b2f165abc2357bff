"""Warns about likely mistakes in policies, taxonomies, and draft epochs.

The mistakes are unknown names, misspelled patterns, and entries that never apply. They are not errors, because an
unknown member may join in a later epoch, and an unknown column may come from an asset's definition.

The member that drafts an epoch gets each warning with its file, line, and key, and with a suggested correction. Members
that sign the draft get the same warnings.
"""

from __future__ import annotations

import difflib
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from comity.attestation.policy.classification_lint import ClassificationWarning, lint_classification
from comity.attestation.policy.lint import PolicyNames, lint_rules
from comity.attestation.policy.releases import EVERYBODY
from comity.node.coalition.class_typos import ClassTypo, find_misspelled_classes
from comity.node.coalition.coalition_file import CoalitionFile
from comity.node.coalition.connectivity import check_connectivity, find_dialable_members
from comity.node.coalition.epoch_signing import decode_epoch
from comity.node.coalition.epoch_view import get_epoch_policies, get_epoch_taxonomy
from comity.node.coalition.governance_files import FILE_BYTES_MAX, read_policy, read_taxonomy
from comity.node.coalition.table_terms import lint_pooled_tables
from comity.node.coalition.warnings import (
    FileWarning,
    build_file_warning,
    build_key_warning,
    collect_lint_warnings,
)
from comity.node.node_dir.private_files import read_toml
from comity.protocol.bodies.governance import Member, Policy, Taxonomy
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.name_escaping import AssetName
from comity.protocol.serialization.toml_document import KeyPath, TomlDocument, suggest_closest_name

_SIMILARITY_MIN: Final = 0.75
"""The minimum difflib similarity ratio for a path segment to count as a misspelling of another."""


def require_members(option: str, names: Iterable[str], members: Sequence[str]) -> None:
    """Raise `ConfigError`, suggesting the closest match, if any of `names` is not a member of the coalition."""
    for name in names:
        if name not in members:
            raise ConfigError(
                f"{option}: {name} is not a member of the coalition; {suggest_closest_name(name, members)}"
            )


def check_policy_names(
    policies: Sequence[Path],
    taxonomy: Path | None,
    members: Sequence[Member] | None = None,
    active_taxonomy: Taxonomy | None = None,
) -> list[FileWarning]:
    """Return warnings about unknown names and ineffective entries in otherwise valid policy and taxonomy files.

    Args:
        policies: all policy files of an epoch.
        members: the members of the epoch being drafted, or `None` if they are unknown.
        active_taxonomy: the taxonomy to use if no taxonomy file is passed.

    Raises:
        `ConfigError`: if a file is missing or is not valid TOML.
    """
    warnings: list[FileWarning] = []
    names = [member.id for member in members or ()]
    sources = [read_policy(path) for path in policies]
    bodies = [source.policy for source in sources]
    class_names = _list_class_names(read_taxonomy(taxonomy) if taxonomy else active_taxonomy)
    warnings += (finding for source in sources for finding in source.lines.warnings)
    for source, body in zip(sources, bodies, strict=True):
        document = source.lines.document
        others = [other for other in bodies if other is not body]
        findings = lint_classification(body, _collect_namespaces(members), others)
        findings += lint_pooled_tables(body, bodies, names, class_names)
        typos = find_misspelled_classes(source, others)
        # The classification linter doesn't see settings such as `closed`, so it may suggest the misspelled name.
        misleading = {f"did you mean {typo.name}?" for typo in typos}
        findings = [d for d in findings if d.key[:1] != ("assets",) or d.hint not in misleading]
        warnings += [build_key_warning(document, d.key, d.code, d.message, d.hint) for d in findings]
        warnings += [
            build_key_warning(document, typo.key, "unknown_class", typo.problem, typo.hint)
            for typo in typos
            if not any(_reports_typo(finding, typo) for finding in findings)
        ]
        if members is not None:
            warnings += _check_member_names(
                document, ("observers",), document.values.get("observers", ()), names
            )
            for index, release in enumerate(body.releases):
                key = ("releases", index, "recipients")
                warnings += _check_member_names(document, key, set(release.recipients) - {EVERYBODY}, names)
                key = ("releases", index, "approvers")
                warnings += _check_member_names(document, key, release.approvers, names)
    if taxonomy is not None:
        for path, body in zip(policies, bodies, strict=True):
            warnings += _check_approval_classes(read_toml(path, FILE_BYTES_MAX), body, class_names)
    if taxonomy is not None and members is not None:
        document = read_toml(taxonomy, FILE_BYTES_MAX)
        for index, entry in enumerate(document.values["classes"]):
            key = ("classes", index, "issuers")
            warnings += _check_member_names(document, key, entry.get("issuers", ()), names)
    return warnings


def _reports_typo(finding: ClassificationWarning, typo: ClassTypo) -> bool:
    """Check whether a warning from the classification linter is about the same two class names as `typo`."""
    if finding.code != "unknown_class":
        return False
    names = {name.rstrip("?,") for name in f"{finding.message} {finding.hint}".split()}
    return typo.name in names and (finding.key == typo.key or typo.intended in names)


def find_misspelled_patterns(files: Sequence[Path], assets: Iterable[str]) -> list[FileWarning]:
    """Warn about each policy pattern that would match a known asset if one misspelled path segment were corrected.

    Each warning suggests the corrected path, but never a path that a policy already lists.

    Args:
        files: all policy files of an epoch.
        assets: the fully qualified IDs of known assets.
    """
    # Index each segment of every known path and path prefix by the segments before and after it.
    known: defaultdict[tuple[object, ...], set[str]] = defaultdict(set)
    for parts in {AssetName.from_id(asset).parts for asset in assets}:
        for end in range(1, len(parts) + 1):
            for position in range(end):
                known[parts[:position], parts[position + 1 : end], end == len(parts)].add(parts[position])
    patterns_by_file = [
        (file, [AssetName.from_id(rule.pattern) for rule in read_policy(file).policy.assets])
        for file in files
    ]
    policy_paths = {pattern.path for _, patterns in patterns_by_file for pattern in patterns}
    return [
        build_key_warning(
            read_toml(file, FILE_BYTES_MAX),
            ("assets", index, "pattern"),
            "pattern_unmatched",
            f"{pattern.id} doesn't match any asset known to the node",
            f"did you mean {pattern.member}/{suggestion}?",
        )
        for file, patterns in patterns_by_file
        for index, pattern in enumerate(patterns)
        if (suggestion := _suggest_path(pattern, known, policy_paths))
    ]


def _suggest_path(
    pattern: AssetName, known: Mapping[tuple[object, ...], set[str]], policy_paths: Collection[str]
) -> str:
    """Return the path that a misspelled pattern probably refers to.

    Return an empty string if the pattern matches a known asset or resembles none.
    """
    parts = pattern.parts
    wildcard = parts[-1:] if "*" in parts[-1] else ()
    path = parts[: len(parts) - len(wildcard)]
    if not any(path) or path[-1] in known.get((path[:-1], (), not wildcard), ()):
        return ""
    for position, part in enumerate(path):
        before = path[:position]
        after = path[position + 1 :]
        choices = {
            candidate: full_path
            for candidate in known.get((before, after, not wildcard), ())
            if (full_path := "/".join((*before, candidate, *after, *wildcard))) not in policy_paths
        }
        if matches := difflib.get_close_matches(part, sorted(choices), n=1, cutoff=_SIMILARITY_MIN):
            return choices[matches[0]]
    return ""


def check_epoch_policies(file: CoalitionFile, epoch: SignedRecord | None = None) -> list[FileWarning]:
    """Return warnings about policy entries that have no effect, for one epoch in a coalition file.

    `epoch` defaults to the file's draft epoch, or to the latest epoch if there is no draft. If `epoch` is omitted,
    members that can't reach each other are reported too.
    """
    warnings = [] if epoch else _check_member_connectivity(file)
    epoch = epoch or file.latest_epoch_or_draft
    if epoch is None:
        return []
    policies = get_epoch_policies(file, epoch)
    members = decode_epoch(epoch).members
    names = [member.id for member in members]
    classes = _list_class_names(get_epoch_taxonomy(file, epoch))
    for name, body in policies.items():
        others = [other for other in policies.values() if other is not body]
        findings = lint_classification(body, _collect_namespaces(members), others)
        findings += lint_pooled_tables(body, policies.values(), names, classes)
        warnings += [
            build_file_warning(f"policy {name}", finding.code, finding.message, finding.hint)
            for finding in findings
        ]
    return warnings


def _check_member_connectivity(file: CoalitionFile) -> list[FileWarning]:
    """Return warnings about members that can't reach each other.

    If all nodes run on one machine, there are no warnings unless the draft epoch adds or removes a member.
    """
    members = (
        {member.id for member in decode_epoch(file.latest_epoch_or_draft).members}
        if file.latest_epoch_or_draft
        else set[str]()
    )
    nodes = {entry.id: entry.nodes for entry in file.members}
    addresses = {member: [a for node in nodes.get(member, ()) for a in node.addresses] for member in members}
    is_unchanged_local_setup = (
        members == set(file.current_members)
        and any(addresses.values())
        and not find_dialable_members(addresses)
    )
    return [] if is_unchanged_local_setup else check_connectivity(addresses)


def lint_epoch_rules(file: CoalitionFile) -> list[FileWarning]:
    """Return `comity policy lint` warnings for the Cedar rules in a coalition file.

    The draft epoch is checked, or the latest epoch if there is no draft. Line and column numbers refer to the policy
    text embedded in the coalition file, because the members that sign a draft don't have the original policy files.
    """
    epoch = file.latest_epoch_or_draft
    if epoch is None:
        return []
    policies = get_epoch_policies(file, epoch)
    taxonomy = get_epoch_taxonomy(file, epoch)
    body = decode_epoch(epoch)
    warnings: list[FileWarning] = []
    for name, policy in policies.items():
        names = PolicyNames.from_policy(
            policy, taxonomy, body, [other for other in policies.values() if other is not policy]
        )
        warnings += collect_lint_warnings(f"policy {name}", lint_rules(policy.rules, names))
    return warnings


def _list_class_names(taxonomy: Taxonomy | None) -> list[str]:
    return [entry.name for entry in taxonomy.classes] if taxonomy else []


def _collect_namespaces(members: Iterable[Member] | None) -> frozenset[str] | None:
    return None if members is None else frozenset(name for member in members for name in member.namespaces)


def _check_member_names(
    document: TomlDocument, key: KeyPath, names: Iterable[str], members: Sequence[str]
) -> Iterator[FileWarning]:
    for name in names:
        if name not in members:
            consequence = (
                ", so it can only receive data that is transferred to one of its own coalitions"
                if "recipients" in key
                else ""
            )
            yield build_key_warning(
                document,
                key,
                "unknown_member",
                f"{name} is not a member{consequence}",
                suggest_closest_name(name, members),
            )


def _check_approval_classes(
    document: TomlDocument, policy: Policy, classes: Sequence[str]
) -> Iterator[FileWarning]:
    """Yield a warning for each unknown authority class in the `approvals` of a policy's `[[releases]]` entries."""
    for index, release in enumerate(policy.releases):
        for name in release.approvals:
            if name not in classes:
                key = ("releases", index, "approvals")
                message = f"unknown authority class {name}"
                yield build_key_warning(
                    document, key, "name_unpublished", message, suggest_closest_name(name, classes)
                )
