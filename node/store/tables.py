"""Defines a store's tables and indexes. The statements that run on them are in `node/store/sql_statements.py`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

SCHEMA_VERSION: Final = 17
"""The current schema version. A store with a higher version was written by a newer release, and is not opened.

Version 14 adds no table. It keeps earlier releases, which would ignore the node-wide database, from opening a store
or backing it up.
"""
SCHEMA_WITH_ENVIRONMENT_HEADS: Final = 3
"""The first schema version that stores heads separately for each environment (see `node/store/upgrade.py`)."""
SCHEMA_WITH_ASSET_INDEX: Final = 5
"""The first schema version with the tables for `node/store/asset_index.py` and `node/store/state_rows.py`."""
SCHEMA_WITH_MERKLE_LOG: Final = 6
"""The first schema version with a Merkle log."""

# Any earlier release may have created a table, so the order of its columns must not change.
_TABLES: Final = {
    1: """
CREATE TABLE facts (  -- about the store itself: schema, incarnation, the file and the boot in which it is open
    name VARCHAR NOT NULL PRIMARY KEY,
    value VARCHAR
);

CREATE TABLE records (
    row INTEGER NOT NULL PRIMARY KEY,
    id BLOB NOT NULL,
    kind VARCHAR NOT NULL,
    log VARCHAR NOT NULL,
    coalition BLOB NOT NULL,
    member VARCHAR NOT NULL,
    key BLOB NOT NULL,
    at BIGINT NOT NULL,
    adverse SMALLINT NOT NULL,
    name VARCHAR NOT NULL,
    number BIGINT NOT NULL,
    arrival BIGINT,  -- position in the feed of the coalition's governance records; null for execution records
    own_index BIGINT,  -- index in this node's own log; null for records by others
    erased SMALLINT NOT NULL,
    header BLOB NOT NULL,
    signatures BLOB NOT NULL,
    body BLOB
);
-- SQLite uses a partial index if the query repeats its condition. For each index a commit writes one more page, which
-- is most of the cost. Votes and asks pay for four indices.
CREATE UNIQUE INDEX records_arrival ON records (coalition, arrival) WHERE arrival IS NOT NULL;
CREATE UNIQUE INDEX records_id ON records (id);
CREATE INDEX records_kind ON records (kind, at, id);
CREATE INDEX records_name ON records (name, kind, at, id) WHERE arrival IS NOT NULL;
CREATE UNIQUE INDEX records_own ON records (coalition, log, own_index) WHERE own_index IS NOT NULL;

CREATE TABLE subjects (
    subject BLOB NOT NULL,
    row BIGINT NOT NULL,
    PRIMARY KEY (subject, row)
) WITHOUT ROWID;

CREATE TABLE once (  -- what this node may write only once: a vote or an ask for (coalition, intent, t), or a start
    slot BLOB NOT NULL PRIMARY KEY,
    row BIGINT NOT NULL
) WITHOUT ROWID;

CREATE TABLE intents (
    intent BLOB NOT NULL PRIMARY KEY,
    run VARCHAR NOT NULL,
    step VARCHAR NOT NULL,
    dedup BLOB NOT NULL,
    status VARCHAR NOT NULL,
    state BLOB NOT NULL,
    updated BIGINT NOT NULL
);
CREATE INDEX intents_dedup ON intents (dedup);
CREATE INDEX intents_run ON intents (run, step);
CREATE INDEX intents_status ON intents (status, updated);
CREATE INDEX intents_updated ON intents (updated, intent);

CREATE TABLE heads (
    asset VARCHAR NOT NULL,
    coalition BLOB NOT NULL,
    partition VARCHAR NOT NULL,
    generation BIGINT NOT NULL,
    actuation BLOB NOT NULL,
    PRIMARY KEY (asset, coalition, partition)
) WITHOUT ROWID;

CREATE TABLE withheld (
    intent BLOB NOT NULL,
    asset VARCHAR NOT NULL,
    partition VARCHAR NOT NULL,
    obligation VARCHAR NOT NULL,
    column VARCHAR NOT NULL,
    rows BIGINT NOT NULL,
    "values" BLOB NOT NULL,
    PRIMARY KEY (intent, asset, partition, obligation, column)
);

CREATE TABLE cursors (  -- how far this node has read the feed of each peer
    peer VARCHAR NOT NULL,
    coalition BLOB NOT NULL,
    incarnation BLOB NOT NULL,
    position BIGINT NOT NULL,
    PRIMARY KEY (peer, coalition)
)""",
    2: """
