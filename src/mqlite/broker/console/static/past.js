// Charts of the per-minute history. The broker keeps one day, and the page accumulates the samples that it
// has loaded.

import { chart } from "./chart.js";
import { brief, count, duration, now } from "./format.js";
import { STATES, switcher } from "./parts.js";

const HOUR = 3600000, SHORTEST = HOUR / 6;
const RANGES = { "1h": HOUR, "6h": 6 * HOUR, "24h": 24 * HOUR };

/** Loads the samples since the last call, for one queue or for all. Call it from a page's `load`. */
export async function loadHistory(page, queue = "") {
  const kept = page.part("past");
  const since_ms = kept.at_ms?.at(-1) ?? 0;
  const news = await page.call("AdminService/History", { queue, since_ms });
  for (const [name, values] of Object.entries(news)) {
    if (!Array.isArray(values)) continue;
    const all = [...(kept[name] ?? []), ...values];
    kept[name] = all.slice(-RANGES["24h"] / news.interval_ms);
  }
  kept.interval_ms = news.interval_ms;
}

const chosen = (page) => (Object.hasOwn(RANGES, page.query.range) ? page.query.range : "1h");

/** Renders the selector for the charts' time range. */
export const ranges = (page) =>
  switcher("Time shown", chosen(page), Object.keys(RANGES).map((range) => [range, page.href({ range })]));

const HISTORY = { active: "active", locked: "locked", scheduled: "scheduled", deferred: "deferred", dead_lettered: "dead_letters" };

/** Converts counts to rates per minute. A broker's start splits a minute into two short samples. Those are
 * merged with the previous sample, because a few seconds are too short for a meaningful rate. */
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

/** Renders the charts for the selected time range. `latest` has the current counts of the states to show. */
export function charts(page, latest) {
  const kept = page.part("past");
  const from = now() - RANGES[chosen(page)];
  const first = (kept.at_ms ?? []).findIndex((at) => at >= from);
  const of = (name) => (first < 0 ? [] : kept[name].slice(first));
  const at = of("at_ms");
  // A sample covers the minute before its time, so repeat the first value at the start of that minute.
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
      format: (number) => `${brief(number)}/min`,
      series: [line("sent", "active", rate("enqueued")), line("completed", "good", rate("completed")), { ...line("failed attempts", "bad", rate("failed")), apart: true }],
    }),
    chart(page, {
      ...span,
      name: "Backlog",
      at: live,
      format: count,
      series: Object.keys(HISTORY)
        .filter((state) => state in latest)
        .map((state) => line(state === "deferred" ? "blocked, limited or deferred" : STATES[state], state, [...of(HISTORY[state]), latest[state]]))
        .filter(({ tone, values }) => tone === "active" || values.some(Boolean)),
    }),
    chart(page, {
      ...span,
      name: "Longest wait",
      at: live,
      format: duration,
      series: [line("oldest", "warn", [...of("longest_wait_ms"), latest.longest_wait_ms])],
    }),
    chart(page, { ...span, name: "Write latency", at: minute, format: duration, series: [line("mean", "locked", during(of("write_ms")))] }),
  ];
}
