// Small components that the pages share.

import { curl, mqlite } from "./commands.js";
import { h } from "./dom.js";
import { brief, count, now, time } from "./format.js";

/** The message states in life-cycle order. Their labels are the names of the job states, so that a job has one
 * name for its state on every page. */
export const STATES = {
  scheduled: "scheduled",
  active: "queued",
  locked: "running",
  deferred: "deferred",
  dead_lettered: "failed",
  completed: "completed",
  canceled: "canceled",
};

/** Returns a queue's counts by state, in life-cycle order. The broker counts blocked and limited jobs as
 * deferred messages, and this separates them. */
export const countsByState = ({ scheduled, active, locked, deferred, dead_lettered, limited = 0, blocked_jobs: blocked = 0 }) => ({
  scheduled,
  blocked,
  limited,
  queued: active,
  running: locked,
  deferred: Math.max(deferred - limited - blocked, 0),
  failed: dead_lettered,
});

/** Names the states that a queue's deferred messages are in, such as "blocked or limited". */
export function deferredLabel(stats) {
  const counts = countsByState(stats);
  const states = ["blocked", "limited", "deferred"].filter((state) => counts[state]);
  return new Intl.ListFormat("en-GB", { type: "disjunction" }).format(states) || "deferred";
}

export const badge = (state, text = STATES[state] ?? state) => h(`span.badge.${state}`, text);

/** Renders a dotted name on one line. A long name is clipped at the start, which similar names share. On a
 * phone it wraps instead, after a dot or an underscore. `content` is the name, or a link with it. */
export function clipStart(name, content = name, tag = "div") {
  const isolated = h("bdi", content);
  const holder = isolated.firstElementChild ?? isolated;
  holder.replaceChildren(...holder.textContent.split(/(?<=[._])/).flatMap((part, at) => (at ? [h("wbr"), part] : part)));
  return h(`${tag}.clip.start`, { title: name }, isolated);
}

/** Renders a page's title and its action buttons. */
export const heading = (title, ...actions) =>
  h("header.heading", h("h1", title), h("div.actions", actions));

export const card = (title, ...content) => h("section.card", title && h("h2", title), content);

/** Renders a key figure with a hint below it. `tone` is good, warn or bad. */
export function figure(label, value, { tone = "", hint = "" } = {}) {
  const shown = [h("span.label", label), h("strong", value), h("span.hint", hint)];
  return h("div.figure", { class: tone }, shown);
}

/** Renders names and values as a definition list. Undefined values are omitted. */
export const facts = (pairs) =>
  h(
    "dl.facts",
    Object.entries(pairs)
      .filter(([, value]) => value !== undefined)
      .map(([name, value]) => h("div", { key: name }, h("dt", name), h("dd", value))),
  );

/** Renders an empty state, with an explanation and optional actions. */
export const empty = (title, text, ...actions) =>
  h("div.empty", h("strong", title), h("p", text), actions.length > 0 && h("div.actions", actions));

/** Renders a notice. `tone` is info, good, warn or bad. */
export const notice = (tone, ...content) => h("div.notice", { class: tone, role: tone === "bad" && "alert" }, content);

/** Renders a bar that shows a queue's messages by state. */
export function spread(stats) {
  const parts = ["scheduled", "active", "locked", "deferred", "dead_lettered"].filter((state) => stats[state]);
  const summary = Object.entries(countsByState(stats)).filter(([, number]) => number).map(([state, number]) => `${count(number)} ${state}`).join(", ") || "no messages";
  return h(
    "div.spread",
    { role: "img", "aria-label": summary, title: summary },
    parts.map((state) => h(`i.${state}`, { style: { "flex-grow": stats[state] } })),
  );
}

/** Renders a compact group of links from [["6h", href], ...]. */
export const switcher = (label, chosen, choices) =>
  h(
    "nav.choice",
    { "aria-label": label },
    choices.map(([word, href]) => h("a", { href, "aria-current": word === chosen && "true" }, word)),
  );

/** Renders tabs from [[value, label, count, href], ...]. */
export const tabs = (label, chosen, choices) =>
  h(
    "nav.tabs",
    { "aria-label": label },
    choices.map(([value, text, number, href]) =>
      h(
        "a",
        { href, key: value, "aria-current": value === chosen && "page" },
        text,
        number !== undefined && number !== null && h("span.count", brief(number)),
      ),
    ),
  );

/** Shows when a cached count was made, if that was more than ten seconds ago. */
export const countedAt = ({ counted_at_ms: at } = {}) => now() - at > 10000 && h("small", "Counted ", time(at));

/** Renders a button that copies a text. */
export const copyable = (text, label = text) =>
  h("button.copy", { type: "button", title: "Copy", onclick: (event) => copy(text, event.target) }, label);

/** Renders buttons that copy a request as a shell command. `request` is a function that builds it at the time
 * of the click. */
export const copies = (request) =>
  h(
    "span.copies",
    "Copy as ",
    [["curl", curl], ["mqlite", mqlite]].map(([name, command]) =>
      h("button.copy", { type: "button", onclick: ({ target }) => copyCommand(command, request, target) }, name),
    ),
  );

function copyCommand(command, request, button) {
  const built = request();
  if (!built) return; // the form shows the validation error
  const commands = [built].flat().map(command);
  if (commands.every(Boolean)) copy(commands.join("\n"), button);
  else notify("mqlite has no command that does the same; copy it as curl", "warn");
}

async function copy(text, button) {
  try {
    await navigator.clipboard.writeText(text);
  } catch {
    // Without TLS there is no Clipboard API, so copy from a selection.
    const area = h("textarea", { value: text });
    (button.closest("dialog") ?? document.body).append(area);
    area.select();
    document.execCommand("copy");
    area.remove();
    button.focus();
  }
  notify("Copied");
}

/** Shows a brief notification. Warnings, errors and notifications with buttons stay longer. */
export function notify(text, tone = "good") {
  const box = document.getElementById("toasts");
  const toast = h("p", { class: tone }, text);
  box.append(toast);
  box.hidePopover?.();
  box.showPopover?.(); // reopening puts it above any open dialog
  setTimeout(() => toast.remove(), typeof text === "string" && tone === "good" ? 3000 : 8000);
}

/** Shows a response's warning, if it has one, and returns the confirmation `text`. */
export function withWarning({ warning }, text) {
  if (warning) notify(warning, "warn");
  return text;
}
