"""Every bound of the protocol, with the reason for its value.

Raising a bound is a change of protocol; lowering one refuses records that others admit. Bounds that only
one node needs (its own queues and caches) live beside the code that they bound.
"""

from __future__ import annotations

from typing import Final

# Encoding
INT_MIN: Final = -(2**63)
INT_MAX: Final = 2**63 - 1
"""Integers fit 64 bits signed: what SQLite, PostgreSQL and Cedar hold without loss."""
DEPTH_MAX: Final = 16
"""Nesting of a value. The deepest record uses 10; a parser's stack must never depend on a stranger."""
VALUES_MAX: Final = 262_144
"""Values within one value, counted before any is built: one encoded byte can take hundreds of bytes in memory. No body
of 1 MiB that belongs to a Comity record holds as many."""
STRING_BYTES_MAX: Final = 65_536
"""One text string: a whole Cedar bundle is the longest there is."""

# Records
HEADER_BYTES_MAX: Final = 8_192
"""A header has a fixed set of short fields."""
BODY_BYTES_MAX: Final = 1_048_576
"""A body: the largest ask frame is 1 MiB, and nothing that is judged is larger."""
SIGNATURES_MAX: Final = 64
"""Signatures on one record: a unanimous epoch carries one per member, old and new."""
RECORD_BYTES_MAX: Final = BODY_BYTES_MAX + HEADER_BYTES_MAX + SIGNATURES_MAX * 4_096
"""A whole record. A signature of the largest suite foreseen (ML-DSA-65) takes 3,309 bytes."""
SALT_BYTES: Final = 32
"""Salt of a body. Because of the salt, nobody can use the digest to confirm a guess at an erased body."""
SUBJECTS_MAX: Final = 64
OWNER_RULES_BYTES_MAX: Final = 8_192
"""The rules of an owner. Every member compiles those of every other whenever they arrive: about 20 ms at this size.
The epoch's own bundles, which all members agreed on, have as much as a string holds."""
SCOPES_MAX: Final = 16

# Names
NAME_BYTES_MAX: Final = 255
"""A name of DNS, SPIFFE path or asset: what file systems and DNS carry."""

# Membership
MEMBERS_MAX: Final = 13
"""Every member judges every ask. More organizations form several coalitions, which recognise each other."""
NODES_PER_MEMBER_MAX: Final = 8
"""Nodes of one member that others connect to, by its newest certificates. Further nodes cost the others nothing."""
SIGNING_S_MAX: Final = 30 * 24 * 3_600
"""How long the members may take to sign an epoch, and work on under the old one."""
NAMESPACES_PER_MEMBER_MAX: Final = 64
ENGINES_MAX: Final = 2
POLICIES_MAX: Final = 16

# Intents
INTENT_PARTITIONS_MAX: Final = 10_000
PARTITION_GROUPS_MAX: Final = 1_024
"""Assets of one step: a step that builds a whole dbt project makes up to a thousand. Each is judged once."""
COLUMNS_MAX: Final = 10_000
"""Columns of one table: long questionnaires have some thousands."""
COLUMN_CHARS_MAX: Final = 4_096
"""The name of a column, in code points: questionnaires have whole questions as names."""
INPUTS_MAX: Final = 10_000
"""Versions that one asset is made from: a day's partition for each of 27 years."""
RANGES_MAX: Final = COLUMNS_MAX // 2
"""Ranges of a set of indices: if every other column is left out, each that stays is a range."""
CROSSINGS_MAX: Final = 1_024
"""Crossings into one output. Each stands for all partitions of an asset that are alike."""
OWNERS_MAX: Final = 32
"""A list of live owners that is cut here still has more than a coalition has members, so it allows no permit either."""
STATE_ENTRIES_MAX: Final = 32
"""Data classes, and restrictions, of one governance state: what a header has room for."""
COLUMN_CLASSES_BYTES_MAX: Final = 4_096
"""The classes of columns in one governance state: half of a header. They name some 1,000 columns one by one."""

# Asks, votes, permits
DEPENDENCY_RECORDS_MAX: Final = 256
"""Records that an ask names. The lineage of the inputs is not named, however many there are."""
VOTE_REQUEST_BYTES_MAX: Final = 1_048_576
VOTE_REQUEST_RECORDS_MAX: Final = 4_096
"""Records that travel with an ask in one frame."""
VOTE_BYTES_MAX: Final = 491_520
"""The body of a vote: some 450 bytes for each asset. Two votes, whole, fit into the proof that they contradict each
other."""
VOTE_REQUEST_BODY_BYTES_MAX: Final = 65_536
"""The body of an ask names `DEPENDENCY_RECORDS_MAX` records: some 9 kB."""
MATERIALIZATION_BYTES_MAX: Final = 491_520
"""The body of an actuation: 10,000 inputs take 340 kB, as many names of columns some 300 kB. Two of them, whole, fit
into the proof that they contradict each other, as two votes and two asks do: nobody escapes one by padding."""
ADVERSE_PER_VOTE_MAX: Final = 32
ADVERSE_PER_SUBJECT_MAX: Final = 64
"""Adverse records of one member about one record that a voter reads: twice as many as a vote can name."""
VOTE_REQUEST_PAST_S: Final = 30
VOTE_REQUEST_AHEAD_S: Final = 5
"""A node votes only if t lies from 30 s before to 5 s after its clock."""
START_MARGIN_S: Final = 5
"""... and later than its own process start plus the 5 s that t may lie ahead."""
LEASE_S: Final = 600
"""Votes expire this long after t."""
VOTE_REQUESTS_PER_INTENT_MAX: Final = 50
VOTE_REQUEST_AGE_S_MAX: Final = 7 * 24 * 3_600
VOTE_REQUEST_BACKOFF_S_MIN: Final = 10
VOTE_REQUEST_BACKOFF_S_MAX: Final = 600

