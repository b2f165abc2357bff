"""The protocol's size, count, and time limits, with the reason for each value.

Raising a limit changes the protocol. Lowering a limit makes this node reject records that other nodes accept. Limits
that affect only one node, such as the sizes of its queues and caches, are defined next to the code that uses them.
"""

from __future__ import annotations

from typing import Final

# Encoding
INT_MIN: Final = -(2**63)
INT_MAX: Final = 2**63 - 1
"""Integers must fit in 64 signed bits, which SQLite, PostgreSQL, and Cedar can all store without loss."""
DEPTH_MAX: Final = 16
"""The maximum nesting depth of a value. The deepest record uses 10 levels. The limit prevents untrusted input from
controlling the parser's stack depth.
"""
VALUES_MAX: Final = 262_144
"""The maximum number of values nested in one value. They are counted before any is built, because one encoded byte can
expand to hundreds of bytes in memory. No genuine record body of 1 MiB contains this many.
"""
STRING_BYTES_MAX: Final = 65_536
"""The maximum size of a string. The longest string in any record is the Cedar source of a whole policy."""

# Records
HEADER_BYTES_MAX: Final = 8_192
"""The maximum size of a record header, which has a fixed set of short fields."""
BODY_BYTES_MAX: Final = 1_048_576
"""The maximum size of a record body. The largest vote request frame is 1 MiB, and voters evaluate nothing larger."""
SIGNATURES_MAX: Final = 64
"""The maximum number of signatures on a record. A unanimous epoch has one for each old and each new member."""
RECORD_BYTES_MAX: Final = BODY_BYTES_MAX + HEADER_BYTES_MAX + SIGNATURES_MAX * 4_096
"""The maximum size of a whole record. A signature in the largest anticipated suite (ML-DSA-65) is 3,309 bytes."""
SALT_BYTES: Final = 32
"""The size of a record body's salt. The salt prevents anyone from using the digest to confirm a guess about an erased
body.
"""
SUBJECTS_MAX: Final = 64
OWNER_RULES_BYTES_MAX: Final = 8_192
"""The maximum size of an owner's Cedar rules. Every member compiles every other member's rules when they arrive, which
takes about 20 ms at this size. The epoch's own policies, which all members agreed to, are limited only by the maximum
string size.
"""
SCOPES_MAX: Final = 16

# Names
NAME_BYTES_MAX: Final = 255
"""The maximum size of a DNS name, SPIFFE path, or asset name. This is what file systems and DNS support."""

# Membership
MEMBERS_MAX: Final = 13
"""The maximum number of members in a coalition, where every member evaluates every vote request. Larger groups form
several coalitions that recognize each other.
"""
NODES_PER_MEMBER_MAX: Final = 8
"""The maximum number of one member's nodes that other members connect to, chosen by the newest certificates. Additional
nodes cost the other members nothing.
"""
SIGNING_S_MAX: Final = 30 * 24 * 3_600
"""The maximum time that members may take to sign a new epoch while they keep working under the old epoch."""
NAMESPACES_PER_MEMBER_MAX: Final = 64
ENGINES_MAX: Final = 2
POLICIES_MAX: Final = 16

# Intents
INTENT_PARTITIONS_MAX: Final = 10_000
PARTITION_GROUPS_MAX: Final = 1_024
"""The maximum number of assets in one step. A step that builds a whole dbt project can write up to a thousand assets,
and each is evaluated once.
"""
COLUMNS_MAX: Final = 10_000
"""The maximum number of columns in a table. Long questionnaires have several thousand."""
COLUMN_CHARS_MAX: Final = 4_096
"""The maximum length of a column name, in code points. Questionnaires use whole questions as column names."""
INPUTS_MAX: Final = 10_000
"""The maximum number of input versions for one asset, which is enough for 27 years of daily partitions."""
RANGES_MAX: Final = COLUMNS_MAX // 2
"""The maximum number of ranges in a set of indices. In the worst case, every other column is withheld, and each
remaining column is its own range.
"""
CROSSINGS_MAX: Final = 1_024
"""The maximum number of cross-coalition inputs for one output. Each represents all equivalent partitions of an asset.
"""
OWNERS_MAX: Final = 32
"""The maximum length of a list of owners. A list of required voters that is truncated to this length still exceeds the
size of any coalition, so truncation can't make a permit possible.
"""
STATE_ENTRIES_MAX: Final = 32
"""The maximum number of data classes, and of restrictions, in one governance state, so that it fits in a header."""
COLUMN_CLASSES_BYTES_MAX: Final = 4_096
"""The maximum size of the column classes in one governance state. This is half of a header, and is enough to list about
1,000 columns individually.
"""

