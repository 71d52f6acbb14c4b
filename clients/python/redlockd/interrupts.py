"""Keeps the client from handling exceptions that belong to the program.

An *interrupt* is an exception that the program raises inside the client's code: Ctrl-C, a gevent
timeout, or whatever a signal handler raises. It can arrive between any two instructions of the
caller's thread, but never on the background thread. Four rules cover it:

1. The client blocks only in `coroutines.run_blocking`, outside all of its error handlers.
2. A handler for a built-in exception type first calls `reraise_interrupt`.
3. Each call that starts or ends a lease has one handler for an interrupt, which calls
   `BaseLease._abandon`. That method is idempotent, and accepts every intermediate state.
4. An interrupt can also prevent `__exit__` from starting. `blocks.Block` detects that.

The client has no finalizers or weak reference callbacks written in Python, because the interpreter
discards an interrupt that arrives in one. It can still do so while it finalizes a socket or a
coroutine that an earlier interrupt has dropped between its creation and its first use.
"""

from types import FrameType


def is_interrupt(error: BaseException) -> bool:
    """Returns whether a caught exception came from a signal handler or a similar time limit.

    Use this only around the client's own code. The program's work has timeouts of its own.
    """
    # The client raises no `TimeoutError` itself, and one from a system call has an error number.
    return (isinstance(error, TimeoutError) and error.errno is None) or is_from_signal_handler(error)


def is_from_signal_handler(error: BaseException) -> bool:
    """Returns whether a caught exception was raised inside a signal handler."""
    entry = error.__traceback__
    while entry is not None and entry.tb_next is not None:
        caller, entry = entry.tb_frame, entry.tb_next
        if _has_argument(entry.tb_frame, caller):
            return True
    return False


def reraise_interrupt(error: BaseException) -> None:
    """Raises a caught exception again if it is an interrupt."""
    if is_interrupt(error):
        raise error


def _has_argument(frame: FrameType, interrupted: FrameType) -> bool:
    """Returns whether `frame` received the frame that it interrupted, as a signal handler does."""
    for value in list(frame.f_locals.values()):
        if value is interrupted or (type(value) is tuple and any(each is interrupted for each in value)):
            return True
    return False
