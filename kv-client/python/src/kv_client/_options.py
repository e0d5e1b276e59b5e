"""Client options and their validation: endpoints, timeouts and TLS."""

import ipaddress
import re
import ssl
from collections.abc import Iterable
from dataclasses import KW_ONLY, dataclass, field
from pathlib import Path

from ._arguments import invalid, several, typed
from .hooks import Hook

MAKE_CA = "kvctl cluster-secret --show SECRET_FILE --certificate > ca.pem"


@dataclass(frozen=True)
class Tls:
    """TLS options in PEM format: the trusted CA (by default the system's), and an optional client certificate."""

    ca: str | bytes | None = field(default=None, repr=False)
    _: KW_ONLY
    certificate: str | bytes | None = field(default=None, repr=False)
    key: str | bytes | None = field(default=None, repr=False)


@dataclass(frozen=True, repr=False)
class Pems:
    """Validated TLS options."""

    ca: bytes | None
    certificate: bytes | None
    key: bytes | None

    @staticmethod
    def of(tls: Tls) -> Pems:
        typed(tls, Tls, "tls")
        if (tls.certificate is None) != (tls.key is None):
            raise invalid("tls", "a certificate and its key must be set together")
        ca = _pem(tls.ca, "ca", "CERTIFICATE") or _authorities_of_system()
        return Pems(ca, _pem(tls.certificate, "certificate", "CERTIFICATE"), _pem(tls.key, "key", "PRIVATE KEY"))


def _pem(given: str | bytes | None, name: str, kind: str) -> bytes | None:
    if given is None:
        return None
    pem: object = given.encode() if isinstance(given, str) else given
    if name == "ca" and isinstance(pem, bytes) and pem.lstrip().lower().startswith(b"sha256:"):
        raise invalid("tls.ca", f"is a fingerprint, but the certificate is needed; make it with `{MAKE_CA}`")
    if not isinstance(pem, bytes) or f"{kind}-----".encode() not in pem:
        raise invalid(f"tls.{name}", f"holds no {kind} as PEM: pass the file's content, not its name")
    if name == "key" and (b"BEGIN ENCRYPTED PRIVATE KEY" in pem or b"4,ENCRYPTED" in pem):
        raise invalid("tls.key", "the private key is encrypted: decrypt it with `openssl pkey -in KEY -out NEW_KEY`")
    return pem


def _authorities_of_system() -> bytes | None:
    """None where Python finds none: then gRPC takes those that it brings along."""
    if file := ssl.get_default_verify_paths().cafile:
        return Path(file).read_bytes()
    found = ssl.create_default_context().get_ca_certs(binary_form=True)
    return "".join(map(ssl.DER_cert_to_PEM_cert, found)).encode() or None


@dataclass(frozen=True)
class Options:
    """Times are seconds."""

    endpoints: list[str]
    timeout: float
    attempt_timeout: float
    connect_timeout: float
    tls: Pems | None
    hooks: tuple[Hook, ...]
    compression: bool


def endpoints(given: str | Iterable[str]) -> list[str]:
    """From a list as people and their variables write it: with blanks, empty items, several to an item."""
    items = [given] if isinstance(given, str) else several(given, "endpoints")
    found = [part.strip() for item in items for part in typed(item, str, "endpoints").split(",") if part.strip()]
    if not found:
        raise invalid("endpoints", "at least one is needed: host:port of any node")
    for address in found:
        if why := _fault(address):
            # What stands before an @ may be a password.
            raise invalid("endpoints", f"{address.rpartition('@')[2]!r} {why}")
    return list(dict.fromkeys(found))


def _fault(address: str) -> str | None:
    if "/" in address or "@" in address:
        return "is part of a URL: write host:port alone, and enable TLS with tls=Tls()"
    host, colon, port = address.rpartition(":")
    if not colon or port.endswith("]"):
        return "has no port: write host:port, as in 10.0.0.1:7001"
    if not re.fullmatch("[0-9]{1,5}", port) or not 0 < int(port) < 65536:
        return "has no port in the range 1 to 65535"
    if host.startswith("[") and host.endswith("]"):
        return None if isinstance(_ip(host), ipaddress.IPv6Address) else "has an invalid IPv6 address"
    if not re.fullmatch("[A-Za-z0-9._-]+", host):
        return "has no host before its port: put brackets around IPv6 addresses, and commas between addresses"
    if re.fullmatch(r"[0-9]+(\.[0-9]+){3}", host) and _ip(host) is None:
        return "has an invalid IPv4 address"
    return None


def _ip(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(host.strip("[]"))
    except ValueError:
        return None


def is_here(address: str) -> bool:
    """Whether it is of this machine."""
    host = address.rpartition(":")[0]
    ip = _ip(host)
    return host == "localhost" or (ip is not None and ip.is_loopback)