# Vote requests, votes, and permits
DEPENDENCY_RECORDS_MAX: Final = 256
"""The maximum number of dependency records that a vote request lists. The lineage records of the inputs aren't listed,
so they don't count toward this limit.
"""
VOTE_REQUEST_BYTES_MAX: Final = 1_048_576
VOTE_REQUEST_RECORDS_MAX: Final = 4_096
"""The maximum number of records that are sent with a vote request in one frame."""
VOTE_BYTES_MAX: Final = 491_520
"""The maximum size of a vote's body, which takes about 450 bytes per asset. Two complete votes must fit in a proof that
they contradict each other.
"""
VOTE_REQUEST_BODY_BYTES_MAX: Final = 65_536
"""The maximum size of a vote request's body. Listing `DEPENDENCY_RECORDS_MAX` records takes about 9 kB."""
MATERIALIZATION_BYTES_MAX: Final = 491_520
"""The maximum size of a materialization record's body. 10,000 inputs take 340 kB, and 10,000 column names take about
300 kB. As with votes and vote requests, two complete records fit in a proof that they contradict each other, so padding
a record can't prevent such a proof.
"""
ADVERSE_PER_VOTE_MAX: Final = 32
ADVERSE_PER_SUBJECT_MAX: Final = 64
"""The maximum number of adverse records (such as revocations) that a voter reads from one member about one record. This
is twice as many as a vote can list.
"""
VOTE_REQUEST_PAST_S: Final = 30
VOTE_REQUEST_AHEAD_S: Final = 5
"""A node votes only if the request's time `t` is between 30 s behind and 5 s ahead of the node's clock."""
START_MARGIN_S: Final = 5
"""The request's time `t` must also be later than the node's process start plus this margin, which covers the 5 s by
which `t` may be ahead of the clock.
"""
LEASE_S: Final = 600
"""Votes expire this many seconds after the vote request's time `t`."""
VOTE_REQUESTS_PER_INTENT_MAX: Final = 50
VOTE_REQUEST_AGE_S_MAX: Final = 7 * 24 * 3_600
VOTE_REQUEST_BACKOFF_S_MIN: Final = 10
VOTE_REQUEST_BACKOFF_S_MAX: Final = 600

# Evidence
ENDORSEMENT_BYTES_MAX: Final = 262_144
"""The maximum size of a certificate chain with its revocation lists. The largest vendor's is about 100 kB."""
ENDORSEMENTS_MAX: Final = 16
"""The maximum number of endorsements that are read to appraise one attestation. One endorsement can contain the
certificates of about 150 machines.
"""

CHALLENGE_AGE_S_MAX: Final = 60
"""Attestation evidence is fresh if its challenges are at most this much older than the vote request's time `t`."""

CLAIMS_MAX: Final = 16
"""The maximum number of claims in one appraisal. The AR4SI trustworthiness vector has eight."""
SEAL_BYTES: Final = 40
"""The size of a version's seal: 8 bytes that identify one of the writer's secrets, and a 32-byte salt."""
SHARED_SLOTS_MAX: Final = 1_024
"""The maximum number of partitions in one page of a writer's shared assets, which keeps a page under half a megabyte.
"""
PARTITIONING_BYTES_MAX: Final = 1_048_576
"""The maximum size of a shared asset's encoded partitioning: a quarter of a frame, or enough for 25,000 UUID keys."""
FILE_RANGE_BYTES: Final = 2 * 1_048_576
"""The number of bytes of shared files in one response. Each response gets its own access check, and both nodes buffer
it in memory.
"""
KEYS_MAX: Final = 1_024
"""The maximum number of versions in one key request. The writer takes about a second to check this many, and doesn't
vote during that time.
"""
SIGNED_NOTE_BYTES_MAX: Final = 4_096
"""The maximum size of a signature, which allows for the largest anticipated suite, as the limit for records does."""

