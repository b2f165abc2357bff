"""Prepare the demo: homes with their owners, the clinics' registries, and byte code for all users.

The organizations' own users may not write into the environment. If this user had not compiled a module, each of their
programs would compile it again.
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
from demo_main.accounts import Account, may_read, may_write
from demo_main.orchestrators import governed_instance
from demo_main.organizations import Cast, Organization
from demo_main.patients import NORTH, SOUTH, all_patients, clinic_patients
from demo_main.processes import DemoError, Finished, Supervisor

SITE: Final = Path(__file__).with_name("site")
PACKAGE: Final = Path(comity.__file__).parent
WARM_S: Final = 300.0
"""Longest time for the first import of all modules after an installation, which also writes byte code."""
_COMPILED: Final = (
    ("alembic", "command.py"),
    ("dagster", "_core/execution/api.py"),
    ("libp2p", "__init__.py"),
    ("lifelines", "__init__.py"),
    ("pandas", "__init__.py"),
    ("sqlalchemy", "engine/base.py"),
)
"""Files whose byte code is checked: one file of each package that takes long to compile."""


def prepare(cast: Cast, supervisor: Supervisor) -> None:
    """Make the homes, and write missing byte code."""
    with ThreadPoolExecutor(2) as pool:
        # If all organizations are this user, their programs write byte code themselves.
        separate = cast.north.account.uid is not None
        missing = separate and not _byte_code_is_there()
        if separate:
            # Compile each folder separately: compileall follows no links, and the repository has links for these.
            for folder in (*PACKAGE.iterdir(), SITE.parent):
                if folder.is_dir():
                    compileall.compile_dir(folder, quiet=2)
        warmed = [pool.submit(_warm, supervisor)] if missing else []
        # The first command imports everything for all others, and writes byte code.
        warmed.append(pool.submit(supervisor.run, ["comity", "--version"], Account(), {}, Path("/"), WARM_S))
        cast.exchange.mkdir(mode=0o755)
        cast.exchange.chmod(0o755)
        for organization in cast.organizations:
            _make_home(organization, cast.exchange)
        for subject in cast.subjects:
            subject.account.folder(subject.place)
        for future in warmed:
            if (done := future.result()).status != 0:
                raise DemoError(f"The demo's programs failed to start:\n{done.errors}")


def _byte_code_is_there() -> bool:
    """Whether the slow packages were compiled before, and everybody may read their byte code."""
    for package, file in _COMPILED:
        spec = importlib.util.find_spec(package)
        if spec is None or spec.origin is None:
            return False
        cached = Path(importlib.util.cache_from_source(str(Path(spec.origin).parent / file)))
        if not cached.exists() or not cached.stat().st_mode & 0o004:
            return False
    return True


def _make_home(organization: Organization, exchange: Path) -> None:
    account = organization.account
    account.folder(organization.place)
    account.folder(organization.logs)
    # Only the owner can write here, and everybody can read.
    account.folder(exchange / organization.member, 0o755)
    if organization.project:
        account.folder(organization.dagster_home)
        account.file(organization.dagster_home / "dagster.yaml", governed_instance(organization))
        project = account.folder(organization.project_folder)
        site = SITE / organization.project
        for source in sorted(site.rglob("*")):
            place = project / source.relative_to(site)
            if source.is_dir():
                account.folder(place)
            else:
                account.file(place, source.read_bytes())


def _warm(supervisor: Supervisor) -> Finished:
    return supervisor.run(
        [sys.executable, "-P", "-m", "demo_main.warming"],
        Account(),
        # Write byte code whatever the environment says, because that is the purpose of this program.
        {**os.environ, "PYTHONPATH": str(Path(__file__).parents[1]), "PYTHONDONTWRITEBYTECODE": ""},
        Path("/"),
        WARM_S,
    )


def load_patients(cast: Cast) -> pd.DataFrame:
    """Load all patients of the study, and write each clinic's own registry into its home."""
    patients = all_patients()
    for organization, institutions in ((cast.north, NORTH), (cast.south, SOUTH)):
        registry = organization.account.folder(organization.place / "registry")
        rows = clinic_patients(patients, institutions)
        organization.account.file(registry / "patients.csv", rows.to_csv(index=False).encode())
    return patients


def intrusions(cast: Cast) -> tuple[int, list[str]]:
    """Try to read every other organization's home, and to write into its part of the exchange.

    Returns the number of attempts, and the attempts that succeeded.
    """
    tried, breaches = 0, []
    for one in cast.organizations:
        for other in cast.organizations:
            if one is other:
                continue
            tried += 2
            if may_read(one.account, other.place):
                breaches.append(f"{one.title} can read the directory of {other.title}")
            if may_write(one.account, cast.exchange / other.member):
                breaches.append(f"{one.title} can write to the shared directory of {other.title}")
    return tried, breaches
