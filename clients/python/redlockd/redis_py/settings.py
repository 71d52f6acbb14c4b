"""The stage and namespace of the drop-in, and the lock name of a Redis key."""

import hashlib
import os
import re
from typing import NamedTuple

from .. import _client
from ..base import BaseClient
from ..errors import Invalid

_STAGES = ("redis", "both", "redlockd")

# Workers of every version and language must agree on a name, so these rules never change.
_NAMESPACE = re.compile("[A-Za-z0-9._-]{1,64}")
_MAX_KEY_BYTES = 400
_HASH_PREFIX = "sha256:"
# Control characters, and the surrogates that stand for invalid UTF-8.
_HASHED_CHARACTER = re.compile("[\x00-\x1f\x7f-\x9f\udc80-\udcff]")


class Settings(NamedTuple):
    """The validated arguments of `install`."""

    uses_redis: bool
    uses_redlockd: bool
    namespace: str
    client: BaseClient
    best_effort_token: bool


def read_settings(
    stage: str | None = None,
    namespace: str | None = None,
    client: BaseClient | None = None,
    best_effort_token: bool = False,
) -> Settings:
    """Validates the arguments, and reads missing ones from the environment."""
    if stage is None:
        stage = os.environ.get("REDLOCKD_STAGE", "").strip()
    if stage not in _STAGES:
        raise Invalid(f"the stage must be redis, both or redlockd, got {stage!r}; pass stage or set REDLOCKD_STAGE")

    if namespace is None:
        namespace = os.environ.get("REDLOCKD_NAMESPACE", "").strip()
    if not isinstance(namespace, str) or not _NAMESPACE.fullmatch(namespace):
        raise Invalid(
            f"the namespace must have 1 to 64 ASCII letters, digits, '.', '_' or '-', got {namespace!r}; "
            "pass namespace or set REDLOCKD_NAMESPACE"
        )

    if client is not None and not isinstance(client, BaseClient):
        raise Invalid(f"client must be a redlockd client, got an object of type {type(client).__name__}")
    return Settings(stage != "redlockd", stage != "redis", namespace, client or _client, best_effort_token)


def lock_name(namespace: str, database: int, key: bytes) -> str:
    """Returns the name of the redlockd lock for a Redis key."""
    text = key.decode(errors="surrogateescape")
    if len(key) > _MAX_KEY_BYTES or _HASHED_CHARACTER.search(text) or text.startswith(_HASH_PREFIX):
        text = _HASH_PREFIX + hashlib.sha256(key).hexdigest()
    return f"{namespace}/{database}/{text}"
