// Reloads the page every 5 seconds, unless the tab is hidden, text is selected, the focused input
// field has a value, or a filter has been edited.
(function again() {
  setTimeout(function () {
    var field = document.activeElement;
    var edited = Array.from(document.querySelectorAll("main input")).some(function (input) { return input.value !== input.defaultValue; });
    var busy = document.hidden || String(getSelection()) || edited || (field.tagName === "INPUT" ? field.value : "");
    if (busy) again(); else location.reload();
  }, 5000);
})();
