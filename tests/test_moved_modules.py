"""Tests that moved modules can still be imported by their old names."""

from importlib import import_module

import pytest

from comity.moved_modules import MOVED


def test_old_module_name_resolves_to_current_module():
    for old in MOVED.keys() - {"node.client.sql"}:
        module = import_module(f"comity.{old}")
        assert module is import_module(f"comity.{MOVED[old]}")
        assert module.__spec__.name == f"comity.{MOVED[old]}"


def test_legacy_signing_hand_module_still_exports_its_names():
    from comity.node import signing_hand

    assert signing_hand.whole_pattern("clinic.example", "visits") == "clinic.example/visits"
    assert signing_hand.Hand is import_module(f"comity.{MOVED['node.signing_hand']}").Hand


def test_unknown_module_raises_module_not_found():
    with pytest.raises(ModuleNotFoundError):
        import_module("comity.node.absent")
