"""TCP connections to the aggregator, direct or through the HTTP proxy from the environment."""

import re
import socket
from base64 import b64encode
from collections.abc import Iterable
from contextlib import suppress
from fnmatch import fnmatchcase
from http.client import OK, PROXY_AUTHENTICATION_REQUIRED, HTTPException, HTTPResponse
from ipaddress import ip_address, ip_network
from urllib.parse import SplitResult, unquote, urlsplit
from urllib.request import (  # type: ignore[attr-defined]
    getproxies_environment,
    parse_http_list,
    proxy_bypass_environment,
)

from datavector.errors import Unreachable, UsageError
from datavector.utils.hosts import is_loopback


def find_proxy(address: str) -> str | None:
    """Return the environment's proxy for an address (host:port), or None for a direct connection.

    The first of grpc_proxy, https_proxy and http_proxy applies. Loopback addresses bypass the proxy, as do the entries
    of no_proxy: names, domains, addresses, networks, or "*". The Windows syntax "*.example.org; 10.*" also works.

    Returns:
        http://[user:password@]host:port

    Raises:
        UsageError: the proxy that applies is not an http:// URL with a host.
    """
    host, _ = split_address(address)
    proxies = getproxies_environment()
    proxy = proxies.get("grpc") or proxies.get("https") or proxies.get("http")
    exclusions = re.split(r"[\s,;]+", proxies.get("no", ""))
    # urllib writes "*.example.org" as ".example.org".
    urllib_exclusions = {"no": ",".join(entry.replace("*.", ".") for entry in exclusions)}
    if not proxy or is_loopback(host):
        return None
    if proxy_bypass_environment(address, urllib_exclusions) or _matches_network_or_glob(host, exclusions):
        return None
    with suppress(ValueError):
        parts = urlsplit(proxy if "://" in proxy else f"http://{proxy}")
        if parts.scheme == "http" and parts.hostname:
            return f"http://{parts.netloc}" if parts.port else f"http://{parts.netloc}:80"
    raise UsageError(
        f"the proxy in the environment, {proxy.rpartition('@')[2]!r}, cannot be used",
        remedy="set https_proxy to http://[user:password@]host:port, or no_proxy to the aggregator's name",
    )


def dial(address: str, proxy: str | None, *, timeout: float) -> socket.socket:
    """Open a TCP connection to host:port, through HTTP CONNECT if a proxy is given.

    Raises:
        OSError: the direct connection fails.
        Unreachable: the proxy is unreachable, rejects the tunnel, or requires a login.
    """
    if proxy is None:
        return socket.create_connection(split_address(address), timeout)
    parts = urlsplit(proxy)
    try:
        connection = socket.create_connection((parts.hostname or "", parts.port or 80), timeout)
    except OSError as error:
        raise _proxy_error(address, parts, f"is not reachable itself ({error.strerror or error})") from error
    try:
        connection.sendall(
            f"CONNECT {address} HTTP/1.1\r\nHost: {address}\r\n{_authorization_header(parts)}\r\n".encode()
        )
        # HTTPConnection would hide the headers of a rejection.
        with HTTPResponse(connection, method="CONNECT") as response:
            response.begin()
            if response.status == PROXY_AUTHENTICATION_REQUIRED and "Proxy-Authenticate" in response.headers:
                raise _login_error(address, parts, ", ".join(response.headers.get_all("Proxy-Authenticate", [])))
            if response.status != OK:
                raise _proxy_error(address, parts, f"rejects the connection ({response.status} {response.reason})")
    except (OSError, HTTPException) as error:
        connection.close()
        raise _proxy_error(address, parts, f"does not answer as one ({error})") from error
    except Unreachable:
        connection.close()
        raise
    return connection


def split_address(address: str) -> tuple[str, int]:
    """Split host:port, removing the brackets of an IPv6 address."""
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port)


def _authorization_header(proxy: SplitResult) -> str:
    """Build the Proxy-Authorization header that gRPC also sends; "" without a user name."""
    if proxy.username is None:
        return ""
    pair = f"{unquote(proxy.username)}:{unquote(proxy.password or '')}"
    return f"Proxy-Authorization: Basic {b64encode(pair.encode()).decode()}\r\n"


def _login_error(address: str, proxy: SplitResult, challenges: str) -> Unreachable:
    """Build the error for a 407 response with these challenges, such as `Digest realm="out", nonce="1"`."""
    first_words = (item.partition(" ")[0] for item in parse_http_list(challenges))
    # An item that begins with KEY=VALUE is a parameter of the preceding scheme.
    schemes = [word for word in first_words if "=" not in word]
    if "basic" in map(str.lower, schemes):
        problem = f"{'rejects this' if proxy.username else 'wants a'} user and password"
        remedy = "set https_proxy to http://user:password@host:port"
    else:
        problem = f"wants a login with {' or '.join(schemes)}, and gRPC can only do Basic"
        remedy = f"have the proxy let {split_address(address)[0]} through without a login, or use a proxy with Basic"
    return _proxy_error(address, proxy, problem, remedy)


def _proxy_error(address: str, proxy: SplitResult, problem: str, remedy: str = "") -> Unreachable:
    """Build the error for a connection that fails at the proxy.

    Args:
        problem: completes the sentence "the proxy HOST:PORT ...".
        remedy: by default, to allow the aggregator at the proxy or to bypass the proxy.
    """
    host, _ = split_address(address)
    reason = f"the proxy {proxy.hostname}:{proxy.port} {problem}"
    remedy = remedy or f"have the proxy let {host} through, or add {host} to no_proxy if there is a way without"
    return Unreachable(
        f"the aggregator at {address} is not reachable ({reason})", remedy=remedy, reason=f"{reason}: {remedy}"
    )


def _matches_network_or_glob(host: str, exclusions: Iterable[str]) -> bool:
    """Whether a no_proxy entry is a CIDR network that contains `host`, or a matching glob such as 10.*.

    urllib supports neither.
    """
    for entry in exclusions:
        if fnmatchcase(host.lower(), entry.lower()):
            return True
        with suppress(ValueError):
            if ip_address(host) in ip_network(entry, strict=False):
                return True
    return False
