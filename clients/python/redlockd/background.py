"""The background thread, which runs renewals, cleanup, batches and the calls of the asyncio client.

The thread does not use asyncio. Under gevent it is a greenlet, and an asyncio loop in it would be
visible to the whole program, which makes Django refuse database queries.
"""

import contextlib
import heapq
import itertools
import math
import os
import selectors
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from typing import Any

from . import clock
from .coroutines import POLL_INTERVAL, Wait
from .errors import CLOSED, Unavailable
from .interrupts import reraise_interrupt
from .threads import create_thread


class Task[T]:
    """A coroutine on the background thread."""

    def __init__(self, work: Coroutine[Any, Any, T]) -> None:
        self.work = work
        #: The wait on which the task is suspended, and the number of that wait's timer.
        self.wait: Wait | None = None
        self.timer = 0
        #: Whether the coroutine has ended.
        self.is_done = False
        self._result: T
        self._error: Exception | None = None
        self._callbacks: list[Callable[[], object]] = []

    def call_when_done(self, callback: Callable[[], object]) -> None:
        """Calls `callback` on any thread, at least once, when the task has ended."""
        self._callbacks.append(callback)
        if self.is_done:
            callback()

    def join(self, timeout: float | None = None) -> None:
        """Blocks until the task has ended, or for at most `timeout` seconds."""
        ended = threading.Event()
        self.call_when_done(ended.set)
        ended.wait(timeout)

    def result(self) -> T:
        """Returns the coroutine's result or raises its error. Blocks until the task has ended."""
        if not self.is_done:
            self.join()
        if self._error is not None:
            raise self._error
        return self._result

    def finish(self, result: Any = None, error: Exception | None = None) -> None:
        """Records the outcome of the coroutine."""
        self._result, self._error = result, error
        self.is_done = True
        while self._callbacks:
            self._callbacks.pop()()


