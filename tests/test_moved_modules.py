"""Tests that moved modules can still be imported by their old names."""

import subprocess
import sys
from importlib import import_module

import pytest

from comity.moved_modules import MOVED


def test_old_module_name_resolves_to_current_module():
    for old, new in MOVED.items():
        module = import_module(f"comity.{old}")
        current = import_module(f"comity.{new}")
        # An old package name is only a placeholder, through which its modules' old names are imported.
        assert module is current or hasattr(current, "__path__")
        assert current.__spec__.name == f"comity.{new}"


def test_legacy_signing_hand_module_still_exports_its_names():
    from comity.node import signing_hand

    assert signing_hand.whole_pattern("clinic.example", "visits") == "clinic.example/visits"
    assert signing_hand.Hand is import_module(f"comity.{MOVED['node.signing_hand']}").Hand


def test_unknown_module_raises_module_not_found():
    with pytest.raises(ModuleNotFoundError):
        import_module("comity.node.absent")


def test_old_module_name_runs_with_python_m():
    def run(module):
        return subprocess.run(
            [sys.executable, "-P", "-m", module], capture_output=True, text=True, check=False
        )

    old = run("comity.node.local")
    new = run("comity.node.local_node")
    assert "local_node/__main__.py" in old.stderr
    assert (old.returncode, old.stderr.splitlines()[-1]) == (new.returncode, new.stderr.splitlines()[-1])
