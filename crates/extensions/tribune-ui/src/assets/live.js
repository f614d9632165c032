// Live updates: fetches the page again whenever its data changes, and patches only the parts that differ.
// Every page also works without this script.
(() => {
  "use strict";
  const body = document.body;
  const sleep = (ms) => new Promise((done) => setTimeout(done, ms));
  const all = (selector, within = document) => [...within.querySelectorAll(selector)];

  // Offset from the server's clock, because the browser's clock may be wrong.
  let skew = Date.now() - Date.parse(body.dataset.now);

  // Same format as duration_text.rs.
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

  // An update that was deferred because rows must not move while the pointer is over a list.
  let waiting = null;
  // Whether the next update is a data change. Rows that appear or disappear while filtering are not highlighted.
  let isNews = true;

  // Returns a row's HTML without times and round trips, which change all the time.
  const said = (line) => line.innerHTML.replace(/<time[^>]*>[^<]*|\d[\d.]* (ms|s|min|h|d)\b/g, "");

  function copyAttributes(old, fresh) {
    for (const { name } of [...old.attributes]) {
      if (!fresh.hasAttribute(name) && name !== "open" && name !== "class") old.removeAttribute(name);
    }
    for (const { name, value } of [...fresh.attributes]) {
      if (old.getAttribute(name) !== value) old.setAttribute(name, value);
    }
    if (!fresh.hasAttribute("class")) old.removeAttribute("class");
  }

  // Patches `old` to match `fresh`. Unchanged nodes keep their focus, selection and expanded state.
  function morph(old, fresh) {
    if (old.isEqualNode(fresh)) return;
    if (old.nodeType !== Node.ELEMENT_NODE) {
      old.nodeValue = fresh.nodeValue;
      return;
    }
    if (old.contains(document.activeElement) && old.matches("input, textarea, select")) return;
    // An open dialog keeps what the user has typed, and the version of the data that it was opened for.
    if (old.matches("[popover]:popover-open")) return;
    const isLine = old.dataset.key !== undefined;
    const before = isLine ? said(old) : "";
    copyAttributes(old, fresh);
    morphChildren(old, fresh);
    if (isLine && before !== said(old)) mark(old);
  }

  function morphChildren(old, fresh) {
    const keyOf = (node) => node.dataset?.key;
    const known = new Map([...old.children].filter(keyOf).map((child) => [keyOf(child), child]));
    if (isNews && known.size > 0 && old.matches(":hover")) {
      // Keep rows in place until the pointer leaves.
      for (const child of fresh.children) if (known.has(keyOf(child))) morph(known.get(keyOf(child)), child);
      waiting = fresh.ownerDocument;
      return;
    }
    let at = old.firstChild;
    for (const child of [...fresh.childNodes]) {
      const key = keyOf(child);
      while (at && !key && keyOf(at)) at = at.nextSibling;
      const same = key ? known.get(key) : at && at.nodeName === child.nodeName ? at : null;
      if (!same) {
        const added = document.importNode(child, true);
        old.insertBefore(added, at);
        if (key) mark(added);
        continue;
      }
      known.delete(key);
      if (same === at) at = at.nextSibling;
      else old.insertBefore(same, at);
      morph(same, child);
    }
    while (at) {
      const next = at.nextSibling;
      at.remove();
      at = next;
    }
    for (const gone of known.values()) gone.remove();
  }

  function mark(line) {
    if (!isNews) return;
    line.classList.remove("changed");
    void line.offsetWidth;
    line.classList.add("changed");
  }

  function show(page, news = true) {
    waiting = null;
    isNews = news;
    document.title = page.title;
    skew = Date.now() - Date.parse(page.body.dataset.now);
    copyAttributes(body, page.body);
    for (const part of ["#main", ".menu ul"]) morph(document.querySelector(part), page.querySelector(part));
  }

  document.addEventListener("pointerover", (event) => {
    if (waiting && !event.target.closest("[data-key]")) show(waiting);
  });

  // The server holds a request for 10 seconds. An overdue one keeps running, because pages are slow during an outage.
  const ANSWER_OVERDUE = 20000;
  const ANSWER_TIMEOUT = 65000;

  function markSilent() {
    // A deferred update would remove the mark.
    if (waiting) show(waiting, false);
    body.classList.add("silent");
  }

  // `signal` aborts the request before the timeout.
  async function load(version, signal, news) {
    const headers = version ? { "X-Tribune-Version": version } : {};
    const ends = [AbortSignal.timeout(ANSWER_TIMEOUT), ...(signal ? [signal] : [])];
    // Browsers serialize identical cacheable requests, so without no-store a reload would wait for this one.
    const answer = await fetch(location.href, { headers, cache: "no-store", signal: AbortSignal.any(ends) });
    if (answer.status === 204) return true;
    const page = new DOMParser().parseFromString(await answer.text(), "text/html");
    // A proxy in front of a dead agent responds with an error page of its own.
    if (!page.body.dataset.now) throw new Error(`unexpected response with status ${answer.status}`);
    show(page, news);
    return answer.ok;
  }

  let following = new AbortController();
  function endFollowing() {
    following.abort();
    following = new AbortController();
  }

  // Hidden tabs release their connection, because browsers allow only six per server.
  document.addEventListener("visibilitychange", () => {
    if (document.hidden) endFollowing();
  });

  async function follow() {
    // The first poll is early, because it brings the datacenters that were still loading.
    for (let interval = 600; ; interval = 2000) {
      const { version, polled } = body.dataset;
      const isSilent = body.classList.contains("silent") || document.querySelector("[data-retry]");
      if (version === undefined && polled === undefined && !isSilent) return;
      if (version === undefined) await sleep(interval);
      while (document.hidden) await sleep(500);
      let isWell = false;
      const overdue = setTimeout(markSilent, ANSWER_OVERDUE);
      try {
        isWell = await load(version, following.signal);
        body.classList.remove("silent");
      } catch (error) {
        // Aborted deliberately: the tab is hidden or a filter changed.
        if (error.name === "AbortError") continue;
        markSilent();
      } finally {
        clearTimeout(overdue);
      }
      // After a failure, request the current state instead of waiting for a change.
      if (!isWell) delete body.dataset.version;
      await sleep(isWell ? 200 : 1000);
    }
  }
  follow();

  // Filter lists as the user types.
  let typing;
  let filtering = new AbortController();
  document.addEventListener("input", (event) => {
    if (!event.target.matches("[data-live]")) return;
    clearTimeout(typing);
    typing = setTimeout(() => {
      const query = new URLSearchParams(new FormData(event.target.form));
      history.replaceState(null, "", `${location.pathname}?${query}`);
      // Both pending requests would render the list with the previous filter.
      endFollowing();
      filtering.abort();
      filtering = new AbortController();
      load(undefined, filtering.signal, false).catch(() => {});
    }, 120);
  });
})();
