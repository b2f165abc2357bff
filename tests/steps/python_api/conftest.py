"""Provides one node per test file. Each test has its own working directory, and therefore its own store."""

import shutil

import pytest

from script_clinic import run_script_clinic, run_source_step


@pytest.fixture(scope="module")
def running():
    with run_script_clinic() as clinic:
        yield clinic


@pytest.fixture(scope="module")
def stores():
    """Return a cache that maps each version of `patients` to a store that contains it."""
    return {}


@pytest.fixture
def clinic(running, stores, tmp_path, tmp_path_factory, monkeypatch):
    """Point `COMITY_HOME` at the node, and give the test a store with the latest version of `patients`."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COMITY_HOME", str(running.node.home))
    newest = running.node.get_latest_version("patients")["actuation"] if stores else ""
    if newest not in stores:
        store = tmp_path_factory.mktemp("store")
        newest = run_source_step("patients", store=store).versions[0].record
        stores[newest] = store
    shutil.copytree(stores[newest], "data")
    return running
