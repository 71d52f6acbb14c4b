"""The `conftest.py` of the downloaded tests. It installs the drop-in and connects to our servers."""

import json
import os
import sys
import uuid
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import pytest_asyncio
import redis.asyncio
from redis_servers import connect

import redlockd.redis_py

PORT = int(os.environ["REDIS_PORT"])
ADDRESSES = [("127.0.0.1", port) for port in (PORT, urlsplit(os.environ["REDLOCKD_SERVER"]).port)]

outcomes = {}


def refuse_other_addresses(event, arguments):
    """Keeps the downloaded tests from reaching the example and default addresses that they name."""
    if event == "socket.connect" and arguments[1] not in ADDRESSES:
        raise RuntimeError(f"the test connects to {arguments[1]}, which is not one of its servers")


sys.addaudithook(refuse_other_addresses)


def pytest_runtest_logreport(report):
    if report.failed or (report.when == "call" and report.passed):
        outcomes[report.nodeid] = report.passed


def pytest_sessionfinish():
    Path("outcomes.json").write_text(json.dumps(outcomes))


@pytest.fixture(autouse=True)
def drop_in():
    redlockd.redis_py.install(namespace=uuid.uuid4().hex)
    with connect(PORT) as client:
        client.flushdb()


def _get_client(cls, request, **options):
    client = connect(PORT, **options)
    request.addfinalizer(client.close)
    return client


@pytest_asyncio.fixture
async def create_redis():
    clients = []

    async def create(**options):
        clients.append(connect(PORT, module=redis.asyncio, **options))
        return clients[-1]

    yield create
    for client in clients:
        await client.connection_pool.disconnect()


@pytest_asyncio.fixture
async def r(request, create_redis):
    return await create_redis() if "test_asyncio" in request.node.nodeid else _get_client(redis.Redis, request)
