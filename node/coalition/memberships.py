"""Lists the coalitions in a node directory's files, picks the one that `--coalition` means, and places a new one."""

from __future__ import annotations

from dataclasses import dataclass, replace

from comity.node.client.coalition_choice import (
    COALITIONS_MAX,
    CoalitionMembership,
    MembershipStatus,
    filter_active_coalitions,
    select_coalition,
)
from comity.node.client.problems import RequestRefusedError
from comity.node.coalition.asset_coverage import load_coverage, read_coverage_file
from comity.node.coalition.coalition_file import CoalitionFile, read_coalition_file
from comity.node.coalition.epoch_signing import decode_epoch
from comity.node.node_dir.config import read_config
from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.errors import ConfigError


@dataclass(frozen=True, slots=True)
class JoinedCoalition:
    """One coalition of a home, with its place in the home and its file."""

    home: NodeDirectory
    file: CoalitionFile
    summary: CoalitionMembership


def list_memberships(home: NodeDirectory) -> list[JoinedCoalition]:
    """The coalitions of a home whose files can be read, beginning with the first. `unreadable` has the others.

    Raises:
        ConfigError: the settings cannot be read, or none of the coalition files.
    """
    files, errors = _read_coalition_files(home)
    if errors and not files:
        raise next(iter(errors.values()))
    member = read_config(home.config).member if files else ""
    succeeded = {decode_epoch(file.epochs[0]).founded_from for file in files.values() if file.epochs}
    joined: list[JoinedCoalition] = []
    for directory, file in files.items():
        status: MembershipStatus = "member"
        if any(epoch.id in succeeded for epoch in file.epochs):
            status = "succeeded"
        elif directory.left_marker.exists() or member not in file.current_members:
            status = "left"
        joined.append(
            JoinedCoalition(
                directory, file, CoalitionMembership(file.name, (file.coalition or b"").hex(), status)
            )
        )
    return joined


def _read_coalition_files(
    home: NodeDirectory,
) -> tuple[dict[NodeDirectory, CoalitionFile], dict[NodeDirectory, ConfigError]]:
    files, errors = dict[NodeDirectory, CoalitionFile](), dict[NodeDirectory, ConfigError]()
    for directory in home.list_coalitions_including_damaged():
        try:
            files[directory] = read_coalition_file(directory.coalition)
        except ConfigError as exc:
            errors[directory] = exc
    return files, errors


def find_unreadable_coalitions(home: NodeDirectory) -> dict[NodeDirectory, ConfigError]:
    """The coalitions of a home whose files are lost or cannot be read, each with the error."""
    return _read_coalition_files(home)[1]


def find_coalition_problems(home: NodeDirectory) -> dict[NodeDirectory, tuple[str, str]]:
    """The coalitions whose file is unreadable, or for which the node has noted a problem: name and reason of each."""
    coverages = {
        directory: read_coverage_file(directory) for directory in home.list_coalitions_including_damaged()
    }
    problems = {
        directory: (coverage.name, coverage.problem)
        for directory, coverage in coverages.items()
        if coverage and coverage.problem
    }
    return problems | {
        directory: (load_coverage(directory).name, str(error))
        for directory, error in find_unreadable_coalitions(home).items()
    }


def list_all_coalitions(home: NodeDirectory) -> dict[NodeDirectory, CoalitionMembership]:
    """All coalitions of a home. One whose file cannot be read has the name in its note.

    Raises:
        ConfigError: as `memberships`.
    """
    by_directory = {membership.home: membership.summary for membership in list_memberships(home)}
    for directory in home.list_coalitions_including_damaged():
        if directory not in by_directory:
            coverage = load_coverage(directory)
            by_directory[directory] = CoalitionMembership(
                coverage.name, coverage.coalition, "left" if directory.left_marker.exists() else "member"
            )
    return by_directory


def list_active_memberships(home: NodeDirectory) -> list[JoinedCoalition]:
    """The coalitions of a home that the organization takes part in, or else all."""
    joined = list_memberships(home)
    active = filter_active_coalitions([membership.summary for membership in joined])
    return [membership for membership in joined if membership.summary in active]


def resolve_coalition(home: NodeDirectory, named: str = "") -> tuple[NodeDirectory, str]:
    """The home with the coalition that is meant, and the id in hex that tells a node so.

    If several coalitions or none could be meant, the home raises an error only when a file of one is needed. So a
    command can join the coalition that COMITY_COALITION names.

    Raises:
        ConfigError: as `memberships`.
    """
    if not named and not home.has_multiple_coalitions:
        return home, ""
    homes = list_all_coalitions(home)
    try:
        choice = select_coalition(list(homes.values()), named)
    except RequestRefusedError as exc:
        return replace(home, selection_error=exc), named
    directory = next(directory for directory in homes if homes[directory] == choice)
    # Without a name the node chooses: it also finds what belongs to a coalition that the organization has left.
    return directory, (choice.coalition or named) if named else ""


def locate_coalition_directory(home: NodeDirectory, coalition: bytes) -> NodeDirectory:
    """The place of a coalition in a home, whether or not the home has joined it.

    Raises:
        ConfigError: the home has as many coalitions as it may have; or a coalition file cannot be read.
    """
    first = NodeDirectory(home.path)
    additional = NodeDirectory(home.path, coalition.hex()[:32])
    if additional in home.list_coalitions_including_damaged():
        return additional
    if _can_store_coalition(first, coalition):
        return first
    if len(home.list_coalitions()) >= COALITIONS_MAX:
        raise ConfigError(
            f"{home.path} already has the maximum of {COALITIONS_MAX} coalitions. Use a different node"
            " directory."
        )
    return additional


def _can_store_coalition(first: NodeDirectory, coalition: bytes) -> bool:
    """Whether the first place of a home is that of a coalition, or is free."""
    try:
        return read_coalition_file(first.coalition).coalition == coalition
    except ConfigError:
        if (coverage := read_coverage_file(first)) is not None:
            return coverage.coalition == coalition.hex()
        if first.coalition.exists():
            raise
        return True


def require_unique_coalition_name(home: NodeDirectory, file: CoalitionFile) -> None:
    """Check that a coalition that is new to a home cannot be mistaken for one that the home takes part in.

    Raises:
        ConfigError: another coalition has its name, and it is not the successor of that one.
    """
    genesis = file.epochs[0] if file.epochs else file.draft
    predecessor_epoch = decode_epoch(genesis).founded_from if genesis is not None else None
    joined = list_memberships(home)
    if any(other.file.coalition == file.coalition for other in joined):
        return
    for membership in joined:
        is_predecessor = any(epoch.id == predecessor_epoch for epoch in membership.file.epochs)
        if (membership.file.name, membership.summary.part) == (file.name, "member") and not is_predecessor:
            raise ConfigError(
                f"This node already belongs to another coalition named {file.name!r:.80}. Ask for a draft"
                " with a different name, or leave that coalition first."
            )
