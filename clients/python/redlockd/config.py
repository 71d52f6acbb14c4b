"""Proxy addresses and client credentials."""

import functools
import ipaddress
import ssl
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

from .errors import Error, Invalid, Unavailable, sanitize
from .interrupts import reraise_interrupt

DEFAULT_SERVER = "http://127.0.0.1:50051"

# Maximum number of characters read from a token file. Real tokens are far shorter.
_MAX_TOKEN_LENGTH = 16 << 10


@dataclass(frozen=True)
class Address:
    """The address of a proxy: a host and port, with or without TLS, or a Unix socket."""

    url: str
    host: str = ""
    port: int = 0
    is_encrypted: bool = False
    socket: str = ""


@dataclass
class Credentials:
    """TLS and token settings. Files are checked on each use, so rotation needs no restart."""

    ca_file: str | None = None
    cert_file: str | None = None
    key_file: str | None = None
    token_file: str | None = None
    server_name: str | None = None

    def __post_init__(self) -> None:
        if bool(self.cert_file) != bool(self.key_file):
            raise Invalid("a client certificate requires both cert_file and key_file")
        # The error for an unusable file. One that has worked before may be in the middle of a
        # rotation, so the call is then retried.
        self._tls_error: type[Error] = Invalid
        self._token_error: type[Error] = Invalid

    def tls(self) -> ssl.SSLContext:
        """Returns the TLS context for a new connection."""
        files = (self.ca_file, self.cert_file, self.key_file)
        try:
            context = _tls_context(files, tuple(Path(file).stat().st_mtime_ns for file in files if file))
        except (OSError, ssl.SSLError) as error:
            reraise_interrupt(error)
            raise self._tls_error(
                f"failed to load the TLS files {', '.join(file for file in files if file)}: {error}"
            ) from None
        self._tls_error = Unavailable
        return context

    def token(self) -> str | None:
        """Reads the bearer token. Returns `None` if no token file is configured."""
        if not self.token_file:
            return None
        try:
            with Path(self.token_file).open(encoding="utf-8-sig") as file:
                token = file.read(_MAX_TOKEN_LENGTH).strip()
        except (OSError, ValueError) as error:
            reraise_interrupt(error)
            # Omit the decoding error, because it could quote part of the secret.
            reason = error.strerror if isinstance(error, OSError) else "not valid UTF-8"
            raise self._token_error(f"token file {self.token_file}: {reason}") from None
        if not token or not all("!" <= character <= "~" for character in token):
            raise self._token_error(
                f"token file {self.token_file}: expected one token of printable ASCII without spaces"
            )
        self._token_error = Unavailable
        return token


@functools.lru_cache(maxsize=8)
def _tls_context(files: tuple[str | None, ...], _mtimes: tuple[int, ...]) -> ssl.SSLContext:
    """Builds a TLS context. Cached until a file changes, because loading system CAs is slow."""
    ca_file, cert_file, key_file = files
    context = ssl.create_default_context(cafile=ca_file)
    context.set_alpn_protocols(["http/1.1"])
    if cert_file:
        context.load_cert_chain(cert_file, key_file)
    return context


def from_environment(variables: Mapping[str, str]) -> tuple[list[Address], Credentials]:
    """Reads addresses and credentials from `REDLOCKD_SERVER`, `REDLOCKD_CA_FILE` and so on."""
    files = {
        name: variables.get(f"REDLOCKD_{name.upper()}", "").strip() or None for name in Credentials.__dataclass_fields__
    }
    credentials = Credentials(**files)
    return parse(variables.get("REDLOCKD_SERVER", "").strip() or DEFAULT_SERVER, credentials), credentials


def parse(servers: str | Sequence[str], credentials: Credentials | None = None) -> list[Address]:
    """Parses one address, a comma-separated string of addresses, or a list of addresses.

    `credentials` decide about an address without a scheme. With a CA file or a client certificate,
    it means `https`. With only a token, it must be a loopback address.
    """
    entries = servers.split(",") if isinstance(servers, str) else servers
    texts = (entry.strip("\ufeff \t\r\n") for entry in entries)
    addresses = [_parse_address(text, credentials or Credentials()) for text in texts if text]
    if not addresses:
        raise Invalid("no proxy address was given")
    return addresses


def _parse_address(text: str, credentials: Credentials) -> Address:
    if text.startswith("unix:"):
        path = text[5:]
        path = path[2:] if path.startswith("//") else path
        if not path.startswith("/"):
            raise Invalid(f"{sanitize(text)}: the socket path must be absolute")
        return Address(f"unix:{path}", socket=path)
    is_bare = "://" not in text
    default_scheme = "https" if credentials.ca_file or credentials.cert_file else "http"
    url = f"{default_scheme}://{text}" if is_bare else text
    if "@" in url:
        # Do not quote the address, because it may contain a password.
        raise Invalid("a proxy address must not contain a user name or password")
    message = f"{sanitize(text)}: invalid proxy address (expected a URL such as http://127.0.0.1:50051)"
    try:
        parts = urlsplit(url)
        host, port = parts.hostname, parts.port
    except ValueError as error:
        reraise_interrupt(error)
        raise Invalid(f"{message}: {error}") from None
    if (
        parts.scheme not in ("http", "https")
        or not host
        or parts.path not in ("", "/")
        or parts.query
        or parts.fragment
    ):
        raise Invalid(message)
    is_encrypted = parts.scheme == "https"
    if is_bare and not is_encrypted and credentials.token_file and not _is_loopback(host):
        shown = sanitize(text)
        raise Invalid(
            f"{shown}: the token would be sent unencrypted; "
            f"write https://{shown}, or http://{shown} if the network encrypts it"
        )
    return Address(url.rstrip("/"), host, port or (443 if is_encrypted else 80), is_encrypted)


def _is_loopback(host: str) -> bool:
    try:
        return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError as error:
        reraise_interrupt(error)
        return False
