"""NKeys, JWTs and certificates, all derived from names. They protect nothing."""

import base64
import binascii
import datetime
import functools
import hashlib
import ipaddress
import json
import ssl
import tempfile

import nacl.signing
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

NKEY_PREFIXES = {
    "account": 0,
    "operator": 14 << 3,
    "seed": 18 << 3,
    "user": 20 << 3,
    "curve": 23 << 3,
}
# The certificate authority that the servers trust, and the name in their own certificate.
CA = "CN=authority"
LOOPBACK = "127.0.0.1"


class Key:
    def __init__(self, role, name):
        self.prefix = NKEY_PREFIXES[role]
        self.seed = hashlib.sha256(f"{role} {name}".encode()).digest()
        self.private = nacl.signing.SigningKey(self.seed)
        self.public = encode_public(role, self.private.verify_key)

    def sign(self, text):
        return encode_base64(self.private.sign(text.encode()).signature)

    def encode_seed(self):
        prefix = [NKEY_PREFIXES["seed"] | self.prefix >> 5, (self.prefix & 31) << 3]
        return encode_nkey(bytes(prefix) + self.seed)


key = functools.cache(Key)


def encode_jwt(issuer, subject, name, claims, **standard):
    """`subject` is a public key. `standard` has the claims outside of `nats`, such as `exp`."""
    body = {"iat": 1, "iss": issuer.public, "sub": subject, "name": name, **standard}
    body["nats"] = {**claims, "version": 2}
    # A resolver ignores a JWT with the same id as the JWT that it has.
    body["jti"] = hashlib.sha256(json.dumps(body).encode()).hexdigest()
    parts = {"typ": "JWT", "alg": "ed25519-nkey"}, body
    signed = ".".join(encode_base64(json.dumps(part).encode()) for part in parts)
    return f"{signed}.{issuer.sign(signed)}"


def parse_jwt(jwt):
    """The claims, without a check of the signature."""
    return json.loads(base64.urlsafe_b64decode(jwt.split(".")[1] + "=="))


def encode_creds(jwt, user):
    sections = {"NATS USER JWT": jwt, "USER NKEY SEED": user.encode_seed()}
    return "".join(
        f"-----BEGIN {title}-----\n{text}\n------END {title}------\n\n"
        for title, text in sections.items()
    )


def encode_public(role, public):
    return encode_nkey(bytes([NKEY_PREFIXES[role]]) + bytes(public))


def parse_public(nkey):
    return base64.b32decode(nkey)[1:-2]


def encode_nkey(data):
    checksum = binascii.crc_hqx(data, 0).to_bytes(2, "little")
    return base64.b32encode(data + checksum).decode().rstrip("=")


def encode_base64(data):
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


@functools.cache
def tls_context(name=None, issuer=CA):
    """For a client that accepts any server, and presents a certificate if it has a `name`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    if name:
        with tempfile.NamedTemporaryFile("w") as file:
            print(*encode_certificate(name, issuer), file=file, sep="", flush=True)
            context.load_cert_chain(file.name)
    return context


@functools.cache
def encode_certificate(name, issuer=CA):
    """A certificate that `verify_and_map` maps to the user `name`, and its private key, in PEM."""
    private, is_subject = certificate_key(name), name.startswith("CN=")
    builder = x509.CertificateBuilder(
        issuer_name=x509.Name.from_rfc4514_string(issuer),
        subject_name=x509.Name.from_rfc4514_string(name if is_subject else "CN=device"),
        public_key=private.public_key(),
        serial_number=x509.random_serial_number(),
        not_valid_before=datetime.datetime(2020, 1, 1),
        not_valid_after=datetime.datetime(9999, 1, 1),
    ).add_extension(x509.BasicConstraints(ca=name == issuer, path_length=None), critical=True)
    if not is_subject:
        names = x509.SubjectAlternativeName([alternative_name(name)])
        builder = builder.add_extension(names, critical=False)
    certificate = builder.sign(certificate_key(issuer), hashes.SHA256())
    pem, pkcs8 = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
    return (
        certificate.public_bytes(pem).decode(),
        private.private_bytes(pem, pkcs8, serialization.NoEncryption()).decode(),
    )


def certificate_key(name):
    scalar = int.from_bytes(hashlib.sha224(name.encode()).digest())
    return ec.derive_private_key(scalar, ec.SECP256R1())


def alternative_name(name):
    if name == LOOPBACK:
        return x509.IPAddress(ipaddress.ip_address(name))
    if "://" in name:
        return x509.UniformResourceIdentifier(name)
    return x509.RFC822Name(name) if "@" in name else x509.DNSName(name)
