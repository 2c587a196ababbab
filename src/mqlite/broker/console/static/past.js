// What was, by the minute: the broker remembers a day, and the page what it has seen.

import { chart } from "./chart.js";
import { brief, count, duration, now } from "./format.js";
import { STATES, switcher } from "./parts.js";

const HOUR = 3600000, SHORTEST = HOUR / 6;
const RANGES = { "1h": HOUR, "6h": 6 * HOUR, "24h": 24 * HOUR };

/** Keep what has happened since the page asked last; of all queues, or of one. To be called by `load`. */
export async function recall(page, queue = "") {
  const kept = page.part("past");
  const since_ms = kept.at_ms?.at(-1) ?? 0;
  const news = await page.ask("AdminService/History", { queue, since_ms }).catch((problem) => {
    if (problem.status !== 404) throw problem;
    return {}; // an older broker remembers nothing
  });
  for (const [name, values] of Object.entries(news)) {
    if (!Array.isArray(values)) continue;
    const all = [...(kept[name] ?? []), ...values];
    kept[name] = all.slice(-RANGES["24h"] / news.interval_ms);
  }
  kept.interval_ms = news.interval_ms;
}

const chosen = (page) => (Object.hasOwn(RANGES, page.query.range) ? page.query.range : "1h");

/** How far back the charts go. */
export const ranges = (page) =>
  switcher("Time shown", chosen(page), Object.keys(RANGES).map((range) => [range, page.href({ range })]));

const HISTORY = { active: "active", locked: "locked", scheduled: "scheduled", deferred: "deferred", dead_lettered: "dead_letters" };

/** A broker's start splits a minute into two short samples. Each shares the rate of the sample before
 * it, since a few seconds without traffic say nothing about a minute. */
function perMinute(at, counts, interval) {
  const periods = [];
  return counts
    .map((number, index) => {
      const length = index ? at[index] - at[index - 1] : interval;
      if (length >= 0.9 * interval) periods.push({ number: 0, length: 0 });
      const period = periods.at(-1);
      period.number += number;
      period.length += length;
      return period;
    })
    .map(({ number, length }) => (number * 60000) / (length < 1.1 * interval ? interval : length));
}

/** Charts of what `recall` has kept, as far back as the query says. `latest` are the counts of now, of
 * those states that shall be shown. */
export function charts(page, latest) {
  const kept = page.part("past");
  const from = now() - RANGES[chosen(page)];
  const first = (kept.at_ms ?? []).findIndex((at) => at >= from);
  const of = (name) => (first < 0 ? [] : kept[name].slice(first));
  const at = of("at_ms");
  // What was counted in a minute was so from its beginning on.
  const during = (values) => [...values.slice(0, 1), ...values];
  const minute = during(at).map((time, index) => (index ? time : time - kept.interval_ms));
  const rate = (name) => during(perMinute(at, of(name), kept.interval_ms));
  const line = (name, tone, values) => ({ name, tone, values });
  const live = [...at, now()];
  const span = { from: Math.min(minute[0] ?? now(), now() - SHORTEST), to: now() };
  return [
    chart(page, {
      ...span,
      name: "Throughput",
      at: minute,
      say: (number) => `${brief(number)}/min`,
      series: [line("sent", "active", rate("enqueued")), line("completed", "good", rate("completed")), line("failed", "bad", rate("failed"))],
    }),
    chart(page, {
      ...span,
      name: "Backlog",
      at: live,
      say: count,
      series: Object.keys(HISTORY)
        .filter((state) => state in latest)
        .map((state) => line(STATES[state], state, [...of(HISTORY[state]), latest[state]]))
        .filter(({ tone, values }) => tone === "active" || values.some(Boolean)),
    }),
    chart(page, {
      ...span,
      name: "Longest wait",
      at: live,
      say: duration,
      series: [line("oldest", "warn", [...of("oldest_message_age_ms"), latest.oldest_message_age_ms])],
    }),
    chart(page, { ...span, name: "Write latency", at: minute, say: duration, series: [line("mean", "locked", during(of("write_ms")))] }),
  ];
}
