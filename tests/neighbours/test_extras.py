"""Tests the output, data lake, and pooling contracts against other versions of the optional dependencies.

The contract suites run with the lowest and newest versions that `pyproject.toml` allows, and with the current dbt.
"""

import json
import os
import subprocess
import tomllib

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from third_party_environments import FOLDER, ROOT, install_python_environment

pytestmark = pytest.mark.xdist_group("extras")

SETTINGS = tomllib.loads((ROOT / "pyproject.toml").read_text())
EXTRAS = ("node", "dagster", "duckdb", "postgresql", "spark", "iceberg", "delta", "buckets", "mcp")
"""The extras that the contracts use. `dagster` has all of `tables`."""
RANGES = [
    *SETTINGS["project"]["dependencies"],
    *(line for extra in EXTRAS for line in SETTINGS["project"]["optional-dependencies"][extra]),
]
TOOLS = (
    "pytest",
    "hypothesis",
    "moto",
    "s3fs",
    "polars",
    "dbt-",
    "dagster-dbt",
    "dagster-d",
    "dagster-iceberg",
)
TOOLS += ("dagster-polars", "psycopg", "pyiceberg")
"""The beginnings of the names of the further packages that these tests import."""
UNUSED = ("dagster-dlt", "dagster-docker", "dbt-snowflake", "dbt-spark")
CONTRACTS = {
    "outputs": ["tests/test_output_contract.py", "tests/sharing/test_file_checks.py"],
    "lakes": [
        "tests/steps/lakes",
        "tests/steps/python_api/test_step_lakes.py",
        "tests/dagster_bridge/gate/test_lake_tables.py",
    ],
    "pooling": ["tests/steps/pooling"],
    "dbt": ["tests/test_output_contract.py", "tests/steps/dbt", "-k", "dbt and not spark and not snowflake"],
}
PROTOBUF = [line for line in RANGES if line.startswith("protobuf")]
LOWEST_TOOLS = ("grpcio-health-checking>=1.71", "moto>=5.2.7", "dagster-polars>=0.27.12", "polars>=1.31")
"""The newest gRPC needs a newer protobuf. The tests need moto's chunked uploads, and Polars' `schema_mode`."""
CHOICES = {
    # dbt 1.9 asks for an older protobuf than the extra `node`.
    "lowest": (["--resolution", "lowest-direct", *LOWEST_TOOLS], PROTOBUF),
    "newest": ([], [*sorted(set(RANGES).difference(PROTOBUF)), "pyiceberg[pyiceberg-core,sql-sqlite]"]),
    # dbt runs without its experimental parser, whose installation needs more than a package index.
    "dbt": ([], ["dbt-core", "dbt-core-experimental-parser; python_version < '3'"]),
}
"""For each environment: the arguments of uv, and the requirements that override the caps of other packages."""


def install_programs(choice):
    """Installs an environment. Delete it from `.venv-neighbours` to get newer releases."""
    groups = SETTINGS["dependency-groups"]
    tools = [line for line in (*groups["test"], *groups["engines"]) if line.startswith(TOOLS)]
    tools = [line for line in tools if not line.startswith(UNUSED)]
    arguments, override_requirements = CHOICES[choice]
    FOLDER.mkdir(exist_ok=True)
    overrides_file = FOLDER / f"extras-{choice}.txt"
    overrides_file.write_text(
        "\n".join([*SETTINGS["tool"]["uv"]["override-dependencies"], *override_requirements])
    )
    return install_python_environment(
        f"extras-{choice}", *arguments, "--override", overrides_file, *RANGES, *tools, "-e", "."
    )


def read_versions(folder):
    command = [ROOT / "scripts/_uv", "pip", "list", "--python", folder / "python", "--format", "json"]
    listed = json.loads(subprocess.run(command, check=True, capture_output=True).stdout)
    package_names = {"dbt-core", *(canonicalize_name(Requirement(line).name) for line in RANGES)}
    return {entry["name"]: entry["version"] for entry in listed if entry["name"] in package_names}


@pytest.mark.parametrize(
    ("choice", "contract"),
    [
        *((end, name) for end in ("lowest", "newest") for name in ("outputs", "lakes", "pooling")),
        ("dbt", "dbt"),
    ],
)
def test_contract_suite_passes_with_dependency_versions(choice, contract, tmp_path):
    folder = install_programs(choice)
    print(read_versions(folder))  # noqa: T201  # pytest shows it after a failure, and with -s
    # Packages of such different ages warn about each other.
    options = ("-q", "--tb=short", "-W", "ignore", "-p", "no:anyio", f"--basetemp={tmp_path}")
    command = [folder / "python", "-P", "-m", "pytest", *options, *CONTRACTS[contract]]
    variables = os.environ | {"PATH": f"{folder}{os.pathsep}{os.environ['PATH']}"}
    # The other warehouses have their own dbt, so they would not test the versions in this environment.
    del variables["COMITY_NEIGHBOURS"]
    subprocess.run(command, cwd=ROOT, env=variables, check=True)
