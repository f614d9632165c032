// Keyboard shortcuts, the Copy buttons, and closing a menu by a click beside it.
(() => {
  "use strict";
  /** @param {string} selector */
  const all = (selector) => /** @type {HTMLElement[]} */ ([...document.querySelectorAll(selector)]);

  document.addEventListener("click", (event) => {
    const target = /** @type {Element} */ (event.target);
    const button = target.closest("[data-copy]");
    if (button) copy(button);
    const menus = /** @type {HTMLDetailsElement[]} */ (all("details.menu[open]"));
    for (const menu of menus) if (!menu.contains(target)) menu.open = false;
  });

  /** @param {Element} button */
  async function copy(button) {
    const code = /** @type {HTMLElement} */ (button.parentElement?.querySelector("code"));
    try {
      await navigator.clipboard.writeText(code.textContent);
    } catch {
      // The Clipboard API is only available over HTTPS and on localhost.
      getSelection()?.selectAllChildren(code);
      document.execCommand("copy");
    }
    button.textContent = "Copied";
    setTimeout(() => (button.textContent = "Copy"), 1500);
  }

  /** @param {number} by */
  function step(by) {
    const links = all(".row-link");
    const at = links.findIndex((link) => link === document.activeElement);
    links[Math.min(links.length - 1, Math.max(0, at + by))]?.focus();
  }

  /** @type {Record<string, (() => void) | undefined>} */
  const KEYS = {
    "/": () => /** @type {HTMLInputElement} */ (document.querySelector(".search input")).select(),
    "j": () => step(1),
    "k": () => step(-1),
    "u": () => all("a[rel=up]")[0]?.click(),
    "?": () => /** @type {HTMLDialogElement} */ (document.getElementById("keys")).showModal(),
  };

  document.addEventListener("keydown", (event) => {
    // A shortcut would leave the page, and with it what has been entered in the dialog.
    if (document.querySelector(".dialog:popover-open, dialog[open]")) return;
    const target = /** @type {HTMLElement} */ (event.target);
    const isTyping = target.matches("input, textarea, select");
    if (isTyping && event.key === "Escape") target.blur();
    if (isTyping || event.ctrlKey || event.metaKey || event.altKey) return;
    const openSection = () => all(".sections a")[Number(event.key) - 1]?.click();
    const action = KEYS[event.key] ?? (/^[1-9]$/.test(event.key) && openSection);
    if (!action) return;
    event.preventDefault();
    action();
  });
})();
