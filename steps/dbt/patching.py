"""Replaces a function or method of dbt with a wrapper."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from inspect import signature
from typing import Any


def patch_method(
    owner: Any, name: str, wrapper: Callable[[Callable[[], Any], Mapping[str, Any]], Any]
) -> None:
    """Replace the method `name` of `owner` with `wrapper`.

    The wrapper receives a callable that invokes the original method, and the call's arguments keyed by name.
    """
    original = getattr(owner, name)
    parameters = signature(original)

    @functools.wraps(original)
    def call_wrapper(*args: Any, **kwargs: Any) -> Any:
        arguments = parameters.bind(*args, **kwargs).arguments
        return wrapper(functools.partial(original, *args, **kwargs), arguments)

    setattr(owner, name, call_wrapper)
