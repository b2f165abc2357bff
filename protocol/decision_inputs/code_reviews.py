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
from comity.protocol.decision_inputs.extracts import SqlStatement, source_of
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.identifiers import pattern_matches, sha256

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


def list_digest(files: Mapping[str, bytes]) -> bytes:
    """The digest of one list of files, each with its path and the digest of its content."""
    return sha256(encode({"domain": "comity source files v1", "files": sorted(map(list, files.items()))}))


def source_digest(lists: Iterable[bytes]) -> bytes:
    """The digest of a source, from the digests of its lists. Assets share lists, such as the macros of dbt."""
    return sha256(encode({"domain": "comity source v1", "lists": sorted(set(lists))}))


def sql_files(statement: SqlStatement) -> dict[str, bytes]:
    """The only list in the source of an agent's SQL."""
    return {"(statement)": statement.digest()}


def sql_source(statement: SqlStatement) -> bytes:
    """The digest that a review of an agent's SQL names."""
    return source_digest([list_digest(sql_files(statement))])


def parameters_of(assets: str, authors: Sequence[str] = ()) -> dict[str, Parameter]:
    """The parameters of a statement: a pattern of whole asset ids, and the SPIFFE ids of the authors."""
    return {_ASSETS: assets, **{f"{_AUTHOR}{n}": author for n, author in enumerate(sorted(authors), 1)}}


def assets_of(statement: Observation) -> str:
    """The pattern of the assets for which a statement holds; empty if it names none."""
    return str(statement.parameters.get(_ASSETS, ""))


def names_of(asset: str) -> tuple[str, ...]:
    """The names by which statements and credentials can cover an asset. An extract also has that of its table."""
    return (asset, table) if (table := source_of(asset)) else (asset,)


def covers(statement: Observation, asset: str) -> bool:
    pattern = assets_of(statement)
    return bool(pattern) and any(pattern_matches(pattern, name) for name in names_of(asset))


def authors_of(review: Observation) -> frozenset[str]:
    """The authors that a review names."""
    return frozenset(str(value) for name, value in review.parameters.items() if name.startswith(_AUTHOR))
