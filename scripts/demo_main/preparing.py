"""Prepares the demo by creating each user's folder, the clinics' patient registries, and Python bytecode.

The organizations' OS users cannot write to the Python environment. Unless the user who starts the demo compiles a
module first, each of their programs would have to recompile it.
"""

from __future__ import annotations

import compileall
import importlib.util
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import pandas as pd

import comity
from demo_main.accounts import Account, can_read, can_write
from demo_main.orchestrators import build_dagster_yaml
from demo_main.organizations import Organization, Participants
from demo_main.patients import (
    NORTH_INSTITUTIONS,
    SOUTH_INSTITUTIONS,
    load_all_patients,
    select_clinic_patients,
)
from demo_main.processes import DemoError, ProcessResult, Supervisor

SITE: Final = Path(__file__).with_name("site")
PACKAGE: Final = Path(comity.__file__).parent
WARMUP_TIMEOUT_S: Final = 300.0
"""The timeout for the first import of all modules after an installation, which also writes their bytecode."""
_BYTECODE_SAMPLES: Final = (
    ("alembic", "command.py"),
    ("dagster", "_core/execution/api.py"),
    ("libp2p", "__init__.py"),
    ("lifelines", "__init__.py"),
    ("pandas", "__init__.py"),
    ("sqlalchemy", "engine/base.py"),
)
"""The files whose bytecode is checked, one for each package that is slow to compile."""


def prepare_folders_and_bytecode(cast: Participants, supervisor: Supervisor) -> None:
    """Create the participants' folders, and compile any missing bytecode."""
    with ThreadPoolExecutor(2) as pool:
        # If all organizations run as the current user, their programs can write bytecode themselves.
        separate = cast.north.account.uid is not None
        missing = separate and not _has_readable_bytecode()
        if separate:
            # Compile each folder separately, because compileall does not follow symlinks, and these folders are
            # symlinked in the repository.
            for folder in (*PACKAGE.iterdir(), SITE.parent):
                if folder.is_dir():
                    compileall.compile_dir(folder, quiet=2)
        warmups = [pool.submit(_warm_bytecode_cache, supervisor)] if missing else []
        # The first command imports all the modules that later commands need, and writes their bytecode.
        warmups.append(
            pool.submit(supervisor.run, ["comity", "--version"], Account(), {}, Path("/"), WARMUP_TIMEOUT_S)
        )
        cast.exchange.mkdir(mode=0o755)
        cast.exchange.chmod(0o755)
        for organization in cast.organizations:
            _create_organization_folder(organization, cast.exchange)
        for subject in cast.subjects:
            subject.account.create_folder(subject.place)
        for future in warmups:
            if (result := future.result()).status != 0:
                raise DemoError(f"The demo's programs failed to start:\n{result.errors}")


def _has_readable_bytecode() -> bool:
    """Check whether the packages that are slow to compile already have bytecode that every user can read."""
    for package, file in _BYTECODE_SAMPLES:
        spec = importlib.util.find_spec(package)
        if spec is None or spec.origin is None:
            return False
        cached = Path(importlib.util.cache_from_source(str(Path(spec.origin).parent / file)))
        if not cached.exists() or not cached.stat().st_mode & 0o004:
            return False
    return True


def _create_organization_folder(organization: Organization, exchange: Path) -> None:
    account = organization.account
    account.create_folder(organization.place)
    account.create_folder(organization.logs)
    # Only the owner can write here, but everyone can read.
    account.create_folder(exchange / organization.member, 0o755)
    if organization.project:
        account.create_folder(organization.dagster_home)
        account.write_file(organization.dagster_home / "dagster.yaml", build_dagster_yaml(organization))
        project = account.create_folder(organization.project_folder)
        site = SITE / organization.project
        for source in sorted(site.rglob("*")):
            target = project / source.relative_to(site)
            if source.is_dir():
                account.create_folder(target)
            else:
                account.write_file(target, source.read_bytes())


def _warm_bytecode_cache(supervisor: Supervisor) -> ProcessResult:
    return supervisor.run(
        [sys.executable, "-P", "-m", "demo_main.warming"],
        Account(),
        # Override any inherited PYTHONDONTWRITEBYTECODE, because writing bytecode is this program's purpose.
        {**os.environ, "PYTHONPATH": str(Path(__file__).parents[1]), "PYTHONDONTWRITEBYTECODE": ""},
        Path("/"),
        WARMUP_TIMEOUT_S,
    )


def load_patients(cast: Participants) -> pd.DataFrame:
    """Load the study's patients, write each clinic's share to a registry file in its folder, and return them all."""
    patients = load_all_patients()
    for organization, institutions in ((cast.north, NORTH_INSTITUTIONS), (cast.south, SOUTH_INSTITUTIONS)):
        registry = organization.account.create_folder(organization.place / "registry")
        rows = select_clinic_patients(patients, institutions)
        organization.account.write_file(registry / "patients.csv", rows.to_csv(index=False).encode())
    return patients


def check_folder_isolation(cast: Participants) -> tuple[int, list[str]]:
    """Have each organization try to read the other organizations' folders and write to their exchange subfolders.

    Return the number of attempts, and a description of each attempt that succeeded.
    """
    attempts = 0
    breaches = []
    for organization in cast.organizations:
        for other in cast.organizations:
            if organization is other:
                continue
            attempts += 2
            if can_read(organization.account, other.place):
                breaches.append(f"{organization.title} can read the directory of {other.title}")
            if can_write(organization.account, cast.exchange / other.member):
                breaches.append(f"{organization.title} can write to the shared directory of {other.title}")
    return attempts, breaches
