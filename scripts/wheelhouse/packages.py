"""Generate an SBOM for `comity[node,dagster,duckdb]`, or check its packages' licenses and security advisories.

`python -m wheelhouse.packages sbom|licences|advisories` inspects the current Python environment. Packages that Comity
doesn't depend on, such as test tools, are ignored. The result applies only to this Python version and platform.
"""

from __future__ import annotations

import argparse
import datetime as dt
import json
import os
import platform
import re
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterable, Mapping
from importlib.metadata import Distribution, distributions, version
from pathlib import Path
from typing import Any, Final

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from comity import __version__

ROOT: Final = "comity"
EXTRAS: Final = ("node", "dagster", "duckdb")
LEFT_OUT: Final = ("coincurve", "miniupnpc")
"""The dependencies of libp2p that the overrides in pyproject.toml keep from being installed."""
HERE: Final = Path(__file__).parent
OSV: Final = "https://api.osv.dev/v1/query"
KNOWN_VULNERABLE_PACKAGE: Final = "django==2.0"
"""An old release with dozens of advisories. A service that reports none for it is treated as unreachable."""
NOT_CHECKED_STATUS: Final = 75
"""The exit status of the `advisories` command if no service responded. scripts/check recognizes this status."""


def brought(installed: Iterable[Distribution], extras: Iterable[str] = EXTRAS) -> dict[str, set[str]]:
    """Map Comity and each of its transitive dependencies to its direct dependencies, using canonical package names."""
    # If two distributions have the same name, Python imports the first.
    by_name = {canonicalize_name(package.name): package for package in reversed(list(installed))}
    dependencies: dict[str, set[str]] = {}
    seen: set[tuple[str, str]] = set()
    pending = [(ROOT, extra) for extra in ("", *extras)]
    while pending:
        name, extra = pending.pop()
        if (name, extra) in seen:
            continue
        seen.add((name, extra))
        if name not in by_name:
            raise SystemExit(f"The required package {name} is not installed.")
        dependencies.setdefault(name, set())
        for requirement in map(Requirement, by_name[name].requires or ()):
            if requirement.marker is None or requirement.marker.evaluate({"extra": extra}):
                dependency = canonicalize_name(requirement.name)
                if dependency in LEFT_OUT:
                    continue
                dependencies[name].add(dependency)
                pending += [(dependency, requested_extra) for requested_extra in ("", *requirement.extras)]
    return dependencies


def generate_sbom() -> dict[str, Any]:
    """Generate a CycloneDX SBOM of this environment, without the packages that Comity does not depend on."""
    command = [
        *(
            sys.executable,
            "-P",
            "-m",
            "cyclonedx_py",
            "environment",
            "--no-validate",
            "--output-reproducible",
        ),
        *("--mc-type", "library", "--pyproject", str(HERE.parents[1] / "pyproject.toml"), sys.executable),
    ]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode:
        raise SystemExit(f"cyclonedx-py failed:\n{result.stderr}")
    document = json.loads(result.stdout)
    dependencies = brought(distributions())
    # Comity is the main component. The entry for its editable installation would reveal a local path.
    main = document["metadata"]["component"]
    main["version"] = __version__
    document["metadata"]["properties"] += [
        {"name": "comity:extras", "value": ",".join(EXTRAS)},
        {"name": "comity:python", "value": platform.python_version()},
        {"name": "comity:platform", "value": f"{platform.system()} {platform.machine()}"},
    ]
    components = {canonicalize_name(component["name"]): component for component in document["components"]} | {
        ROOT: main
    }
    document["components"] = [components[name] for name in sorted(dependencies) if name != ROOT]
    document["dependencies"] = [
        {
            "ref": components[name]["bom-ref"],
            "dependsOn": sorted(
                components[dependency]["bom-ref"] for dependency in dependencies[name] - {name}
            ),
        }
        for name in sorted(dependencies)
    ]
    return document


