// Jobs as every page speaks of them, and the picture of a workflow.

import { h } from "./dom.js";
import { count, counted, time } from "./format.js";
import { href } from "./page.js";
import { badge, clipStart } from "./parts.js";

/** The states of jobs, in the order of their life, with the state of messages whose colour they have. */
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

export const jobName = ({ id, subject }) => clipStart(subject ?? id, jobLink(id, subject));

/** A task's arguments without their wrapper. The rest stays as stored, so a search finds what is shown. */
export function argumentsOf({ arguments: text = "", arguments_cut: cut }) {
  const shown = text.slice(0, MOST_CHARACTERS + 1);
  if (cut || shown.length > MOST_CHARACTERS) return `${shown.replace(/^\{"kwargs":/, "")}…`;
  try {
    const names = Object.keys(JSON.parse(text)).join();
    if (names === "kwargs" || names === "args") return text.replace(/^\{"\w+":(.*)\}$/s, "$1");
  } catch {
    // A job's body need not be JSON.
  }
  return text;
}

const MOST_CHARACTERS = 300;

/** A link to a job, by its subject if it is among the `known`. */
export const linkAmong = (known, id) => jobLink(id, known.find((job) => job.id === id)?.subject);

/** How far a running job is, if it has said so. */
export const progress = ({ state, progress }) =>
  state === "running" && progress > 0 && h("div.spread", { role: "progressbar", "aria-label": "Progress", "aria-valuenow": percent(progress) }, h("i.locked", { style: { width: `${percent(progress)}%` } }));

const percent = (share) => Math.round(100 * share);

/** What a job waits for, does, or has ended with. The job that has stopped it may be among the `known`. */
export function standing(job, known) {
  switch (job.state) {
    case "scheduled":
      return [job.attempts ? "will be retried " : "due ", time(job.due_at_ms)];
    case "blocked":
      return `waits for ${job.waiting_for ? counted(job.waiting_for, "job") : "a signal"}`;
    case "limited":
      return ["waits for a slot under the limit of ", h("b", job.limit_key)];
    case "queued":
      return "waits for a worker";
    case "running":
      return [job.progress && `${percent(job.progress)} %`, job.note].filter(Boolean).join(" · ") || "with a worker";
    case "deferred":
      return "set aside by its handler";
  }
  const [, cause, how] = job.error?.match(/^it comes after job (.+), which (has failed|was canceled)$/) ?? [];
  if (cause) return ["comes after ", linkAmong(known, cause), `, which ${how}`];
  return job.error?.split("\n")[0] || time(job.finished_at_ms);
}

/** What a retry or redrive did to the steps that the failures had canceled; the end of a sentence. */
export const outcomeOfRetry = (restored, canceled) =>
  (restored ? `, ${counted(restored, "step")} restored` : "") + (canceled ? `, ${counted(canceled, "step")} still canceled` : "");

const SHOWN = 6; // jobs of a step

// The lowest give a step its colour, and are those shown of a large one. Jobs that wait have 0.
const RANKS = { failed: -3, running: -2, canceled: -1, completed: 1 };
const byRank = (one, other) => (RANKS[one.state] ?? 0) - (RANKS[other.state] ?? 0);

/** The jobs of a workflow, step by step; `chosen` is the one that is looked at. */
export function steps(jobs, chosen) {
  const inOrder = jobs.toSorted((one, other) => (one.step ?? 0) - (other.step ?? 0) || one.seq_number - other.seq_number);
  const box = (job) =>
    h(
      "li.target",
      { key: job.id, "aria-current": job === chosen && "true" },
      jobName(job),
      jobBadge(job),
      h("p.quiet", h("span", job.queue), " · ", standing(job, jobs)),
      progress(job),
    );
  const step = ([number, all]) => {
    const more = all.length - SHOWN;
    const ranked = all.toSorted(byRank);
    const shown = more > 0 ? ranked.toSorted((one, other) => (other === chosen) - (one === chosen)).slice(0, SHOWN) : all;
    const done = all.filter(({ state }) => state === "completed").length;
    return h(
      "li",
      { key: number, class: TONES[ranked[0].state] },
      h("div", h("h3", `Step ${number + 1}`), all.length > 1 && h("small", `${count(done)} of ${count(all.length)} completed`)),
      h("ul", shown.map(box), more > 0 && h("li.quiet", `and ${count(more)} more`)),
    );
  };
  return h("ol.steps", [...Map.groupBy(inOrder, (job) => job.step ?? 0)].map(step));
}