# Recognition
RECOGNITIONS_MAX: Final = 32
"""The maximum number of coalitions that a policy recognizes. It equals the limit on owners in a governance state."""
VOUCHER_S: Final = 24 * 3_600
"""The maximum lifetime of a voucher. If a version is invalidated, the receiving coalition stops accepting it after this
time at the latest.
"""
VOUCHER_VERSIONS_MAX: Final = 1_024
"""The maximum number of versions that one voucher covers. A member takes about a second to check this many, and doesn't
vote during that time.
"""
ONWARD_CROSSINGS_MAX: Final = 256
"""The maximum number of onward transfers to other coalitions that one voucher allows: 16 for each member of the
receiving coalition.
"""
EPOCHS_MAX: Final = 4_096
"""The maximum number of epochs in the chain of a bundle or voucher, enough for one change a day for eleven years."""

# Network addresses
ADDRESSES_MAX: Final = 16
"""The maximum number of network addresses for one node."""

# Credentials
CHAIN_MAX: Final = 8
"""The maximum number of links in a credential chain, from the taxonomy to the credential's subject."""
PATTERNS_MAX: Final = 64

# Explaining decisions
UNBLOCK_SET_MAX: Final = 3
UNBLOCK_SEARCH_MAX: Final = 256
"""The maximum number of evaluations that one dry run may perform."""

# Frames between peers
FRAME_BYTES_MAX: Final = 4 * 1_048_576
"""The maximum size of a frame, which contains either a vote request with its records or one page of results."""
PAGE_BYTES_MAX: Final = 65_536
PAGE_RECORDS_MAX: Final = 128
PAGE_EPOCHS_MAX: Final = 2_048
"""The maximum number of epochs, drafts, and ballot commits in one page. Each epoch needs at most a quorum of nine
commits.
"""
FETCH_IDS_MAX: Final = 256
MISSING_IDS_MAX: Final = 2_048
"""The maximum number of missing lineage records that a voter reports at once, which is about as many as fit in a frame.
"""
IN_FLIGHT_MAX: Final = 32
"""The maximum number of concurrent requests that one peer may have open with this node."""

# Gossip
NOTICES_PER_S: Final = 50
"""The maximum combined rate of gossip notices from all nodes of a coalition. Each notice costs every node 4 to 9 ms,
regardless of who forwards it.
"""
NOTICE_BYTES_MAX: Final = 16_384
NOTICE_RECORDS_MAX: Final = 32
"""The maximum number of record IDs in a notice. Additional IDs are sent in the next notice, or pulled by peers."""
NOTICE_HEADS_MAX: Final = 16

# Bundles
BUNDLE_BYTES_MAX: Final = 64 * 1_048_576
BUNDLE_RECORDS_MAX: Final = 100_000
BUNDLE_TARGETS_MAX: Final = 1_024
REPORTED_VOTES_MAX: Final = 1_000
"""The maximum number of votes that are reported in one response to `ask_votes`."""
ROOTS_BYTES_MAX: Final = 65_536

NOTE_BYTES_MAX: Final = 65_536
"""The maximum size of a signed note (the C2SP checkpoint format), which is enough for 16 ML-DSA-44 cosignatures."""
NOTE_LINES_MAX: Final = 100
"""The maximum number of signatures on a signed note. This matches the limit of the Go implementation."""
NOTES_MAX: Final = 128
"""The maximum number of signed notes in one frame, which exceeds the number of nodes in a coalition."""
COSIGNED_WITHIN_S: Final = 300
"""A node stores a cosignature only if its timestamp is within this many seconds of the node's clock."""
COSIGNED_AHEAD_S: Final = 30
"""A cosignature is valid only if its timestamp is at most this far ahead of the node's clock, or of the time of the
report that contains it.
"""
LATE_S: Final = 600
"""A record is late if it is dated this many seconds before a checkpoint that doesn't include it.

The value allows for `COSIGNED_WITHIN_S`, the two minutes during which a checkpoint is offered to witnesses, and
`VOTE_REQUEST_PAST_S`.
"""
