"""Provides one node per test file. Each test has its own working directory, and therefore its own store."""

import shutil

import pytest

from script_clinic import run_script_clinic, run_source_step


@pytest.fixture(scope="module")
def running_clinic():
    with run_script_clinic() as clinic:
        yield clinic


@pytest.fixture(scope="module")
def patients_store_cache():
    """Return a cache that maps each version of `patients` to a store that contains it."""
    return {}


@pytest.fixture
def clinic(running_clinic, patients_store_cache, tmp_path, tmp_path_factory, monkeypatch):
    """Point `COMITY_HOME` at the node, and give the test a store with the latest version of `patients`."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COMITY_HOME", str(running_clinic.node.home))
    latest_version = (
        running_clinic.node.get_latest_version("patients")["actuation"] if patients_store_cache else ""
    )
    if latest_version not in patients_store_cache:
        store = tmp_path_factory.mktemp("store")
        latest_version = run_source_step("patients", store=store).versions[0].record
        patients_store_cache[latest_version] = store
    shutil.copytree(patients_store_cache[latest_version], "data")
    return running_clinic
