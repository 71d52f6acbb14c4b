"""The ways in which each service differs from Redis. `README.md` lists the sources."""

from dataclasses import dataclass, field, replace


@dataclass(frozen=True)
class Profile:
    #: The real server behind the gateway, and its flags.
    program: str = "redis-server"
    settings: tuple[str, ...] = ()
    #: Other values for `INFO` fields. `None` removes a field.
    info: dict[str, str | None] = field(default_factory=dict)
    refused: tuple[bytes, ...] = ()
    #: The Lua version in which the gateway runs scripts, or `None` if the real server runs them.
    lua: str | None = None
    #: The commands and options that scripts cannot use.
    refused_in_scripts: tuple[bytes, ...] = ()
    #: The options that the version lacks, each with the error that it causes.
    unknown_options: dict[bytes, bytes] = field(default_factory=dict)
    #: The start of a script that may use undeclared keys, or `None` if no script may.
    undeclared_keys_flag: bytes | None = b""
    set_ignores_other_types: bool = False
    is_sharded: bool = False
    has_self_signed_tls: bool = False
    #: Whether command connections stay open during a failover.
    hides_failovers: bool = False
    #: The end of the URL that the service needs.
    query: str = ""
    #: A part of the output of `check` if the service is unusable, otherwise `None`.
    problem: str | None = None


def without(*fields: str) -> dict[str, str | None]:
    return dict.fromkeys(fields)


EVICTING = ("--maxmemory", "1gb", "--maxmemory-policy", "volatile-lru")
NO_REPLICATION_ID = without("master_replid", "master_replid2")

ENTERPRISE = Profile(
    settings=EVICTING,
    info={**NO_REPLICATION_ID, **without("maxmemory", "maxmemory_policy"), "run_id": "e" * 40, "connected_slaves": "1"},
    refused=(b"CONFIG", b"CLUSTER"),
    lua="lua51",
    refused_in_scripts=(b"INFO",),
    hides_failovers=True,
)

SYNTAX = b"ERR syntax error"
REDIS_6_0 = Profile(
    settings=EVICTING,
    info={**without("server_time_usec"), "redis_version": "6.0.14"},
    refused=(b"CONFIG", b"ACL"),
    lua="lua51",
    unknown_options={
        b"PXAT": SYNTAX,
        b"BYSCORE": b"ERR value is not an integer or out of range",
        b"MYID": b"ERR Unknown sentinel subcommand 'MYID'",
    },
)

IMITATIONS = {
    "elasticache": Profile(settings=EVICTING, refused=(b"CONFIG",)),
    "memorystore": Profile(settings=EVICTING, refused=(b"CONFIG", b"CLIENT", b"ACL")),
    "redis_cloud": ENTERPRISE,
    "azure_managed_redis": replace(ENTERPRISE, is_sharded=True, query="?slots=16383"),
    "upstash": Profile(
        info={**NO_REPLICATION_ID, **without("run_id", "uptime_in_seconds", "role", "connected_slaves")},
        refused=(b"CONFIG",),
        hides_failovers=True,
    ),
    "heroku": Profile(refused=(b"CONFIG",), has_self_signed_tls=True, query="?ssl_cert_reqs=none"),
    "dragonfly": Profile(
        info=without("run_id"), lua="lua54", undeclared_keys_flag=b"--!df flags=allow-undeclared-keys\n"
    ),
    "kvrocks": Profile(
        info={**NO_REPLICATION_ID, **without("run_id", "evicted_keys"), "redis_version": "4.0.0"},
        lua="lua51",
        refused_in_scripts=(b"PUBSUB",),
        set_ignores_other_types=True,
    ),
    "azure_cache_for_redis": REDIS_6_0,
    "redis_5": replace(
        REDIS_6_0, info={"redis_version": "5.0.14"}, unknown_options={b"KEEPTTL": SYNTAX}, problem="Redis 6.0 or newer"
    ),
    "no_time_in_scripts": Profile(lua="lua51", refused_in_scripts=(b"TIME",), problem="TIME in a script"),
    "only_declared_keys": Profile(lua="lua51", undeclared_keys_flag=None, problem="GET of an undeclared key"),
    "overwriting_set": Profile(lua="lua51", set_ignores_other_types=True, problem="SET NX overwrites"),
    "no_info": Profile(refused=(b"INFO",), problem="answers INFO"),
}
