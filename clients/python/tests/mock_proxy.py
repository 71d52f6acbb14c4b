"""A scripted proxy, for responses that a real proxy cannot produce on demand."""

import contextlib
import json
import socket
import threading
import time

#: Seconds for which a lease is valid at least, so that it outlasts a stall of the host. A short TTL
#: still makes renewals frequent.
MIN_VALIDITY = 60.0


class Mock:
    """A local server. `handler(call, message)` returns (status, body), or `None` to hang."""

    def __init__(self, handler, content_type="application/json"):
        self.handler = handler
        self._content_type = content_type
        self.calls = []
        #: The `connect-timeout-ms` header of each call, or 0.
        self.time_limits = []
        #: The `redlock-cluster` header of each response, if any. A request for other IDs is refused.
        self.cluster_ids = ""
        #: The `redlock-if-cluster` header of each request, or "". `calls` omits refused requests.
        self.conditions = []
        self._open = []
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def __enter__(self):
        return self

    @property
    def accepted(self):
        """The number of connections accepted so far."""
        return len(self._open)

    def disconnect(self):
        """Ends all connections, as a load balancer does with idle ones."""
        for connection in self._open:
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

    def open_connections(self):
        """Returns the number of open connections."""
        return len([connection for connection in self._open if connection.fileno() >= 0])

    def __exit__(self, *error):
        # Closing does not end a blocked `accept`, which could restart on a later mock's descriptor.
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        for connection in self._open:
            connection.close()

    def messages(self, call):
        """Returns the messages received so far for one method."""
        return [message for name, message, _ in list(self.calls) if name == call]

    def _accept(self):
        while True:
            try:
                connection, _ = self._listener.accept()
            except OSError:
                return
            self._open.append(connection)
            threading.Thread(target=self._serve, args=[connection], daemon=True).start()

    def _serve(self, connection):
        try:
            with connection, connection.makefile("rb") as stream:
                while line := stream.readline():
                    call = line.split()[1].decode().rsplit("/", 1)[1]
                    fields = dict(field.split(b": ", 1) for field in iter(stream.readline, b"\r\n"))
                    message = json.loads(stream.read(int(fields[b"content-length"])))
                    condition = fields.get(b"redlock-if-cluster", b"").decode().strip()
                    self.conditions.append(condition)
                    if condition and set(condition.split(",")).isdisjoint(self.cluster_ids.split(",")):
                        connection.sendall(self._encode(503, {"code": "unavailable"}, "redlock-other-cluster: 1\r\n"))
                        continue
                    self.time_limits.append(int(fields.get(b"connect-timeout-ms", 0)))
                    self.calls.append((call, message, time.monotonic()))
                    response = self.handler(call, message)
                    if response is None:
                        with contextlib.suppress(ConnectionResetError):
                            stream.read(1)  # Block until the client disconnects.
                        self.calls.append(("gone", message, time.monotonic()))
                        return
                    connection.sendall(self._encode(*response))
        except OSError:
            pass

    def _encode(self, status, body, headers=""):
        if isinstance(body, bytes) and body.startswith(b"HTTP/"):
            return body
        text = body if isinstance(body, bytes) else json.dumps(body).encode()
        if self.cluster_ids:
            headers += f"redlock-cluster: {self.cluster_ids}\r\n"
        headers += f"content-type: {self._content_type}\r\ncontent-length: {len(text)}\r\n"
        return f"HTTP/1.1 {status} X\r\n{headers}\r\n".encode() + text


def granted(validity=MIN_VALIDITY, **more):
    """Returns a response that grants a lease."""
    lease = {"lockId": "rl1_secret", "fencingToken": "7", "validity": f"{validity}s", "servedFor": "0.001s", **more}
    return 200, {"granted": lease}


def lock_service(call, message):
    """Grants, renews and releases every request."""
    if call == "Acquire":
        return granted(max(float(message["ttl"][:-1]) * 0.99, MIN_VALIDITY))
    if call == "Renew":
        validity = max(float(message["ttl"][:-1]), MIN_VALIDITY)
        return 200, {"renewed": {"validity": f"{validity}s", "servedFor": "0.001s"}}
    if call == "RenewBatch":
        return 200, {"results": [lock_service("Renew", each)[1] for each in message["renewals"]]}
    if call == "CallBatch":  # A handler then sees each call, however the client's threads are timed.
        return 501, {"code": "unimplemented"}
    return 200, {"outcome": "RELEASE_OUTCOME_RELEASED"} if call == "Release" else {"status": "SERVING"}


def until(what, condition, timeout=20.0):
    """Polls until a condition holds. The timeout is generous because the host may be busy."""
    deadline = time.monotonic() + timeout
    while time.monotonic() < deadline:
        found = condition()
        if found:
            return found
        time.sleep(0.01)
    raise AssertionError(f"timed out waiting for {what}")