CREATE TABLE runs (
    run VARCHAR NOT NULL,
    intent BLOB NOT NULL,
    same BLOB NOT NULL,
    state BLOB NOT NULL,
    updated BIGINT NOT NULL,
    PRIMARY KEY (run, intent)
);
CREATE INDEX runs_intent ON runs (intent, updated)""",
    4: """
CREATE TABLE observations (
    asset VARCHAR NOT NULL,
    reason VARCHAR NOT NULL,
    state BLOB NOT NULL,
    updated BIGINT NOT NULL,
    PRIMARY KEY (asset, reason)
) WITHOUT ROWID""",
    # The rows of these tables are described in `node/store/asset_index.py` and `node/store/state_rows.py`.
    5: """
CREATE TABLE outputs (
    asset VARCHAR NOT NULL,
    at BIGINT NOT NULL,
    row BIGINT NOT NULL,
    member VARCHAR NOT NULL,
    run VARCHAR NOT NULL,
    first_partition VARCHAR NOT NULL,
    last_partition VARCHAR NOT NULL,
    PRIMARY KEY (asset, at, row)
) WITHOUT ROWID;
CREATE INDEX outputs_run ON outputs (run, at);

CREATE TABLE versions (
    asset VARCHAR NOT NULL,
    row BIGINT NOT NULL,
    has_subjects SMALLINT NOT NULL,
    PRIMARY KEY (asset, row)
) WITHOUT ROWID;
CREATE INDEX versions_with_subjects ON versions (row) WHERE has_subjects;

CREATE TABLE inputs (
    version BLOB NOT NULL,
    promoted SMALLINT NOT NULL,
    row BIGINT NOT NULL,
    PRIMARY KEY (version, promoted, row)
) WITHOUT ROWID;

CREATE TABLE verified_marks (coalition BLOB PRIMARY KEY, records BIGINT, digest BLOB) WITHOUT ROWID;
CREATE TABLE losses (coalition BLOB PRIMARY KEY, incarnation BLOB, since BIGINT) WITHOUT ROWID;
CREATE TABLE regained (
    coalition BLOB, peer VARCHAR, incarnation BLOB, at BIGINT, record BLOB,
    PRIMARY KEY (coalition, peer)
) WITHOUT ROWID;
CREATE TABLE ballots_recalled (coalition BLOB PRIMARY KEY, copied BIGINT) WITHOUT ROWID;
CREATE TABLE carried_over (credential BLOB PRIMARY KEY, state VARCHAR) WITHOUT ROWID;

CREATE TABLE lineage_outbox (
    coalition BLOB PRIMARY KEY, records_sent BIGINT, failures_sent BIGINT, failures BIGINT
) WITHOUT ROWID;
CREATE TABLE lineage_failures (
    coalition BLOB, number BIGINT, records_before BIGINT, at BIGINT, starts BLOB, codes BLOB,
    PRIMARY KEY (coalition, number)
);
CREATE TABLE datasets (
    realm VARCHAR, asset VARCHAR, partition VARCHAR, namespace VARCHAR, name VARCHAR,
    PRIMARY KEY (realm, asset, partition)
) WITHOUT ROWID""",
    6: """
CREATE TABLE leaves (  -- the ids in the node's logs, one log after the other, from position 0; pruning keeps them
    position INTEGER NOT NULL PRIMARY KEY,
    id BLOB NOT NULL
);
CREATE TABLE subtrees (first BIGINT, count BIGINT, root BLOB, PRIMARY KEY (first, count)) WITHOUT ROWID;
CREATE TABLE logs (
    coalition BLOB, first BIGINT, origin VARCHAR, key BLOB, ahead BLOB,
    PRIMARY KEY (coalition, first)
);
CREATE TABLE checkpoints (
    origin VARCHAR, size BIGINT, at BIGINT, witnesses BIGINT, note BLOB,
    PRIMARY KEY (origin, size)
);
CREATE TABLE witnessed (
    origin VARCHAR, witness VARCHAR, key VARCHAR, size BIGINT, at BIGINT, note BLOB,
    PRIMARY KEY (origin, witness)
);
CREATE TABLE cosigned (
    node VARCHAR, origin VARCHAR, size BIGINT, at BIGINT, note BLOB,
    PRIMARY KEY (node, origin)
)""",
    7: """