# Evidence
ENDORSEMENT_BYTES_MAX: Final = 262_144
"""A chain of certificates with its revocation lists, of the largest vendor some 100 kB."""
ENDORSEMENTS_MAX: Final = 16
"""Endorsements that the appraisal of one attestation reads. One of them holds the certificates of some 150 machines."""

CHALLENGE_AGE_S_MAX: Final = 60
"""Evidence is fresh if its challenges are at most so much older than t."""

CLAIMS_MAX: Final = 16
"""Claims of one appraisal: the trustworthiness vector of AR4SI has eight."""
SEAL_BYTES: Final = 40
"""The seal of a version: 8 bytes name a secret of its writer, and 32 are a salt."""
SHARED_SLOTS_MAX: Final = 1_024
"""Partitions in one page of a writer's shares: less than half a megabyte."""
PARTITIONING_BYTES_MAX: Final = 1_048_576
"""The encoded partitioning of one shared asset: room for 25,000 UUID keys, and a quarter of a frame."""
FILE_RANGE_BYTES: Final = 2 * 1_048_576
"""Bytes of shared files in one answer. Each answer is cleared anew, and is in the memory of both nodes."""
KEYS_MAX: Final = 1_024
"""Versions whose keys one request asks for. The writer checks them in about a second, and does not vote meanwhile."""
SIGNED_NOTE_BYTES_MAX: Final = 4_096
"""A signature of the largest suite foreseen, as on records."""

# Recognition
RECOGNITIONS_MAX: Final = 32
"""Coalitions that one policy recognises: as many as a state has owners."""
VOUCHER_S: Final = 24 * 3_600
"""The longest life of a voucher. A version that is found wrong stops counting above after this time at the latest."""
VOUCHER_VERSIONS_MAX: Final = 1_024
"""Versions that one voucher covers. A member checks them in about a second, and does not vote meanwhile."""
ONWARD_CROSSINGS_MAX: Final = 256
"""Further crossings that one voucher allows: 16 for each member of the coalition above."""
EPOCHS_MAX: Final = 4_096
"""Epochs of a chain that a bundle or a voucher names: one change a day for eleven years."""

# Reach
ADDRESSES_MAX: Final = 16
"""Addresses of one node."""

# Credentials
CHAIN_MAX: Final = 8
"""Links from the taxonomy to the subject."""
PATTERNS_MAX: Final = 64

# Explaining
UNBLOCK_SET_MAX: Final = 3
UNBLOCK_SEARCH_MAX: Final = 256
"""Judgements that one dry run may cost."""

# Frames between peers
FRAME_BYTES_MAX: Final = 4 * 1_048_576
"""One frame: an ask with its records, or one page."""
PAGE_BYTES_MAX: Final = 65_536
PAGE_RECORDS_MAX: Final = 128
PAGE_EPOCHS_MAX: Final = 2_048
"""Epochs of a page with the commits that chose them, and drafts: at most a quorum of nine for each epoch."""
FETCH_IDS_MAX: Final = 256
MISSING_IDS_MAX: Final = 2_048
"""Records of a lineage that a voter lacks and names at once: about as many as one frame brings."""
IN_FLIGHT_MAX: Final = 32
"""Requests that one peer may have open with us at once."""

# Gossip
NOTICES_PER_S: Final = 50
"""Notices of all nodes of a coalition together: each costs every node 4 to 9 ms, whoever forwards it."""
NOTICE_BYTES_MAX: Final = 16_384
NOTICE_RECORDS_MAX: Final = 32
"""Further ids come with the next notice, or by pull."""
NOTICE_HEADS_MAX: Final = 16

# Bundles
BUNDLE_BYTES_MAX: Final = 64 * 1_048_576
BUNDLE_RECORDS_MAX: Final = 100_000
BUNDLE_TARGETS_MAX: Final = 1_024
REPORTED_VOTES_MAX: Final = 1_000
"""Votes that one answer to `ask_votes` tells of."""
ROOTS_BYTES_MAX: Final = 65_536

NOTE_BYTES_MAX: Final = 65_536
"""Bytes of a signed note: enough for 16 cosignatures of ML-DSA-44."""
NOTE_LINES_MAX: Final = 100
"""Signatures of a note: as many as Go's reader takes."""
NOTES_MAX: Final = 128
"""Notes in one frame: more than the nodes of a coalition."""
COSIGNED_WITHIN_S: Final = 300
"""A node keeps a cosignature only if its time is so near to the node's clock."""
COSIGNED_AHEAD_S: Final = 30
"""A cosignature counts only if its time is no further ahead of the node's clock, or of the report that holds it."""
LATE_S: Final = 600
"""A record is late if it states a time so long before that of a checkpoint that lacks it.

This leaves room for `COSIGNED_WITHIN_S`, for the two minutes in which a checkpoint is offered, and for `VOTE_REQUEST_PAST_S`."""
