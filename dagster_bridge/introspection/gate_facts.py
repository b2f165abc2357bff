"""Passes the options of `govern` to the run launcher through a code location's metadata.

The launcher sends each step's intent before the run starts. It needs these options in order to build the same intent
that the step will build later. `govern` therefore adds them to the metadata of the `Definitions` object. Other
processes can read that metadata, but the Dagster UI doesn't show it.

The metadata also contains a code hash and a package list, both measured in Dagster's code server process. Each step
measures them again in its own process.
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
from comity.steps.evidence.sources import build_source_manifest
from comity.steps.storage.interfaces import Reversibility

GATE_PREFIX: Final = "comity/gate/"
FACTS_BYTES_MAX: Final = 4_194_304
"""The maximum size of the serialized options, enough for about 10,000 assets, each with a store and a purpose."""
SOURCES_BYTES_MAX: Final = 2_097_152
"""The maximum size of the list of all assets' source files, which is half the limit for a request to the node. Above
this size, the launcher sends no intents, and each step sends its own intent when it starts.
"""


class GateFacts(msgspec.Struct, frozen=True):
    """The `govern` settings that the run launcher needs in order to send the same intents as the steps would.

    Attributes:
        asks_at_step: whether each step must send its own intent, so that the launcher sends none. This is the case, for
            example, if the steps sign the run's launch ticket themselves.
        stores: for each asset, whether its store can roll back an invalidated version.
        purposes: the purpose of each asset that declares one.
        unseen: the assets whose declared columns Comity cannot check.
        pooled: the assets that are results of pooled queries.
    """

    code: str
    context: StepMeasurement
    purpose: str = ""
    credential: str = ""
    location: str = ""
    revision: str = ""
    asks_at_step: bool = False
    stores: dict[str, Reversibility] = {}  # safe, because msgspec copies the default
    purposes: dict[str, str] = {}
    unseen: tuple[str, ...] = ()
    sources: SourceManifest = msgspec.field(default_factory=SourceManifest)
    pooled: tuple[str, ...] = ()


class ConflictingGatesError(ConfigError):
    """Merged definitions were passed to `govern` with different options.

    Another process can't determine which options apply to which asset.
    """


def write_gate_facts(definitions: dg.Definitions, facts: GateFacts) -> None:
    """Add the options of `govern` to the metadata of `definitions`, modifying it in place.

    Raises:
        `ConfigError`: if this Dagster version stores the metadata in an immutable format.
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
    """Read the options of `govern` from a code location's metadata, or return `None` if it is not governed.

    Raises:
        ConflictingGatesError: if the definitions were governed with different options.
        `ConfigError`: if the metadata is not in the format that `write_gate_facts` writes.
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
        sources=build_source_manifest(sources),
        # If two files governed the same asset, only the asset's step knows which of them came last.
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
