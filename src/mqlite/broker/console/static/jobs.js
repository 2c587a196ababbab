// Renders jobs and workflow diagrams, for all pages that show them.

import { h } from "./dom.js";
import { counted, time } from "./format.js";
import { href, isPaused } from "./page.js";
import { badge, clipStart } from "./parts.js";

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

function behind({ queue, behind: { job_id, seq_number, group_id, state } }) {
  const link = job_id ? ["job ", jobLink(job_id)] : h("a", { href: href("queues", queue, seq_number) }, `message ${seq_number}`);
  return ["waits", group_id && [" in the group ", h("b", group_id)], ` behind ${state === "dead_lettered" ? "the failed " : ""}`, link];
}

/** Links to the page that lists a limit key. That page is sorted, so it starts just before the key. */
export const limitLink = (key, text = key) => h("a", { href: href("limits", { after: [...key].slice(0, -1).join(""), find: key }) }, text);

/** Names what is `paused`, with a link to the page that can resume it. A job's own page resumes a property. */
export function pausedLink({ subject, queue, limit_key }, paused) {
  const target = { task: href("tasks", { find: subject }), queue: href("queues", queue) }[paused];
  return ["its ", paused === "limit" ? limitLink(limit_key, paused) : target ? h("a", { href: target }, paused) : paused];
}

/** Describes what a job waits for, what it is doing, or how it ended. `known` is used to name a job that
 * caused its cancellation. */
export function statusText(job, known) {
  const paused = job.paused ?? (isPaused(job.queue) && "queue");
  if (paused && ["queued", "limited", "deferred"].includes(job.state)) return [pausedLink(job, paused), " is paused"];
  if (job.awaited_signal) return ["waits for ", h("b", job.awaited_signal)];
  switch (job.state) {
    case "scheduled":
      return [job.awaits_retry ? "will be retried " : "due ", time(job.due_at_ms)];
    case "blocked":
      if (job.waiting_for) return `waits for ${counted(job.waiting_for, "job")}`;
      return "waits for its children";
    case "limited":
      return ["waits for the limit ", limitLink(job.limit_key)];
    case "queued":
      return job.behind ? behind(job) : "waits for a worker";
    case "running":
      return [job.progress && `${percent(job.progress)} %`, job.note].filter(Boolean).join(" · ") || "with a worker";
    case "deferred":
      return "set aside by its handler";
  }
  if (job.canceled_after) return ["comes after ", linkAmong(known, job.canceled_after), `, which ${job.canceled_after_failure ? "has failed" : "was canceled"}`];
  return job.error?.split("\n")[0] || time(job.finished_at_ms);
}

/** Returns the end of a sentence that says how many canceled workflow steps a retry has restored, and how
 * many stay canceled. */
export const outcomeOfRetry = (restored, canceled) =>
  (restored ? `, ${counted(restored, "step")} restored` : "") + (canceled ? `, ${counted(canceled, "step")} still canceled` : "");
