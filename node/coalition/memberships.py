"""Lists the coalitions in a node directory, resolves `--coalition`, and chooses where to store a new coalition."""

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
    """A coalition in a node directory, with its location, its coalition file, and the organization's status in it."""

    home: NodeDirectory
    file: CoalitionFile
    summary: CoalitionMembership


def list_memberships(home: NodeDirectory) -> list[JoinedCoalition]:
    """List the coalitions in a node directory whose files are readable, starting with its first coalition.

    `find_unreadable_coalitions` returns the others.

    Raises:
        `ConfigError`: if the node's settings cannot be read, or if none of the coalition files can be read.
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
    files = dict[NodeDirectory, CoalitionFile]()
    errors = dict[NodeDirectory, ConfigError]()
    for directory in home.list_coalitions_including_damaged():
        try:
            files[directory] = read_coalition_file(directory.coalition)
        except ConfigError as exc:
            errors[directory] = exc
    return files, errors


def find_unreadable_coalitions(home: NodeDirectory) -> dict[NodeDirectory, ConfigError]:
    """Return the coalitions in a node directory whose files are missing or unreadable, each with its error."""
    return _read_coalition_files(home)[1]


def find_coalition_problems(home: NodeDirectory) -> dict[NodeDirectory, tuple[str, str]]:
    """Return the name and an error message for each coalition in a node directory that has a problem.

    A coalition has a problem if its `coalition.toml` is unreadable, or if the node has saved an error in its
    `reach.json`.
    """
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


def find_unavailable_alternative(
    home: NodeDirectory, chosen: bytes | None, *, has_partners: bool
) -> tuple[str, str] | None:
    """Return the name and problem of an unavailable coalition that a command may mean instead of `chosen`.

    Some commands default to the only coalition with partners, or the only one without, as `has_partners` specifies. An
    unavailable coalition of the same kind still counts, or else the command would change a different coalition.
    """
    problems = find_coalition_problems(home) if home.has_multiple_coalitions else {}
    for directory, problem in problems.items():
        coverage = load_coverage(directory)
        is_chosen = chosen is not None and coverage.coalition == chosen.hex()
        if (
            not is_chosen
            and coverage.has_partners in (None, has_partners)
            and not directory.left_marker.exists()
        ):
            return problem
    return None


def require_no_unavailable_alternative(
    home: NodeDirectory, chosen: bytes | None, *, has_partners: bool
) -> None:
    """Raise `ConfigError` if a command may be meant for an unavailable coalition instead of its default, `chosen`."""
    if alternative := find_unavailable_alternative(home, chosen, has_partners=has_partners):
        name, problem = alternative
        raise ConfigError(
            f"This command may be meant for the coalition {name}, which is unavailable:"
            f" {problem.removesuffix('.')}. To find out how to repair it, run:",
            command="comity node doctor",
        )


def list_all_coalitions(home: NodeDirectory) -> dict[NodeDirectory, CoalitionMembership]:
    """Return every coalition in a node directory, keyed by its location.

    If a coalition's file is unreadable, its name is taken from its `reach.json`.

    Raises:
        `ConfigError`: for the same reasons as `list_memberships`.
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
    """List the coalitions of which the organization is still a member.

    If the organization has left all of its coalitions, they are all listed instead.
    """
    joined = list_memberships(home)
    active = filter_active_coalitions([membership.summary for membership in joined])
    return [membership for membership in joined if membership.summary in active]


def resolve_coalition(home: NodeDirectory, named: str = "") -> tuple[NodeDirectory, str]:
    """Resolve a coalition's name, as passed to `--coalition`, to the coalition's files and ID.

    Returns a `NodeDirectory` whose paths point to that coalition's files, and the hex ID that selects the coalition in
    API requests.

    If the name is ambiguous or unknown, the error is deferred until the caller needs one of the coalition's files. This
    allows the `COMITY_COALITION` environment variable to specify a coalition that the node has not joined yet, but is
    about to.

    Raises:
        `ConfigError`: for the same reasons as `list_memberships`.
    """
    if not named and not home.has_multiple_coalitions:
        return home, ""
    homes = list_all_coalitions(home)
    try:
        choice = select_coalition(list(homes.values()), named)
    except RequestRefusedError as exc:
        return replace(home, selection_error=exc), named
    directory = next(directory for directory in homes if homes[directory] == choice)
    # If no name was specified, let the node choose, because it can also find items in coalitions that the organization
    # has left.
    return directory, (choice.coalition or named) if named else ""


def locate_coalition_directory(home: NodeDirectory, coalition: bytes) -> NodeDirectory:
    """Return where a coalition's files belong in a node directory, whether or not the node has joined it yet.

    Raises:
        `ConfigError`: if the directory already has the maximum number of coalitions, or a coalition file is unreadable.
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
    """Check whether a coalition's files can go in the location that a node uses for the first coalition it joins.

    This is true if the location is unused, or if it already contains the same coalition.
    """
    try:
        return read_coalition_file(first.coalition).coalition == coalition
    except ConfigError:
        if (coverage := read_coverage_file(first)) is not None:
            return coverage.coalition == coalition.hex()
        if first.coalition.exists():
            raise
        return True


def require_unique_coalition_name(home: NodeDirectory, file: CoalitionFile) -> None:
    """Check that a coalition being joined can't be confused with one of which the node is already a member.

    Raises:
        `ConfigError`: if an active coalition has the same name and the new coalition is not its successor.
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
