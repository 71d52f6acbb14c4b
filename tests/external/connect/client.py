"""Calls the proxy at the given URL with connect-python, and with grpcio using gzip."""

import sys
from typing import Any

import grpc
from connectrpc.code import Code
from connectrpc.codec import proto_json_codec
from connectrpc.errors import ConnectError
from gen.redlock.v1.lock_connect import LockServiceClientSync
from gen.redlock.v1.lock_pb import (
    AcquireRequest,
    AcquireResponse,
    ReleaseOutcome,
    ReleaseRequest,
    WatchEventKind,
    WatchRequest,
)
from protobuf import Oneof


def check_connect(url: str, name: str, **options: Any) -> None:
    client = LockServiceClientSync(url, **options)
    events = client.watch(WatchRequest(scope=Oneof("name", name)))
    while next(events).kind != WatchEventKind.COMPLETE:
        pass
    granted = client.acquire(AcquireRequest(name=name)).outcome.value
    assert next(events).name == name
    assert client.release(ReleaseRequest(lock_id=granted.lock_id)).outcome == ReleaseOutcome.RELEASED
    for invalid, expected in [("", "empty"), ("a" * 1_000_000, "maximum size")]:
        try:
            client.acquire(AcquireRequest(name=invalid))
        except ConnectError as error:
            assert error.code == Code.INVALID_ARGUMENT and expected in error.message, error
        else:
            raise AssertionError("an invalid request was accepted")
    print(f"ok: {name}")


def check_grpc(url: str) -> None:
    with grpc.insecure_channel(url.removeprefix("http://"), compression=grpc.Compression.Gzip) as channel:
        acquire = channel.unary_unary(
            "/redlock.v1.LockService/Acquire", AcquireRequest.to_binary, AcquireResponse.from_binary
        )
        # grpcio compresses a message only if that makes it smaller.
        assert acquire(AcquireRequest(name="a" * 500)).outcome.field == "granted"
        try:
            acquire(AcquireRequest(name="a" * 1_000_000))
        except grpc.RpcError as error:
            assert "maximum size" in error.details(), error
        else:
            raise AssertionError("an oversized request was accepted")
    print("ok: grpcio, gzip")


if __name__ == "__main__":
    check_connect(sys.argv[1], "connect-python, defaults")
    check_connect(sys.argv[1], "connect-python, JSON", codec=proto_json_codec())
    check_grpc(sys.argv[1])
