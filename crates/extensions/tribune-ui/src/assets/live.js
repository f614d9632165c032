// Live updates: fetches the page again whenever its data changes, and patches only the parts that differ.
// Every page also works without this script.
(() => {
  "use strict";
  const body = document.body;
  const sleep = (ms) => new Promise((done) => setTimeout(done, ms));
  const all = (selector, within = document) => [...within.querySelectorAll(selector)];

  // Offset from the server's clock, because the browser's clock may be wrong.
  let skew = Date.now() - Date.parse(body.dataset.now);

  // Same format as `DurationPrecision::TwoUnits` in tribune-api.
  function durationText(seconds) {
    const two = (large, unit, small, part) => {
      const rest = Math.floor((seconds % large) / small);
      return `${Math.floor(seconds / large)} ${unit}` + (rest ? ` ${rest} ${part}` : "");
    };
    if (seconds < 60) return `${seconds} s`;
    if (seconds < 3600) return two(60, "min", 1, "s");
    if (seconds < 86400) return two(3600, "h", 60, "min");
    return two(86400, "d", 3600, "h");
  }

  setInterval(() => {
    for (const time of all("time")) {
      const text = durationText(Math.max(0, Math.floor((Date.now() - skew - Date.parse(time.dateTime)) / 1000)));
      if (time.textContent !== text) time.textContent = text;
    }
  }, 1000);

  const main = document.getElementById("main");

  // The user's work, which no update removes or resets: an open dialog, and a field that they have changed.
  const FIELDS = "input, textarea, select";
  const OPEN_DIALOGS = ":popover-open, dialog[open]";
  const typed = new WeakSet();
  const isWork = (element) => typed.has(element) || element.matches(OPEN_DIALOGS);
  const holdsWork = (node) =>
    node instanceof Element && (isWork(node) || all(`${FIELDS}, ${OPEN_DIALOGS}`, node).some(isWork));
  document.addEventListener("input", (event) => typed.add(event.target));

  // Returns whether an element stays exactly as it is. A form keeps the version of the data that it was filled in for.
  function isFrozen(element) {
    if (element.matches(OPEN_DIALOGS)) return true;
    if (!element.matches(`${FIELDS}, form[method=post]`)) return false;
    return holdsWork(element) || (element.contains(document.activeElement) && document.activeElement.matches(FIELDS));
  }

  // The page that the last update showed.
  let shown = null;
  // Whether the update is a data change. Rows that appear or disappear while filtering are not highlighted.
  let isNews = true;
  // How long rows keep their order under the pointer, so that a click hits its row. Their content never waits.
  const REORDER_DELAY = 3000;
  let reordering = null;

  // Returns a row's HTML without times and round trips, which change all the time.
  const said = (line) => line.innerHTML.replace(/<time[^>]*>[^<]*|\d[\d.]* (ms|s|min|h|d)\b/g, "");
  const isRow = (node) => node.dataset?.key !== undefined;

  // Returns what a node has in common with its counterpart in the next version of the page.
  function identity(node) {
    if (!(node instanceof Element)) return node.nodeName;
    if (isRow(node)) return `row ${node.dataset.key}`;
    const title = node.matches(".panel") ? node.querySelector(":scope > header h2")?.textContent : "";
    const names = ["id", "name", "action"].map((name) => node.getAttribute(name));
    return [node.nodeName, node.classList[0], title, ...names].join(" ");
  }

  function copyAttributes(old, fresh) {
    for (const { name } of [...old.attributes]) {
      if (!fresh.hasAttribute(name) && name !== "open") old.removeAttribute(name);
    }
    for (const { name, value } of [...fresh.attributes]) {
      if (old.getAttribute(name) !== value) old.setAttribute(name, value);
    }
  }

  // Patches `old` to match `fresh`. Unchanged nodes keep their focus, selection and expanded state.
  function morph(old, fresh) {
    if (old.isEqualNode(fresh)) return;
    if (!(old instanceof Element)) {
      old.nodeValue = fresh.nodeValue;
      return;
    }
    if (isFrozen(old)) return;
    const before = isRow(old) ? said(old) : "";
    copyAttributes(old, fresh);
    morphChildren(old, fresh.childNodes);
    if (isRow(old) && before !== said(old)) mark(old);
  }

  function morphChildren(parent, freshChildren) {
    const unmatched = new Map();
    for (const child of parent.childNodes) {
      const id = identity(child);
      if (!unmatched.has(id)) unmatched.set(id, []);
      unmatched.get(id).push(child);
    }

    const children = [];
    for (const fresh of freshChildren) {
      const old = unmatched.get(identity(fresh))?.shift();
      const child = old ?? document.importNode(fresh, true);
      if (old) morph(old, fresh);
      else if (isRow(child) && isNews) child.classList.add("changed");
      children.push(child);
    }

    // Of a part that is gone, only the user's work remains.
    for (const gone of [...unmatched.values()].flat()) {
      if (!holdsWork(gone)) gone.remove();
      else if (!isFrozen(gone)) morphChildren(gone, []);
    }
    arrange(parent, isNews && parent.matches(":hover") ? delayReordering(parent, children) : children);
  }

  // Returns `children` with the rows that are already shown in their present order, and schedules the right one.
  function delayReordering(parent, children) {
    const rows = new Set(children.filter((child) => isRow(child) && child.parentNode === parent));
    const present = [...parent.children].filter((child) => rows.has(child));
    const delayed = children.map((child) => (rows.has(child) ? present.shift() : child));
    if (delayed.some((child, at) => child !== children[at])) {
      // Later updates do not extend the delay.
      reordering ??= setTimeout(() => {
        reordering = null;
        showAgain();
      }, REORDER_DELAY);
    }
    return delayed;
  }

  // Puts `children` in order. Moving a node would close its dialog or take its focus, so the others move around it.
  function arrange(parent, children) {
    const wanted = new Set(children);
    let next = parent.firstChild;
    for (const child of children) {
      while (next && !wanted.has(next)) next = next.nextSibling;
      const stays = child.parentNode === parent && (child === next || child.contains(document.activeElement) || holdsWork(child));
      if (stays) next = child.nextSibling;
      else parent.insertBefore(child, next);
    }
  }

  function mark(line) {
    if (!isNews) return;
    line.classList.remove("changed");
    void line.offsetWidth;
    line.classList.add("changed");
  }

  function show(page, news) {
    markCurrent();
    shown = page;
    isNews = news;
    document.title = page.title;
    skew = Date.now() - Date.parse(page.body.dataset.now);
    copyAttributes(body, page.body);
    for (const part of ["#main", ".menu ul", "#navigation .reader"]) {
      const [old, fresh] = [document.querySelector(part), page.querySelector(part)];
      if (old && fresh) morph(old, fresh);
    }
  }

  // Applies what the last update had to leave for later.
  function showAgain() {
    if (!shown || body.classList.contains("silent")) return;
    isNews = false;
    morph(main, shown.getElementById("main"));
  }

  // The event does not bubble.
  main.addEventListener("toggle", (event) => event.target.popover && event.newState === "closed" && showAgain(), true);

  const notice = Object.assign(document.createElement("p"), { id: "outdated", className: "notice bad", role: "status" });

  // Says that the page is not current, and takes the green out of it. `link` is an element to append.
  function markOutdated(text, link) {
    body.classList.add("silent");
    // Screen readers announce every change, and a replaced link would lose its focus.
    if (notice.firstChild?.nodeValue !== text) notice.replaceChildren(text, link ?? "");
    if (!notice.isConnected) main.prepend(notice);
  }

  function markCurrent() {
    body.classList.remove("silent");
    notice.remove();
  }

  const markSilent = () => markOutdated("The agent is not responding, so this page shows the last known state. Reconnecting…");

  function markLoggedOut(page) {
    const { href } = page.querySelector("#navigation .reader");
    const link = Object.assign(document.createElement("a"), { href, target: "_blank", textContent: "Log in in a new tab" });
    markOutdated("Your login has ended, so this page is no longer current. Your input is kept. ", link);
  }

  function markFailed(page) {
    const reason = page.querySelector("#main h1")?.textContent;
    markOutdated(`This page is no longer current, because its update failed: ${reason}. Your input is kept.`);
  }

  const hasLogin = (page) => page.querySelector("#navigation .reader span") !== null;
  const hadLogin = hasLogin(document);

  // The server holds a request for 10 seconds. An overdue one keeps running, because pages are slow during an outage.
  const ANSWER_OVERDUE = 20000;
  const ANSWER_TIMEOUT = 65000;

  // Returns whether the page has loaded as it should. `signal` aborts the request before the timeout.
  async function load(version, signal, news) {
    const headers = version ? { "X-Tribune-Version": version } : {};
    const ends = AbortSignal.any([AbortSignal.timeout(ANSWER_TIMEOUT), signal]);
    // Browsers serialize identical cacheable requests, so without no-store a reload would wait for this one.
    const answer = await fetch(location.href, { headers, cache: "no-store", signal: ends });
    if (answer.status === 204) {
      markCurrent();
      return true;
    }
    const page = new DOMParser().parseFromString(await answer.text(), "text/html");
    // A proxy in front of a dead agent responds with an error page of its own.
    if (!page.body.dataset.now) throw new Error(`unexpected response with status ${answer.status}`);

    // Without its login, a page may succeed with what anonymous users can see.
    const isLoggedOut = hadLogin && !hasLogin(page) && page.querySelector("#navigation .reader") !== null;
    // A dialog outside the page's content, such as the one for logging in again, may be about to submit a form in it.
    const isInUse = holdsWork(main) || document.querySelector("dialog[open]") !== null;
    if (isInUse && isLoggedOut) markLoggedOut(page);
    else if (isInUse && !answer.ok) markFailed(page);
    else show(page, news);
    return answer.ok && !isLoggedOut;
  }

  // Whether the last update failed. The page then polls until it is back, even if an error page has taken its place.
  let hasFailed = false;

  async function update(version, signal, news) {
    const overdue = setTimeout(markSilent, ANSWER_OVERDUE);
    try {
      hasFailed = !(await load(version, signal, news));
    } catch (error) {
      // Aborted deliberately: the tab is hidden or a filter changed.
      if (error.name === "AbortError") return;
      hasFailed = true;
      markSilent();
    } finally {
      clearTimeout(overdue);
    }
  }

  let requests = new AbortController();
  function abortRequests() {
    requests.abort();
    requests = new AbortController();
  }

  // Hidden tabs release their connection, because browsers allow only six per server.
  document.addEventListener("visibilitychange", () => {
    if (document.hidden) abortRequests();
  });

  const isLive = () => "version" in body.dataset || "polled" in body.dataset || main.querySelector("[data-retry]") !== null;

  async function follow() {
    // The first poll is early, because it brings the datacenters that were still loading.
    for (let interval = 600; ; interval = 2000) {
      const version = hasFailed ? undefined : body.dataset.version;
      if (version === undefined) await sleep(interval);
      while (document.hidden) await sleep(500);
      // A static page can become live, such as a list whose search is cleared.
      if (hasFailed || isLive()) await update(version, requests.signal, true);
      await sleep(200);
    }
  }
  follow();

  function updateNow() {
    abortRequests();
    update(undefined, requests.signal, false);
  }

  // Back and Forward may restore a page from memory, as it was when the user left it.
  addEventListener("pageshow", (event) => {
    // An editor may be the response to a submitted form, which cannot be loaded again. Saving reports a conflict.
    const fields = all("form[method=post] :is(textarea, input:not([type=hidden]))", main);
    const isEditor = !isLive() && fields.some((field) => !field.closest("[popover]"));
    if (!event.persisted || isEditor) return;
    markOutdated("This page shows an earlier state. Updating…");
    // If the request is aborted, the next poll takes its place.
    hasFailed = true;
    updateNow();
  });

  // Filter lists as the user types.
  let typing;
  document.addEventListener("input", (event) => {
    if (!event.target.matches("[data-live]")) return;
    clearTimeout(typing);
    typing = setTimeout(() => {
      const query = new URLSearchParams(new FormData(event.target.form));
      history.replaceState(null, "", `${location.pathname}?${query}`);
      // A pending request would render the list with the previous filter.
      updateNow();
    }, 120);
  });
})();
