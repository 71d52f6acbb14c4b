"""Controls headless Chromium through the DevTools protocol over two pipes, without dependencies."""

import base64
import json
import os
import select
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

from harness import Sandbox

Event = dict[str, Any]

# The timeout in seconds for one message from the browser, long enough for a busy machine.
PATIENCE = 120

# Replaces setTimeout, so that timers fire only when the test triggers them, even on a slow machine.
CLOCK = "window.later = []; window.setTimeout = (act, ms) => later.push([act, ms]);"

# A foreign hostname that the browser resolves to 127.0.0.1.
ELSEWHERE = "elsewhere.example"


class Browser:
    """A browser process with one tab."""

    def __init__(self, sandbox: Sandbox, program: str) -> None:
        """Starts the browser with its own profile directory."""
        to_browser, self._out = os.pipe()
        self._in, from_browser = os.pipe()

        flags = [
            "--headless=new",
            "--remote-debugging-pipe",
            "--disable-gpu",
            "--disable-quic",
            "--no-first-run",
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-sync",
            # A page that is restored from this cache has no load event.
            "--disable-features=BackForwardCache",
            "--hide-scrollbars",
            "--force-color-profile=srgb",
            f"--host-resolver-rules=MAP {ELSEWHERE} 127.0.0.1",
            f"--user-data-dir={tempfile.mkdtemp(dir=sandbox.directory)}",
            "about:blank",
        ]
        if os.geteuid() == 0:
            flags.append("--no-sandbox")

        # Chromium reads commands from file descriptor 3 and writes responses to 4.
        begin = f'exec "$@" 3<&{to_browser} 4>&{from_browser}'
        command = ["bash", "-c", begin, "bash", program, *flags]
        # Its child processes must end with it, or they would keep writing to the profile.
        sandbox.spawn("browser", command, pass_fds=(to_browser, from_browser), start_new_session=True)
        os.close(to_browser)
        os.close(from_browser)
        self._number, self._session, self._rest = 0, "", b""
        self.events: list[Event] = []
        self.password = ""
        tab = next(tab for tab in self.ask("Target.getTargets")["targetInfos"] if tab["type"] == "page")
        self._session = self.ask("Target.attachToTarget", targetId=tab["targetId"], flatten=True)["sessionId"]
        for domain in ("Page", "Runtime", "Log", "Network"):
            self.ask(f"{domain}.enable")
        self.ask("Page.addScriptToEvaluateOnNewDocument", source=CLOCK)

    def _message(self) -> Event:
        while b"\0" not in self._rest:
            if not select.select([self._in], [], [], PATIENCE)[0]:
                raise RuntimeError(f"the browser has sent nothing for {PATIENCE} s")
            part = os.read(self._in, 1 << 16)
            if not part:
                raise RuntimeError("the browser has ended")
            self._rest += part
        text, self._rest = self._rest.split(b"\0", 1)
        message: Event = json.loads(text)
        return message

    def _send(self, method: str, **params: Any) -> int:
        self._number += 1
        message = {"id": self._number, "method": method, "params": params}
        if self._session:
            message["sessionId"] = self._session
        os.write(self._out, json.dumps(message).encode() + b"\0")
        return self._number

    def _take(self, event: Event) -> None:
        """Records an event, resumes paused requests and answers authentication challenges."""
        self.events.append(event)
        request = event.get("params", {}).get("requestId")
        if event.get("method") == "Fetch.requestPaused":
            self._send("Fetch.continueRequest", requestId=request)
        elif event.get("method") == "Fetch.authRequired":
            answer = {"response": "ProvideCredentials", "username": "me", "password": self.password}
            self._send("Fetch.continueWithAuth", requestId=request, authChallengeResponse=answer)

    def ask(self, method: str, **params: Any) -> Event:
        """Sends a DevTools command and returns its result."""
        number = self._send(method, **params)
        while (message := self._message()).get("id") != number:
            self._take(message)
        if "error" in message:
            raise RuntimeError(f"{method}: {message['error']}")
        result: Event = message["result"]
        return result

    def loads(self, act: Callable[[], object]) -> None:
        """Runs an action that navigates, and waits for the new page to load."""
        self.events.clear()
        act()
        while not any(event.get("method") == "Page.loadEventFired" for event in self.events):
            self._take(self._message())

    def open(self, url: str) -> None:
        """Loads the page at `url`."""
        self.loads(lambda: self.ask("Page.navigate", url=url))

    def status(self) -> int:
        """Returns the HTTP status of the latest page, or 0 if there is none."""
        answers = [event["params"] for event in self.events if event.get("method") == "Network.responseReceived"]
        pages = [answer["response"]["status"] for answer in answers if answer["type"] == "Document"]
        return int(pages[-1]) if pages else 0

    def run(self, script: str) -> Any:
        """Evaluates JavaScript on the page and returns its value."""
        result = self.ask("Runtime.evaluate", expression=script, returnByValue=True, awaitPromise=True)
        if "exceptionDetails" in result:
            raise RuntimeError(f"{script}: {result['exceptionDetails']}")
        return result["result"].get("value")

    def time_passes(self, ms: int) -> None:
        """Fires the page's pending timers whose delay is exactly `ms`."""
        self.run(f"later.splice(0).forEach(([act, ms]) => ms === {ms} ? act() : later.push([act, ms]))")

    def text(self) -> str:
        """Returns the visible text of the page."""
        return str(self.run("document.body.innerText"))

    def type_into(self, selector: str, text: str) -> None:
        """Focuses a field and types `text`."""
        self.run(f"document.querySelector({selector!r}).focus()")
        self.ask("Input.insertText", text=text)

    def click(self, selector: str) -> None:
        """Clicks an element that navigates, and waits for the new page."""
        self.loads(lambda: self.run(f"document.querySelector({selector!r}).click()"))

    def complaints(self) -> list[str]:
        """Returns the browser's log entries and uncaught exceptions for the latest page."""
        logged = [event["params"]["entry"]["text"] for event in self.events if event.get("method") == "Log.entryAdded"]
        return logged + [
            str(event["params"]) for event in self.events if event.get("method") == "Runtime.exceptionThrown"
        ]

    def look(self, width: int, scheme: str) -> None:
        """Sets the viewport width and the preferred color scheme."""
        self.ask("Emulation.setDeviceMetricsOverride", width=width, height=844, deviceScaleFactor=1, mobile=width < 500)
        self.ask("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])

    def picture(self, file: Path) -> None:
        """Saves a screenshot of the whole page."""
        shot = self.ask("Page.captureScreenshot", captureBeyondViewport=True)
        file.write_bytes(base64.b64decode(shot["data"]))

    def trust_any_certificate(self) -> None:
        """Accepts the self-signed certificate of a test's server."""
        self.ask("Security.setIgnoreCertificateErrors", ignore=True)

    def log_in(self, password: str) -> None:
        """Answers all later authentication challenges with `password`."""
        self.password = password
        self.ask("Fetch.enable", handleAuthRequests=True)
