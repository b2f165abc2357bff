"""The signs that an asset leaves the organization: words in its name, group, folder or IO manager.

`comity init` proposes entries by them. Under a closed policy, they stop an asset that has no entry of its own.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from typing import Final

_LEAVING: Final = re.compile(
    r"(^|[^a-z])(exports?|exported|outbound|outgoing|released|s?ftp|reverse_?etl|open_?data|anonymi[sz]ed|deidentified"
    r"|(for|to)_partners?|partner_(drop|exports?|extracts?|feeds?|reports?|shares?)|weitergabe|anonymisiert)([^a-z]|$)"
)
_ELSEWHERE: Final = re.compile(
    r"S3|GCS|ADLS|Azure|BigQuery|Databricks|Redshift|Snowflake|Sheets|Http|(?<!file)://"
)
"""Classes and places of IO managers that write to another service."""


def managers_elsewhere(stores: Sequence[Sequence[str]]) -> set[str]:
    """The keys of the IO managers that write to another service, except one that keeps most of a project's assets.

    Others may read there. That is only a reason to warn. `stores` has an entry for each asset, as `sign_of_leaving`.
    """
    counts = Counter(store[0] for store in stores if store and _ELSEWHERE.search(" ".join(store[1:])))
    return {key for key, count in counts.items() if 2 * count <= len(stores)}


def sign_of_leaving(
    asset: str, *, group: str = "", folder: str = "", store: Sequence[str] = (), published: bool = False
) -> str:
    """Why others probably get an asset's data; empty if nothing says so.

    Args:
        asset: its name, without the member.
        folder: the folder of a dbt model within its project.
        store: the key, the class and the places of its IO manager.
        published: whether Comity's store copies it for partners.
    """
    if published:
        return "its IO manager copies it for partners"
    places = {"its name": asset, "its group": group, "its folder": folder}
    if store:
        places[f"its IO manager {store[0]}"] = re.sub(r"([a-z])([A-Z])", r"\1_\2", " ".join(store))
    matches = ((where, _LEAVING.search(text.lower())) for where, text in places.items())
    return next((f"the word {match[2]} in {where}" for where, match in matches if match), "")