class Scheduler:
    """Runs coroutines that await `Wait` on one daemon thread. Public methods are thread-safe.

    `on_tick` runs on that thread whenever it wakes up. It returns the longest time in seconds for
    which the thread may sleep, or `None` to let it exit after its last task. A later `spawn` starts
    a new thread.
    """

    def __init__(self, on_tick: Callable[[], float | None]) -> None:
        #: The latest time at which `on_tick` runs next.
        self.next_tick = 0.0
        #: The task that is running. Meaningful only on the background thread.
        self.current: Task[Any] | None = None
        self._on_tick = on_tick
        self._pid = os.getpid()
        # Reentrant, because a signal handler or a finalizer may release a lease at any point.
        self._lock = threading.RLock()
        self._inbox: deque[tuple[Callable[[Task[Any]], None], Task[Any]]] = deque()
        self._suspended: dict[int, Task[Any]] = {}
        self._timers: list[tuple[float, int]] = []
        self._due_timers: deque[int] = deque()
        self._timer_numbers = itertools.count(1)
        #: The socket that wakes the thread, under the key 0. Only the thread itself adds it.
        self._wakers: dict[int, socket.socket] = {}
        self._thread_id: int | None = None
        #: Whether the thread will look at its inbox again before it sleeps or exits.
        self._is_awake = False
        self._selector: selectors.BaseSelector

    @property
    def is_current_thread(self) -> bool:
        """Whether the caller runs on the background thread."""
        return self._thread_id == threading.get_ident()

    @property
    def has_backlog(self) -> bool:
        """Whether further tasks are about to run."""
        return bool(self._inbox or self._due_timers)

    def spawn[T](self, work: Coroutine[Any, Any, T]) -> Task[T]:
        """Starts a coroutine. Its task fails with `Unavailable` if there can be no thread."""
        task = Task(work)
        self._start_task(task)
        return task

    def run[T](self, work: Coroutine[Any, Any, T], is_closed: Callable[[], bool]) -> T:
        """Works like `run_blocking`, but runs the coroutine on the background thread."""
        # An interrupt can leave the mutex inside an `Event` locked, so this does not use `join`.
        task, running = Task(work), threading.Lock()
        try:
            running.acquire()
            task.call_when_done(running.release)
            self._start_task(task)
            while not running.acquire(timeout=POLL_INTERVAL):
                if is_closed() or self._pid != os.getpid():
                    raise Unavailable(CLOSED)
        except BaseException:
            self.cancel(task)
            raise
        return task.result()

    def _start_task(self, task: Task[Any]) -> None:
        self._inbox.append((self._resume, task))
        if self._is_awake and self._pid == os.getpid():
            return  # A wake-up is a system call, at which this thread would lose the GIL.
        try:
            self.wake()
        except Unavailable as error:
            task.work.close()
            task.finish(error=error)

    def cancel(self, task: Task[Any]) -> None:
        """Closes the coroutine of an unfinished task, which then fails with `Unavailable`."""
        self._submit(self._cancel, task)

    def end_sleep(self, task: Task[Any]) -> None:
        """Resumes a task early if it is waiting for a time only."""
        self._submit(self._end_sleep, task)

    def _submit(self, action: Callable[[Task[Any]], None], task: Task[Any]) -> None:
        if self._pid == os.getpid() and not task.is_done:
            self._inbox.append((action, task))
            self.wake()

    def wake(self) -> None:
        """Wakes the thread, or starts it. Raises `Unavailable` if that is not possible."""
        if self._pid != os.getpid():
            raise Unavailable("the call belongs to the parent of this forked process")
        if self.is_current_thread:
            return
        with self._lock:
            waker = self._wakers.get(0)
            if waker is None:
                self._start()
            else:
                with contextlib.suppress(BlockingIOError):  # Enough wake-ups are already queued.
                    waker.send(b"\0")

    def _start(self) -> None:
        """Starts a thread. This changes no state, so an interrupt cannot leave it half done."""
        try:
            resources = selectors.DefaultSelector(), *socket.socketpair()
            create_thread("redlockd", self._run, *resources).start()
        except (OSError, RuntimeError) as error:
            reraise_interrupt(error)
            raise Unavailable(f"failed to start the thread that renews leases: {error}") from None

    def _run(self, selector: selectors.BaseSelector, alarm: socket.socket, waker: socket.socket) -> None:
        with selector, alarm, waker:
            waker.setblocking(False)
            alarm.setblocking(False)
            selector.register(alarm, selectors.EVENT_READ)
            # Of several threads that start at once, only the first continues.
            if self._wakers.setdefault(0, waker) is waker:
                self._selector = selector
                self._serve()

    def _serve(self) -> None:
        self._thread_id = threading.get_ident()
        while self._pid == os.getpid():
            if self._run_once():
                continue
            self._is_awake = False
            with self._lock:
                if not self._inbox:
                    self._thread_id = None
                    self._wakers.clear()
                    return
        # Under gevent this thread is a greenlet, which also continues in a forked child. It must
        # not act there, and returning would make `threading` raise an error.
        while True:
            time.sleep(3_600)

    def _run_once(self) -> bool:
        """Runs everything that is due. Returns false if the thread has nothing left to do."""
        for _ in range(len(self._inbox)):
            action, task = self._inbox.popleft()
            action(task)
        # While `on_tick` runs, other threads cannot know whether it sees their changes.
        self.next_tick = float("inf")
        interval = self._on_tick()
        if interval is None and not self._suspended:
            return False
        self.next_tick = deadline = clock.now() + (1.0 if interval is None else interval)
        if len(self._timers) > 2 * len(self._suspended) + 64:
            self._timers = sorted(timer for timer in self._timers if timer[1] in self._suspended)
        if self._timers:
            deadline = min(deadline, self._timers[0][0])
        # Another thread adds its task before it reads this flag, so one side sees the other.
        self._is_awake = bool(self._inbox)
        events = self._select(0.0 if self._inbox else max(deadline - clock.now(), 0.0))
        self._is_awake = True
        if self._pid != os.getpid():
            return True
        # Sockets come first, so that a response that arrived during a stall is not a timeout.
        now = clock.now()
        for timer, ready in events:
            if timer in self._suspended:
                self._resume(self._suspended[timer], [ready])
        while self._timers and self._timers[0][0] <= now:
            if (timer := heapq.heappop(self._timers)[1]) in self._suspended:
                self._due_timers.append(timer)
        while self._due_timers:
            if (timer := self._due_timers.popleft()) in self._suspended:
                self._resume(self._suspended[timer])
        return True

    def _select(self, timeout: float) -> list[tuple[int, socket.socket]]:
        """Blocks for at most `timeout` seconds. Returns each ready socket with its timer number."""
        events: list[tuple[int, Any]] = [(key.data, key.fileobj) for key, _ in self._selector.select(timeout)]
        for timer, ready in events:
            if timer is None and self._pid == os.getpid():
                with contextlib.suppress(BlockingIOError):
                    ready.recv(4_096)
        return events

    def _cancel(self, task: Task[Any]) -> None:
        self._resume(task, None)

    def _end_sleep(self, task: Task[Any]) -> None:
        if task.wait is not None and not task.wait.sockets:
            self._resume(task)

    def _resume(self, task: Task[Any], ready: Sequence[socket.socket] | None = ()) -> None:
        """Runs a task until its next wait. If `ready` is `None`, cancels it instead."""
        if task.is_done:
            return
        previous, task.wait = task.wait, None
        if previous is not None:
            del self._suspended[task.timer]
            for each in previous.sockets:
                self._selector.unregister(each)
        self.current = task
        try:
            if ready is None:
                task.work.close()
                raise Unavailable(CLOSED)
            wait = task.work.send(previous and ready)
        except StopIteration as finished:
            task.finish(finished.value)
        except Exception as error:
            task.finish(error=error)
        else:
            task.wait, task.timer = wait, next(self._timer_numbers)
            self._suspended[task.timer] = task
            heapq.heappush(self._timers, (wait.deadline, task.timer))
            for each in wait.sockets:
                self._selector.register(
                    each, selectors.EVENT_WRITE if wait.is_write else selectors.EVENT_READ, task.timer
                )
        finally:
            self.current = None


class Permits:
    """A first-come, first-served limit on concurrent calls. Used only on the background thread."""

    def __init__(self, scheduler: Scheduler, count: int) -> None:
        self._scheduler = scheduler
        self._free = count
        #: The time at which a call with a permit last succeeded.
        self.last_success = -math.inf
        self._queue: dict[Task[Any], None] = {}

    async def acquire(self, deadline: Callable[[], float]) -> bool:
        """Takes a permit. Returns false if none became free before `deadline()`, which may advance."""
        if self._free:
            self._free -= 1
            return True
        task = self._scheduler.current
        assert task is not None, "permits are only for background tasks"
        self._queue[task] = None
        try:
            while task in self._queue and clock.now() < deadline():
                await Wait(deadline())
            return task not in self._queue
        except BaseException:
            if task not in self._queue:
                self.release()
            raise
        finally:
            self._queue.pop(task, None)

    def release(self) -> None:
        """Passes a permit to the task that has waited longest, if there is one."""
        if self._queue:
            task = next(iter(self._queue))
            del self._queue[task]
            self._scheduler.end_sleep(task)
        else:
            self._free += 1
