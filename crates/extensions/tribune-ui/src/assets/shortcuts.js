// Keyboard shortcuts, the Copy buttons, and closing a menu by a click beside it.
(() => {
  "use strict";
  const all = (selector) => [...document.querySelectorAll(selector)];

  document.addEventListener("click", (event) => {
    const button = event.target.closest("[data-copy]");
    if (button) copy(button);
    for (const menu of all("details.menu[open]")) if (!menu.contains(event.target)) menu.open = false;
  });

  async function copy(button) {
    const code = button.parentElement.querySelector("code");
    try {
      await navigator.clipboard.writeText(code.textContent);
    } catch {
      // The Clipboard API is only available over HTTPS and on localhost.
      getSelection().selectAllChildren(code);
      document.execCommand("copy");
    }
    button.textContent = "Copied";
    setTimeout(() => (button.textContent = "Copy"), 1500);
  }

  function step(by) {
    const links = all(".row-link");
    const at = links.indexOf(document.activeElement);
    links[Math.min(links.length - 1, Math.max(0, at + by))]?.focus();
  }

  const KEYS = {
    "/": () => document.querySelector(".search input").select(),
    "j": () => step(1),
    "k": () => step(-1),
    "u": () => document.querySelector("a[rel=up]")?.click(),
    "?": () => document.getElementById("keys").showModal(),
  };

  document.addEventListener("keydown", (event) => {
    // A shortcut would leave the page, and with it what has been entered in the dialog.
    if (document.querySelector(".dialog:popover-open, dialog[open]")) return;
    const isTyping = event.target.matches("input, textarea, select");
    if (isTyping && event.key === "Escape") event.target.blur();
    if (isTyping || event.ctrlKey || event.metaKey || event.altKey) return;
    const action = KEYS[event.key] ?? (/^[1-9]$/.test(event.key) && (() => all(".sections a")[event.key - 1]?.click()));
    if (!action) return;
    event.preventDefault();
    action();
  });
})();
