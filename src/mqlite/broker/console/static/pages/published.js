// The page for a published message, with its status in each subscription.

import { call, request } from "../api.js";
import { loadAttempts, timeline } from "../attempts.js";
import { body, labels } from "../content.js";
import { act } from "../dialog.js";
import { h } from "../dom.js";
import { count, time } from "../format.js";
import { messageActions } from "../messages.js";
import { href } from "../page.js";
import { badge, card, copyable, empty, facts, heading, notice } from "../parts.js";
import { publish } from "../publish.js";
import { table } from "../table.js";

const MAX_EXPLAINED = 20;
const FILTERED = { state: "filtered", reason: "its current filter does not match" };
const UNKNOWN = { state: "unknown", reason: "it has finished the message without retaining it, or never got it" };

export const published = {
  path: "topics/:topic/messages/:id",
  title: () => "Message",
  needs: "manage",
  async load(page) {
    const { topic, id } = page.params;
    const [status, { subscriptions }] = await Promise.all([
      page.call("QueueService/GetMessage", { topic, message_id: id }).catch(unlessUnknown),
      page.call("AdminService/ListSubscriptions"),
    ]);
    if (!status) return {};
    // The queue of a subscription that was created over /v1 is named topic/name.
    const queues = new Set(subscriptions.filter((each) => each.topic === topic).map(({ name }) => name));
    const queueOf = (name) => (queues.has(name) ? name : `${topic}/${name}`);
    const deliveries = status.deliveries.map((each) => ({ ...each, queue: queueOf(each.subscription) }));
    const troubled = deliveries.filter((each) => each.failure_count).slice(0, MAX_EXPLAINED);
    const responses = await Promise.all(troubled.map(({ queue, seq_number }) => loadAttempts(page, { queue, seq_number })));
    const others = subscriptions.filter((each) => each.topic === topic && !deliveries.some(({ queue }) => queue === each.name));
    return { ...status, deliveries, absent: await explainAbsent(page, status, others), explained: troubled.map((each, at) => ({ ...each, attempts: responses[at] })) };
  },
  view(page) {
    const { topic, id } = page.params;
    const { message, deliveries, absent, explained } = page.data;
    if (!deliveries) {
      const back = h("a.button", { href: href("topics", topic) }, topic);
      const why = "No filter matched it, or it has finished and was not retained.";
      return [heading("Message"), card("", empty("No subscription has this message", why, back))];
    }
    return [
      heading(
        "Message",
        h("button.changes", { type: "button", onclick: () => publish(topic, message) }, "Publish again"),
        deliveries.some(isOpen) && h("button.changes", { type: "button", onclick: () => cancelAll(topic, id, deliveries) }, "Cancel message"),
      ),
      page.data.conflicts > 0 && notice("warn", `A different message was published under its idempotency key, ${count(page.data.conflicts)} times.`),
      card(
        "Subscriptions",
        table(page, {
          rows: [...deliveries, ...absent],
          key: ({ seq_number, queue }) => seq_number ?? `of ${queue}`,
          filter: deliveries.length + absent.length > 8 && "Find by name or state",
          label: "Subscriptions",
          columns: COLUMNS,
        }),
      ),
      card(null, about(page.data, id)),
      body(page, message),
      explained.map(({ subscription, attempts }) => timeline(attempts, `Attempts of ${subscription}`)),
    ];
  },
};

/** Returns a row for each of these subscriptions, which hold no copy of the message. Each filter is tested once. */
async function explainAbsent(page, { message, published_at_ms, scheduled_at_ms }, subscriptions) {
  const matches = (page.part("filters").matches ??= new Map());
  const sample = { ...message, enqueued_at_ms: published_at_ms, visible_at_ms: scheduled_at_ms };
  const untested = [...new Set(subscriptions.map(({ expr }) => expr))].filter((expr) => expr && !matches.has(expr)).slice(0, MAX_EXPLAINED);
  await Promise.all(untested.map(async (expr) => matches.set(expr, (await page.call("AdminService/TestFilter", { expr, message: sample })).matched ?? false)));
  return subscriptions.map(({ name, expr }) => ({ subscription: name, queue: name, ...(matches.get(expr) === false ? FILTERED : UNKNOWN) }));
}

function unlessUnknown(problem) {
  if (problem.status !== 404) throw problem;
  return null;
}

const isOpen = ({ state }) => !["completed", "canceled", "dead_lettered"].includes(state);

const delivery = ({ queue, subscription, seq_number }) => h("a", { href: seq_number ? href("queues", queue, seq_number) : href("queues", queue) }, subscription);

const COLUMNS = [
  { name: "subscription", label: "Subscription", value: ({ subscription }) => subscription, cell: delivery },
  { name: "state", label: "State", value: ({ state }) => state, cell: ({ state, reason }) => [badge(state), " ", reason && h("small", reason)] },
  { name: "failures", label: "Failures", number: true, value: ({ failure_count: number = 0 }) => number, cell: ({ seq_number, failure_count }) => (seq_number ? count(failure_count ?? 0) : "–") },
  { name: "since", label: "Done", number: true, wide: true, value: (each) => each.finished_at_ms ?? 0, cell: (each) => (each.finished_at_ms ? time(each.finished_at_ms) : "–") },
  { name: "deeds", label: "Change", plain: true, cell: (each) => h("div.actions", messageActions(each.queue, [each])) },
];

function cancelAll(topic, id, deliveries) {
  let shown = deliveries.filter(isOpen);
  const text = () => `${count(shown.length)} of its deliveries are unfinished and will be canceled, even if they are locked. It is also removed from any history of ${topic}.`;
  return act({
    title: "Cancel this message",
    text: text(),
    button: "Cancel message",
    danger: true,
    // A redrive or a replay can add an unfinished delivery.
    async review() {
      const open = (await call(request("QueueService/GetMessage", { topic, message_id: id }))).deliveries.filter(isOpen);
      if (open.every(({ seq_number }) => shown.some((each) => each.seq_number === seq_number))) return;
      shown = open;
      return { text: text(), problem: "Nothing was canceled, because other deliveries are unfinished now. Confirm again to cancel those too." };
    },
    request: request("AdminService/CancelMessage", { topic, message_id: id }),
    done: "Canceled",
  });
}

const about = ({ message, published_at_ms, scheduled_at_ms, idempotency_key }, id) =>
  facts({
    Published: time(published_at_ms),
    Due: scheduled_at_ms > published_at_ms ? time(scheduled_at_ms) : undefined,
    ...labels(message),
    "Message id": copyable(id),
    "Idempotency key": idempotency_key,
  });
