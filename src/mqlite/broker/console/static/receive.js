// Receiving and settling messages by hand. Their lock tokens are kept only in this tab's memory.

import { call, request } from "./api.js";
import { dialog, perform } from "./dialog.js";
import { h } from "./dom.js";
import { form } from "./form.js";
import { time } from "./format.js";
import { href, refresh } from "./page.js";
import { badge, card, copies, notify } from "./parts.js";

const held = new Map();
addEventListener("signedout", () => held.clear());

const keyOf = (queue, { seq_number, delivery_count }) => `${seq_number} ${delivery_count} ${queue}`;

/** Sends a receive request, and opens the page of the first received message. */
export async function receive(receiveRequest) {
  const { queue } = receiveRequest.body;
  const { messages } = await call(receiveRequest);
  for (const message of messages) held.set(keyOf(queue, message), message.lock_token);
  if (!messages.length) return notify("There is nothing to receive now", "warn");
  notify(["Received", copies(() => receiveRequest)]);
  location.hash = href("queues", queue, messages[0].seq_number);
  refresh();
}

/** Renders the settlement buttons for a message that was received in this tab. Returns null for any other
 * message. */
export function settling(queue, message) {
  const lock_token = message.state === "locked" && held.get(keyOf(queue, message));
  if (!lock_token) return null;
  const lease = { queue, seq_number: message.seq_number, lock_token };
  const button = (text, method, done) =>
    h("button", { type: "button", onclick: () => perform(request(`QueueService/${method}`, lease), done) }, text);
  return card(
    null,
    h("p", badge("locked", "received here"), " Its lock ends ", time(message.hold.until_ms)),
    h(
      "div.actions",
      button("Complete", "Complete", "Completed"),
      h("button", { type: "button", onclick: () => abandon(lease) }, "Abandon"),
      h("button", { type: "button", onclick: () => reject(lease, Boolean(message.job_id)) }, "Reject"),
      button("Defer", "Defer", "Deferred"),
      button("Release", "Release", "Released without counting the delivery"),
      button("Renew", "Renew", "Lock renewed"),
    ),
  );
}

const settle = (title, method, lease, fields, done) =>
  dialog(title, ({ part, close }) =>
    form(part("settle"), {
      fields,
      request: (values) => request(`QueueService/${method}`, { ...lease, ...values }),
      submit: title,
      done: () => (close(), done),
      cancel: () => close(),
    }),
  );

const abandon = (lease) =>
  settle("Abandon", "Abandon", lease, [
    { name: "error", label: "What went wrong" },
    { name: "delay_ms", label: "Retry after", kind: "duration", value: 0, half: true, hint: "0: the queue's setting" },
    { name: "snooze", label: "Do not count it as a failure", kind: "check" },
  ], "Abandoned");

const reject = (lease, isJob) =>
  settle("Reject", "Reject", lease, [
    { name: "dead_letter_reason", label: "Reason" },
    { name: "dead_letter_description", label: "Description", kind: "area", attributes: { rows: 3 } },
  ], isJob ? "The job has failed" : "Now a dead letter");
