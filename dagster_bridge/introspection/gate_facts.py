"""Passes `govern`'s options to the launcher in a code location's metadata, so that it asks as the gate will.

`govern` puts these facts into the metadata of the definitions. Other processes read the metadata; the user interface
does not show it. The process of the code server measures its own code and environment. Each step measures its own
process again.
"""

from __future__ import annotations

from collections.abc import Mapping, MutableMapping
from functools import partial
from typing import Any, Final

import dagster as dg
import msgspec

from comity.node.client import SourceManifest, StepMeasurement
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.identifiers import sha256
from comity.steps.evidence.sources import build_sources_spec
from comity.steps.storage.interfaces import Reversibility

GATE_PREFIX: Final = "comity/gate/"
FACTS_BYTES_MAX: Final = 4_194_304
"""Some ten thousand assets, each with its store and its purpose."""
SOURCES_BYTES_MAX: Final = 2_097_152
"""The sources of all assets: half of a request to the node. With more, only the steps ask."""


class GateFacts(msgspec.Struct, frozen=True):
    """The terms under which the gate of a code location asks the node.

    `asks_at_step`: the gate signs its own ticket for each run, so only its steps can ask. `stores` says for each asset
    whether its store can put back the version before a wrong one. `purposes` has the purposes of assets that name one.
    `unseen` are the assets whose declared columns Comity cannot check. `pooled` are the pooled assets.
    """

    code: str
    context: StepMeasurement
    purpose: str = ""
    credential: str = ""
    location: str = ""
    revision: str = ""
    asks_at_step: bool = False
    stores: dict[str, Reversibility] = {}  # msgspec copies it
    purposes: dict[str, str] = {}
    unseen: tuple[str, ...] = ()
    sources: SourceManifest = msgspec.field(default_factory=SourceManifest)
    pooled: tuple[str, ...] = ()


class ConflictingGatesError(ConfigError):
    """Merged definitions have gates with different options. From outside, nobody can tell which asset has which."""


def write_gate_facts(definitions: dg.Definitions, facts: GateFacts) -> None:
    """Write the facts about the gate into the metadata of definitions, in place.

    Raises:
        ConfigError: this Dagster version keeps the metadata in a form that nothing can be added to.
    """
    metadata: Any = definitions.metadata
    if not isinstance(metadata, MutableMapping):
        raise ConfigError(
            f"Dagster {dg.__version__} stores the metadata of Definitions in a format that Comity does not"
            " support."
        )
    if len(msgspec.json.encode(facts.sources)) > SOURCES_BYTES_MAX:
        facts = msgspec.structs.replace(facts, sources=SourceManifest(), asks_at_step=True)
    data = msgspec.json.encode(facts, order="deterministic")
    metadata[GATE_PREFIX + sha256(data).hex()[:16]] = dg.TextMetadataValue(data.decode())


def read_gate_facts(metadata: Mapping[str, object]) -> GateFacts | None:
    """Read the facts about the gate from a code location's metadata. Returns None if the definitions are not governed.

    Raises:
        SeveralGatesError: the definitions were governed with different options.
        ConfigError: the metadata does not have the form that `announce` writes.
    """
    entries = [value for key, value in sorted(metadata.items()) if key.startswith(GATE_PREFIX)]
    if not entries:
        return None
    gates = [_parse_gate_facts(value) for value in entries]
    first, *others = gates
    strip_asset_fields = partial(
        msgspec.structs.replace, stores={}, purposes={}, unseen=(), pooled=(), sources=SourceManifest()
    )
    if any(strip_asset_fields(other) != strip_asset_fields(first) for other in others):
        raise ConflictingGatesError(
            "The definitions in this code location were passed to govern() with conflicting options."
        )
    stores = {name: kind for gate in gates for name, kind in gate.stores.items()}
    purposes = {name: purpose for gate in gates for name, purpose in gate.purposes.items()}
    unseen = tuple(sorted({name for gate in gates for name in gate.unseen}))
    gate_sources = [gate.sources for gate in gates]
    pairs = [
        (name, [gate_source.lists[index] for index in indices])
        for gate_source in gate_sources
        for name, indices in gate_source.assets.items()
    ]
    sources = dict(pairs)
    return msgspec.structs.replace(
        first,
        stores=dict(sorted(stores.items())),
        purposes=purposes,
        unseen=unseen,
        pooled=tuple(sorted({name for facts in gates for name in facts.pooled})),
        sources=build_sources_spec(sources),
        # If two files have governed an asset, only its step knows which was the last.
        asks_at_step=first.asks_at_step or any(sources[name] != lists for name, lists in pairs),
    )


def _parse_gate_facts(value: object) -> GateFacts:
    text = value.value if isinstance(value, dg.TextMetadataValue) else None
    if not isinstance(text, str) or len(text) > FACTS_BYTES_MAX:
        raise ConfigError("Cannot read the metadata that govern() added to this code location.")
    try:
        return msgspec.json.decode(text, type=GateFacts)
    except (msgspec.DecodeError, RecursionError) as exc:
        raise ConfigError(
            "Cannot read the metadata that govern() added to this code location, probably because a"
            f" different version of Comity wrote it: {exc}"
        ) from exc
