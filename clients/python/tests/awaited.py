"""Lets one test drive both the blocking and the asyncio classes of redis-py."""

import asyncio
import contextlib
import inspect

from redis_servers import redis


class Awaited:
    """An asyncio object whose methods block."""

    def __init__(self, target, loop):
        self._target = target
        self._loop = loop

    def __getattr__(self, name):
        member = getattr(self._target, name)
        if not inspect.ismethod(member):
            return member

        def call(*arguments, **options):
            result = member(*arguments, **options)
            return self._loop.run_until_complete(result) if inspect.iscoroutine(result) else Awaited(result, self._loop)

        return call

    def __enter__(self):
        self.__aenter__()
        return self

    def __exit__(self, *error):
        self.__aexit__(*error)


@contextlib.contextmanager
def awaited(connect):
    """Yields the asyncio client that `connect` creates, with blocking methods."""
    with contextlib.closing(asyncio.new_event_loop()) as loop:
        asyncio.set_event_loop(loop)
        with Awaited(connect(module=redis.asyncio), loop) as client:
            yield client