CREATE TABLE sources (asset VARCHAR, source BLOB, at BIGINT, lists VARCHAR, PRIMARY KEY (asset, source));
CREATE TABLE file_lists (digest VARCHAR PRIMARY KEY, files BLOB)""",
    8: """
CREATE TABLE returned (member VARCHAR, asset VARCHAR, at BIGINT, note BLOB, PRIMARY KEY (member, asset))""",
    9: """
CREATE TABLE inspections (
    name VARCHAR, partition VARCHAR, realm VARCHAR, generation BIGINT, head BIGINT, rank BIGINT, at BIGINT,
    reporter VARCHAR, details BLOB,
    PRIMARY KEY (name, partition)
) WITHOUT ROWID;
CREATE INDEX inspections_unrecorded ON inspections (reporter, rank, at) WHERE head = 0;
CREATE TABLE version_facts (
    realm VARCHAR, asset VARCHAR, partition VARCHAR, generation BIGINT, view_sources BLOB, has_lost_write SMALLINT,
    PRIMARY KEY (realm, asset, partition)
)""",
    10: """
CREATE TABLE relations (
    realm VARCHAR, key VARCHAR, asset VARCHAR, version BLOB, is_measured SMALLINT, build BLOB,
    PRIMARY KEY (realm, key)
);
CREATE TABLE version_relations (
    realm VARCHAR, asset VARCHAR, partition VARCHAR, generation BIGINT, relation BLOB,
    PRIMARY KEY (realm, asset, partition)
)""",
    11: """
CREATE TABLE file_checks (
    asset VARCHAR, partition VARCHAR, name VARCHAR, start BLOB, was_closed SMALLINT, level VARCHAR, file BLOB,
    PRIMARY KEY (asset, partition, name)
)""",
    12: """
CREATE TABLE stopped_steps (slot BIGINT, kind BLOB, entry BLOB, PRIMARY KEY (slot, kind))""",
    13: """
CREATE TABLE model_lineage (asset VARCHAR PRIMARY KEY, at BIGINT, lineage BLOB);
CREATE TABLE descriptions (asset VARCHAR PRIMARY KEY, at BIGINT, description BLOB);
CREATE TABLE deliveries (version BLOB PRIMARY KEY, record BLOB, details BLOB);
CREATE TABLE recipient_changes (
    asset VARCHAR, position BIGINT, at BIGINT, record BLOB UNIQUE, details BLOB, PRIMARY KEY (asset, position))""",
    # Earlier releases don't check the schema when they take a backup, but they write this value into their copy.
    14: """
CREATE TRIGGER IF NOT EXISTS refuse_old_backup BEFORE UPDATE ON facts WHEN NEW.value = 'snapshot closed'
BEGIN SELECT RAISE(ABORT, 'back up this node with Comity 0.9.0 or later'); END""",
    15: """
CREATE TABLE signed_details (digest BLOB PRIMARY KEY, details BLOB);
CREATE TABLE recipients (
    key VARCHAR, revision BIGINT, at BIGINT, is_removed SMALLINT, restore VARCHAR, salt BLOB, record BLOB, entry BLOB,
    PRIMARY KEY (key, revision)
);
CREATE TABLE attempts (
    asset VARCHAR, name VARCHAR, at BIGINT, number BIGINT, status VARCHAR, attempt BLOB, PRIMARY KEY (asset, name));
CREATE TABLE erasure_notices (recipient VARCHAR, number BIGINT, notice BLOB, PRIMARY KEY (recipient, number));
CREATE TABLE erasure_backlogs (recipient VARCHAR PRIMARY KEY, backlog BLOB)""",
    16: """
CREATE TABLE untraced_builds (
    realm VARCHAR, asset VARCHAR, name VARCHAR, intents BLOB, build BLOB, PRIMARY KEY (realm, asset, name));
CREATE TABLE hook_targets (realm VARCHAR, node VARCHAR, inputs BLOB, PRIMARY KEY (realm, node));
CREATE TABLE audited_classes (asset VARCHAR, coalition BLOB, classes BLOB, PRIMARY KEY (asset, coalition))""",
    17: """
CREATE TABLE adopted_sources (asset VARCHAR PRIMARY KEY, sources BLOB)""",
}
"""The table definitions, by the schema version that introduced them. Statements are separated by a semicolon at the end
of a line.
"""


def iter_schema_statements(since: int = 0) -> Iterator[str]:
    """Yield the SQL statements that create the tables added after schema version `since` (0 for all tables)."""
    return (sql for schema, text in _TABLES.items() if schema > since for sql in text.split(";\n"))
