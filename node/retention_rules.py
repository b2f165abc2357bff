"""Declares how maintenance operations affect each of a node's files and database tables.

The operations are:

- Backup, restore, and pruning. The code for these operations reads the rules in this module.
- Key renewal with `comity key renew`, which the rules call `new_key`.
- Withdrawal of consent. Once the grace period for a person's withdrawal has ended, the node deletes the affected files.

Unless a rule says otherwise, key renewal, withdrawal, and pruning leave a file or table unchanged.

Some rules only document behavior, and no code reads them. `tests/node/maintenance/test_retention_rules.py` checks that
a node really behaves as those rules say. In addition, tests that run whole nodes fail if a node directory contains a
file or table that is not listed here.
"""

from __future__ import annotations

import re
from dataclasses import KW_ONLY, dataclass
from pathlib import Path
from typing import Final, Literal, TypeAlias

RetentionEffect: TypeAlias = Literal["stays", "changes", "erased"]
"""The effect of an operation on one of the node's files or database tables.

A table that `stays` may still gain rows. `erased` means that any values copied from users' data are removed.
"""


@dataclass(frozen=True, slots=True)
class FileRetentionRule:
    """How backup, restore, and other maintenance operations treat one kind of file in the node directory.

    Attributes:
        name: The path in the node directory, as one regular expression for each component, separated by slashes.
        backup: How the file is backed up: `copied`, `large`, `database`, or `left out`. A `large` file never changes,
            so it is archived directly, without a temporary copy. A `database` is copied by SQLite.
        restore: Whether the file is restored as it was (`returns`), modified by the restore (`changes`), recreated by
            the restore or the node (`anew`), or `lost`.
        reason: The reason for the rule, if it is not obvious.
    """

    name: str
    backup: Literal["copied", "large", "database", "left out"]
    restore: Literal["returns", "changes", "anew", "lost"]
    reason: str = ""
    _: KW_ONLY
    pruning: RetentionEffect = "stays"
    new_key: RetentionEffect = "stays"
    withdrawal: RetentionEffect = "stays"
    per_coalition: bool = False

    @property
    def path_patterns(self) -> tuple[str, ...]:
        """The path patterns that this rule applies to, relative to the node directory.

        The first coalition's files are in the node directory itself, and each additional coalition has a subdirectory.
        """
        return (self.name, f"{_COALITION_DIRECTORY}/{self.name}") if self.per_coalition else (self.name,)

    def list_existing_files(self, home: Path) -> list[Path]:
        """Return the files in the node directory `home` that this rule applies to.

        Raises:
            `OSError`: if a directory cannot be listed.
        """
        return [path for name in self.path_patterns for path in _find_matching_paths(home, name.split("/"))]


@dataclass(frozen=True, slots=True)
class TableRetentionRule:
    """How restore, pruning, and other maintenance operations treat one table in a node's databases.

    Every table is backed up and restored as part of its database.

    Attributes:
        restore: What happens to the table's rows after a restore. `returns` means that the node uses them. `renewed`
            means that the node doesn't rely on them, because they apply to the original database and not to a restored
            copy.
        pruning: Which rows pruning deletes. `stays` means none, and `unneeded` means those that
            `node/maintenance/pruning_plan.py` selects. Any other value is a SQL condition.
        pruned_by: For a large table, the name of a binary key column. The table is pruned one range of keys at a time.
    """

    restore: Literal["returns", "renewed"] = "returns"
    _: KW_ONLY
    pruning: str = "stays"
    pruned_by: str = ""
    new_key: RetentionEffect = "stays"
    withdrawal: RetentionEffect = "stays"


_COALITION_DIRECTORY: Final = "coalitions/[0-9a-f]{32}"
_KEY: Final = r"\.(pem|pub\.json)"
_STORE: Final = r"store(-[0-9a-f]{32})?\.sqlite3"
_NODE_DATABASE: Final = r"store-node\.sqlite3"
SHARED_KEY: Final = r"shared-[a-z][a-z0-9_]{0,63}(\.[0-9a-f]{32})?\.secret"
"""The file name of a shared key includes its purpose and its coalition. Keys from earlier Comity releases have no
coalition in the name.
"""

