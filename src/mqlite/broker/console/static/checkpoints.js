// The saved steps of a resumable job, its child jobs, and what it waits for.

import { loadAttempts } from "./attempts.js";
import { h } from "./dom.js";
import { count, counted, time } from "./format.js";
import { copyable } from "./parts.js";

export const CHILDREN_PER_PAGE = 20;
const STEPS = 100, MAX_DEPTH = 5, MAX_CHARACTERS = 2000;

/** Parses JSON without rounding numbers such as 64-bit ids, if the browser supports JSON.rawJSON. */
export const parseExactly = (text) => JSON.parse(text, (_, value, read) => (typeof value === "number" && read ? JSON.rawJSON(read.source) : value));

function withValuesAsText(text) {
  const [found, exact] = [JSON.parse(text), parseExactly(text)];
  found.steps?.forEach((step, index) => (step.value = JSON.stringify(exact.steps[index].value)));
  found.jobs?.forEach((job, index) => (job.result = JSON.stringify(exact.jobs[index].result)));
  return found;
}

/** Loads a page of a job's steps, and a page of the children of one gather step: the one in the URL, or else
 * the latest. */
export async function loadSteps(page, id) {
  const { after, gather, offset } = page.query;
  const found = await page.call("QueueService/ListSteps", { id, ...(after === "last" ? { latest: STEPS } : { after: Number(after) || 0, limit: STEPS }) }, withValuesAsText);
  const name = gather ?? [...(found.steps ?? []), found.waiting].findLast((step) => step?.kind === "gather")?.name;
  if (!name) return found;
  const children = await page.call("QueueService/ListChildren", { id, name, offset: Number(offset) || 0, limit: CHILDREN_PER_PAGE, details: true }, withValuesAsText);
  return { ...found, children: { name, ...children } };
}

/** Loads the deepest child whose failure has failed a job, as {job, attempt}. `saved` is a page of the job's steps, if
 * one is loaded. */
export async function loadFailedChild(page, id, saved, depth = 0) {
  const isWhole = saved && !saved.next_after && !page.query.after;
  const { steps = [] } = isWhole ? saved : await page.call("QueueService/ListSteps", { id, latest: STEPS }, withValuesAsText);
  const gather = steps.findLast(({ kind, fatal }) => kind === "gather" && fatal);
  if (!gather || depth >= MAX_DEPTH) return null;
  const job = JSON.parse(gather.value);
  const attempt = (await loadAttempts(page, { id: job.id })).findLast(({ outcome }) => ["failed", "rejected"].includes(outcome));
  return attempt && ((await loadFailedChild(page, job.id, null, depth + 1)) ?? { job, attempt });
}

export function waitsFor({ kind, name, due_at_ms, children }, job) {
  const named = h("b", name);
  if (kind === "sleep") return ["sleeps in ", named, ", which ends ", time(due_at_ms)];
  if (kind === "gather") return [`waits for ${count(job.waiting_for ?? 0)} of the ${counted(children ?? 0, "job")} in `, named];
  return ["waits for the signal ", named, due_at_ms > 0 && [", which times out ", time(due_at_ms)]];
}

export function shortened(text = "") {
  const shown = text.length > MAX_CHARACTERS ? `${text.slice(0, MAX_CHARACTERS)}…` : text;
  return h("code.arguments.quiet", { title: shown }, shown);
}

/** Renders a stored value in full. */
export const value = (text, label = "Value") =>
  text !== undefined && h("div.attempt", h("div.tools", h("small", label), copyable(text, "Copy")), h("pre.short", { tabindex: 0 }, text));
