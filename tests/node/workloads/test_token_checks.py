"""Token validation, key caching, subject patterns, and the client's token sources, with an issuer on loopback."""

import base64
import itertools
import json
import random
import time

import pytest
import trio
from joserfc import jwk, jwt

from comity.node.client import InvalidTokenError
from comity.node.client.node_errors import WorkloadUnverifiedError
from comity.node.client.platform_tokens import resolve_token
from comity.node.client.problems import RequestRefusedError
from comity.node.node_dir.worker_tokens import TokenIssuer, WorkerToken, WorkloadTrust
from comity.node.workloads.authentication import WorkloadAuthenticator
from comity.node.workloads.issuer_keys import FETCH_INTERVAL_S_MIN, KEY_AGE_S_MAX, REFRESH_INTERVAL_S
from comity.node.workloads.subjects import has_common_subject, matches_subject
from comity.protocol.bodies.workloads import Workload
from manual_clock import ManualClock
from workload_issuer import JOB_SECRET, JOB_SUBJECT, run_workload_issuer

AUDIENCE = "spiffe://clinic.example/node/n1"


class Verifier:
    def __init__(self, issuer):
        self.issuer = issuer
        self.clock = ManualClock(int(time.time()))
        trust = WorkloadTrust(TokenIssuer(issuer.url), AUDIENCE, JOB_SUBJECT, launchers=("daemon-*",))
        self.workers = [WorkerToken("ci", "", ("*/**",), "production", 0, 0, trust=trust)]
        self.authenticator = WorkloadAuthenticator(self.clock)

    def issue(self, **claims):
        return self.issuer.issue(JOB_SUBJECT, AUDIENCE, **{"exp": self.clock.now() + 10**6, **claims})

    async def accept(self, token):
        return (await self.authenticator.authenticate(token, self.workers))[1]

    async def reject(self, token, status=401):
        with pytest.raises(RequestRefusedError) as raised:
            await self.accept(token)
        assert raised.value.status == status, raised.value.message
        assert token not in raised.value.message
        return raised.value.message


@pytest.fixture
def verifier():
    with run_workload_issuer() as issuer:
        yield Verifier(issuer)


def encode_part(value):
    return base64.urlsafe_b64encode(json.dumps(value).encode()).decode().rstrip("=")


async def test_identifies_workload_and_launcher(verifier):
    expected = Workload("ci", verifier.issuer.url, JOB_SUBJECT)
    assert await verifier.accept(verifier.issue()) == expected
    assert await verifier.accept(verifier.issue(aud=["other", AUDIENCE])) == expected
    assert await verifier.accept(verifier.issue(sub="daemon-1")) is None
    verifier.workers *= 2
    assert "more than one" in await verifier.reject(verifier.issue())


async def test_rejects_each_invalid_token_with_its_reason(verifier):
    header, claims, signature = verifier.issue().split(".")
    other_claims = verifier.issue(jti="other").split(".")[1]
    symmetric_token_parts = jwt.encode({"alg": "HS256"}, {}, jwk.OctKey.generate_key()).split(".")
    for token, reason in (
        (verifier.issue(aud=AUDIENCE + "0"), "wrong audience"),
        (verifier.issue(aud=[]), "wrong audience"),
        (verifier.issue(sub="daemon-1", aud="other"), "wrong audience"),
        (verifier.issue(sub=JOB_SUBJECT + "-2"), "matches no trusted workload"),
        (verifier.issue(exp=verifier.clock.now() - 1), "expired 1 s ago"),
        (verifier.issue(exp=None), "missing required field `exp`"),
        (verifier.issue(nbf=verifier.clock.now() + 600), "not valid yet"),
        (f"{encode_part({'alg': 'none'})}.{claims}.", "unsigned"),
        (f"{header}.{claims}.", "unsigned"),
        (f"{header}.{other_claims}.{signature}", "signature is invalid"),
        (f"{symmetric_token_parts[0]}.{claims}.{symmetric_token_parts[2]}", "'HS256' is not supported"),
        ("a.b.c", "not a valid OpenID Connect token"),
    ):
        assert reason in await verifier.reject(token)


async def test_accepts_header_with_certificate_chain_up_to_the_token_limit(verifier):
    [key] = verifier.issuer.keys
    claims = jwt.decode(verifier.issue(), key).claims

    def issue(certificates):
        return jwt.encode({"alg": "RS256", "kid": key.kid, "x5c": ["A" * 2_000] * certificates}, claims, key)

    assert await verifier.accept(issue(3))
    assert "but the maximum is" in await verifier.reject(issue(9))