FILES: Final = (
    # Settings and rules
    FileRetentionRule(
        r"node\.toml", "copied", "changes", "a restore puts the store and the secrets into the home"
    ),
    FileRetentionRule(r"card\.toml", "copied", "changes", new_key="changes"),
    FileRetentionRule(r"coalition\.toml", "copied", "changes", new_key="changes", per_coalition=True),
    FileRetentionRule(r"roots\.toml", "copied", "returns", per_coalition=True),
    FileRetentionRule(r"roots/epoch-[0-9]{1,9}\.toml", "copied", "returns", per_coalition=True),
    FileRetentionRule(r"left", "copied", "returns", per_coalition=True),
    FileRetentionRule(r"reach\.json", "left out", "anew", per_coalition=True),
    FileRetentionRule(r"proposals/.+", "left out", "anew", "the store has their records", per_coalition=True),
    FileRetentionRule(
        r"signed-successors\.json", "copied", "returns", "the organization never signs two successors"
    ),
    FileRetentionRule(r"observed\.json", "copied", "returns"),
    FileRetentionRule(r"published-project\.txt", "copied", "returns"),
    FileRetentionRule(r"let-end\.json", "copied", "returns"),
    FileRetentionRule(
        r"list-baselines\.json", "copied", "returns", "a restore must not clear a loss", withdrawal="changes"
    ),
    FileRetentionRule(
        r"restored\.json", "copied", "changes", "a set-back disk adds to it, too", new_key="changes"
    ),
    FileRetentionRule(r"comity-node\.service", "left out", "lost", "it names paths of the old machine"),
    # Records and other stored data
    FileRetentionRule(
        _STORE, "database", "changes", pruning="changes", new_key="changes", withdrawal="changes"
    ),
    FileRetentionRule(_NODE_DATABASE, "database", "returns", withdrawal="changes"),
    FileRetentionRule(rf"{_NODE_DATABASE}\.damaged-.+", "left out", "lost", "it has been replaced"),
    FileRetentionRule(
        r"agents\.sqlite3", "database", "returns", "it has what agents asked, and no rows that they got"
    ),
    FileRetentionRule(
        r"subjects/[0-9a-f]{64}\.index", "large", "returns", "a person who has withdrawn may still ask"
    ),
    FileRetentionRule(r"people\.sqlite3", "database", "returns", "a person who has withdrawn may still ask"),
    FileRetentionRule(r"given-away/[0-9a-f]{32}\.json", "copied", "returns", "the copies outlast the node"),
    FileRetentionRule(
        r"(assets-of-partners|partner-assets|partner-copies)\.json", "left out", "anew", "they are caches"
    ),
    FileRetentionRule(r"rules\.sha256", "left out", "anew", "only a local node has it"),
    FileRetentionRule(r"(governed\.json|has-run)", "left out", "anew", per_coalition=True),
    FileRetentionRule(r"protected-relations\.jsonl", "left out", "anew", "it is derived from a database"),
    FileRetentionRule(r"leases\.json", "left out", "lost", "running steps request them again"),
    FileRetentionRule(r"extracts/.+", "left out", "lost", "they hold rows", withdrawal="erased"),
    FileRetentionRule(
        r"shares\.json", "copied", "returns", "they wait for the confirmation", per_coalition=True
    ),
    FileRetentionRule(
        r"partner-shares\.json", "copied", "returns", "partners then update it", per_coalition=True
    ),
    FileRetentionRule(
        r"shared-by-partners\.json", "copied", "returns", "definitions name assets whose share has ended"
    ),
    FileRetentionRule(r"shared/.+", "left out", "lost", "they hold rows", withdrawal="erased"),
    FileRetentionRule(r"pooling/[0-9a-f]{64}\.offer", "copied", "returns"),
    FileRetentionRule(
        r"pooling/[0-9a-f]{64}\.figures",
        "large",
        "returns",
        "a site shows what has left",
        withdrawal="erased",
    ),
    FileRetentionRule(
        r"pooling/.+\.memory(-.+)?", "left out", "lost", "a copy would lack the answers since the backup"
    ),
    FileRetentionRule(r"invitations/.+", "left out", "lost", "an invitation ends with its command"),
    FileRetentionRule(r"report-draft/.+", "left out", "lost", "the page writes each report anew"),
    FileRetentionRule(r"logs/.+", "left out", "lost"),
    # Keys and secrets. Someone who has a backup cannot sign records or call the API.
    FileRetentionRule(rf"keys/node{_KEY}", "left out", "anew", new_key="changes"),
    FileRetentionRule(
        rf"keys/ballot.*{_KEY}", "left out", "lost", "earlier keys of the node", new_key="changes"
    ),
    FileRetentionRule(
        rf"keys/(node|transport)\.(next|after-theft){_KEY}", "left out", "lost", new_key="changes"
    ),
    FileRetentionRule(rf"keys/transport{_KEY}", "copied", "returns", "only a theft or a loss replaces it"),
    FileRetentionRule(r"keys/organization\.pem", "left out", "lost"),
    FileRetentionRule(r"keys/organization\.pub\.json", "copied", "returns"),
    FileRetentionRule(
        r"keys/(devices\.json|salt\.secret)", "left out", "anew", "they serve a key that is in a device"
    ),
    FileRetentionRule(r"keys/data\.secret", "copied", "returns", "pseudonyms and indexes rest on it"),
    FileRetentionRule(rf"keys/{SHARED_KEY}", "copied", "returns"),
    FileRetentionRule(
        r"keys/sealing(-[0-9a-f]{16}\.secret|\.ids)", "copied", "returns", "a backup makes the secret"
    ),
    FileRetentionRule(
        r"notify-secret|openlineage-token", "copied", "returns", "the settings may have them elsewhere"
    ),
    FileRetentionRule(r"login\.secret", "left out", "lost", "its holder could act as the page"),
    FileRetentionRule(r"metrics\.token", "left out", "lost", "it grants access to the metrics"),
    FileRetentionRule(r"tokens/(bridge|operator|reader)", "left out", "anew"),
    FileRetentionRule(r"workers/.+", "left out", "lost", "a token may have been revoked since the backup"),
    # Runtime files, and temporary files left behind by a killed process
    FileRetentionRule(r"node\.sock|process\.lock|\.signed-successors\.json\.lock", "left out", "anew"),
    FileRetentionRule(
        rf"({_STORE}|{_NODE_DATABASE}|(agents|people)\.sqlite3)(\.lock|-wal|-shm|-journal)",
        "left out",
        "anew",
    ),
    FileRetentionRule(r"((keys|tokens)/)?\.gitignore", "left out", "anew"),
    FileRetentionRule(r"(.+/)?\..+\.[0-9a-f]{16}|subjects/.+\.part|\..+\.partial", "left out", "lost"),
)
"""Backup finds its files by matching one path component at a time. The patterns of files that are not backed up only
have to match the path as a whole.
"""

