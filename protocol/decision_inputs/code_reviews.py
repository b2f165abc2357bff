"""Defines the signed statements about who wrote and who reviewed code, and the digests that identify the code.

A *source digest* is a hash of the code that produces an asset, as the code appears in a checkout. A statement is a
record of kind `observation` that lists source digests in its header's `subject` field. Each statement applies only to
the assets that match its pattern, and always has an expiry.

Spec: docs/spec/reviews.md.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from comity.protocol.bodies.execution import Observation
from comity.protocol.bodies.outcome import Parameter
from comity.protocol.decision_inputs.extracts import SqlStatement, get_extract_source
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.identifiers import matches_pattern, sha256

AUTHORED: Final = "authored"
"""The claim that the signer wrote the code. The observation's outcome is `observed`."""
REVIEWED: Final = "reviewed"
"""The claim that a person reviewed the code, or that a code hosting service recorded a review. The observation's
outcome is `approved`.
"""
OUTCOMES: Final = {AUTHORED: "observed", REVIEWED: "approved"}
CODE_REVIEW: Final = "code_review"
"""The reason code for a step that is waiting for a code review. Its optional parameters `class` and `member` specify
who must review.
"""

AUTHORS_MAX: Final = 10
"""The maximum number of authors that one review lists. An observation can have 16 parameters, and the rest are needed
for other values.
"""
_ASSETS: Final = "assets"
_AUTHOR: Final = "author_"


def hash_file_list(files: Mapping[str, bytes]) -> bytes:
    """Return the digest of a list of files, given as a mapping from each path to the digest of its content."""
    return sha256(encode({"domain": "comity source files v1", "files": sorted(map(list, files.items()))}))


def compute_source_digest(lists: Iterable[bytes]) -> bytes:
    """Compute the digest of an asset's source code from the digests of one or more lists of its source files.

    The files are split into lists so that several assets can share a list, such as the list of a dbt project's macros.
    """
    return sha256(encode({"domain": "comity source v1", "lists": sorted(set(lists))}))


def build_sql_file_list(statement: SqlStatement) -> dict[str, bytes]:
    """Return the single-entry file list that represents an agent's SQL statement as source code."""
    return {"(statement)": statement.compute_digest()}


def compute_sql_source_digest(statement: SqlStatement) -> bytes:
    """Compute the source digest that a review of an agent's SQL statement refers to."""
    return compute_source_digest([hash_file_list(build_sql_file_list(statement))])


def build_review_parameters(assets: str, authors: Sequence[str] = ()) -> dict[str, Parameter]:
    """Build the parameters of an authorship or review statement.

    Args:
        assets: a pattern that matches full asset IDs.
        authors: the SPIFFE IDs of the code's authors.
    """
    return {_ASSETS: assets, **{f"{_AUTHOR}{n}": author for n, author in enumerate(sorted(authors), 1)}}


def get_asset_pattern(statement: Observation) -> str:
    """Return the asset pattern that an authorship or review statement applies to, or an empty string."""
    return str(statement.parameters.get(_ASSETS, ""))


def list_matchable_names(asset: str) -> tuple[str, ...]:
    """Return the names to try when matching an asset against the pattern in a code review or a credential.

    Most assets have only their own name. An extract (a restricted copy of a table) also matches under the name of its
    source table.
    """
    return (asset, table) if (table := get_extract_source(asset)) else (asset,)


def covers_asset(statement: Observation, asset: str) -> bool:
    pattern = get_asset_pattern(statement)
    return bool(pattern) and any(matches_pattern(pattern, name) for name in list_matchable_names(asset))


def get_review_authors(review: Observation) -> frozenset[str]:
    """Return the code authors that are listed in a review."""
    return frozenset(str(value) for name, value in review.parameters.items() if name.startswith(_AUTHOR))
