"""Tests parsing of certificate files in the formats that users save, and building a chain to a trusted root."""

from hashlib import sha256
from math import prod
from urllib.parse import quote

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from comity.attestation.evidence.byte_readers import ByteCursor, format_oid, split_der_values
from comity.attestation.evidence.certificates import (
    CertificatePool,
    parse_certificates,
    parse_x509_file,
    quote_common_name,
)
from comity.attestation.evidence.chains import STEPS_MAX, ChainSearch
from comity.attestation.evidence.signatures import EcKey, RsaKey, is_valid_raw_ecdsa
from comity.attestation.evidence.verdict import InvalidEvidenceError
from synthetic_evidence import (
    _P,
    _Q,
    CA_EXTENSIONS,
    LEAF_EXTENSIONS,
    EcdsaSigner,
    RsaSigner,
    encode_der,
    encode_der_integer,
    encode_der_sequence,
    encode_pem,
)

T = 1_800_000_000
ROOT, MIDDLE, END = (EcdsaSigner(name, 256) for name in ("root", "middle", "end"))
TOP = ROOT.certify(ROOT, CA_EXTENSIONS)
ISSUER = ROOT.certify(MIDDLE, CA_EXTENSIONS)
CERTIFICATE = MIDDLE.certify(END, LEAF_EXTENSIONS)
ISSUER_AND_TOP = encode_pem(ISSUER, TOP)


def find_chain(*files, leaf=CERTIFICATE, root=ROOT):
    try:
        return ChainSearch(CertificatePool(files), {root.digest}, T).find_chain(parse_certificates(leaf)[0])
    except InvalidEvidenceError as error:
        return error.line.text


@pytest.mark.parametrize(
    "file_bytes",
    [
        ISSUER + TOP,
        ISSUER + TOP + b"\xff" * 9,
        ISSUER_AND_TOP,
        ISSUER_AND_TOP.replace(b"\n", b"\r\n"),
        ISSUER_AND_TOP.replace(b"\n", b""),
        b"\xef\xbb\xbf" + ISSUER_AND_TOP,
        ISSUER_AND_TOP.decode().encode("utf-16"),
        b"0 s:CN = middle\n"
        + encode_pem(ISSUER)
        + b"100% text\n"
        + encode_pem(b"no certificate")
        + encode_pem(TOP)
        + b"\0",
        b"Issuer-Chain: " + quote(ISSUER_AND_TOP).encode(),
    ],
    ids=range(9),
)
def test_reads_certificate_file_in_any_saved_format(file_bytes):
    assert [certificate.der for certificate in parse_x509_file(file_bytes)] == [ISSUER, TOP]


def test_parses_certificate_fields():
    (read,) = parse_x509_file(
        ROOT.certify(EcdsaSigner("a\x1b\n" * 40), {"1.3.6.1.4.1.3704.1.4": b"x"}, (5, 2**32), serial=0)
    )
    assert (read.serial, read.not_before, read.not_after) == (0, 5, 2**32)
    assert read.extensions == {"1.3.6.1.4.1.3704.1.4": b"x"}
    assert quote_common_name(read.subject) == "'" + "a\\x1b\\n" * 21 + "a'"


def test_skips_certificate_with_duplicate_extension():
    duplicate_extension = ROOT.certify(END, {"2.5.29.19": b"", "2.5.29.019": b""})
    assert parse_x509_file(duplicate_extension) == ()


def test_rejects_malformed_der():
    for read, data in (
        (split_der_values, b"\x30\x80" + bytes(128)),
        (format_oid, b""),
        (format_oid, b"\1" * 33),
        (format_oid, b"\x81"),
    ):
        with pytest.raises(InvalidEvidenceError):
            read(data)
    assert parse_x509_file(TOP.replace(b"700101000000Z", b"7001010000+01")) == ()


def test_rejects_non_canonical_signature_or_key_encoding():
    key = EcKey(256, b"\4" + END.point)
    signature = END.sign_raw(b"data")
    compressed_key = EcKey(256, bytes([2 + END.point[-1] % 2]) + END.point[:32])
    assert is_valid_raw_ecdsa(key, signature, b"data", 256)
    assert not is_valid_raw_ecdsa(key, signature[:32] + b"\0" + signature[32:], b"data", 256)
    assert not any(
        is_valid_raw_ecdsa(other, signature, b"data", 256)
        for other in (compressed_key, RsaKey(_P * _Q), None)
    )


