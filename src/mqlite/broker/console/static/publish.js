// Publishing: a message for every subscription of a topic.

import { ask, request } from "./api.js";
import { dialog } from "./dialog.js";
import { form, whenStill } from "./form.js";
import { counted } from "./format.js";
import { href, redraw } from "./page.js";
import { contentFields, filled, readContent } from "./send.js";

const MOST_TRIED = 100;

/** Ask for a message, publish it, and show what becomes of it. It begins as a copy of one, if that is given. */
export function publish(topic, message) {
  const trial = {};
  const oninput = whenStill(trial, async (values) => {
    const mine = (trial.asked = {});
    const takers = await takersOf(topic, { ...values, priority: 0 }, message).catch(() => null);
    if (trial.asked !== mine) return; // something newer is being tried
    trial.takers = takers;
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
      submit: said(trial.takers),
      done({ published: [{ message_id, duplicate }] }) {
        close();
        location.hash = href("topics", topic, "messages", message_id);
        return duplicate ? "It was published before" : "Published";
      },
      cancel: () => close(),
    }),
  );
}

const said = (takers) => (typeof takers === "number" ? `Publish to ${counted(takers, "subscription")}` : "Publish");

/** How many subscriptions would get a message; null where these are too many to be tried. */
async function takersOf(topic, values, original) {
  const message = readContent(values, original);
  const { subscriptions } = await ask(request("AdminService/ListSubscriptions"));
  const filters = subscriptions.filter((each) => each.topic === topic).map(({ expr = "" }) => expr);
  const different = [...new Set(filters)];
  if (different.length > MOST_TRIED) return null;
  const answers = await Promise.all(different.map((expr) => ask(request("AdminService/TestFilter", { expr, message }))));
  return filters.filter((expr) => answers[different.indexOf(expr)].matched).length;
}
