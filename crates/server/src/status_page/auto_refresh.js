// Replaces the page's data every 5 seconds. The input fields are outside the data, so they keep
// their text and focus. A notice appears whenever a refresh is missed.
(function () {
  "use strict";
  const INTERVAL_MS = 5000;
  const TIMEOUT_MS = 30000;
  const NO_RESPONSE = "the proxy does not respond";
  let isLoading = false;

  const byId = (id) => document.getElementById(id);
  const isLive = () => byId("data").hasAttribute("data-live");
  const hasSelection = () => !getSelection().isCollapsed && getSelection().containsNode(byId("data"), true);
  const target = (control) => control.getAttribute("href") || control.value;

  function markStale(why) {
    const text = `Out of date: ${why}. ${byId("updated").textContent}.`;
    if (byId("stale").textContent !== text) byId("stale").textContent = text;

    // The tab's title and icon would otherwise keep reporting the last known health.
    document.title = "Out of date" + document.title.slice(document.title.lastIndexOf(" · redlockd"));
    const icon = byId("icon").href.replace(/fill='%23\w+'/, "fill='%23808080'");
    if (byId("icon").href !== icon) byId("icon").href = icon;
  }

  function replaceData(fresh) {
    // The error page of a failed authentication has no navigation and no filter form.
    if (fresh.querySelector("nav") && !document.querySelector("nav")) return location.reload();

    const focused = byId("data").contains(document.activeElement) && target(document.activeElement);
    for (const id of ["data", "updated", "icon"]) byId(id).replaceWith(fresh.getElementById(id));
    document.title = fresh.title;
    byId("stale").textContent = "";

    const controls = Array.from(byId("data").querySelectorAll("a, button"));
    if (focused) controls.find((control) => target(control) === focused)?.focus({ preventScroll: true });
  }

  async function refresh() {
    if (!isLive()) return;
    if (document.hidden) return markStale("the tab was in the background");
    if (isLoading) return markStale(NO_RESPONSE);

    isLoading = true;
    try {
      // `fetch` rejects a URL that contains credentials.
      const url = location.origin + location.pathname + location.search;
      const response = await fetch(url, { signal: AbortSignal.timeout(TIMEOUT_MS) });
      const fresh = new DOMParser().parseFromString(await response.text(), "text/html");
      if (!fresh.getElementById("data")) markStale(`the request failed with status ${response.status}`);
      else if (hasSelection()) markStale("the refresh is paused while text is selected");
      else replaceData(fresh);
    } catch {
      markStale(NO_RESPONSE);
    }
    isLoading = false;
  }

  function schedule() {
    setTimeout(() => {
      schedule();
      refresh();
    }, INTERVAL_MS);
  }
  schedule();
  document.addEventListener("visibilitychange", () => document.hidden || refresh());
})();