@pytest.mark.parametrize(
    ("primes", "exponent", "is_valid"),
    [((_P, _Q), 65_537, True), ((_P,), 65_537, False), ((_P, _Q), 2**32 + 15, False)],
    ids=range(3),
)
def test_rejects_rsa_key_with_unusual_modulus_or_exponent_size(primes, exponent, is_valid):
    key = RsaKey(prod(primes), exponent)
    size = 128 * len(primes)
    info = bytes.fromhex("003031300d060960864801650304020105000420") + sha256(b"data").digest()
    padded = int.from_bytes(b"\1" + info.rjust(size - 2, b"\xff"))
    signature = pow(padded, pow(exponent, -1, prod(p - 1 for p in primes)), key.modulus).to_bytes(size)
    assert key.is_valid_signature(signature, b"data", 256) == is_valid


def test_cursor_rejects_trailing_and_truncated_data():
    cursor = ByteCursor(b"\1\0\1\0x", "It")
    assert (cursor.read_uint_le(2), cursor.read_uint_be(2)) == (1, 256)
    with pytest.raises(InvalidEvidenceError, match="1 unexpected trailing byte"):
        cursor.require_end()
    with pytest.raises(InvalidEvidenceError, match="truncated"):
        cursor.read_bytes(2)


@pytest.mark.parametrize("algorithm", [hashes.SHA256(), hashes.SHA384(), hashes.SHA512()], ids=range(3))
@pytest.mark.parametrize("curve", [None, ec.SECP256R1(), ec.SECP384R1(), ec.SECP521R1()], ids=range(4))
def test_verifies_certificates_built_with_cryptography_library(curve, algorithm):
    d = pow(65_537, -1, (_P - 1) * (_Q - 1))
    numbers = rsa.RSAPrivateNumbers(
        _P, _Q, d, d % (_P - 1), d % (_Q - 1), pow(_Q, -1, _P), rsa.RSAPublicNumbers(65_537, _P * _Q)
    )
    key = (
        ec.derive_private_key(7, curve) if curve else numbers.private_key(unsafe_skip_rsa_key_validation=True)
    )
    model = x509.load_der_x509_certificate(TOP)
    builder = x509.CertificateBuilder(
        model.issuer,
        model.subject,
        key.public_key(),
        1,
        model.not_valid_before_utc,
        model.not_valid_after_utc,
    )
    data = builder.sign(key, algorithm).public_bytes(serialization.Encoding.DER)
    (read,) = parse_x509_file(data)
    (changed,) = parse_x509_file(data.replace(b"root", b"toor"))
    info = key.public_key().public_bytes(
        serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    assert read.key_digest == sha256(info).digest()
    assert (read.is_signed_by(read.key), changed.is_signed_by(read.key), read.is_signed_by(None)) == (
        True,
        False,
        False,
    )


def test_verifies_rsa_pss_signature():
    data = RsaSigner("root").certify(RsaSigner("root"), CA_EXTENSIONS)
    (read,) = parse_x509_file(data)
    (changed,) = parse_x509_file(data.replace(b"root", b"toor"))
    assert (read.is_signed_by(read.key), changed.is_signed_by(read.key)) == (True, False)


@pytest.mark.parametrize(
    ("files", "message"),
    [
        ([ISSUER], "issuer 'root' is missing"),
        ([TOP], "issuer 'middle' is missing"),
        ([TOP, ROOT.certify(MIDDLE, LEAF_EXTENSIONS)], "is not authorized to issue"),
        ([TOP, ROOT.certify(MIDDLE, {})], "is not authorized to issue"),
        (
            [TOP, ROOT.certify(MIDDLE, {"2.5.29.19": encode_der_sequence(encode_der(1, b"\0"))})],
            "is not authorized to issue",
        ),
        (
            [TOP, ROOT.certify(MIDDLE, {"2.5.29.19": encode_der_sequence(encode_der_integer(1))})],
            "is not authorized to issue",
        ),
        (
            [TOP, ROOT.certify(MIDDLE, {**CA_EXTENSIONS, "2.5.29.15": encode_der(3, b"\7\x80")})],
            "is not authorized to issue",
        ),
        ([TOP, ROOT.certify(EcdsaSigner("middle", 256, "other"), CA_EXTENSIONS)], "'end' is not signed"),
        ([TOP, EcdsaSigner("root", 256, "other").certify(MIDDLE, CA_EXTENSIONS)], "'middle' is not signed"),
        ([TOP, ROOT.certify(MIDDLE, CA_EXTENSIONS, (0, T - 1))], "valid only"),
        ([TOP, ROOT.certify(MIDDLE, CA_EXTENSIONS, (T + 1, T + 2))], "valid only"),
        ([ISSUER_AND_TOP, ROOT.build_revocation_list([MIDDLE])], "'middle' has been revoked"),
        (
            [ISSUER_AND_TOP, MIDDLE.build_revocation_list([]), MIDDLE.build_revocation_list([END], (0, 1))],
            "'end' has been revoked",
        ),
        (
            [END.certify(MIDDLE, CA_EXTENSIONS), MIDDLE.certify(END, CA_EXTENSIONS)],
            "more than 8 certificate authorities",
        ),
    ],
    ids=range(14),
)
def test_invalid_chain_reports_reason(files, message):
    assert message in find_chain(*files)


def test_untrusted_root_error_includes_key_digest():
    assert ROOT.digest.hex() in find_chain(ISSUER_AND_TOP, root=END)


def test_enforces_path_length_constraint():
    def find_chain_under_limit(max_path_length):
        first = EcdsaSigner("first", 256)
        limited_certificate = ROOT.certify(
            first,
            {"2.5.29.19": encode_der_sequence(encode_der(1, b"\xff"), encode_der_integer(max_path_length))},
        )
        return find_chain(TOP, limited_certificate, first.certify(MIDDLE, CA_EXTENSIONS))

    assert len(find_chain_under_limit(1).certificates) == 4
    assert "'first' is not authorized to issue" in find_chain_under_limit(0)


def test_finds_valid_chain_among_invalid_certificates():
    others = [
        ROOT.certify(MIDDLE, CA_EXTENSIONS, (0, 1), serial=1),
        ROOT.certify(MIDDLE, LEAF_EXTENSIONS, serial=2),
        b"junk",
    ]
    exact = ROOT.certify(MIDDLE, CA_EXTENSIONS, (T, T))
    assert [certificate.der for certificate in find_chain(*others, TOP, exact).certificates] == [
        CERTIFICATE,
        exact,
        TOP,
    ]


def test_crl_must_be_current_and_signed_by_issuer():
    def list_without_crl(*lists):
        return [certificate.der for certificate in find_chain(ISSUER_AND_TOP, *lists).without_crl]

    assert (
        list_without_crl(
            ROOT.build_revocation_list([END]), encode_pem(MIDDLE.build_revocation_list([]), label=b"X509 CRL")
        )
        == []
    )
    assert list_without_crl(ROOT.build_revocation_list([], (0, T - 1)), MIDDLE.build_revocation_list([])) == [
        ISSUER
    ]
    assert list_without_crl(
        ROOT.build_revocation_list([]), EcdsaSigner("middle", 256, "other").build_revocation_list([END])
    ) == [CERTIFICATE]


def test_chain_search_stops_at_step_limit():
    assert "Too many" in find_chain(
        *(MIDDLE.certify(MIDDLE, CA_EXTENSIONS, serial=n) for n in range(STEPS_MAX + 1))
    )


def test_search_without_issuer_counts_toward_step_limit():
    search = ChainSearch(CertificatePool([]), {ROOT.digest}, T)
    leaf = parse_certificates(CERTIFICATE)[0]
    for _ in range(STEPS_MAX + 1):
        with pytest.raises(InvalidEvidenceError) as raised:
            search.find_chain(leaf)
    assert "Too many" in raised.value.line.text
