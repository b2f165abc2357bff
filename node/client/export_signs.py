"""The signs that an asset leaves the organization: words in its name, group, folder or IO manager.

`comity init` proposes entries by them. Under a closed policy, they stop an asset that has no entry of its own.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

_LEAVING: Final = re.compile(
    r"(^|[^a-z])(exports?|exported|outbound|outgoing|released|s?ftp|reverse_?etl|open_?data|anonymi[sz]ed|deidentified"
    r"|(for|to)_partners?|partner_(drop|exports?|extracts?|feeds?|reports?|shares?)|weitergabe|anonymisiert)([^a-z]|$)"
)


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
