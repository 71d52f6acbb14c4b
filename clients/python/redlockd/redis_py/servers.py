"""Decides whether a connection of redis-py leads to the server that stores a lock."""

from __future__ import annotations

import weakref
from collections.abc import Hashable, Mapping
from typing import Any

_LOOPBACK_NAMES = ("localhost", "127.0.0.1", "::1")


def identify(client: Any) -> Hashable:
    """Returns a value for the client's server. It does not keep the client's connections open."""
    pool = getattr(client, "connection_pool", None)
    # The nodes of a Redis Cluster change, and an asyncio client finds them with its first command.
    return weakref.ref(client) if pool is None else _locate(pool.connection_kwargs)


def leads_to(connection: Any, server: Hashable) -> bool:
    """Returns whether a connection belongs to a server that `identify` has returned."""
    location = _locate({name: getattr(connection, name, None) for name in ("connection_pool", "path", "host", "port")})
    if not isinstance(server, weakref.ref):
        return location == server

    cluster = server()
    return cluster is not None and any(location == _address(node.host, node.port) for node in cluster.get_nodes())


def _locate(settings: Mapping[str, Any]) -> Hashable:
    # Behind Sentinel, the address changes with each failover.
    if service := getattr(settings.get("connection_pool"), "service_name", None):
        return "sentinel", str(service)
    if path := settings.get("path"):
        return "unix", str(path)
    return _address(settings.get("host") or "localhost", settings.get("port") or 6379)


def _address(host: str, port: int | str) -> Hashable:
    return "localhost" if host in _LOOPBACK_NAMES else host.lower(), int(port)
