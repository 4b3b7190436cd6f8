"""Find and parse certificate files."""

import logging
from collections.abc import Iterable
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

from .certs_types import CertificateFound, CertificatePublicKey

log = logging.getLogger(__name__)

SUFFIXES = (".pem", ".crt", ".cer", ".der")

LARGEST = 1024 * 1024
"""Bytes read from a file."""


def scan(folders: Iterable[Path]) -> dict[Path, CertificateFound]:
    """Return the attributes of each certificate directly inside the folders."""
    paths = (path for folder in folders for path in sorted(folder.glob("*")))
    return {path: attributes for path in paths if (attributes := load(path)) is not None}


def load(path: Path) -> CertificateFound | None:
    """Return the attributes of a PEM or DER file, or None if it has no readable certificate."""
    try:
        if path.suffix.lower() not in SUFFIXES or not path.is_file():
            return None
        with path.open("rb") as file:
            data = file.read(LARGEST)
        if b"-----BEGIN" not in data:
            return _attributes(x509.load_der_x509_certificate(data))
        return _attributes(x509.load_pem_x509_certificate(data)) if b"CERTIFICATE-----" in data else None
    except (
        OSError,
        ValueError,
        x509.InvalidVersion,
        x509.DuplicateExtension,
        x509.UnsupportedGeneralNameType,
    ) as error:
        log.warning("skipping %s: %s", path, error)
        return None


def _attributes(certificate: x509.Certificate) -> CertificateFound:
    return {
        "Subject": certificate.subject.rfc4514_string(),
        "NotAfter": certificate.not_valid_after_utc,
        "NotBefore": certificate.not_valid_before_utc,
        "Issuer": certificate.issuer.rfc4514_string(),
        "Names": _names(certificate),
        "Fingerprint": certificate.fingerprint(hashes.SHA256()).hex(),
        "PublicKey": _public_key(certificate),
    }


def _names(certificate: x509.Certificate) -> list[str]:
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return []
    return [*names.get_values_for_type(x509.DNSName), *map(str, names.get_values_for_type(x509.IPAddress))]


def _public_key(certificate: x509.Certificate) -> CertificatePublicKey:
    try:
        key = certificate.public_key()
    except UnsupportedAlgorithm:
        return {"Algorithm": "other"}
    if isinstance(key, rsa.RSAPublicKey):
        return {"Algorithm": "rsa", "Bits": key.key_size}
    if isinstance(key, ec.EllipticCurvePublicKey):
        return {"Algorithm": "ec", "Bits": key.key_size}
    return {"Algorithm": "ed25519" if isinstance(key, ed25519.Ed25519PublicKey) else "other"}
