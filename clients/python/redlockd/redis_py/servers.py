"""Decides whether a command goes to the server that stores a lock.

A command's *sender* is a blocking client, a pipeline or its strategy, or an asyncio connection.
"""

import weakref
from collections.abc import Hashable, Mapping
from typing import Any

from redis.asyncio.connection import AbstractConnection

from . import library

_LOOPBACK_NAMES = ("localhost", "127.0.0.1", "::1")


def identify(client: Any) -> Hashable:
    """Returns a value for the client's server. It does not keep the client's connections open."""
    pool = getattr(client, "connection_pool", None)
    # The nodes of a Redis Cluster change, and an asyncio client finds them with its first command.
    return weakref.ref(client) if pool is None else _locate(pool.connection_kwargs)


def find_database(sender: object) -> int:
    """Returns the number of a sender's database."""
    return int(sender.db or 0) if isinstance(sender, AbstractConnection) else library.find_database(sender)


def leads_to(sender: object, server: Hashable) -> bool:
    """Returns whether a sender uses a server that `identify` has returned."""
    if not isinstance(server, weakref.ref):
        return server in _locate_all(sender)

    # Without the lock's client, its nodes are unknown, so any server may be one of them.
    cluster = server()
    return cluster is None or not _locate_all(sender).isdisjoint(_locate_all(cluster))


def _locate_all(sender: Any) -> set[Hashable]:
    if isinstance(sender, AbstractConnection):
        return {_locate({name: getattr(sender, name, None) for name in ("connection_pool", "path", "host", "port")})}
    if (pool := getattr(sender, "connection_pool", None)) is not None:
        return {_locate(pool.connection_kwargs)}

    cluster = getattr(sender, "_pipe", sender)  # A strategy knows the nodes only through its pipeline.
    return {_address(node.host, node.port) for node in cluster.get_nodes()}


def _locate(settings: Mapping[str, Any]) -> Hashable:
    # Behind Sentinel, the address changes with each failover.
    if service := getattr(settings.get("connection_pool"), "service_name", None):
        return "sentinel", str(service)
    if path := settings.get("path"):
        return "unix", str(path)
    return _address(settings.get("host") or "localhost", settings.get("port") or 6379)


def _address(host: str, port: int | str) -> Hashable:
    return "localhost" if host in _LOOPBACK_NAMES else host.lower(), int(port)
