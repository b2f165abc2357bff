"""Tests the warnings about asset patterns that no policy covers."""

from __future__ import annotations

from comity.node.signing.known_names import KnownNames

KNOWN = KnownNames(("shop.example",), (), (), (), ("shop.example/exports/**",))


def test_uncovered_pattern_gets_one_warning_that_suggests_only_a_similar_name() -> None:
    (warning,) = KNOWN.list_asset_warnings(["shop.example/drafts/**"] * 2)
    assert ("exports" in warning, "[[assets]]" in warning) == (False, True)
    (warning,) = KNOWN.list_asset_warnings(["shop.example/exprots/**"])
    assert "exports/**" in warning
