// Looks again, unless somebody types or copies, or nobody looks.
(function again() {
  setTimeout(function () {
    var field = document.activeElement;
    var busy = document.hidden || String(getSelection()) || (field.tagName === "INPUT" ? field.value : "");
    if (busy) again(); else location.reload();
  }, 5000);
})();
