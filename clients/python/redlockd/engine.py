"""The thread that speaks with the proxies: one for each client, whatever its program is busy with."""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import os
import selectors
import threading
import weakref
from collections.abc import Coroutine
from concurrent.futures import Future
from typing import Any, Callable, TypeVar

from . import clock
from .errors import Lost
from .keeper import GRACE, Keeper
from .renewer import Renewer
from .servers import Address, Credentials
from .state import State
from .wish import Wish

# After a suspension of the machine it takes so long until timers are looked at.
_TICK = 0.1

C = TypeVar("C", bound="Claim")
T = TypeVar("T")


class _Loop(asyncio.SelectorEventLoop):
    """A loop whose timers count the time in which the machine is suspended."""

    def __init__(self) -> None:
        #: What is watched for the loop.
        self.watched = selectors.DefaultSelector()
        super().__init__(self.watched)
        # Else it logs what takes long, with the answers in it: lock ids are secrets.
        self.set_debug(False)
        self._found: Any = {}

    def time(self) -> float:
        return clock.now()

    async def getaddrinfo(self, host: Any, port: Any, **more: Any) -> Any:
        """Where a name can not be looked up now, it is where it was: a lease outlives its name server."""
        try:
            self._found[host, port] = await super().getaddrinfo(host, port, **more)
        except (OSError, RuntimeError):
            if (host, port) not in self._found:
                raise
        return self._found[host, port]


class Engine:
    """A keeper in a thread of its own."""

    def __init__(self, addresses: list[Address], credentials: Credentials, renewer: Renewer | None = None) -> None:
        self.is_running = True
        #: Whether the client is gone. The thread ends when nothing is held any more.
        self.is_retired = False
        self._loop = _Loop()
        self._thread = threading.Thread(target=self._run, args=(addresses, credentials), name="redlockd", daemon=True)
        self._renewer = renewer
        self.keeper: Keeper
        #: What others wait for.
        self._asked: weakref.WeakSet[Future[Any]] = weakref.WeakSet()
        is_ready = threading.Event()
        self._loop.call_soon(is_ready.set)
        self._thread.start()
        is_ready.wait()
        _engines.add(self)

    def _run(self, addresses: list[Address], credentials: Credentials) -> None:
        asyncio.set_event_loop(self._loop)
        self.keeper = Keeper(addresses, credentials, self._renewer)
        if self._renewer:
            self._loop.create_task(self._renewer.start())
        self._tick()
        self._loop.run_forever()
        self._loop.close()

    def _tick(self) -> None:
        if self.is_retired and not self.keeper.leases:
            self.is_running = False
            self._loop.create_task(self.keeper.end(lambda state: False)).add_done_callback(lambda _: self._loop.stop())
            return
        self._loop.call_later(_TICK if self.keeper.leases else 10 * _TICK, self._tick)
        if self._renewer:
            self.keeper.look_around()

    def soon(self, function: Callable[..., object], *arguments: Any) -> None:
        """Has the thread call a function."""
        self._loop.call_soon_threadsafe(function, *arguments)

    def _do(self, work: Coroutine[Any, Any, T]) -> Future[T]:
        return asyncio.run_coroutine_threadsafe(work, self._loop)

    def _ask(self, work: Coroutine[Any, Any, T]) -> Future[T]:
        future = self._do(work)
        self._asked.add(future)
        return future

    def take(self, claim: type[C], wish: Wish, on_lost: Callable[[Lost], None] | None) -> Future[C]:
        """Takes a lock for the thread that calls this. `on_lost` has to be quick."""
        holder = threading.current_thread()

        async def take() -> C:
            state = await self.keeper.take(wish)
            state.holder, state.on_lost = holder, on_lost
            self.keeper.hold(state)
            return claim(self, state)

        return self._ask(take())

    def give_back(self, state: State, failed: bool) -> Future[Lost | None]:
        """Gives a lease back, whether or not somebody waits for the end of it. Says how it was lost, if it was."""
        if not self.is_running:
            done: Future[Lost | None] = Future()
            done.set_result(state.loss)
            return done
        return self._do(self.keeper.give_back(state, failed))

    def drop(self, state: State) -> None:
        """The same for one that was forgotten. Called by the garbage collector, at any time."""
        if self.is_running:
            with contextlib.suppress(RuntimeError):  # The thread has ended meanwhile, and has given back everything.
                self.soon(lambda: self.keeper.chore(self.keeper.give_back(state, False)))

    def leader(self, name: str) -> Future[str | None]:
        """Who holds a lock."""
        return self._ask(self.keeper.leader(name))

    def end(self, left_alone: Callable[[State], bool] = lambda state: False) -> None:
        """Gives everything back and ends the thread."""
        if not self.is_running:
            return
        self.is_running = False
        for future in list(self._asked):
            future.cancel()
        try:
            self._do(self.keeper.end(left_alone)).result(GRACE)
        finally:
            self.soon(self._loop.stop)
        self._thread.join(GRACE)
        if self._renewer:
            self._renewer.wait()

    def abandon(self) -> None:
        """In a process that was forked from the one with the thread: the leases and connections are that one's.

        Our copies of its connections are closed, so that these end when it ends them. Their numbers stay taken, as
        objects of the loop have them.
        """
        self.is_running = False
        nothing = os.open(os.devnull, os.O_RDWR)
        for key in list((self._loop.watched.get_map() or {}).values()):
            os.dup2(nothing, key.fd, inheritable=False)
        os.close(nothing)
        for state in list(self.keeper.leases):
            # Another thread may have been about to set it.
            state.lost = threading.Event()
            state.lose("this process was forked from the one that holds it")
        _abandoned.append(self)


class Claim:
    """A lease in the hands of its holder. It is given back when nothing refers to it any more."""

    def __init__(self, engine: Engine, state: State) -> None:
        self._engine = engine
        self._state = state
        self._is_back = False

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r} token={self.token}>"

    def __del__(self) -> None:
        if not self._is_back:
            self._engine.drop(self._state)

    @property
    def name(self) -> str:
        """What is locked: the first name, if there are several."""
        return self._state.name

    @property
    def token(self) -> int:
        """The fencing token. Give it to the protected resource with every write.

        It is above that of every earlier holder, except for those who share the lock or have another slot.
        """
        return self._state.token

    @property
    def slot(self) -> int:
        """Which of the `slots` it is, from 0."""
        return self._state.slot

    @property
    def is_valid(self) -> bool:
        """Whether the lock is held still. Once false, it is false for good."""
        return self._state.loss is None

    @property
    def valid_for(self) -> float:
        """Nobody else has the lock for so many seconds still, also if no renewal works any more."""
        return max(self._state.end - clock.now(), 0.0)

    @property
    def lost(self) -> threading.Event:
        """Set when the lease is lost, `notice` before it ends, and when it is given back."""
        return self._state.lost


_engines: weakref.WeakSet[Engine] = weakref.WeakSet()
# Their destructors would do something to what belongs to another process.
_abandoned: list[Engine] = []
#: Held by who starts an engine.
starting = threading.Lock()


def _forked() -> None:
    global starting
    starting = threading.Lock()
    for engine in list(_engines):
        engine.abandon()
    _engines.clear()


def _exit() -> None:
    """What a thread that runs until the end of the program is working on is left to end with its TTL."""
    for engine in list(_engines):
        engine.end(lambda state: state.holder.daemon and state.holder.is_alive())


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forked)
atexit.register(_exit)
