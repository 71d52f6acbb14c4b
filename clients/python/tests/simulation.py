"""A scheduler with a virtual clock, and in-memory connections to scripted proxies."""

import json
from collections.abc import Callable
from typing import Any

from redlockd import clock
from redlockd.background import Scheduler, Task
from redlockd.coroutines import Wait
from redlockd.messages import Message
from redlockd.response import Response

#: A delay in seconds and the response that follows it. `None` is a load balancer's 502 page.
Reply = tuple[float, Message | Response | None]

MAX_VIRTUAL_SECONDS = 1_000


class VirtualScheduler(Scheduler):
    """A scheduler without a thread, whose time advances only while all tasks are waiting."""

    now = 0.0

    @property
    def is_current_thread(self) -> bool:
        return self.current is not None

    def wake(self) -> None:
        pass

    def _select(self, timeout: float) -> list[Any]:
        if self.now > MAX_VIRTUAL_SECONDS:
            raise AssertionError(f"still waiting after {self.now} virtual seconds")
        if not self._awaited.is_done:
            self.now += timeout
        return []

    def finish[T](self, task: Task[T]) -> T:
        """Runs all tasks until one has finished, and returns its result."""
        self._awaited: Task[Any] = task
        while not task.is_done:
            self._run_once()
        return task.result()

    def advance(self, seconds: float) -> None:
        async def sleep() -> None:
            await Wait(self.now + seconds)

        self.finish(self.spawn(sleep()))

    def cancel_all(self) -> None:
        while self._suspended or self._inbox:
            while self._inbox:
                action, task = self._inbox.popleft()
                action(task)
            for task in list(self._suspended.values()):
                task.work.close()
            self._suspended.clear()
            for _, task in self._inbox:
                task.work.close()
            self._inbox.clear()


class MemoryConnection:
    """A replacement for `connection.Connection` that passes one call to a handler."""

    def __init__(self, handler: Callable[[str, Message], Reply]) -> None:
        self._handler = handler
        #: When the client closed its sending side, or None if it has not.
        self.shut_down_at: float | None = None

    async def send(self, method: str, body: bytes, token: str | None, deadline: float, time_limit: float) -> None:
        delay, self._message = self._handler(method.rpartition("/")[2], json.loads(body))
        self._arrival = clock.now() + delay

    async def receive(self, deadline: float) -> Response | None:
        while clock.now() < min(self._arrival, deadline):
            await Wait(min(self._arrival, deadline))
        if clock.now() < self._arrival:
            return None
        if isinstance(self._message, Response):
            return self._message
        if self._message is None:
            return Response(502, "text/html", b"<html>", False)
        return Response(
            503 if "code" in self._message else 200, "application/json", json.dumps(self._message).encode(), False
        )

    def reset_on_close(self) -> None:
        pass

    def half_close(self) -> None:
        self.shut_down_at = clock.now()

    def close(self) -> None:
        pass
