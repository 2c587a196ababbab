// The dialog that publishes a message to a topic.

import { call, request } from "./api.js";
import { dialog } from "./dialog.js";
import { form, debounced } from "./form.js";
import { counted } from "./format.js";
import { href, redraw } from "./page.js";
import { contentFields, explainLostResponse, filled, readContent } from "./send.js";

const MAX_FILTERS = 100;

/** Opens the dialog, publishes, and then shows the message's status page. If `message` is given, the form
 * starts as a copy of it. */
export function publish(topic, message) {
  const trial = {};
  const oninput = debounced(trial, async (values) => {
    const attempt = (trial.latest = {});
    const matches = await countMatches(topic, { ...values, priority: 0 }, message).catch(() => null);
    if (trial.latest !== attempt) return; // a newer test has started
    trial.matches = matches;
    redraw();
  });
  const tried = (field) => field && { ...field, attributes: { ...field.attributes, oninput } };
  return dialog(`Publish to ${topic}`, ({ part, close }) =>
    form(part("publish"), {
      fields: [
        ...contentFields(message).map(tried),
        { name: "scheduled_at_ms", label: "Not before", kind: "time", half: true },
        { name: "idempotency_key", label: "Idempotency key", half: true, hint: "A retry with the same key is a duplicate" },
      ],
      request: ({ scheduled_at_ms, idempotency_key, ...content }) =>
        request("QueueService/Publish", {
          topic,
          messages: [{ ...readContent(content, message), ...filled({ scheduled_at_ms, idempotency_key }) }],
        }),
      submit: submitLabel(trial.matches),
      done({ published: [{ message_id, duplicate }] }) {
        close();
        location.hash = href("topics", topic, "messages", message_id);
        return duplicate ? "It was published before" : "Published";
      },
      explain: explainLostResponse,
      cancel: () => close(),
    }),
  );
}

const submitLabel = (matches) => (typeof matches === "number" ? `Publish to ${counted(matches, "subscription")}` : "Publish");

/** Returns how many subscriptions would get a message, or null if there are too many distinct filters to
 * test. */
async function countMatches(topic, values, original) {
  const message = readContent(values, original);
  const { subscriptions } = await call(request("AdminService/ListSubscriptions"));
  const filters = subscriptions.filter((each) => each.topic === topic).map(({ expr = "" }) => expr);
  const different = [...new Set(filters)];
  if (different.length > MAX_FILTERS) return null;
  const responses = await Promise.all(different.map((expr) => call(request("AdminService/TestFilter", { expr, message }))));
  return filters.filter((expr) => responses[different.indexOf(expr)].matched).length;
}
