"""One node for each file of tests. Each test has a working directory, and so a store, of its own."""

import shutil

import pytest

from script_clinic import run_script_clinic, run_source_step


@pytest.fixture(scope="module")
def running():
    with run_script_clinic() as clinic:
        yield clinic


@pytest.fixture(scope="module")
def stores():
    """By version of `patients`, a store that has it."""
    return {}


@pytest.fixture
def clinic(running, stores, tmp_path, tmp_path_factory, monkeypatch):
    """The environment names the node, and the store has the newest version of `patients`."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COMITY_HOME", str(running.node.home))
    newest = running.node.version("patients")["actuation"] if stores else ""
    if newest not in stores:
        store = tmp_path_factory.mktemp("store")
        newest = run_source_step("patients", store=store).versions[0].record
        stores[newest] = store
    shutil.copytree(stores[newest], "data")
    return running
