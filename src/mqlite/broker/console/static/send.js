// The dialog that sends a message, and the form fields for a message's content.

import { call, request } from "./api.js";
import { bodyOf, indented, textOf } from "./body.js";
import { dialog } from "./dialog.js";
import { h } from "./dom.js";
import { form, formError, readJson } from "./form.js";
import { notice, notify } from "./parts.js";
import { queueInfo } from "./settings.js";

const JSON_TYPE = "application/json";
const AS_TEXT = { label: "Send as text", values: { content_type: "text/plain" } };

const format = ({ target }) => {
  const area = target.form.elements.body;
  area.value = indented(area.value) ?? area.value;
};

/** Returns the form fields for a message's content, prefilled from `message`. */
export function contentFields(message = { content_type: JSON_TYPE }) {
  const text = textOf(message.body);
  const properties = message.properties && JSON.stringify(message.properties);
  return [
    text !== null && { name: "body", label: "Body", kind: "area", value: text, hint: h("button.copy", { type: "button", onclick: format }, "Format JSON"), attributes: { rows: 8 } },
    { name: "content_type", label: "Content type", value: message.content_type, half: true },
    { name: "subject", label: "Subject", value: message.subject, half: true },
    { name: "group_id", label: "Group", value: message.group_id, half: true },
    { name: "priority", label: "Priority", kind: "number", value: message.priority ?? 0, half: true },
    { name: "properties", label: "Properties", value: properties, attributes: { placeholder: '{"region": "eu"}' } },
    { name: "correlation_id", label: "Correlation id", value: message.correlation_id, half: true, more: true },
    { name: "reply_to", label: "Reply to", value: message.reply_to, half: true, more: true },
  ];
}

/** Parses the text of the field for properties. */
export function readProperties(text) {
  const properties = readJson(text.trim() || "{}", "properties");
  if (properties?.constructor === Object && Object.values(properties).every((value) => typeof value === "string")) return properties;
  throw Object.assign(new Error('This must be a JSON object whose values are in double quotes, such as {"shop": "7"}.'), { field: "properties" });
}

/** Explains a lost response to Send or Publish, because pressing the button again may create a second copy. */
export const explainLostResponse = (problem) =>
  /\/(Send|Publish)$/.test(problem.method) && problem.mayBeStored ? formError(`${problem.message}. The message may have been sent. Look for it before you try again, or it may arrive twice.`) : problem;

/** Builds a message from the values of `contentFields`. A binary body has no field, and is copied from
 * `message`. */
export function readContent(values, message = {}) {
  const { body, content_type, subject, group_id, priority, properties, correlation_id, reply_to } = values;
  if (body !== undefined && /\bjson\b/.test(content_type)) readJson(body, "body", "", AS_TEXT);
  // A textarea turns every line end into a line feed.
  const untouched = body === undefined || body === textOf(message.body)?.replace(/\r\n?/g, "\n");
  return filled({
    body: untouched ? message.body : bodyOf(body),
    content_type,
    subject,
    group_id,
    priority,
    properties: properties && readProperties(properties),
    correlation_id,
    reply_to,
  });
}

/** Returns a copy of an object without its empty values. */
export const filled = (values) => Object.fromEntries(Object.entries(values).filter(([, value]) => value));

const peekNumber = async (queue, fields) => (await call(request("QueueService/Peek", { queue, max: 1, body_bytes: 1, ...fields }))).messages[0]?.seq_number ?? 0;

/** Opens the dialog that sends a message. If `message` is given, the form starts as a copy of it. */
export const sendTo = (queue, message) =>
  dialog(`Send to ${queue}`, ({ part, close }) => [
    textOf(message?.body) === null && notice("info", "The body is binary, and is sent unchanged."),
    message && notice("info", "The copy does not get the original's id, time to live or due time. You can set them below."),
    form(part("send"), {
      fields: [
        ...contentFields(message),
        { name: "due", label: "Not before", kind: "time", half: true },
        { name: "ttl_ms", label: "Time to live", kind: "duration", value: 0, half: true, hint: "0: the queue's setting" },
        { name: "message_id", label: "Message id", more: true },
      ],
      // The response to a duplicate has the original's number, and looks like any other.
      async check({ ttl_ms }) {
        if (ttl_ms < 0) throw Object.assign(new Error("This must be 0, or a duration such as 1h."), { field: "ttl_ms" });
        part("dedup").newest = (await queueInfo(queue)).dedup_window_ms > 0 && (await peekNumber(queue, { newest_first: true }));
      },
      request: ({ due, ttl_ms, message_id, ...content }) =>
        request("QueueService/Send", {
          queue,
          messages: [{ ...readContent(content, message), ...filled({ message_id }) }],
          ...filled({ scheduled_enqueue_time_ms: due, ttl_ms }),
        }),
      submit: "Send",
      async done({ seq_numbers: [number] }) {
        const { newest } = part("dedup");
        close(number);
        if (newest === false || (number > newest && (await peekNumber(queue, { from_seq: number }).catch(() => 0)) === number)) return `Sent as message ${number}`;
        notify(number <= newest ? `Dropped as a duplicate of message ${number}` : `Message ${number} has already left the queue. Yours was that one, or was dropped as its duplicate`, "warn");
      },
      explain: explainLostResponse,
      cancel: () => close(),
    }),
  ]);
