// Renders a message's body and metadata, for all pages that show a message.

import { bytesOf, hex, indented, textOf } from "./body.js";
import { h } from "./dom.js";
import { bytes } from "./format.js";
import { redraw } from "./page.js";
import { card, copyable, facts, switcher } from "./parts.js";

const SHOWN = 50000; // characters of a body, until the user clicks "Show all"

/** Returns the metadata that the sender has set, as input for `facts`. */
export const labels = (message) => ({
  Subject: message.subject,
  Group: message.group_id,
  "Message id": message.message_id && copyable(message.message_id),
  "Correlation id": message.correlation_id && copyable(message.correlation_id),
  "Reply to": message.reply_to,
  "Content type": message.content_type,
  Priority: message.priority,
});

/** Renders a message's body in the selected format, and its properties. */
export function body(page, { body: coded, properties, sensitive }) {
  const part = page.part("body");
  if (sensitive && !part.revealed) {
    const reveal = h("button", { type: "button", onclick: () => ((part.revealed = true), redraw()) }, "Show body");
    return card("Body", h("div.tools", h("span.quiet", "It may hold secrets."), reveal));
  }
  if (!part.forms || part.coded !== coded) Object.assign(part, { coded, all: false, ...read(coded) });
  const { forms, text, size } = part;
  const chosen = Object.hasOwn(forms, page.query.as) ? page.query.as : Object.keys(forms)[0];
  const shown = forms[chosen];
  const rest = shown.length > SHOWN && !part.all;
  return [
    card(
      "Body",
      h(
        "div.tools",
        switcher("Shown as", chosen, Object.keys(forms).map((form) => [form, page.href({ as: form })])),
        h("span.quiet", bytes(size)),
        text !== null && copyable(text, "Copy"),
      ),
      h("pre", { class: chosen === "Hex" && "hex", tabindex: 0 }, rest ? shown.slice(0, SHOWN) : shown),
      rest && h("button.more", { type: "button", onclick: () => ((part.all = true), redraw()) }, "Show all"),
    ),
    properties && card("Properties", facts(properties)),
  ];
}

/** Decodes a body into each format in which it can be shown. */
function read(coded) {
  const text = textOf(coded);
  const json = text && indented(text);
  const raw = bytesOf(coded);
  const forms = { JSON: json, Text: text, Hex: hex(raw) };
  return { text, size: raw.length, forms: Object.fromEntries(Object.entries(forms).filter(([, shown]) => typeof shown === "string")) };
}
