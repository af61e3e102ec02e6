"""The way out of the building: directly, or through the HTTP proxy that the environment names."""

from __future__ import annotations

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


def find_proxy(address: str) -> str | None:
    """The proxy that the environment names for an address (host:port); None if the address is dialled directly.

    The first of grpc_proxy, https_proxy and http_proxy counts. Loopback addresses are dialled directly, and so is what
    no_proxy lists: names, domains, addresses, networks, or "*". Windows' way of writing it counts, too:
    "*.example.org; 10.*".

    Returns:
        http://[user:password@]host:port
    """
    host, _ = split_address(address)
    proxies = getproxies_environment()
    proxy = proxies.get("grpc") or proxies.get("https") or proxies.get("http")
    listed = re.split(r"[\s,;]+", proxies.get("no", ""))
    python_reads = {"no": ",".join(each.replace("*.", ".") for each in listed)}
    if not proxy or _is_loopback(host) or proxy_bypass_environment(address, python_reads) or _is_within(host, listed):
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
    """A TCP connection to host:port, through a proxy's CONNECT if one is given.

    Raises:
        OSError: nobody answers.
        Unreachable: it is the proxy that does not answer, refuses, or wants a login.
    """
    if proxy is None:
        return socket.create_connection(split_address(address), timeout)
    parts = urlsplit(proxy)
    try:
        connection = socket.create_connection((parts.hostname or "", parts.port or 80), timeout)
    except OSError as error:
        raise _stopped(address, parts, f"is not reachable itself ({error.strerror or error})") from error
    try:
        connection.sendall(f"CONNECT {address} HTTP/1.1\r\nHost: {address}\r\n{_credentials(parts)}\r\n".encode())
        with HTTPResponse(connection, method="CONNECT") as answer:  # HTTPConnection would hide the headers of a refusal
            answer.begin()
            if answer.status == PROXY_AUTHENTICATION_REQUIRED and "Proxy-Authenticate" in answer.headers:
                raise _wants_login(address, parts, ", ".join(answer.headers.get_all("Proxy-Authenticate", [])))
            if answer.status != OK:
                raise _stopped(address, parts, f"refuses the way there ({answer.status} {answer.reason})")
    except (OSError, HTTPException) as error:
        connection.close()
        raise _stopped(address, parts, f"does not answer as one ({error})") from error
    except Unreachable:
        connection.close()
        raise
    return connection


def split_address(address: str) -> tuple[str, int]:
    """Host and port of host:port; an IPv6 address loses its brackets."""
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port)


def _credentials(proxy: SplitResult) -> str:
    """The header that gRPC sends, too."""
    if proxy.username is None:
        return ""
    pair = f"{unquote(proxy.username)}:{unquote(proxy.password or '')}"
    return f"Proxy-Authorization: Basic {b64encode(pair.encode()).decode()}\r\n"


def _wants_login(address: str, proxy: SplitResult, challenges: str) -> Unreachable:
    """The error for a proxy that answers with these challenges, such as `Digest realm="out", nonce="1"`."""
    words = (each.partition(" ")[0] for each in parse_http_list(challenges))
    kinds = [word for word in words if "=" not in word]
    if "basic" in map(str.lower, kinds):
        what = f"{'refuses this' if proxy.username else 'wants a'} user and password"
        remedy = "set https_proxy to http://user:password@host:port"
    else:
        what = f"wants a login with {' or '.join(kinds)}, and gRPC can only do Basic"
        remedy = f"have the proxy let {split_address(address)[0]} through without a login, or use a proxy with Basic"
    return _stopped(address, proxy, what, remedy)


def _stopped(address: str, proxy: SplitResult, what: str, remedy: str = "") -> Unreachable:
    """The error for a way that ends at the proxy.

    Args:
        what: the proxy's doing, as in "refuses".
        remedy: by default, a way through the proxy or past it.
    """
    host, reason = split_address(address)[0], f"the proxy {proxy.hostname}:{proxy.port} {what}"
    remedy = remedy or f"have the proxy let {host} through, or add {host} to no_proxy if there is a way without"
    return Unreachable(
        f"the aggregator at {address} is not reachable ({reason})", remedy=remedy, reason=f"{reason}: {remedy}"
    )


def _is_loopback(host: str) -> bool:
    with suppress(ValueError):
        return ip_address(host).is_loopback
    return host == "localhost"


def _is_within(host: str, listed: Iterable[str]) -> bool:
    """True if an entry of no_proxy is a network that contains the address `host`, or a pattern such as 10.*.

    Python's own function reads neither.
    """
    for entry in listed:
        if fnmatchcase(host.lower(), entry.lower()):
            return True
        with suppress(ValueError):
            if ip_address(host) in ip_network(entry, strict=False):
                return True
    return False
