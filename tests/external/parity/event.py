"""The two kinds of event. Each event raises `CheckFailed` unless it really happened."""

import threading
from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import ClassVar

from .deployment import Deployment, Needs


@dataclass(frozen=True)
class Event:
    name: str
    #: The part of the deployment that the event controls. A pair's events must differ in it.
    subject: ClassVar[str]

    def declare(self, needs: Needs) -> None:
        """Adds the event's requirements before the Redis servers start."""

    def prepare(self, deployment: Deployment) -> None:
        """Prepares the Redis servers before the proxy starts."""


class Condition(Event, ABC):
    """An event that lasts from before the proxy's start until the last job has ended."""

    @abstractmethod
    def sustain(self, deployment: Deployment, stop: threading.Event) -> None:
        """Maintains the condition until `stop` is set."""


class Incident(Event, ABC):
    """An event that happens once while the jobs run."""

    @property
    def is_disruptive(self) -> bool:
        """Whether the incident may fail a first attempt even without recording an outage."""
        return False

    @abstractmethod
    def cause(self, deployment: Deployment) -> None:
        """Causes the incident, and returns when it is over."""
