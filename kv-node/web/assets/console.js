// Refreshes the page, previews forms and submits them to the REST API, streams watches, completes key counts and shows
// the values of charts. The node renders everything else.
//
// The token is kept in this tab's session storage and sent in a header, because a cookie would also be sent to every
// other port of the host.

// The node's root, which a reverse proxy may serve below a path prefix.
const ROOT = new URL("..", import.meta.url);
// Clusters below different prefixes of one origin must not get each other's tokens.
const TOKEN_KEY = `token${ROOT.pathname.slice(0, -1)}`;
const REFRESH_MS = 2000;
const TIMEOUT_MS = 15000;
const CHANGES_SHOWN = 200;
const REDIS_HEAD = "\xffkv\x01";
const REDIS_TYPES = ["", "hash", "list", "set", "zset", "stream", "long string"];
/** The values of a time element's `data-format`. @type {Record<string, Intl.DateTimeFormat>} */
const CLOCKS = {
  minute: new Intl.DateTimeFormat([], { timeStyle: "short", hourCycle: "h23" }),
  full: new Intl.DateTimeFormat([], { dateStyle: "medium", timeStyle: "medium", hourCycle: "h23" }),
};

/** @typedef {HTMLInputElement | HTMLSelectElement | HTMLTextAreaElement} Field */
/** @typedef {{name: string, before: string, after: string}} Difference */
/** @typedef {{reason: string, fields?: string[]}} Problem */
/** @typedef {{change: string, written_ms: number, key?: string, key_base64?: string, value?: string, value_base64?: string, summary?: string}} Change */

/** @type {(selector: string, within?: ParentNode) => HTMLElement} */
const find = (selector, within = document) => /** @type {HTMLElement} */ (within.querySelector(selector));
/** @type {(selector: string, within?: ParentNode) => HTMLElement[]} */
const findAll = (selector, within = document) => /** @type {HTMLElement[]} */ ([...within.querySelectorAll(selector)]);
/** @type {(tag: string, textContent: string) => HTMLElement} */
const element = (tag, textContent) => Object.assign(document.createElement(tag), { textContent });
/** @type {(place: HTMLElement, text: string) => void} */
const say = (place, text) => Object.assign(place, { textContent: text, hidden: !text });
/** @type {(error: unknown) => string} */
const reason = (error) => (error instanceof Error ? error.message : String(error));

const dialog = /** @type {HTMLDialogElement} */ (find("dialog"));
const timers = { refresh: 0, toast: 0 };
let loads = 0;
/** @type {AbortController | undefined} */
let watching;
/** The chart whose values are shown, and the position on its time axis from 0 to 1. @type {{chart: HTMLElement, position: number} | undefined} */
let inspected;

/** @param {string} text */
function toast(text) {
  say(find("#toast"), text);
  clearTimeout(timers.toast);
  timers.toast = setTimeout(() => say(find("#toast"), ""), 5000);
}

/** @param {string | URL} url @param {RequestInit} options */
async function send(url, options = {}) {
  const headers = new Headers(options.body ? { "Content-Type": "application/json" } : {});
  // Proves to the node that the request is same-origin, even if a proxy has replaced its Host header.
  headers.set("X-Requested-With", "kv-console");
  const token = sessionStorage.getItem(TOKEN_KEY);
  if (token) headers.set("Authorization", `Bearer ${token}`);
  try {
    return await fetch(url, { signal: AbortSignal.timeout(TIMEOUT_MS), ...options, headers });
  } catch {
    throw new Error(`This node is not responding.${options.method ? " It may have received the request." : ""}`);
  }
}

/** Sends a request, and throws the node's error message if it fails. @param {string} path @param {RequestInit} options */
async function call(path, options = {}) {
  const response = await send(new URL(`.${path}`, ROOT), options);
  if (response.ok) return response;
  if (!response.headers.get("Content-Type")?.includes("json"))
    throw new Error(`A proxy returned ${response.status}.${options.method ? " The outcome is unknown." : ""}`);
  const problem = await response.json();
  const doubt = problem.outcome === "UNKNOWN" ? ". The change may still have been applied." : "";
  throw new Error(problem.detail + doubt, { cause: problem });
}

