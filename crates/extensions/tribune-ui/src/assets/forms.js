// Submits each form once, and only when the agent will accept it. If the agent is down or the login has expired, the
// page stays with everything that the user has typed. session/resume.rs is the other half.
(() => {
  "use strict";

  /** @typedef {SubmitEvent & { target: HTMLFormElement, submitter: HTMLButtonElement | null }} Submission */

  // Longer than a client agent holds a request while it has no servers.
  const CHECK_TIMEOUT = 20000;
  // A page is not told when the user stops a submission, so the forms accept another one after this time.
  const SUBMISSION_TIMEOUT = 30000;

  const NOT_RESPONDING = `<form method="dialog">
    <h2>The agent is not responding</h2>
    <p>Nothing has been sent, and your input is still on this page.</p>
    <div class="buttons"><button class="primary">Try again</button><button value="cancel">Cancel</button></div>
  </form>`;

  /** @type {"idle" | "checking" | "sent"} */
  let state = "idle";
  /** @type {number | undefined} */
  let timer;

  /** @param {typeof state} next */
  function setState(next) {
    state = next;
    clearTimeout(timer);
    document.documentElement.classList.toggle("submitting", state !== "idle");
    if (state === "sent") timer = setTimeout(() => setState("idle"), SUBMISSION_TIMEOUT);
  }

  // The Back button can bring back a page with its state.
  addEventListener("pageshow", (event) => {
    if (event.persisted) setState("idle");
  });

  /**
   * Shows a form in a dialog. Returns its fields, or null if the user cancels.
   * @param {string} markup
   * @returns {Promise<URLSearchParams | null>}
   */
  function ask(markup) {
    const dialog = document.createElement("dialog");
    dialog.className = "dialog";
    dialog.innerHTML = markup;
    dialog.ariaLabel = /** @type {HTMLElement} */ (dialog.querySelector("h2")).textContent;
    document.body.append(dialog);
    return new Promise((answer) => {
      /** @type {URLSearchParams | null} */
      let fields = null;
      dialog.addEventListener("submit", (event) => {
        const { target: form, submitter } = /** @type {Submission} */ (event);
        // URLSearchParams takes a FormData, but TypeScript refuses that because a form could hold files.
        if (submitter?.value !== "cancel") fields = new URLSearchParams(/** @type {any} */ (new FormData(form)));
      });
      dialog.addEventListener("close", () => {
        dialog.remove();
        answer(fields);
      });
      dialog.showModal();
    });
  }

  /**
   * Asks the agent whether a form may be submitted, after logging in with `login` if that is given. Returns either the
   * CSRF token to use, or the login form that the user must fill in first, or neither if the agent does not respond.
   * @param {string} address
   * @param {URLSearchParams} [login]
   * @returns {Promise<{ formToken?: string, loginForm?: string }>}
   */
  async function check(address, login) {
    const options = { method: login ? "POST" : "GET", body: login, signal: AbortSignal.timeout(CHECK_TIMEOUT) };
    try {
      const response = await fetch(address, options);
      return await response.json();
    } catch {
      return {};
    }
  }

  /**
   * Returns a valid CSRF token, or null if the user gives up.
   * @param {string} address
   * @returns {Promise<string | null>}
   */
  async function obtainFormToken(address) {
    let answer = await check(address);
    while (!answer.formToken) {
      const fields = await ask(answer.loginForm ?? NOT_RESPONDING);
      if (!fields) return null;
      if (answer.loginForm) {
        // A login in another tab has changed the CSRF token that the dialog holds.
        const { formToken } = await check(address.split("?")[0]);
        if (formToken) fields.set("form_token", formToken);
      }
      answer = await check(address, answer.loginForm ? fields : undefined);
    }
    return answer.formToken;
  }

  /**
   * Returns a hidden form that submits what `form` holds now, because a live update may change `form` during the check.
   * @param {HTMLFormElement} form
   * @param {HTMLButtonElement | null} button
   */
  function copyOf(form, button) {
    const fields = new FormData(form, button);
    const copy = document.createElement("form");
    copy.hidden = true;
    copy.method = "post";
    copy.action = button?.getAttribute("formaction") ?? /** @type {string} */ (form.getAttribute("action"));
    copy.enctype = button?.getAttribute("formenctype") ?? /** @type {string} */ (form.getAttribute("enctype"));
    copy.addEventListener("formdata", (event) => {
      for (const [name, value] of fields) event.formData.append(name, value);
    });
    return { copy, fields };
  }

  document.addEventListener("submit", async (event) => {
    const { target: form, submitter } = /** @type {Submission} */ (event);
    const address = form.querySelector("[data-resume]")?.getAttribute("data-resume");
    if (!address || event.defaultPrevented) return;
    event.preventDefault();
    if (state !== "idle") return;

    const { copy, fields } = copyOf(form, submitter);
    setState("checking");
    const formToken = await obtainFormToken(address);
    if (!formToken) {
      setState("idle");
      return;
    }
    fields.set("form_token", formToken);
    setState("sent");
    document.body.append(copy);
    copy.submit();
  });

  // Whether the last click was on a link within a form, such as Cancel, which discards the input on purpose.
  let isDiscarding = false;
  document.addEventListener("click", (event) => {
    isDiscarding = /** @type {Element} */ (event.target).closest("form a:not([target])") !== null;
  });
  document.addEventListener("input", () => {
    isDiscarding = false;
  });

  /**
   * A text area's value has only LF, whatever its markup had.
   * @param {HTMLTextAreaElement} area
   */
  const isAreaEdited = (area) => area.checkVisibility() && area.value !== area.defaultValue.replace(/\r\n?/g, "\n");

  /** @param {HTMLInputElement} input */
  const isInputEdited = (input) =>
    input.type === "checkbox" ? input.checked !== input.defaultChecked : input.value !== input.defaultValue;

  function hasUnsavedInput() {
    // A review, or an editor after a refusal, holds a draft that only this page has.
    if (document.querySelector("[data-unsaved]")) return true;
    const form = document.querySelector("form.panel[method=post]");
    const inputs = [...(form?.querySelectorAll("input") ?? [])];
    return inputs.some(isInputEdited) || [...document.querySelectorAll("textarea")].some(isAreaEdited);
  }

  addEventListener("beforeunload", (event) => {
    if (state !== "sent" && !isDiscarding && hasUnsavedInput()) event.preventDefault();
  });
})();
