"""Tests the checks on installed dependencies: licenses, known vulnerabilities, and the bill of materials.

Each check is given a violation to detect. Advisories come from a fake OSV service on the loopback interface.
"""

from __future__ import annotations

import datetime as dt
import http.server
import json
import socket
import threading
import tomllib
from collections.abc import Iterator
from importlib.metadata import PathDistribution, distributions
from pathlib import Path
from typing import Any

import pytest
from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator

from comity import __version__
from wheelhouse import packages

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
RULES = tomllib.loads((ROOT / "scripts/wheelhouse/licences.toml").read_text())


def test_dependency_graph_includes_only_required_transitive_packages(tmp_path: Path) -> None:
    def create_distribution(name: str, *needs: str) -> PathDistribution:
        folder = tmp_path / f"{name}-1.0.dist-info"
        folder.mkdir()
        lines = (f"Name: {name}", *(f"Requires-Dist: {requirement}" for requirement in needs), "")
        (folder / "METADATA").write_text("\n".join(lines))
        return PathDistribution(folder)

    comity = create_distribution("comity", 'one; extra == "node"', 'tool; extra == "development"')
    first_package = create_distribution(
        "one", 'Two[more]; python_version >= "3"', 'tool; python_version < "3"'
    )
    second_package = create_distribution("two", 'deep; extra == "more"', 'tool; extra == "less"')
    transitive_package = create_distribution("deep")
    tool = create_distribution("tool")
    needs = {"comity": {"one"}, "one": {"two"}, "two": {"deep"}, "deep": set()}
    assert packages.brought([comity, first_package, second_package, transitive_package, tool]) == needs
    with pytest.raises(SystemExit, match="package deep is not installed"):
        packages.brought([comity, first_package, second_package, tool])


CLASSIFIER = "License :: OSI Approved :: "


@pytest.mark.parametrize(
    ("name", "licenses", "accepted"),
    [
        ("plain", [{"license": {"id": "MIT"}}], True),
        ("several", [{"expression": "(MIT OR Apache-2.0) AND Zlib"}], True),
        (
            "both",
            [{"license": {"id": "MIT"}}, {"license": {"name": f"{CLASSIFIER}Apache Software License"}}],
            True,
        ),
        ("Jinja2", [{"license": {"name": f"{CLASSIFIER}BSD License"}}], True),
        ("cedarpy", [], True),
        ("forbidden", [{"license": {"id": "AGPL-3.0-only"}}], False),
        ("half", [{"expression": "MIT AND GPL-3.0-only"}], False),
        ("excepted", [{"expression": "Apache-2.0 WITH LLVM-exception"}], False),
        ("twice", [{"license": {"id": "MIT"}}, {"license": {"name": "Free for non-commercial use"}}], False),
        ("vague", [{"license": {"name": f"{CLASSIFIER}BSD License"}}], False),
        ("silent", [], False),
        # A person has read the licence of these two. They say something else than at that time.
        ("jinja2", [{"license": {"name": "License :: Other/Proprietary License"}}], False),
        ("cedarpy", [{"license": {"id": "MIT"}}], False),
    ],
)
def test_package_with_disallowed_license_is_reported(
    name: str, licenses: list[Any], *, accepted: bool
) -> None:
    problems = packages.find_license_problems([{"name": name, "version": "1.0", "licenses": licenses}], RULES)
    assert [problem.partition(":")[0] for problem in problems] == ([] if accepted else [f"{name} 1.0"])


@pytest.mark.slow
def test_sbom_is_complete_valid_and_reproducible() -> None:
    sbom = packages.generate_sbom()
    text = json.dumps(sbom)
    assert text == json.dumps(packages.generate_sbom())
    names = {component["name"].lower().replace("_", "-") for component in sbom["components"]}
    assert {"libp2p", "dagster", "cedarpy", "pynacl", "wsproto"} <= names
    # Tools of the tests and checks are installed beside and are not brought along.
    assert not {"pytest", "mypy", "comity"} & names
    described_refs = {dependency["ref"] for dependency in sbom["dependencies"]}
    assert described_refs == {"root-component", *(component["bom-ref"] for component in sbom["components"])}
    assert sbom["metadata"]["component"]["version"] == __version__
    assert str(ROOT) not in text
    # The schema is slow, and few components say the same about the form.
    small_sbom = {**sbom, "components": sbom["components"][:4]}
    assert JsonStrictValidator(SchemaVersion.V1_6).validate_str(json.dumps(small_sbom)) is None


class FakeOsvHandler(http.server.BaseHTTPRequestHandler):
    """An OSV service that warns of `vulnerable_packages`, and remembers the packages that it was asked about."""

    vulnerable_packages: tuple[str, ...]
    queried_packages: set[str]

    def do_POST(self) -> None:
        query = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        package = query["package"]["name"]
        self.queried_packages.add(package)
        events = [{"introduced": "0"}, {"fixed": "9999"}]
        affected = {"package": query["package"], "ranges": [{"type": "ECOSYSTEM", "events": events}]}
        known = {"id": f"OSV-{package}", "summary": "planted", "affected": [affected]}
        body = json.dumps({"vulns": [known]} if package in self.vulnerable_packages else {}).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:  # noqa: A002 - the name is the base's
        """Say nothing."""


@pytest.fixture
def osv_url() -> Iterator[str]:
    """The URL of an OSV service. Tests set what it warns of."""
    FakeOsvHandler.vulnerable_packages, FakeOsvHandler.queried_packages = ("django",), set()
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), FakeOsvHandler) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield f"http://127.0.0.1:{server.server_address[1]}/v1/query"
        server.shutdown()
        thread.join()


def test_advisory_check_covers_all_packages_and_exemptions_expire(
    osv_url: str, capsys: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    FakeOsvHandler.vulnerable_packages = ("django", "msgpack")
    expired_waivers, valid_waivers = (
        {"OSV-msgpack": {"until": dt.date(year, 1, 1)}} for year in (2025, 9999)
    )
    assert packages.check_advisories(osv_url, expired_waivers) == 1
    assert "OSV-msgpack" in capsys.readouterr().out
    assert FakeOsvHandler.queried_packages == set(packages.brought(distributions())) - {"comity"} | {"django"}
    # One package is enough to show that its advisory is accepted.
    monkeypatch.setattr(packages, "brought", lambda _: {"msgpack": set()})
    assert packages.check_advisories(osv_url, valid_waivers) == 0


def test_unreachable_or_empty_advisory_service_does_not_pass(osv_url: str) -> None:
    FakeOsvHandler.vulnerable_packages = ()
    with socket.socket() as closed:
        # It is bound and does not listen: connections are refused.
        closed.bind(("127.0.0.1", 0))
        unreachable_url = f"http://127.0.0.1:{closed.getsockname()[1]}/v1/query"
        assert packages.check_advisories("", {}, default=unreachable_url) == packages.NOT_CHECKED_STATUS
        assert packages.check_advisories("required", {}, default=osv_url) == 1
        assert packages.check_advisories("", {}, default=osv_url) == packages.NOT_CHECKED_STATUS
        assert packages.check_advisories("required", {}, default=unreachable_url) == 1
    assert packages.check_advisories("off", {}) == packages.NOT_CHECKED_STATUS
    assert packages.check_advisories("yes", {}) == 1