/** Saves a file with fetch, because a link cannot send a token. @param {HTMLButtonElement} button */
async function download(button) {
  toast("Collecting data from all nodes…");
  const response = await call(String(button.dataset.download));
  const name = response.headers.get("Content-Disposition")?.match(/filename="([^"]+)"/)?.[1] ?? "";
  const href = URL.createObjectURL(await response.blob());
  Object.assign(document.createElement("a"), { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), TIMEOUT_MS);
  toast(`Downloading ${name}.`);
}

// Pages

/** Shows times in the browser's time zone. @param {Document} page */
function localize(page) {
  for (const time of findAll("time[data-format]", page))
    time.textContent = CLOCKS[String(time.dataset.format)].format(new Date(String(time.getAttribute("datetime"))));
}

/** Updates only the DOM nodes that differ, which preserves focus, selection and input. @param {ChildNode} old @param {ChildNode} fresh */
function patch(old, fresh) {
  if (old.isEqualNode(fresh)) return;
  if (!(old instanceof Element && fresh instanceof Element) || old.tagName !== fresh.tagName)
    return old.replaceWith(fresh);
  if (old.hasAttribute("data-keep") && old.getAttribute("data-keep") === fresh.getAttribute("data-keep")) return;
  for (const name of old.getAttributeNames()) if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of fresh.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  const [olds, news] = [[...old.childNodes], [...fresh.childNodes]];
  for (const [at, child] of news.entries()) olds[at] ? patch(olds[at], child) : old.append(child);
  for (const child of olds.slice(news.length)) child.remove();
}

/** Loads the current URL: replaces the page after a navigation, or patches it on a refresh. */
async function load(isNavigation = false) {
  const own = ++loads;
  clearTimeout(timers.refresh);
  try {
    const response = await send(location.href);
    const text = await response.text();
    if (own !== loads) return;
    const fresh = new DOMParser().parseFromString(text, "text/html");
    if (!response.headers.get("Content-Type")?.startsWith("text/html") || !find("#page", fresh))
      throw new Error(`This node returned ${response.status}.`);
    if (response.status === 401) sessionStorage.removeItem(TOKEN_KEY);
    localize(fresh);
    if (isNavigation || response.status === 401) {
      watching?.abort();
      find("#page").replaceWith(find("#page", fresh));
      (find("[autofocus]") ?? find("main")).focus({ preventScroll: true });
    } else {
      patch(find("#page"), find("#page", fresh));
    }
    inspect(inspected);
    document.title = fresh.title;
    say(find("#stale"), "");
    refreshLater();
  } catch (error) {
    if (own !== loads) return;
    say(find("#stale"), `${reason(error)} This page is out of date. Try the console on another node.`);
    timers.refresh = setTimeout(() => load(isNavigation), REFRESH_MS);
  }
}

function refreshLater() {
  if (find("[data-live]")) timers.refresh = setTimeout(() => (document.hidden ? refreshLater() : load()), REFRESH_MS);
}

/** @param {string} url */
async function go(url) {
  const before = location.pathname;
  history.pushState(null, "", url);
  await load(true);
  if (before !== location.pathname) scrollTo(0, 0);
}

/** @param {HTMLFormElement} form */
async function logIn(form) {
  if (!isSecureContext) throw new Error("The password would be sent unencrypted: open this page with https://.");
  const { user, password } = Object.fromEntries(new FormData(form));
  try {
    const given = user && (await call("/v1/login", { method: "POST", body: JSON.stringify({ user, password }) }));
    sessionStorage.setItem(TOKEN_KEY, given ? (await given.json()).token : String(password).trim());
    await call("/v1/whoami");
  } catch (error) {
    sessionStorage.removeItem(TOKEN_KEY);
    throw error;
  }
  await load(true);
}

// Changes

/** @type {(form: HTMLFormElement) => Field[]} */
const fieldsOf = (form) => /** @type {Field[]} */ ([...form.querySelectorAll("[name]")]);
/** @type {(field: Field) => string | undefined} */
const labelOf = (field) => field.labels?.[0]?.firstChild?.textContent?.split(",")[0];
/** @type {(field: Field) => string} */
const firstValue = (field) => ("defaultValue" in field ? field.defaultValue : "");

/** @param {Field} field @returns {unknown} */
function typed({ value, dataset }) {
  if (dataset.type === "json") return JSON.parse(value);
  if (dataset.type === "lines")
    return value
      .split("\n")
      .map((line) => line.trim())
      .filter(Boolean);
  return dataset.type === "number" ? Number(value) : value;
}

