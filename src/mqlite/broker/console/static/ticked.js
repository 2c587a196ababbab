// Retrying, canceling or deleting the jobs that the user has ticked in a list. Each request names one job.

import { call, request } from "./api.js";
import { ACTIONS, actionsFor, run } from "./bulk.js";
import { act, outOf } from "./dialog.js";
import { h } from "./dom.js";
import { counted } from "./format.js";
import { outcomeOfRetry } from "./jobs.js";
import { notify } from "./parts.js";

const MAX_NAMED = 5;

/** Whether an action applies to a job. A scheduled job can be retried only if it waits for a retry. */
const applies = (action, { state, attempts, error }) =>
  actionsFor(state).includes(action) && (action !== "retry" || state === "failed" || Boolean(attempts && error));

/** Renders a button for each action that applies to some of the ticked `jobs`. `ticks` is the set of their ids. */
export const tickedButtons = (jobs, ticks) =>
  ["retry", "cancel", "delete"].map((action) => {
    const chosen = jobs.filter((job) => applies(action, job)).sort((one, other) => one.seq_number - other.seq_number);
    const label = `${ACTIONS[action].verb} ${counted(chosen.length, "job")}`;
    const open = async () => {
      const options = { title: label, button: label, text: `${namesOf(chosen)} ${ACTIONS[action].effect}.`, danger: action !== "retry" };
      if (await act({ ...options, ...{ retry, cancel, delete: remove }[action](chosen) })) ticks.clear();
    };
    return chosen.length > 0 && h("button.changes", { type: "button", key: `${action} ticked`, onclick: open }, label);
  });

function namesOf(jobs) {
  const names = jobs.slice(0, MAX_NAMED).map(({ id, subject }) => (subject ? `${subject} (${id})` : id));
  return names.join(", ") + (jobs.length > MAX_NAMED ? ` and ${counted(jobs.length - MAX_NAMED, "other job")}` : "");
}

/** Returns the result's text, and warns if the action has left out jobs. */
function outcome(action, changed, jobs, why) {
  if (changed < jobs.length) notify(`Not ${ACTIONS[action].done}: ${counted(jobs.length - changed, "job")} that ${why}`, "warn");
  return `${outOf(changed, jobs.length)} ${ACTIONS[action].done}`;
}

const SKIPPED = { changed: 0, restored: 0 };
const countChanged = (responses) => responses.filter(({ changed }) => changed).length;

/** Whether the stored job still has the list's values in these fields. Its id may be a new job's by now. */
async function isUnchanged(job, fields = ["state", "attempts", "finished_at_ms"]) {
  try {
    const stored = await call(request("QueueService/GetJob", { id: job.id }));
    return ["seq_number", ...fields].every((name) => stored[name] === job[name]);
  } catch (problem) {
    if (problem.status !== 404) throw problem;
    return false;
  }
}

/** Sends a BulkStep to its end, because a job with many children takes several calls. */
async function sendStep(step) {
  let totals;
  await run(step, () => true, (changed, restored) => (totals = { changed, restored }));
  return totals;
}

function retry(jobs) {
  const retried = new Set();
  return {
    text: `${namesOf(jobs)} will be retried now, with any failed children. The steps that a failure canceled are restored.`,
    request: jobs.map(({ id, state }) => request("AdminService/BulkStep", { action: "retry", job: id, states: [state], restore: true })),
    // Each job is checked at its turn, because its parent's retry may have run it, and it may have failed again.
    async send(step) {
      const job = jobs.find(({ id }) => id === step.body.job);
      const totals = (await isUnchanged(job)) ? await sendStep(step) : { ...SKIPPED, changed: retried.has(job.parent_id) };
      if (totals.changed) retried.add(job.id);
      return totals;
    },
    done: (_, responses) => outcome("retry", retried.size, jobs, "had changed meanwhile") + outcomeOfRetry(responses.reduce((sum, { restored }) => sum + restored, 0), 0),
  };
}

// The oldest job goes first, so that a parent is canceled before the cancel of its child can wake it.
const cancel = (jobs) => ({
  request: jobs.map(({ id }) => request("QueueService/CancelJob", { id })),
  async send(step) {
    const job = jobs.find(({ id }) => id === step.body.id);
    return { changed: (await isUnchanged(job, [])) && (await call(step)).state === "canceled" };
  },
  done: (_, responses) => outcome("cancel", countChanged(responses), jobs, "had finished meanwhile"),
});

/** Deleting one ticked job can cancel the next, so all are checked before the first delete, and each request also
 * accepts the state "canceled". Completed and canceled jobs go last, newest first, because the broker spares them
 * while a later job needs them. */
function remove(jobs) {
  const hasEnded = ({ state }) => state === "completed" || state === "canceled";
  const ordered = [...jobs.filter((job) => !hasEnded(job)), ...jobs.filter(hasEnded).reverse()];
  let unchanged;
  return {
    async review() {
      unchanged ??= new Set(await Promise.all(jobs.map(async (job) => (await isUnchanged(job)) && job.id)));
    },
    request: ordered.map(({ id, state }) => request("AdminService/BulkStep", { action: "delete", job: id, states: [...new Set([state, "canceled"])] })),
    send: (step) => (unchanged.has(step.body.job) ? sendStep(step) : SKIPPED),
    done: (_, responses) => outcome("delete", countChanged(responses), jobs, "had changed meanwhile, or that another job needs"),
  };
}
