"""A base class and common responses for tests against mock proxies."""

import unittest
from unittest.mock import patch

from mock_proxy import Mock, lock_service

import redlockd
from redlockd import acquisition, call_batch, manager, proxy

#: A call timeout in seconds that outlasts a stall of the host. A timeout would add requests.
LONG_CALL_TIMEOUT = 30

UNAVAILABLE = 503, {"code": "unavailable", "message": "no quorum"}
BUSY = 429, {"code": "resource_exhausted", "message": "too many"}
CONTENDED = 200, {"contended": {"owner": "somebody", "retryAfter": "0.010s"}}


def override(**overrides):
    """Returns a handler that overrides some methods. The last response in a list repeats."""

    def handler(call, message):
        response = overrides.get(call.lower())
        if isinstance(response, list):
            response = response.pop(0) if len(response) > 1 else response[0]
        return (
            lock_service(call, message) if response is None else response(message) if callable(response) else response
        )

    return handler


class MockTestCase(unittest.TestCase):
    def setUp(self):
        self.set_call_timeout(LONG_CALL_TIMEOUT)

    def set_call_timeout(self, seconds):
        for module in (acquisition, call_batch, manager, proxy):
            self.enterContext(patch.object(module, "CALL_TIMEOUT", seconds))

    def start(self, handler=lock_service):
        return self.enterContext(Mock(handler))

    def client(self, *servers, **settings):
        return self.enterContext(redlockd.Client([server.url for server in servers], **settings))