def find_license_problems(components: Iterable[Mapping[str, Any]], rules: Mapping[str, Any]) -> list[str]:
    """Describe each package that licences.toml does not allow. Every license that a package declares must be listed."""
    problems: list[str] = []
    for component in components:
        licenses: set[str] = set()
        for entry in component.get("licenses", ()):
            if "expression" in entry:
                licenses |= set(re.split(r" AND | OR |[()]", entry["expression"])) - {""}
            else:
                licenses.add(entry["license"].get("id") or entry["license"]["name"])
        reviewed = rules["packages"].get(canonicalize_name(component["name"]))
        accepted = (
            licenses == set(reviewed["says"]) if reviewed else licenses and licenses <= set(rules["allowed"])
        )
        if not accepted:
            names = ", ".join(sorted(licenses)) or "no license declared"
            problems.append(f"{component['name']} {component['version']}: {names}")
    return problems


def run_pip_audit(service: str, packages: Iterable[str], *options: str) -> subprocess.CompletedProcess[str]:
    """Run pip-audit against an OSV service for pinned `packages`. It exits with status 1 if it finds advisories."""
    with tempfile.NamedTemporaryFile("w", suffix=".txt") as listing:
        listing.write("\n".join(packages))
        listing.flush()
        command = [
            *(sys.executable, "-P", "-m", "pip_audit", "--requirement", listing.name, "--no-deps"),
            *("--disable-pip", "--strict", "--progress-spinner", "off", "--timeout", "10", *options),
            *("--vulnerability-service", "osv", "--osv-url", service),
        ]
        return subprocess.run(command, capture_output=True, text=True, check=False)


def check_advisories(wish: str, accepted: Mapping[str, Any], default: str = OSV) -> int:
    """Print the known security advisories for the installed dependencies, and return the exit status.

    Args:
        wish: `required`, `off`, the URL of an OSV service, or an empty string. See CONTRIBUTING.md.
        accepted: The accepted advisories from advisories.toml.
        default: The service to use if `wish` is not a URL.
    """
    if wish not in ("", "required", "off") and "://" not in wish:
        print(f"COMITY_ADVISORIES={wish} is invalid. Use `required`, `off`, or the URL of an OSV service.")
        return 1
    if wish == "off":
        print("The vulnerability check was skipped because COMITY_ADVISORIES=off.")
        return NOT_CHECKED_STATUS
    service = wish if "://" in wish else default
    if (
        KNOWN_VULNERABLE_PACKAGE.partition("==")[0]
        not in run_pip_audit(service, [KNOWN_VULNERABLE_PACKAGE]).stdout
    ):
        print(
            f"{service} is unreachable, or returned no advisories for a package with known vulnerabilities."
        )
        return 1 if wish else NOT_CHECKED_STATUS
    today = dt.datetime.now(dt.UTC).date()
    ignored = [f"--ignore-vuln={name}" for name, entry in accepted.items() if today <= entry["until"]]
    packages = [f"{name}=={version(name)}" for name in brought(distributions()) if name != ROOT]
    result = run_pip_audit(service, packages, *ignored)
    print(result.stdout + result.stderr)
    return result.returncode


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/sbom", description=__doc__)
    parser.add_argument("what", choices=("sbom", "licences", "advisories"), help=argparse.SUPPRESS)
    parser.add_argument(
        "--output",
        type=Path,
        default=Path("dist/comity.cdx.json"),
        help="File to write the SBOM to. Defaults to %(default)s.",
    )
    options = parser.parse_args()
    if options.what == "advisories":
        accepted = tomllib.loads((HERE / "advisories.toml").read_text("utf-8"))["accepted"]
        return check_advisories(os.environ.get("COMITY_ADVISORIES", ""), accepted)
    document = generate_sbom()
    if options.what == "licences":
        rules = tomllib.loads((HERE / "licences.toml").read_text("utf-8"))
        problems = find_license_problems(document["components"], rules)
        heading = "The licenses of these packages are not allowed by scripts/wheelhouse/licences.toml:"
        print("\n".join([heading, *problems]) if problems else "All package licenses are allowed.")
        return bool(problems)
    options.output.parent.mkdir(parents=True, exist_ok=True)
    text = json.dumps(document, indent=2, sort_keys=True, ensure_ascii=False)
    options.output.write_text(text + "\n", "utf-8")
    print(f"Wrote an SBOM with {len(document['components'])} packages to {options.output}.")
    return 0


if __name__ == "__main__":
    sys.exit(main())
