// The page for one message: its content, why it is not being delivered, and its attempts.

import { request } from "../api.js";
import { timeline } from "../attempts.js";
import { body, labels } from "../content.js";
import { h } from "../dom.js";
import { edit, editLabel } from "../editing.js";
import { count, time } from "../format.js";
import { jobLink } from "../jobs.js";
import { lookUp, messageActions, messageBadge, why } from "../messages.js";
import { href } from "../page.js";
import { card, empty, facts, heading } from "../parts.js";
import { receive, settling } from "../receive.js";
import { sendTo } from "../send.js";

export const message = {
  path: "queues/:queue/:number",
  title: ({ params }) => `Message ${params.number}`,
  needs: "manage",
  async load(page) {
    const { queue, number } = page.params;
    const found = await lookUp(page, queue, Number(number));
    if (found.message?.dead_letter_reason !== "FilterError") return found;
    const { subscriptions } = await page.call("AdminService/ListSubscriptions");
    return { ...found, subscription: subscriptions.find(({ name }) => name === queue) };
  },
  view(page) {
    const { queue, number } = page.params;
    const { message, attempts, subscription } = page.data;
    const next = h("button.changes", { type: "button", onclick: () => receive(request("QueueService/Receive", { queue })) }, "Receive next");
    if (!message) {
      return [heading(`Message ${number}`), empty("Message not found", "It was completed, canceled or purged, or never existed.", next), timeline(attempts)];
    }
    const undefer = () => receive(request("QueueService/ReceiveDeferred", { queue, seq_numbers: [message.seq_number] }));
    return [
      heading(
        `Message ${number}`,
        message.state === "deferred" && !["blocked", "limited"].includes(message.hold.reason) && h("button.changes", { type: "button", onclick: undefer }, "Receive"),
        !message.job_id && message.state !== "locked" && !message.properties?.kombu && h("button.changes", { type: "button", onclick: () => edit(queue, message.seq_number) }, editLabel(message)),
        messageActions(queue, [message]),
        (!message.sensitive || page.part("body").revealed) && h("button.changes", { type: "button", onclick: () => sendTo(queue, message) }, "Send a copy"),
      ),
      settling(queue, message) ?? h("p", messageBadge(message), " ", why(queue, message)),
      subscription && card("Current filter", h("pre.short", { tabindex: 0 }, subscription.expr || "(everything)"), h("a", { href: href("topics", subscription.topic, { find: queue }) }, `Edit it in ${subscription.topic}`)),
      card(null, details(page, message)),
      body(page, message),
      timeline(attempts),
    ];
  },
};

function details({ params: { queue }, stats }, message) {
  const { topic } = stats.queues.find((each) => each.queue === queue) ?? {};
  const { group_id: group, message_id: id } = message;
  return facts({
    Job: message.job_id && jobLink(message.job_id),
    Sent: time(message.enqueued_at_ms),
    Expires: message.expires_at_ms ? time(message.expires_at_ms) : undefined,
    Deliveries: count(message.delivery_count ?? 0),
    Failures: message.failure_count && count(message.failure_count),
    Failure: message.failure_group && h("a", { href: href("failures", message.failure_group) }, "Similar"),
    ...labels(message),
    Group: group && h("a", { href: href("queues", queue, { by: "group", for: group }) }, group),
    ...(topic && id && { Published: h("a", { href: href("topics", topic, "messages", id) }, `To ${topic}`) }),
  });
}
