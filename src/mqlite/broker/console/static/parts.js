// What pages are made of.

import { curl, mqlite } from "./commands.js";
import { h } from "./dom.js";
import { brief, count, now, time } from "./format.js";

/** The states of messages, in the order of their life, with the words for them. */
export const STATES = {
  scheduled: "scheduled",
  active: "ready",
  locked: "in progress",
  deferred: "deferred",
  dead_lettered: "dead letter",
  completed: "completed",
  canceled: "canceled",
};

export const badge = (state, text = STATES[state] ?? state) => h(`span.badge.${state}`, text);

/** A dotted name on one line. If it is too long, it loses its beginning, which other names share. */
export const clipStart = (name, content = name, tag = "div") => h(`${tag}.clip.start`, { title: name }, h("bdi", content));

/** The head of a page, with what can be done there. */
export const heading = (title, ...actions) =>
  h("header.heading", h("h1", title), h("div.actions", actions));

export const card = (title, ...content) => h("section.card", title && h("h2", title), content);

/** One number that matters, with a word below; `tone` is good, warn or bad. A `wide` one is left out on
 * small screens. */
export function figure(label, value, { tone = "", hint = "", wide } = {}) {
  const shown = [h("span.label", label), h("strong", value), h("span.hint", hint)];
  return h("div.figure", { class: [tone, wide && "wide"].filter(Boolean).join(" ") }, shown);
}

/** Names with their values; what is undefined is left out. */
export const facts = (pairs) =>
  h(
    "dl.facts",
    Object.entries(pairs)
      .filter(([, value]) => value !== undefined)
      .map(([name, value]) => h("div", { key: name }, h("dt", name), h("dd", value))),
  );

/** Nothing to see: say why, and what can be done about it. */
export const empty = (title, text, ...actions) =>
  h("div.empty", h("strong", title), h("p", text), actions.length > 0 && h("div.actions", actions));

/** Something that people should know; `tone` is info, good, warn or bad. */
export const notice = (tone, ...content) => h("div.notice", { class: tone }, content);

/** How the messages of a queue are spread over their states. */
export function spread(stats) {
  const parts = ["scheduled", "active", "locked", "deferred", "dead_lettered"].filter((state) => stats[state]);
  const said = parts.map((state) => `${count(stats[state])} ${STATES[state]}`).join(", ") || "no messages";
  return h(
    "div.spread",
    { role: "img", "aria-label": said, title: said },
    parts.map((state) => h(`i.${state}`, { style: { "flex-grow": stats[state] } })),
  );
}

/** A small choice between links: [["6h", href], ...]. */
export const switcher = (label, chosen, choices) =>
  h(
    "nav.choice",
    { "aria-label": label },
    choices.map(([word, href]) => h("a", { href, "aria-current": word === chosen && "true" }, word)),
  );

/** Links of which one is chosen: [["active", "Ready", 12, href], ...]. */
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

/** Says so where a large count is not current. */
export const countedAt = ({ counted_at_ms: at } = {}) => now() - at > 10000 && h("small", "Counted ", time(at));

/** Something short to be copied by a click. */
export const copyable = (text, label = text) =>
  h("button.copy", { type: "button", title: "Copy", onclick: (event) => copy(text, event.target) }, label);

/** Buttons that copy what `request` answers, as commands; it is asked at that moment. */
export const copies = (request) =>
  h(
    "span.copies",
    "Copy as ",
    [["curl", curl], ["mqlite", mqlite]].map(([name, command]) =>
      h("button.copy", { type: "button", onclick: ({ target }) => copyCommand(command, request, target) }, name),
    ),
  );

function copyCommand(command, request, button) {
  const asked = request();
  if (!asked) return; // and the form says why
  const commands = [asked].flat().map(command);
  if (commands.every(Boolean)) copy(commands.join("\n"), button);
  else tell("mqlite has no command that does the same; copy it as curl", "warn");
}

async function copy(text, button) {
  try {
    await navigator.clipboard.writeText(text);
  } catch {
    // Without TLS browsers only let a selection be copied.
    const area = h("textarea", { value: text });
    (button.closest("dialog") ?? document.body).append(area);
    area.select();
    document.execCommand("copy");
    area.remove();
    button.focus();
  }
  tell("Copied");
}

/** Say in passing that something is done, or has failed; longer, if there is something to click. */
export function tell(text, tone = "good") {
  const box = document.getElementById("told");
  const said = h("p", { class: tone }, text);
  box.append(said);
  box.hidePopover?.();
  box.showPopover?.(); // above a dialog that is open
  setTimeout(() => said.remove(), typeof text === "string" && tone === "good" ? 3000 : 8000);
}
