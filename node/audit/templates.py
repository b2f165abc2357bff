"""Loads `comity audit --template`: the demands of a law or a review, each beside the records that answer it."""

from __future__ import annotations

import tomllib
from functools import cache
from importlib.resources import files

import msgspec


class Demand(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One demand of a law or a review. `at` is its place in the source.

    Attributes:
        answer, cannot: what the records show of it, and what they cannot show.
        by, outcomes: the page counts the rows with these outcomes by these fields.
    """

    at: str
    demand: str
    answer: str = ""
    cannot: str = ""
    by: tuple[str, ...] = ()
    outcomes: tuple[str, ...] = ()


class Template(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The demands of one source.

    Attributes:
        leaves_out: the parts of the source that no demand summarizes.
        applies: limits of the source itself.
    """

    title: str
    source: str
    leaves_out: str
    demands: tuple[Demand, ...]
    applies: str = ""


@cache
def templates() -> dict[str, Template]:
    text = files("comity.node.audit").joinpath("templates.toml").read_text(encoding="utf-8")
    return msgspec.convert(tomllib.loads(text), dict[str, Template])
