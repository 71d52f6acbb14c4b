"""Matches `__exit__` to `__enter__` if a wrapper or an `ExitStack` calls them on a shared `Lock`.

Such a call does not say which block is ending. The thread is no guide, because web frameworks start
and end a generator's block on any thread of a pool. The stack frame that contains the wrapper's
`with` statement identifies the block instead.
"""

import contextlib
import logging
import sys
import threading

_PROTOCOL_METHODS = frozenset(("__enter__", "__exit__", "__aenter__", "__aexit__"))

_log = logging.getLogger("redlockd")


def calling_block() -> object:
    """Returns the frame or `ExitStack` on whose behalf `__enter__` or `__exit__` was called."""
    frame = sys._getframe(2)
    while True:
        if frame.f_globals is contextlib.__dict__:
            stack = frame.f_locals.get("self")
            if isinstance(stack, (contextlib.ExitStack, contextlib.AsyncExitStack)):
                return stack
        # Skip context managers that delegate to the lock.
        if frame.f_code.co_name not in _PROTOCOL_METHODS or frame.f_back is None:
            return frame
        frame = frame.f_back


class OpenBlocks[T]:
    """The open blocks of one `Lock`, each with a value. Thread-safe."""

    def __init__(self) -> None:
        self._blocks: dict[T, object] = {}
        #: The number of blocks that have ended but could not be identified.
        self._unmatched = 0
        self._unmatched_lock = threading.RLock()

    def enter(self, block: object, value: T) -> None:
        """Records the start of a block."""
        self._blocks[value] = block

    def discard(self, value: T) -> None:
        """Removes a block whose start has failed, if it was recorded."""
        self._blocks.pop(value, None)

    def exit(self, block: object) -> list[T]:
        """Records the end of a block. Returns the values of the blocks that have certainly ended.

        If the block is unknown, guessing could release a lease that is in use. Its value is
        therefore returned only once all the blocks that it could be have ended.
        """
        ended = [value for value, candidate in self._blocks.copy().items() if candidate is block][-1:]
        if ended:
            del self._blocks[ended[0]]
            if not self._unmatched:
                return ended
        with self._unmatched_lock:
            self._unmatched += not ended
            remaining = list(self._blocks)
            if len(remaining) <= self._unmatched:
                self._unmatched = 0
                for value in remaining:
                    del self._blocks[value]
                return ended + remaining
        if not ended:
            _log.warning(
                "__exit__ was called outside a with statement on a Lock that has several holders, so the "
                "release is delayed until all have finished; use one Lock per holder, or Lease.release()"
            )
        return ended
