"""The rows of the comparison. A row is a setup with one or more events."""

import random
import signal
from dataclasses import dataclass
from itertools import permutations

from .deployment import Routing, Setup
from .event import Condition, Event
from .events_admin import ClientKill, FlushAll, PasswordRotation, ScriptFlush
from .events_delay import Distance, HungNode, Pause, SlowCommand, Throttling, WritePause
from .events_memory import BackgroundSave, EvictingCache, FullMemory
from .events_outage import Failover, ProxyRestart, Restart

RESUME = ("--nodes-on-data-loss", "resume")
BOOTSTRAP = ("--nodes-bootstrap", "now")
#: A plain lock continues through evictions and losses of data, as only the override does.
ONE_SERVER = Setup("one", 1, RESUME)
THREE_SERVERS = Setup("three", 3, BOOTSTRAP)
README_SETUPS = (THREE_SERVERS, Setup("cluster", 3, BOOTSTRAP, is_cluster=True))
RESUMING_SETUPS = (Setup("three-resume", 3, RESUME), Setup("cluster-resume", 3, RESUME, is_cluster=True))

EVICTING_POLICIES = (
    "volatile-lru",
    "volatile-lfu",
    "volatile-random",
    "volatile-ttl",
    "allkeys-lru",
    "allkeys-lfu",
    "allkeys-random",
)

DELAYS: tuple[Event, ...] = (
    *(Distance(f"distance-{ms}ms", ms / 1000) for ms in (20, 60, 150)),
    Pause("pauses-300ms", 0.3, count=4),
    Pause("pauses-1s", 1.0, count=3),
    Pause("pauses-1500ms", 1.5, count=2),
    Pause("pause-3s", 3.0),
    WritePause("write-pause-2s", 2.0),
    Throttling("throttling", stopped=0.15, period=0.2),
)
FULL_CACHES: tuple[Event, ...] = (
    *(EvictingCache(policy, policy) for policy in EVICTING_POLICIES),
    FullMemory("noeviction"),
)
EVENTS: tuple[Event, ...] = (
    *DELAYS,
    *FULL_CACHES,
    # At this rate, Redis also evicts the proxy's own records during a row.
    EvictingCache("allkeys-random-fast", "allkeys-random", keys_per_second=500),
    SlowCommand("slow-command", 2.0),
    BackgroundSave("bgsave"),
    ScriptFlush("script-flush"),
    ClientKill("client-kill"),
    FlushAll("flushall"),
    Restart("restart-clean", keeps_data=True),
    Restart("restart-empty", keeps_data=False),
    *(Failover(f"failover-{routing.value}-planned", routing, is_planned=True) for routing in Routing),
    *(Failover(f"failover-{routing.value}-crash", routing, is_planned=False) for routing in Routing),
    PasswordRotation("password-rotation"),
    ProxyRestart("proxy-sigterm", signal.SIGTERM),
    ProxyRestart("proxy-sigkill", signal.SIGKILL),
)
#: The pairs that run with every seed. In each, a session may reconnect while Redis grants no lock.
FIXED_PAIRS = (
    "noeviction+proxy-sigterm",
    "noeviction+pause-3s",
    "noeviction+restart-clean",
    "pauses-1s+proxy-sigterm",
)


@dataclass(frozen=True)
class Row:
    setup: Setup
    events: tuple[Event, ...]

    @property
    def name(self) -> str:
        return f"{self.setup.name}/{'+'.join(event.name for event in self.events) or 'idle'}"


def all_rows(seed: int, pair_count: int) -> list[Row]:
    pairs = [pair for pair in permutations(EVENTS, 2) if _is_distinct_pair(*pair)]
    random.Random(seed).shuffle(pairs)
    rows = [
        Row(ONE_SERVER, ()),
        *(Row(ONE_SERVER, (event,)) for event in EVENTS),
        *map(combine_events, FIXED_PAIRS),
        *(Row(ONE_SERVER, pair) for pair in pairs[:pair_count]),
        *(Row(setup, (event,)) for setup in README_SETUPS for event in DELAYS),
        Row(THREE_SERVERS, (HungNode("hung-node", 6.0),)),
        *(Row(setup, (event,)) for setup in RESUMING_SETUPS for event in FULL_CACHES),
    ]
    return list(dict.fromkeys(rows))


def short_rows() -> list[Row]:
    """Returns rows whose events leave the leases seconds to spare on a busy machine."""
    return [
        combine_events("distance-60ms"),
        combine_events("volatile-lru+client-kill"),
        combine_events("allkeys-lru+flushall"),
        combine_events("pauses-1s+script-flush"),
        combine_events("failover-dns-planned"),
        combine_events("failover-haproxy-crash"),
    ]


def combine_events(names: str) -> Row:
    """Returns the one-server row for event names joined by `+`. Raises `ValueError` if invalid."""
    known = {event.name: event for event in EVENTS}
    try:
        events = tuple(known[name] for name in names.split("+"))
    except KeyError as error:
        raise ValueError(f"unknown event {error}; choose from {', '.join(known)}") from None

    if len({event.subject for event in events}) < len(events):
        raise ValueError(f"the events {names} interfere with each other; run them in separate rows")
    return Row(ONE_SERVER, events)


def _is_distinct_pair(first: Event, second: Event) -> bool:
    if first.subject == second.subject:
        return False
    # A condition lasts for the whole row, so only one order of its pairs is needed.
    return not isinstance(second, Condition) or (isinstance(first, Condition) and first.name < second.name)