/** @param {HTMLFormElement} form @param {boolean} isDry */
async function request(form, isDry) {
  const body = isDry ? { dry_run: true } : {};
  for (const field of fieldsOf(form).filter(({ value, dataset }) => value !== "" || "before" in dataset)) {
    const { kept, keptAs } = field.value === firstValue(field) ? field.dataset : {};
    const [names, value] = kept && keptAs ? [keptAs, Number(kept)] : [field.name, typed(field)];
    for (const path of names.split(" ").map((name) => name.split("."))) {
      /** @type {Record<string, any>} */
      let place = body;
      for (const [at, name] of path.entries()) {
        place[name] ??= at === path.length - 1 ? value : path[at + 1] === "0" ? [] : {};
        place = place[name];
      }
    }
  }
  const [method, url] = String(form.dataset.request).split(" ");
  return (await call(url, { method, body: JSON.stringify(body) })).json();
}

/** @param {HTMLFormElement} form @param {boolean} isPreviewed */
function setPreviewed(form, isPreviewed) {
  find(".preview", form).hidden = find("[data-apply]", form).hidden = !isPreviewed;
  find("[data-preview]", form).hidden = isPreviewed;
}

/** @param {HTMLFormElement} form */
async function preview(form) {
  const answer = "dryRun" in form.dataset ? await request(form, true) : {};
  /** @type {Difference[]} */
  const edits = [];
  for (const field of fieldsOf(form)) {
    const shown = field instanceof HTMLSelectElement ? field.selectedOptions[0].text : field.value;
    const [name, before, place] = [labelOf(field), firstValue(field), find(`[data-of="${field.name}"]`, form)];
    if (place) place.replaceChildren(shown);
    else if (name && before !== shown) {
      const after = field.dataset.type === "lines" ? shown.trim().replaceAll(/\s*\n\s*/g, ", ") : shown;
      edits.push({
        name,
        before,
        after: field.type === "password" ? "(hidden)" : after || (field.dataset.empty ?? ""),
      });
    }
  }
  /** @param {Difference} difference */
  const lines = ({ name, before, after }) => [
    before && element("del", `− ${name} = ${before}`),
    element("ins", `+ ${name} = ${after}`),
  ];
  find(".diff", form).replaceChildren(...(answer.changes ?? edits).flatMap(lines));
  find(".request", form).textContent = String(form.dataset.request);
  setPreviewed(form, true);
}

/** @param {HTMLFormElement} form */
async function apply(form) {
  const answer = await request(form, false);
  dialog.close();
  toast(`${find("h2", form).textContent}: ${answer.action || answer.node?.state === "draining" ? "started" : "done"}.`);
  await load();
}

/** Returns the error message, with REST field names replaced by the form's labels. @param {HTMLFormElement} form @param {unknown} error */
function errorMessage(form, error) {
  const problem = /** @type {Problem | undefined} */ (error instanceof Error ? error.cause : undefined);
  const { conflict, command } = form.dataset;
  if (conflict && problem?.reason === "CONDITION_FAILED") return conflict;
  let text = reason(error).replace(/^invalid request: /, "");
  for (const named of problem?.fields ?? []) {
    const path = `${named.replaceAll(/\[(\d+)\]/g, ".$1").replace(".put.", ".")}.`;
    const field = fieldsOf(form).find(({ name }) => name.split(" ").some((own) => path.startsWith(`${own}.`)));
    text = text.replace(`${named}:`, `${(field && labelOf(field)) ?? named}:`);
  }
  return text.replace(" force=", ` ${command ?? "kvctl with"} --force `);
}

/** Disables the form while `work` runs, so that exactly the previewed change is applied, once. @param {HTMLFormElement} form @param {(form: HTMLFormElement) => Promise<void>} work */
async function attempt(form, work) {
  const focused = /** @type {HTMLElement} */ (document.activeElement);
  say(find(".notice", form), "");
  form.inert = true;
  await work(form).catch((error) => say(find(".notice", form), errorMessage(form, error)));
  form.inert = false;
  (focused.hidden ? find("[data-close]", form) : focused).focus();
}

