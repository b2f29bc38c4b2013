"""Certificate requests that a server must refuse."""

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding


def with_wrong_signature(pem):
    der = x509.load_pem_x509_csr(pem).public_bytes(Encoding.DER)
    return x509.load_der_x509_csr(der[:-1] + bytes([der[-1] ^ 1])).public_bytes(Encoding.PEM)