async def test_never_contacts_an_issuer_that_is_not_configured(verifier):
    with run_workload_issuer() as other:
        assert "trusts no workload from" in await verifier.reject(other.issue(JOB_SUBJECT, AUDIENCE))
        foreign_token = other.issue(JOB_SUBJECT, AUDIENCE, iss=verifier.issuer.url)
        assert "not signed with any current key" in await verifier.reject(foreign_token)
        assert other.requests == []


async def test_damaged_tokens_are_always_rejected_cleanly(verifier):
    rng = random.Random(89)
    token = verifier.issue()
    for _ in range(500):
        index = rng.randrange(len(token) - 2)
        damaged_token = token[:index] + rng.choice(("", "..", "\xff", "AAAA", "{", "=")) + token[index + 1 :]
        with pytest.raises(RequestRefusedError):
            await verifier.accept(damaged_token)


async def test_follows_key_rotation_without_flooding_the_issuer(verifier):
    issuer = verifier.issuer
    old = verifier.issue()
    async with trio.open_nursery() as nursery:
        for _ in range(20):
            nursery.start_soon(verifier.accept, old)
    issuer.add_key()
    new = verifier.issue()
    assert "checks for new keys" in await verifier.reject(new, 503)
    assert issuer.requests.count("/keys") == 1

    verifier.clock.advance(FETCH_INTERVAL_S_MIN)
    assert await verifier.accept(new)
    assert await verifier.accept(old)
    del issuer.keys[0]
    verifier.clock.advance(REFRESH_INTERVAL_S)
    assert "not signed with any current key" in await verifier.reject(old)


async def test_uses_cached_keys_during_an_outage_until_they_are_too_old(verifier):
    token = verifier.issue()
    assert await verifier.accept(token)
    verifier.issuer.is_down = True
    verifier.clock.advance(KEY_AGE_S_MAX - 1)
    assert await verifier.accept(token)
    verifier.clock.advance(1)
    assert "returned HTTP 503" in await verifier.reject(token, 503)
    verifier.issuer.is_down = False
    verifier.clock.advance(FETCH_INTERVAL_S_MIN)
    assert await verifier.accept(token)


def test_overlap_check_agrees_with_matching():
    def list_strings(alphabet, length):
        return [
            "".join(word) for size in range(length + 1) for word in itertools.product(alphabet, repeat=size)
        ]

    subjects = list_strings("[?", 6)
    matches = {
        pattern: {subject for subject in subjects if matches_subject(pattern, subject)}
        for pattern in list_strings("[?*", 4)
    }
    assert matches["?["] == {"?["}
    for first, second in itertools.product(matches, repeat=2):
        assert has_common_subject(first, second) == bool(matches[first] & matches[second]), (first, second)


def test_job_token_is_reused_until_shortly_before_it_expires(verifier, monkeypatch):
    issuer = verifier.issuer
    monkeypatch.delenv("ACTIONS_ID_TOKEN_REQUEST_URL", raising=False)
    with pytest.raises(InvalidTokenError, match="id-token: write"):
        resolve_token(f"github:{AUDIENCE}")
    for name, value in issuer.job_environment.items():
        monkeypatch.setenv(name, value)
    issuer.is_down = True
    with pytest.raises(WorkloadUnverifiedError) as raised:
        resolve_token(f"github:{AUDIENCE}")
    assert raised.value.retryable
    assert JOB_SECRET not in str(raised.value)

    issuer.is_down = False
    issuer.lifetime_s = 30
    expiring_token = resolve_token(f"github:{AUDIENCE}")
    issuer.lifetime_s = 300
    renewed_token = resolve_token(f"github:{AUDIENCE}")
    assert expiring_token != renewed_token == resolve_token(f"github:{AUDIENCE}")
    assert trio.run(verifier.accept, renewed_token).subject == JOB_SUBJECT


@pytest.mark.parametrize(
    "content", [None, b"", b"a b", b"a\r\nHost: b", b"\xff", b"a" * 20_000], ids=range(6)
)
def test_unusable_token_file_is_named_in_the_error(tmp_path, content):
    if content is not None:
        (tmp_path / "token").write_bytes(content)
    with pytest.raises(InvalidTokenError, match=str(tmp_path / "token")):
        resolve_token(f"file:{tmp_path}/token")