/** @param {string} name */
async function openForm(name) {
  dialog.innerHTML = await (await call(`/console/forms/${name}`)).text();
  dialog.showModal();
  if (!find("label", dialog)) await attempt(/** @type {HTMLFormElement} */ (find("form", dialog)), preview);
}

// Charts

/** @type {(legend: HTMLElement) => string[]} */
const valuesOf = (legend) => String(legend.dataset.values).split("|");
/** @type {(chart: HTMLElement) => number} */
const lastStep = (chart) => Math.max(1, ...findAll("[data-values]", chart).map((one) => valuesOf(one).length - 1));

/** Marks one step of a chart and shows its time and values, or removes the mark. @param {typeof inspected} target */
function inspect(target) {
  find(".cursor")?.remove();
  inspected = target;
  if (!target) return;
  const { chart } = target;
  const last = lastStep(chart);
  const step = Math.round(Math.min(Math.max(target.position, 0), 1) * last);
  target.position = step / last;
  const stepMs = 1000 * Number(chart.dataset.step);
  const endMs = Number(chart.dataset.until) - (last - step) * stepMs;
  const tooltip = Object.assign(element("div", ""), { role: "status" });
  tooltip.append(element("time", CLOCKS.full.formatRange(endMs - stepMs, endMs)));
  for (const legend of findAll("[data-values]", chart)) {
    const row = tooltip.appendChild(element("span", ""));
    row.append(find("i", legend).cloneNode(true), element("b", valuesOf(legend)[step] || "–"));
  }
  const cursor = Object.assign(element("div", ""), { className: "cursor" });
  cursor.style.setProperty("--position", `${100 * target.position}%`);
  chart.appendChild(cursor).append(tooltip);
}

/** @param {PointerEvent} event */
function inspectAtPointer({ target, clientX }) {
  const plot = target instanceof Element ? target.closest(".chart svg") : null;
  if (!plot?.parentElement) return inspect(undefined);
  const { left, width } = plot.getBoundingClientRect();
  inspect({ chart: plot.parentElement, position: (clientX - left) / width });
}

/** @param {KeyboardEvent} event */
function inspectByArrowKey({ target: chart, key }) {
  const steps = { ArrowLeft: -1, ArrowRight: 1 }[key];
  if (!steps || !(chart instanceof HTMLElement) || !chart.matches(".chart")) return inspect(undefined);
  inspect({ chart, position: inspected?.chart === chart ? inspected.position + steps / lastStep(chart) : 1 });
}

// Key counts

/** Completes the counts of the prefix tree, one page at a time, until the page is loaded again. @param {HTMLButtonElement} button */
async function countAll(button) {
  const own = loads;
  button.disabled = true;
  try {
    for (const place of findAll("#tree [data-partial]")) {
      let total = 0;
      let cursor = "";
      do {
        const page = await (await call(`/console/count.json${place.closest("a")?.search}&cursor=${cursor}`)).json();
        if (own !== loads) return;
        total += page.count;
        cursor = page.cursor;
        place.textContent = total.toLocaleString("en") + (cursor ? "+" : "");
      } while (cursor);
      delete place.dataset.partial;
    }
    button.hidden = true;
  } finally {
    button.disabled = false;
  }
}

// Watches

/** @param {Change} change */
function showChange({ change, written_ms, key, key_base64, value, value_base64, summary }) {
  const list = find("#changes");
  const [isRedis, head] = ["redis" in list.dataset, atob(value_base64?.slice(0, 8) ?? "")];
  if (isRedis && atob(key_base64 ?? "").startsWith("\xff")) return;
  const type = isRedis && head.startsWith(REDIS_HEAD) && REDIS_TYPES[head.charCodeAt(REDIS_HEAD.length)];
  const text = type ? `(${type})` : (summary ?? value ?? (value_base64 ? `base64:${value_base64}` : ""));
  const parts = [
    new Date(written_ms).toLocaleTimeString(),
    change.padEnd(6),
    key ?? `base64:${key_base64}`,
    text.slice(0, 200),
  ];
  list.prepend(element("li", parts.join("  ").replaceAll("\n", "\\n")));
  list.children[CHANGES_SHOWN]?.remove();
}

