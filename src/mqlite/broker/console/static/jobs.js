// Renders jobs and workflow diagrams, for all pages that show them.

import { h } from "./dom.js";
import { counted, time } from "./format.js";
import { href, isPaused } from "./page.js";
import { badge, clipStart } from "./parts.js";
import { cancelingPredecessor } from "./texts.js";

/** The job states in life-cycle order, each mapped to the message state whose colour it uses. */
export const TONES = {
  scheduled: "scheduled",
  blocked: "deferred",
  limited: "deferred",
  queued: "active",
  running: "locked",
  deferred: "deferred",
  completed: "completed",
  failed: "dead_lettered",
  canceled: "canceled",
};

export const jobBadge = ({ state }) => badge(TONES[state], state);

export const jobLink = (id, text = id) => h("a", { href: href("jobs", id) }, text);

/** Returns the query that filters the list of jobs by a property. `split` is the position of the separator, if
 * the name contains "=" too. */
export const propertyQuery = (name, value) => ({ property: `${name}=${value}`, split: name.includes("=") ? name.length : undefined });

export const jobName = ({ id, subject }) => clipStart(subject ?? id, jobLink(id, subject));

/** Returns a task's arguments without the args or kwargs wrapper. The rest is shown as stored, so that
 * searching for it works. */
export function argumentsOf({ arguments: text = "", arguments_cut: cut }) {
  const shown = text.slice(0, MAX_CHARACTERS + 1);
  if (cut || shown.length > MAX_CHARACTERS) return `${shown.replace(/^\{"kwargs":/, "")}…`;
  try {
    const names = Object.keys(JSON.parse(text)).join();
    if (names === "kwargs" || names === "args") return text.replace(/^\{"\w+":(.*)\}$/s, "$1");
  } catch {
    // A job's body need not be JSON.
  }
  return text;
}

const MAX_CHARACTERS = 300;

/** Renders a link to a job, labelled with its subject if the job is in `known`. */
export const linkAmong = (known, id) => jobLink(id, known.find((job) => job.id === id)?.subject);

/** Renders a running job's progress bar, if it has reported progress. */
export const progress = ({ state, progress }) =>
  state === "running" && progress > 0 && h("div.spread", { role: "progressbar", "aria-label": "Progress", "aria-valuenow": percent(progress) }, h("i.locked", { style: { width: `${percent(progress)}%` } }));

const percent = (share) => Math.round(100 * share);

/** Describes what a job waits for, what it is doing, or how it ended. `known` is used to name a job that
 * caused its cancellation. */
export function statusText(job, known) {
  const paused = job.paused ?? (isPaused(job.queue) && "queue");
  if (paused && ["queued", "limited", "deferred"].includes(job.state)) return `its ${paused} is paused`;
  if (job.awaited_signal) return ["waits for ", h("b", job.awaited_signal)];
  switch (job.state) {
    case "scheduled":
      return [job.awaits_retry ? "will be retried " : "due ", time(job.due_at_ms)];
    case "blocked":
      if (job.waiting_for) return `waits for ${counted(job.waiting_for, "job")}`;
      return "waits for its children";
    case "limited":
      return ["waits for the limit ", h("b", job.limit_key)];
    case "queued":
      return "waits for a worker";
    case "running":
      return [job.progress && `${percent(job.progress)} %`, job.note].filter(Boolean).join(" · ") || "with a worker";
    case "deferred":
      return "set aside by its handler";
  }
  const cause = cancelingPredecessor(job);
  if (cause) return ["comes after ", linkAmong(known, cause.id), `, which ${cause.outcome}`];
  return job.error?.split("\n")[0] || time(job.finished_at_ms);
}

/** Returns the end of a sentence that says how many canceled workflow steps a retry has restored, and how
 * many stay canceled. */
export const outcomeOfRetry = (restored, canceled) =>
  (restored ? `, ${counted(restored, "step")} restored` : "") + (canceled ? `, ${counted(canceled, "step")} still canceled` : "");

const MAX_CHECKED = 50;

const hasFailedAndIsScheduled = ({ state, attempts, error, job_id, failure_count }) => state === "scheduled" && (job_id ? failure_count : attempts && error);

/** Sets `awaits_retry` on these jobs, or messages of jobs. A job keeps its last error while it sleeps, so a listing does
 * not show the difference. A refresh checks only those whose due time has changed. */
export async function markRetries(page, rows) {
  const part = page.part("retries");
  const known = new Map();
  const mark = async (row) => {
    const due = row.due_at_ms ?? row.visible_at_ms;
    const key = `${row.seq_number} ${due}`;
    row.awaits_retry = part.known?.get(key) ?? (await endOfWait(page, row.job_id ?? row.id)) !== due;
    known.set(key, row.awaits_retry);
  };
  const failed = rows.filter(hasFailedAndIsScheduled);
  for (const row of failed.slice(MAX_CHECKED)) row.awaits_retry = true; // Few such jobs sleep.
  await Promise.all(failed.slice(0, MAX_CHECKED).map(mark));
  part.known = known;
}

async function endOfWait(page, id) {
  try {
    // Starting after the last step avoids loading any values.
    const { waiting } = await page.call("QueueService/ListSteps", { id, after: Number.MAX_SAFE_INTEGER, limit: 1 });
    return waiting?.due_at_ms;
  } catch (problem) {
    if (problem.status !== 404) throw problem; // The job is gone.
  }
}
