// The latest events that a job and its descendants have emitted.

import { parseExactly, shortened } from "./checkpoints.js";
import { h } from "./dom.js";
import { time } from "./format.js";
import { linkAmong } from "./jobs.js";
import { card } from "./parts.js";

const LATEST = 10;

function withValuesAsText(text) {
  const [found, exact] = [JSON.parse(text), parseExactly(text)];
  found.events?.forEach((event, index) => (event.value = JSON.stringify(exact.events[index].value)));
  return found;
}

export const loadEvents = async (page, id) => (await page.call("QueueService/ReadEvents", { id, latest: LATEST }, withValuesAsText)).events;

export function eventsCard({ job, events, saved }) {
  const line = ({ number, emitted_at_ms: at, job_id: id, step, value }) =>
    h("li", { key: number }, h("small", time(at)), shortened(value), (id !== job.id || step) && h("small.clip", id !== job.id && [linkAmong(saved.children?.jobs ?? [], id), " "], step));
  return events.length > 0 && card("Latest events", h("ol.events", events.toReversed().map(line)));
}
