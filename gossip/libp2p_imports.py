"""Imports libp2p without two of its dependencies, which have no wheels for Python 3.14.

libp2p imports `coincurve` for secp256k1 keys, and `miniupnpc` to open ports on a router. A node accepts only Ed25519
keys, and never opens a port on a router, so placeholders take their place. They are used even if the real packages are
installed, so that every node behaves alike. Import this module before anything from libp2p.
"""

import importlib
import sys
from types import ModuleType


class _UnsupportedKey:
    """Replaces the key classes of `coincurve`. It rejects every key, with the error that they raise for a bad one."""

    def __init__(self, _data: bytes | None = None) -> None:
        message = "secp256k1 keys are not supported"
        raise ValueError(message)


def _import_libp2p() -> None:
    """Import libp2p with the placeholders, and then remove them so that no other library mistakes them for real."""
    coincurve = ModuleType("coincurve")
    vars(coincurve).update(PrivateKey=_UnsupportedKey, PublicKey=_UnsupportedKey)
    placeholders = {"coincurve": coincurve, "miniupnpc": ModuleType("miniupnpc")}
    names = placeholders.keys() - sys.modules.keys()
    for name in names:
        sys.modules[name] = placeholders[name]
    try:
        importlib.import_module("libp2p")
    finally:
        for name in names:
            del sys.modules[name]


_import_libp2p()