_WITHOUT_RECORD: Final = "NOT EXISTS (SELECT 1 FROM records WHERE records.{} = pruned.{})"
_ROW_IS_GONE: Final = _WITHOUT_RECORD.format("row", "row")
_INTENT_IS_GONE: Final = _WITHOUT_RECORD.format("id", "intent")

TABLES: Final = {
    # Records and their indexes. Materialization records are never pruned, so neither are `versions` and `heads`.
    "records": TableRetentionRule(pruning="unneeded"),
    "subjects": TableRetentionRule(pruning=_ROW_IS_GONE, pruned_by="subject"),
    "inputs": TableRetentionRule(pruning=_ROW_IS_GONE, pruned_by="version"),
    "once": TableRetentionRule(pruning=_ROW_IS_GONE, pruned_by="slot"),
    "outputs": TableRetentionRule(pruning=_ROW_IS_GONE),
    "versions": TableRetentionRule(),
    "heads": TableRetentionRule(withdrawal="changes"),
    # Requests and the data that they leave behind
    "intents": TableRetentionRule(pruning=_INTENT_IS_GONE, pruned_by="intent"),
    "runs": TableRetentionRule(pruning=_INTENT_IS_GONE, pruned_by="intent"),
    "withheld": TableRetentionRule(pruning=_INTENT_IS_GONE, pruned_by="intent", withdrawal="erased"),
    "observations": TableRetentionRule(),
    "sources": TableRetentionRule(),
    "file_lists": TableRetentionRule(pruning="digest NOT IN (SELECT value FROM sources, json_each(lists))"),
    "requests": TableRetentionRule(),
    "deliveries": TableRetentionRule(),
    "signed_details": TableRetentionRule(),
    "attempts": TableRetentionRule(),
    "erasure_notices": TableRetentionRule(),
    "erasure_backlogs": TableRetentionRule(),
    "recipients": TableRetentionRule(),
    "recipient_changes": TableRetentionRule(),
    # The person index, which expires its own entries
    "person_columns": TableRetentionRule(),
    "person_sets": TableRetentionRule(),
    "person_hashes": TableRetentionRule(),
    "person_uploads": TableRetentionRule(),
    # The append-only logs. Key renewal starts a new log after the old log.
    "leaves": TableRetentionRule(),
    "subtrees": TableRetentionRule(),
    "logs": TableRetentionRule(),
    "checkpoints": TableRetentionRule(),
    "witnessed": TableRetentionRule(),
    "cosigned": TableRetentionRule(),
    # The OpenLineage outbox. A restored node resends whatever it has sent since the backup.
    "lineage_outbox": TableRetentionRule(),
    "lineage_failures": TableRetentionRule(),
    "datasets": TableRetentionRule(),
    "returned": TableRetentionRule(),
    "model_lineage": TableRetentionRule(),
    "descriptions": TableRetentionRule(),
    "inspections": TableRetentionRule(),
    "stopped_steps": TableRetentionRule(),
    "version_facts": TableRetentionRule(),
    "relations": TableRetentionRule(),
    "file_checks": TableRetentionRule(),
    "version_relations": TableRetentionRule(),
    "untraced_builds": TableRetentionRule(),
    "hook_targets": TableRetentionRule(),
    "audited_classes": TableRetentionRule(),
    "adopted_sources": TableRetentionRule(),
    # Metadata about the store itself
    "facts": TableRetentionRule("renewed", new_key="changes"),
    "cursors": TableRetentionRule(),
    "verified_marks": TableRetentionRule("renewed", new_key="changes"),
    "losses": TableRetentionRule("renewed"),
    "regained": TableRetentionRule("renewed"),
    "ballots_recalled": TableRetentionRule("renewed"),
    "carried_over": TableRetentionRule("renewed"),
}
"""The tables in each store and in the node-wide database, plus those in `agents.sqlite3` and `people.sqlite3`.

SQL conditions refer to their own table as `pruned`.
"""


def find_file_retention_rule(name: str) -> FileRetentionRule | None:
    """Return the retention rule for a path in the node directory, or `None` if a node never writes such a file."""
    return next(
        (file for file in FILES for pattern in file.path_patterns if re.fullmatch(pattern, name)), None
    )


def _find_matching_paths(path: Path, parts: list[str]) -> list[Path]:
    if not parts:
        return [path]
    entries = sorted(path.iterdir()) if path.is_dir() else []
    return [
        file
        for entry in entries
        if re.fullmatch(parts[0], entry.name)
        for file in _find_matching_paths(entry, parts[1:])
    ]
