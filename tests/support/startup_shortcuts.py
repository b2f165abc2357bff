"""Shortens the startup and exit of Python programs that tests start.

`scripts/test` embeds this file in a `.pth` file, which runs it if `PYTEST_VERSION` is set. The organizations in the
full demo and the tests of installed wheels run without it.
"""

import atexit
import dataclasses
import gc
from typing import Any

_create_method: Any = getattr(dataclasses, "_create_fn", None)


def create_method_lazily(name: str, *definition: Any, **options: Any) -> Any:
    """Create a dataclass method that is compiled on its first call, because most are never called."""
    if name == "__init__":  # Libraries inspect the signature of `__init__`.
        return _create_method(name, *definition, **options)
    compiled: Any = None

    def method(*arguments: Any) -> Any:
        nonlocal compiled
        if compiled is None:
            compiled = _create_method(name, *definition, **options)
        return compiled(*arguments)

    method.__name__ = name
    return method


# A program that imports Dagster or dbt would spend a third of its time collecting garbage during imports and at exit.
gc.set_threshold(50_000, 20, 20)
atexit.register(gc.freeze)
# Python 3.13 no longer has this function.
if _create_method is not None:
    dataclasses.__dict__["_create_fn"] = create_method_lazily
