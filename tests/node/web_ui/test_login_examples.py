"""Tests the manual's login settings against a fake provider that sends each vendor's claim format."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import pytest

from comity.node.node_dir.config import Config, read_config
from comity.node.node_dir.oidc_client import LoginNotAllowedError, OidcProvider
from comity.node.node_dir.private_files import write_file
from login_providers import SECRET, FakeOidcProvider, run_fake_provider
from system_tools import ROOT

BASE_SETTINGS = """
member = "clinic.example"
node = "spiffe://clinic.example/node/n1"
[page]
listen = "127.0.0.1:8410"
"""


def load_example(directory: Path, vendor: str) -> Config:
    section = (ROOT / "docs/node-reference.md").read_text().split(f"### Logins with {vendor}\n")[1]
    write_file(
        directory / "node.toml", (BASE_SETTINGS + section.split("```")[1].removeprefix("toml")).encode()
    )
    write_file(directory / "login.secret", SECRET.encode())
    return read_config(directory / "node.toml")


def set_membership(fake_provider: FakeOidcProvider, vendor: str, scopes: list[str], team: str) -> None:
    if vendor == "Keycloak":
        fake_provider.claims["groups"] = [f"/{team}", "/contractors/data-protection"]
    elif vendor == "Okta":
        # The org authorization server issues a thin ID token, and lists the groups only in UserInfo.
        fake_provider.claims["groups"] = None
        if "groups" in scopes:
            fake_provider.user["groups"] = ["Everyone", team]
    else:
        # This user is in more than 200 groups.
        fake_provider.claims |= {"roles": [team], "groups": None, "_claim_names": {"groups": "src1"}}


@pytest.mark.parametrize("vendor", ["Keycloak", "Okta", "Microsoft Entra"])
def test_example_admits_only_members_of_the_team(temp_dir: Path, vendor: str) -> None:
    config = load_example(temp_dir, vendor)
    with run_fake_provider() as fake_provider:
        fake_provider.claims["aud"] = config.login_client_id
        provider = OidcProvider(temp_dir, replace(config, login_issuer=fake_provider.issuer))
        scopes = parse_qs(urlsplit(provider.build_login_url({})).query)["scope"][0].split()
        login = ("nonce", "verifier", "https://comity.clinic.example/login", "nonce")

        set_membership(fake_provider, vendor, scopes, "data-protection")
        user = provider.log_in(*login)
        provider.recheck_access(user)

        set_membership(fake_provider, vendor, scopes, "sales")
        with pytest.raises(LoginNotAllowedError):
            provider.recheck_access(user)
        with pytest.raises(LoginNotAllowedError):
            provider.log_in(*login)
