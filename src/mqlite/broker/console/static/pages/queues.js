// The list of all queues, including those of subscriptions.

import { can } from "../api.js";
import { h } from "../dom.js";
import { count, duration } from "../format.js";
import { href } from "../page.js";
import { badge, card, countsByState, empty, heading, spread } from "../parts.js";
import { createQueue, pause } from "../settings.js";
import { table } from "../table.js";

export const queues = {
  path: "queues",
  name: "Queues",
  view(page) {
    const create = can("manage") && h("button.changes.primary", { type: "button", onclick: createQueue }, "New queue");
    return [
      heading("Queues", create),
      card(
        "",
        table(page, {
          rows: page.stats.queues.map((stats) => ({ ...stats, counts: countsByState(stats) })),
          key: ({ queue }) => queue,
          sort: "queue",
          filter: "Find by name, topic, or paused",
          ticked: can("manage") && pauseButtons,
          label: "Queues",
          columns: COLUMNS,
          empty: empty("No queues yet", "A queue must exist before a program can send to it."),
        }),
      ),
    ];
  },
};

function pauseButtons(ticks, clear) {
  const change = async (resume) => (await pause(ticks.map(({ now }) => now.queue), resume)) && clear();
  return [
    h("button.changes", { type: "button", onclick: () => change(false) }, `Pause ${count(ticks.length)}`),
    h("button.changes", { type: "button", onclick: () => change(true) }, `Resume ${count(ticks.length)}`),
  ];
}

const NONE = "–";

// A column's name is part of the page's URL, so some differ from their state's.
const number = (name, label, more) => ({
  name,
  label,
  number: true,
  value: ({ counts }) => counts[label.toLowerCase()],
  cell: ({ counts: { [label.toLowerCase()]: number } }) => (number ? count(number) : NONE),
  ...more,
});

const COLUMNS = [
  {
    name: "queue",
    label: "Queue",
    value: ({ queue, topic, paused, topic_paused }) => [queue, topic, (paused || topic_paused) && "paused"].filter(Boolean).join(" "),
    cell: ({ queue, topic, paused, topic_paused, blocked_groups }) => [
      h("a", { href: href("queues", queue) }, queue),
      (paused || topic_paused) && [" ", badge("warn", paused ? "paused" : "topic paused")],
      blocked_groups > 0 && [" ", badge("bad", "groups blocked")],
      topic && h("small", " from ", topic),
    ],
  },
  { name: "spread", label: "Messages", plain: true, wide: true, cell: spread },
  number("scheduled", "Scheduled", { wide: true }),
  number("blocked", "Blocked", { wide: true }),
  number("limited", "Limited", { wide: true }),
  number("active", "Queued"),
  number("locked", "Running", { wide: true }),
  number("aside", "Deferred", { wide: true }),
  number("dead_lettered", "Failed", {
    cell: (queue) => (queue.dead_lettered ? badge("dead_lettered", count(queue.dead_lettered)) : NONE),
  }),
  number("oldest_message_age_ms", "Oldest", {
    value: (queue) => queue.longest_wait_ms,
    cell: (queue) => (queue.longest_wait_ms ? duration(queue.longest_wait_ms) : NONE),
  }),
];
