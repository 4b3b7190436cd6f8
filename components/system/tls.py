"""The TLS settings for connections that covey opens."""

import ssl


def client_context(ca_file: str | None) -> ssl.SSLContext:
    """Return a context that trusts the CAs in a file, or else those of the system. Raises OSError.

    Python's default flags changed in 3.13, so they are set here. Strict mode would refuse a CA without the key usage
    extension, which `openssl req -x509` omits. Partial chains let the file name an intermediate CA.
    """
    context = ssl.create_default_context(cafile=ca_file)
    context.verify_flags = ssl.VERIFY_X509_TRUSTED_FIRST | ssl.VERIFY_X509_PARTIAL_CHAIN
    return context
