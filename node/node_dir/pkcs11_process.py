"""A helper script that finds a key in a PKCS#11 token, logs in with the PIN, and signs a message.

`node/node_dir/signing_devices.py` runs this file in a separate process for each request, because a call into a vendor's
library may hang or crash. The request is JSON on standard input. The response is the last line of output, and contains
a public key, a signature, `needs_pin`, or an error message under `wrong` (a configuration error) or `gone` (a device
error).
"""

from __future__ import annotations

import hashlib
import importlib
import json
import sys
from contextlib import suppress
from typing import Any, Final

P256_PARAMETERS: Final = bytes.fromhex("06082a8648ce3d030107")
"""The DER-encoded object identifier of the P-256 curve."""


class _KeyConfigError(Exception):
    """The key address or the PIN is incorrect."""


def _execute_request(p11: Any, request: dict[str, Any]) -> dict[str, Any]:
    path = {name: bytes.fromhex(value) for name, value in request["path"].items()}
    slots = [
        slot
        for slot in p11.lib(request["module"]).get_slots(token_present=True)
        if _matches_token_address(p11, slot, path)
    ]
    if not slots:
        return {"gone": "no matching token was found. Connect the token, or check the key address."}
    if len(slots) > 1:
        raise _KeyConfigError(
            f"{len(slots)} tokens match this key address. Add token= or serial= to select one of these"
            " PKCS#11 devices."
        )
    token = slots[0].get_token()
    kind = p11.ObjectClass
    pin = request["pin"]
    key_attributes = {p11.Attribute.LABEL: path.get("object", b"").decode(), p11.Attribute.ID: path.get("id")}
    key_attributes = {name: value for name, value in key_attributes.items() if value}
    if request["message"] is None:
        # Most tokens expose public keys without a login.
        with token.open() as session, suppress(_KeyConfigError):
            return _export_public_key(p11, _find_single_key(p11, session, kind.PUBLIC_KEY, key_attributes))
    flags = p11.TokenFlag
    if pin is None and token.flags & flags.PROTECTED_AUTHENTICATION_PATH:
        pin = p11.PROTECTED_AUTH
    elif pin is None and token.flags & flags.LOGIN_REQUIRED:
        return {"needs_pin": True}
    if token.flags & flags.USER_PIN_FINAL_TRY:
        raise _KeyConfigError(
            "one more incorrect PIN would lock the token, so Comity did not try to log in. Log in with the"
            " token vendor's tool first."
        )
    with token.open(user_pin=pin) as session:
        key = _find_single_key(p11, session, kind.PRIVATE_KEY, key_attributes)
        if request["message"] is None:
            return _export_public_key(
                p11, _find_single_key(p11, session, kind.PUBLIC_KEY, {p11.Attribute.ID: key.id})
            )
        return {"signature": _sign(p11, key, bytes.fromhex(request["message"]), request["pin"]).hex()}


def _matches_token_address(p11: Any, slot: Any, path: dict[str, bytes]) -> bool:
    try:
        token = slot.get_token()
    except (p11.TokenNotPresent, p11.TokenNotRecognised):
        return False
    labels = {"token": token.label, "manufacturer": token.manufacturer_id, "model": token.model}
    token_attributes = {name: text.encode() for name, text in labels.items()}
    token_attributes |= {"serial": token.serial.rstrip(b" \0"), "slot-id": b"%d" % slot.slot_id}
    is_ready = bool(token.flags & p11.TokenFlag.TOKEN_INITIALIZED)
    return is_ready and all(path.get(name, value) == value for name, value in token_attributes.items())


def _find_single_key(p11: Any, session: Any, kind: Any, key_attributes: dict[Any, Any]) -> Any:
    keys = list(session.get_objects({p11.Attribute.CLASS: kind, **key_attributes}))
    if len(keys) != 1:
        key_kind = "public" if kind == p11.ObjectClass.PUBLIC_KEY else "private"
        raise _KeyConfigError(
            f"{len(keys)} {key_kind} keys on the token match this key address. Use object= or id= to select"
            " exactly one."
        )
    return keys[0]


def _export_public_key(p11: Any, key: Any) -> dict[str, Any]:
    # Some tokens prefix the point with a two-byte DER header, and others don't.
    if key.key_type == p11.KeyType.EC and key[p11.Attribute.EC_PARAMS] == P256_PARAMETERS:
        point = key[p11.Attribute.EC_POINT][-64:]
        return {"suite": "p256", "public": (bytes([2 + point[-1] % 2]) + point[:32]).hex()}
    if key.key_type == p11.KeyType.EC_EDWARDS and len(point := key[p11.Attribute.EC_POINT]) in (32, 34):
        return {"suite": "ed25519", "public": point[-32:].hex()}
    return {"wrong": "unsupported key type. The key must be a P-256 or Ed25519 key."}


def _sign(p11: Any, key: Any, message: bytes, pin: str | None) -> bytes:
    pin_argument: dict[str, str] = {}
    with suppress(p11.AttributeTypeInvalid):
        # Some smart cards require the PIN for every signature.
        pin_argument = {"pin": pin} if pin and key[p11.Attribute.ALWAYS_AUTHENTICATE] else {}
    if key.key_type == p11.KeyType.EC:
        return bytes(
            key.sign(hashlib.sha256(message).digest(), mechanism=p11.Mechanism.ECDSA, **pin_argument)
        )
    return bytes(key.sign(message, mechanism=p11.Mechanism.EDDSA, **pin_argument))


def handle_request(request: dict[str, Any]) -> dict[str, Any]:
    """Execute a PKCS#11 request to sign or to read a public key, returning any token error as a message."""
    try:
        p11: Any = importlib.import_module("pkcs11")
    except ImportError:
        return {
            "wrong": (
                "the python-pkcs11 package is not installed. To install it, run: pip install"
                " '/path/to/comity[pkcs11]'"
            )
        }
    try:
        return _execute_request(p11, request)
    except _KeyConfigError as exc:
        return {"wrong": str(exc)}
    except (p11.PinIncorrect, p11.PinInvalid, p11.PinLenRange):
        return {
            "wrong": (
                "incorrect PIN. Comity tried it only once, because tokens lock after a few failed attempts."
            )
        }
    except (p11.PinLocked, p11.PinExpired):
        return {"wrong": "the PIN is locked or has expired. Contact the token's administrator."}
    except p11.PKCS11Error as exc:
        return {
            "gone": (
                f"the PKCS#11 module reported {str(exc) or type(exc).__name__}. Check the token and the"
                " module."
            )
        }


if __name__ == "__main__":
    sys.stdout.write(f"\n{json.dumps(handle_request(json.load(sys.stdin)))}\n")
