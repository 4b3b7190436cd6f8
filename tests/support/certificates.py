"""Certificates for tests of TLS."""

import datetime
import ipaddress
from pathlib import Path


def write_certificate(directory: Path, name: str, address: str = "127.0.0.1", days: int = 1) -> None:
    """Write NAME.pem and NAME.key, signed by ca.pem unless they are the authority's."""
    # Imported late, since `make test` imports this module without the library.
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    key = ec.generate_private_key(ec.SECP256R1())
    signer = key if name == "ca" else serialization.load_pem_private_key((directory / "ca.key").read_bytes(), None)
    subject, issuer = (x509.Name.from_rfc4514_string(f"CN={element}") for element in (name, "ca"))
    now, day = datetime.datetime.now(datetime.UTC), datetime.timedelta(days=1)
    builder = x509.CertificateBuilder(issuer, subject, key.public_key(), 1, now - 9 * day, now + days * day)
    builder = builder.add_extension(x509.BasicConstraints(name == "ca", None), True)
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address(address))]), False)
    pem, plain = serialization.Encoding.PEM, serialization.NoEncryption()
    (directory / f"{name}.pem").write_bytes(builder.sign(signer, hashes.SHA256()).public_bytes(pem))
    (directory / f"{name}.key").write_bytes(key.private_bytes(pem, serialization.PrivateFormat.PKCS8, plain))
