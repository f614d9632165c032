// What only the browser can know about an editor: the line endings of pasted text, and which input came last.
(() => {
  "use strict";
  /** @typedef {HTMLFormControlsCollection & { line_ending: HTMLSelectElement, file?: HTMLInputElement }} Controls */

  /** @type {HTMLTextAreaElement | null} */
  const text = document.querySelector(".editor textarea");
  if (!text) return;
  const form = /** @type {HTMLFormElement} */ (text.form);
  const { line_ending: lineEnding, file } = /** @type {Controls} */ (form.elements);
  const hint = /** @type {HTMLElement} */ (form.querySelector(".hint"));

  // A text that has lines keeps their ending, because copying on Windows turns any ending into CRLF.
  let isEndingSettled = text.defaultValue.includes("\n") || lineEnding.value !== "LF";
  lineEnding.addEventListener("change", () => {
    isEndingSettled = true;
    hint.textContent = "";
  });

  /** @type {Record<string, string>} */
  const ENDING_NAMES = { "\n": "LF", "\r\n": "CRLF", "\r": "CR" };
  // The text area turns every line ending into LF, so the clipboard is the only place to see the original ones.
  text.addEventListener("paste", (event) => {
    const endings = [...new Set(event.clipboardData?.getData("text/plain").match(/\r\n|\r|\n/g))];
    if (endings.length === 0) return;
    const pasted = endings.length === 1 ? ENDING_NAMES[endings[0]] : "mixed";
    const kept = text.value.slice(0, text.selectionStart) + text.value.slice(text.selectionEnd);
    if (pasted === lineEnding.value) {
      hint.textContent = "";
    } else if (pasted !== "mixed" && !isEndingSettled && !kept.includes("\n")) {
      lineEnding.value = pasted;
      hint.textContent = `The line endings were set to ${pasted}, as in the pasted text.`;
    } else {
      hint.textContent = `The pasted text has ${pasted} line endings. It gets the ones chosen here.`;
    }
  });

  // A chosen file takes the place of the text, so the later of the two inputs has to win.
  file?.addEventListener("change", () => {
    hint.textContent = file.value ? "The file replaces the text above, and keeps its own line endings." : "";
  });
  text.addEventListener("input", () => {
    if (!file?.value) return;
    file.value = "";
    hint.textContent = "The file is no longer used, because you have edited the text.";
  });
})();