/** Streams a watch with fetch, because EventSource cannot send a token. @param {string} url @param {AbortSignal} signal */
async function follow(url, signal) {
  const reader = (await call(url, { signal })).body?.pipeThrough(new TextDecoderStream()).getReader();
  say(find("#watching"), "Watching, newest changes first.");
  let rest = "";
  for (let read = await reader?.read(); read && !read.done; read = await reader?.read()) {
    const lines = (rest + read.value).split("\n");
    rest = lines.pop() ?? "";
    for (const line of lines.filter((line) => line.startsWith("data: "))) {
      const event = JSON.parse(line.slice("data: ".length));
      if (!event.changes) throw new Error(event.detail);
      event.changes.slice(-CHANGES_SHOWN).forEach(showChange);
    }
  }
  throw new Error("the node is shutting down");
}

/** @param {HTMLElement} button */
async function toggleWatch(button) {
  if (watching) return watching.abort();
  watching = new AbortController();
  const [{ signal }, status] = [watching, find("#watching")];
  button.textContent = "Stop";
  await follow(String(button.dataset.watch), signal).catch((error) =>
    say(status, signal.aborted ? "" : `The watch has ended: ${reason(error)}`),
  );
  button.textContent = "Watch";
  watching = undefined;
}

// Event handlers

/** Click handlers, keyed by a button's first data attribute. @type {Record<string, (button: HTMLButtonElement) => unknown>} */
const BUTTONS = {
  form: (button) => openForm(String(button.dataset.form)),
  apply: (button) => button.form && attempt(button.form, apply),
  close: () => dialog.close(),
  watch: toggleWatch,
  count: countAll,
  download,
  refresh: () => load(),
  async copy(button) {
    getSelection()?.selectAllChildren(button.previousSibling ?? button);
    await navigator.clipboard?.writeText(String(getSelection()));
    toast(navigator.clipboard ? "Copied." : "Text selected: copy it with the keyboard.");
  },
  logout() {
    sessionStorage.removeItem(TOKEN_KEY);
    return load(true);
  },
  theme() {
    const { style } = document.documentElement;
    const isDark = style.colorScheme
      ? style.colorScheme === "dark"
      : matchMedia("(prefers-color-scheme: dark)").matches;
    style.colorScheme = isDark ? "light" : "dark";
    localStorage.setItem("theme", style.colorScheme);
  },
};

document.addEventListener("click", async (event) => {
  const target = event.target instanceof Element && event.target.closest("a, button");
  if (target instanceof HTMLButtonElement) {
    // The second click of a double click on Preview must not trigger Apply.
    if (event.detail > 1 && "apply" in target.dataset) return;
    await Promise.resolve(BUTTONS[Object.keys(target.dataset)[0]]?.(target)).catch((error) => toast(reason(error)));
  } else if (target instanceof HTMLAnchorElement && target.href.startsWith(`${ROOT}console/`) && !target.hash) {
    if (event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;
    event.preventDefault();
    await go(target.href);
  }
});

document.addEventListener("submit", (event) => {
  const form = /** @type {HTMLFormElement} */ (event.target);
  event.preventDefault();
  if ("request" in form.dataset) return attempt(form, preview);
  if ("login" in form.dataset) return attempt(form, logIn);
  return go(`?${new URLSearchParams(fieldsOf(form).map(({ name, value }) => [name, value]))}`);
});

document.addEventListener("input", (event) => {
  const { form } = /** @type {Field} */ (event.target);
  if (form && "request" in form.dataset) setPreviewed(form, false);
  else if (form?.length === 1 && event.target instanceof HTMLSelectElement) form.requestSubmit();
});

document.addEventListener("keydown", (event) => {
  if (event.key === "/" && !document.activeElement?.matches("input, textarea, select") && find("[type=search]")) {
    event.preventDefault();
    // The field may hold a prefix already, which typing then replaces.
    const search = /** @type {HTMLInputElement} */ (find("[type=search]"));
    search.focus();
    search.select();
  }
});

document.addEventListener("keydown", inspectByArrowKey);
document.addEventListener("pointermove", inspectAtPointer);
document.addEventListener("pointerdown", inspectAtPointer);
addEventListener("popstate", () => load(true));
document.documentElement.style.colorScheme = localStorage.getItem("theme") ?? "";
if (sessionStorage.getItem(TOKEN_KEY)) {
  // The browser asked for this page without the token.
  find("#page").replaceChildren();
  load(true);
} else {
  localize(document);
  refreshLater();
}
