"""Defines the statements of who wrote and who reviewed code, and the digest of the code that they name.

The *source* of an asset is the code that makes it, as a checkout has it. A statement is an observation whose subjects
are the digests of sources. It holds for the assets of a pattern, and always has an end.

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
"""The claim that the signer wrote the code. Its outcome is `observed`."""
REVIEWED: Final = "reviewed"
"""The claim that a person has reviewed the code, or that a forge has recorded a review. Its outcome is `approved`."""
OUTCOMES: Final = {AUTHORED: "observed", REVIEWED: "approved"}
CODE_REVIEW: Final = "code_review"
"""The need of a review. `class` and `member` may say whose."""

AUTHORS_MAX: Final = 10
"""Authors that one review names. An observation has 16 parameters, and the others need the rest."""
_ASSETS: Final = "assets"
_AUTHOR: Final = "author_"


def hash_file_list(files: Mapping[str, bytes]) -> bytes:
    """The digest of one list of files, each with its path and the digest of its content."""
    return sha256(encode({"domain": "comity source files v1", "files": sorted(map(list, files.items()))}))


def compute_source_digest(lists: Iterable[bytes]) -> bytes:
    """The digest of a source, from the digests of its lists. Assets share lists, such as the macros of dbt."""
    return sha256(encode({"domain": "comity source v1", "lists": sorted(set(lists))}))


def build_sql_file_list(statement: SqlStatement) -> dict[str, bytes]:
    """The only list in the source of an agent's SQL."""
    return {"(statement)": statement.compute_digest()}


def compute_sql_source_digest(statement: SqlStatement) -> bytes:
    """The digest that a review of an agent's SQL names."""
    return compute_source_digest([hash_file_list(build_sql_file_list(statement))])


def build_review_parameters(assets: str, authors: Sequence[str] = ()) -> dict[str, Parameter]:
    """The parameters of a statement: a pattern of whole asset ids, and the SPIFFE ids of the authors."""
    return {_ASSETS: assets, **{f"{_AUTHOR}{n}": author for n, author in enumerate(sorted(authors), 1)}}


def get_asset_pattern(statement: Observation) -> str:
    """The pattern of the assets for which a statement holds; empty if it names none."""
    return str(statement.parameters.get(_ASSETS, ""))


def list_matchable_names(asset: str) -> tuple[str, ...]:
    """The names by which statements and credentials can cover an asset. An extract also has that of its table."""
    return (asset, table) if (table := get_extract_source(asset)) else (asset,)


def covers_asset(statement: Observation, asset: str) -> bool:
    pattern = get_asset_pattern(statement)
    return bool(pattern) and any(matches_pattern(pattern, name) for name in list_matchable_names(asset))


def get_review_authors(review: Observation) -> frozenset[str]:
    """The authors that a review names."""
    return frozenset(str(value) for name, value in review.parameters.items() if name.startswith(_AUTHOR))
