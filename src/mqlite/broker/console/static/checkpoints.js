// The saved steps of a resumable job, its child jobs, and what it waits for.

import { h } from "./dom.js";
import { count, counted, time } from "./format.js";
import { argumentsOf, jobBadge, jobName, statusText, TONES as JOB_TONES } from "./jobs.js";
import { badge, card } from "./parts.js";
import { table } from "./table.js";

const STEPS = 100, CHILDREN = 20, MAX_CHARACTERS = 2000;
const TONES = { completed: "good", waiting: "deferred", timed_out: "bad", failed: "bad", abandoned: "canceled" };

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
  const found = await page.call("QueueService/ListSteps", { id, after: Number(after) || 0, limit: STEPS }, withValuesAsText).catch((problem) => {
    if (problem.status !== 404) throw problem;
    return {}; // an older broker has no steps
  });
  const name = gather ?? [...(found.steps ?? []), found.waiting].findLast((step) => step?.kind === "gather")?.name;
  if (!name) return found;
  const load = (details) => page.call("QueueService/ListChildren", { id, name, offset: Number(offset) || 0, limit: CHILDREN, details }, withValuesAsText);
  const children = await load(true).catch((problem) => {
    if (problem.status !== 400) throw problem;
    return load(); // an older broker has no details
  });
  return { ...found, children: { name, ...children } };
}

export function waitsFor({ kind, name, due_at_ms, children }, job) {
  const named = h("b", name);
  if (kind === "sleep") return ["sleeps in ", named, ", which ends ", time(due_at_ms)];
  if (kind === "gather") return [`waits for ${count(job.waiting_for ?? 0)} of the ${counted(children ?? 0, "job")} in `, named];
  return ["waits for the signal ", named, due_at_ms > 0 && [", which times out ", time(due_at_ms)]];
}

export function stepsCard(page, { steps = [], next_after }) {
  if (!steps.length && !page.query.after) return null;
  const detail = ({ kind, name, state, children = 0, due_at_ms, value }) => {
    if (kind === "gather") return h("a", { href: page.href({ gather: name, offset: "" }) }, counted(children, "job"));
    if (value === undefined || kind === "wait") return state === "waiting" && due_at_ms > 0 && ["ends ", time(due_at_ms)];
    return shortened(value);
  };
  const columns = plain([
    { label: "Name", width: "28%", cell: ({ name, kind }) => [name, " ", h("small", kind)] },
    { label: "State", cell: ({ state }) => badge(TONES[state], state.replace("_", " ")) },
    { label: "Value", width: "42%", cell: detail },
    { label: "Saved", wide: true, cell: ({ saved_at_ms }) => time(saved_at_ms) },
  ]);
  const list = table(page, { id: "steps", rows: steps, key: ({ number }) => number, columns, label: "Steps" });
  return card("Steps", list, paging(page, "after", next_after, "steps"));
}

export function childrenCard(page, { children: { name, jobs = [], counts = {}, next_offset } = {} }) {
  if (!name) return null;
  const columns = plain([
    { label: "Job", width: "18%", cell: jobName },
    { label: "Arguments", width: "22%", cell: (job) => shortened(argumentsOf(job)) },
    { label: "State", width: "28%", cell: (job) => [jobBadge(job), !job.finished_at_ms && h("p.clip", h("small", statusText(job, jobs)))] },
    { label: "Result or last error", cell: ({ result, error }) => shortened(result ?? error) },
  ]);
  const list = table(page, { id: "children", rows: jobs, key: ({ id }) => id, columns, label: "Children" });
  const summary = Object.keys(JOB_TONES).filter((state) => counts[state]).map((state) => [badge(JOB_TONES[state], `${count(counts[state])} ${state}`), " "]);
  return card(`Children in ${name}`, h("p", summary), list, paging(page, "offset", next_offset, "children"));
}

function shortened(text = "") {
  const shown = text.length > MAX_CHARACTERS ? `${text.slice(0, MAX_CHARACTERS)}…` : text;
  return h("code.arguments.quiet", { title: shown }, shown);
}

const plain = (columns) => columns.map((column) => ({ ...column, name: column.label, plain: true }));

const paging = (page, parameter, next, noun) =>
  Boolean(next || page.query[parameter]) &&
  h(
    "div.actions",
    page.query[parameter] && h("a.button", { href: page.href({ [parameter]: "" }) }, `First ${noun}`),
    next > 0 && h("a.button", { href: page.href({ [parameter]: next }) }, `Next ${noun}`),
  );
