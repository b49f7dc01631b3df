"""NKeys, JWTs and a certificate, all derived from names. They protect nothing.

The standard library has no Ed25519, so this module signs as in RFC 8032.
"""

import base64
import binascii
import functools
import hashlib
import json
import ssl

PRIME = 2**255 - 19
ORDER = 2**252 + 27742317777372353535851937790883648493
CURVE_D = -121665 * pow(121666, -1, PRIME) % PRIME
BASE_X = 15112221349535400772501151409588531511454012693041857206046113283949847762202
BASE_Y = 4 * pow(5, -1, PRIME) % PRIME
NKEY_PREFIXES = {"account": 0, "operator": 14 << 3, "seed": 18 << 3, "user": 20 << 3}


class Key:
    def __init__(self, role, name):
        self.prefix = NKEY_PREFIXES[role]
        self.seed = hashlib.sha256(f"{role} {name}".encode()).digest()
        digest = hashlib.sha512(self.seed).digest()
        self.scalar = int.from_bytes(digest[:32], "little") & (2**254 - 8) | 2**254
        self.nonce_key = digest[32:]
        self.point = multiply_base(self.scalar)
        self.public = encode_nkey(bytes([self.prefix]) + self.point)

    def sign(self, message):
        nonce = hash_to_scalar(self.nonce_key + message)
        commitment = multiply_base(nonce)
        proof = (nonce + hash_to_scalar(commitment + self.point + message) * self.scalar) % ORDER
        return commitment + proof.to_bytes(32, "little")

    def encode_seed(self):
        prefix = [NKEY_PREFIXES["seed"] | self.prefix >> 5, (self.prefix & 31) << 3]
        return encode_nkey(bytes(prefix) + self.seed)


key = functools.cache(Key)


def encode_jwt(issuer, subject, name, claims):
    body = {"iat": 1, "jti": name, "iss": issuer.public, "sub": subject.public, "name": name}
    return sign_jwt(issuer, json.dumps({**body, "nats": {**claims, "version": 2}}))


@functools.cache
def sign_jwt(issuer, body):
    def encode(data):
        return base64.urlsafe_b64encode(data).rstrip(b"=")

    signed = encode(b'{"typ":"JWT","alg":"ed25519-nkey"}') + b"." + encode(body.encode())
    return (signed + b"." + encode(issuer.sign(signed))).decode()


def encode_creds(jwt, user):
    sections = {"NATS USER JWT": jwt, "USER NKEY SEED": user.encode_seed()}
    return "".join(
        f"-----BEGIN {title}-----\n{text}\n------END {title}------\n\n"
        for title, text in sections.items()
    )


def encode_certificate():
    """A self-signed certificate and its private key, in PEM."""
    owner = key("user", "certificate")
    ed25519 = der(0x30, der(0x06, b"\x2b\x65\x70"))
    name = der(0x30, der(0x31, der(0x30, der(0x06, b"\x55\x04\x03"), der(0x0C, b"localhost"))))
    validity = der(0x30, der(0x17, b"200101000000Z"), der(0x18, b"99991231235959Z"))
    public = der(0x30, ed25519, der(0x03, b"\0", owner.point))
    version, serial = der(0xA0, der(0x02, b"\2")), der(0x02, b"\1")
    body = der(0x30, version, serial, ed25519, name, validity, name, public)
    certificate = der(0x30, body, ed25519, der(0x03, b"\0", owner.sign(body)))
    private = der(0x30, der(0x02, b"\0"), ed25519, der(0x04, der(0x04, owner.seed)))
    private_pem = ssl.DER_cert_to_PEM_cert(private).replace("CERTIFICATE", "PRIVATE KEY")
    return ssl.DER_cert_to_PEM_cert(certificate), private_pem


def der(tag, *parts):
    body = b"".join(parts)
    return bytes([tag, len(body)] if len(body) < 128 else [tag, 0x81, len(body)]) + body


def encode_nkey(data):
    checksum = binascii.crc_hqx(data, 0).to_bytes(2, "little")
    return base64.b32encode(data + checksum).decode().rstrip("=")


def hash_to_scalar(data):
    return int.from_bytes(hashlib.sha512(data).digest(), "little") % ORDER


def multiply_base(scalar):
    total = (0, 1, 1, 0)
    for bit, power in enumerate(base_powers()):
        if scalar >> bit & 1:
            total = add_points(total, power)
    inverse = pow(total[2], -1, PRIME)
    x, y = total[0] * inverse % PRIME, total[1] * inverse % PRIME
    return (y | (x & 1) << 255).to_bytes(32, "little")


@functools.cache
def base_powers():
    powers = [(BASE_X, BASE_Y, 1, BASE_X * BASE_Y % PRIME)]
    while len(powers) < 255:
        powers.append(add_points(powers[-1], powers[-1]))
    return powers


def add_points(p, q):
    """Addition in extended coordinates."""
    a, b = (p[1] - p[0]) * (q[1] - q[0]) % PRIME, (p[1] + p[0]) * (q[1] + q[0]) % PRIME
    c, d = 2 * p[3] * q[3] * CURVE_D % PRIME, 2 * p[2] * q[2] % PRIME
    e, f, g, h = b - a, d - c, d + c, b + a
    return e * f % PRIME, g * h % PRIME, f * g % PRIME, e * h % PRIME
