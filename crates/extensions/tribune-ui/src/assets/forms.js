// Submits each form once, and only when the agent will accept it. If the agent is down or the login has expired, the
// page stays with everything that the user has typed. session/resume.rs is the other half.
(() => {
  "use strict";
  const all = (selector) => [...document.querySelectorAll(selector)];

  // Longer than a client agent holds a request while it has no servers.
  const CHECK_TIMEOUT = 20000;
  // A page is not told when the user stops a submission, so the forms accept another one after this time.
  const SUBMISSION_TIMEOUT = 30000;

  const NOT_RESPONDING = `<form method="dialog">
    <h2>The agent is not responding</h2>
    <p>Nothing has been sent, and your input is still on this page.</p>
    <div class="buttons"><button class="primary">Try again</button><button value="cancel">Cancel</button></div>
  </form>`;

  // "idle", "checking" or "sent".
  let state = "idle";
  let timer;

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

  // Shows a form in a dialog. Returns its fields, or null if the user cancels.
  function ask(markup) {
    const dialog = document.createElement("dialog");
    dialog.className = "dialog";
    dialog.innerHTML = markup;
    dialog.ariaLabel = dialog.querySelector("h2").textContent;
    document.body.append(dialog);
    return new Promise((answer) => {
      let fields = null;
      dialog.addEventListener("submit", (event) => {
        if (event.submitter?.value !== "cancel") fields = new URLSearchParams(new FormData(event.target));
      });
      dialog.addEventListener("close", () => {
        dialog.remove();
        answer(fields);
      });
      dialog.showModal();
    });
  }

  // Asks the agent whether a form may be submitted, after logging in with `login` if that is given. Returns either the
  // CSRF token to use, or the login form that the user must fill in first, or neither if the agent does not respond.
  async function check(address, login) {
    const options = { method: login ? "POST" : "GET", body: login, signal: AbortSignal.timeout(CHECK_TIMEOUT) };
    try {
      const response = await fetch(address, options);
      return await response.json();
    } catch {
      return {};
    }
  }

  // Returns a valid CSRF token, or null if the user gives up.
  async function obtainFormToken(address) {
    let answer = await check(address);
    while (!answer.formToken) {
      const fields = await ask(answer.loginForm ?? NOT_RESPONDING);
      if (!fields) return null;
      answer = await check(address, answer.loginForm ? fields : undefined);
    }
    return answer.formToken;
  }

  // Returns a hidden form that submits what `form` holds now, because a live update may change `form` during the check.
  function copyOf(form, button) {
    const fields = new FormData(form, button);
    const copy = document.createElement("form");
    copy.hidden = true;
    copy.method = "post";
    copy.action = button?.getAttribute("formaction") ?? form.getAttribute("action");
    copy.enctype = button?.getAttribute("formenctype") ?? form.getAttribute("enctype");
    copy.addEventListener("formdata", (event) => {
      for (const [name, value] of fields) event.formData.append(name, value);
    });
    return { copy, fields };
  }

  document.addEventListener("submit", async (event) => {
    const address = event.target.querySelector("[data-resume]")?.dataset.resume;
    if (!address || event.defaultPrevented) return;
    event.preventDefault();
    if (state !== "idle") return;

    const { copy, fields } = copyOf(event.target, event.submitter);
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
    isDiscarding = event.target.closest("form a") !== null;
  });
  document.addEventListener("input", () => {
    isDiscarding = false;
  });

  addEventListener("beforeunload", (event) => {
    // A text area's value has only LF, whatever its markup had.
    const isEdited = (area) => area.checkVisibility() && area.value !== area.defaultValue.replace(/\r\n?/g, "\n");
    if (state !== "sent" && !isDiscarding && all("textarea").some(isEdited)) event.preventDefault();
  });
})();
