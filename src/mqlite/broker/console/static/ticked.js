// Retrying, canceling or deleting the jobs that the user has ticked in a list, and deciding which ticked rows an
// action leaves out. Each request names one job.

import { call, request } from "./api.js";
import { ACTIONS, actionsFor, run } from "./bulk.js";
import { bySeq, unchanged } from "./deadletters.js";
import { CHANGED, act, outOf, warnOfLeftOut } from "./dialog.js";
import { h } from "./dom.js";
import { counted } from "./format.js";
import { outcomeOfRetry } from "./jobs.js";

const MAX_NAMED = 5;
// The last field is that of a message, and the three before it are those of a job.
const COMPARED = ["seq_number", "state", "attempts", "waits", "finished_at_ms", "dead_lettered_at_ms"];
const RERUN = "a rerun has made unnecessary. A job's own page can still retry it";
const NO_MESSAGE = "can no longer be retried, because a purge or a limit has deleted the dead letter";

const isSame = (one, other) => COMPARED.every((name) => one[name] === other[name]);

/** Whether an action applies to a job. A scheduled job can be retried only if it waits for a retry. */
const applies = (action, { state, awaits_retry }) => actionsFor(state).includes(action) && (action !== "retry" || state === "failed" || awaits_retry);

/** Renders a button for each action that applies to some ticks of a `table` of jobs. */
export const tickedButtons = (ticks, clear) => [
  ["retry", "cancel", "delete"].map((action) => {
    // A cancel compares no state, so it is offered for the job as it is now.
    const chosen = ticks.filter(({ was, now }) => applies(action, action === "cancel" ? now : was)).map(({ was }) => was).sort(bySeq);
    const label = `${ACTIONS[action].verb} ${counted(chosen.length, "job")}`;
    const open = async () => {
      const options = { title: label, button: label, text: `${namesOf(chosen)} ${ACTIONS[action].effect}.`, danger: action !== "retry" };
      if (await act({ ...options, ...{ retry, cancel, delete: remove }[action](chosen) })) clear();
    };
    return chosen.length > 0 && h("button.changes", { type: "button", key: `${action} ticked`, onclick: open }, label);
  }),
  changedNote(ticks),
];

/** Explains why the buttons may not fit the states that the rows show. */
export function changedNote(ticks) {
  const changed = ticks.filter(({ was, now }) => !isSame(was, now)).length;
  return changed > 0 && h("span.quiet", `${counted(changed, "row")} ticked in an earlier state`);
}

function namesOf(jobs) {
  const names = jobs.slice(0, MAX_NAMED).map(({ id, subject }) => (subject ? `${subject} (${id})` : id));
  return names.join(", ") + (jobs.length > MAX_NAMED ? ` and ${counted(jobs.length - MAX_NAMED, "other job")}` : "");
}

/** Returns the result's text, and warns if the action has left out jobs. `others` has [number, reason] for those that
 * were not left out for `why`. An action that was stopped has no `responses` for the jobs that it did not reach. */
function outcome(action, changed, responses, why, others = []) {
  const { done } = ACTIONS[action];
  const rest = others.reduce((sum, [number]) => sum - number, responses.length - changed);
  for (const [number, reason] of [[rest, why], ...others]) warnOfLeftOut(done, number, "job", reason);
  return `${outOf(changed, responses.length)} ${done}`;
}

const SKIPPED = { changed: 0, restored: 0 };
const countChanged = (responses) => responses.filter(({ changed }) => changed).length;

/** Returns a failed job, as far as its dead letter describes it. A plain message has no `id`. */
export const jobOfLetter = (queue, letter) => ({ id: letter.job_id, seq_number: letter.seq_number, subject: letter.subject, state: "failed", queue, letter });

/** Whether the stored job is still as it was ticked. Its id may be a new job's by now. */
async function isUnchanged(job, stored) {
  if (!job.letter) return isSame(job, stored);
  // A job usually fails at the time of its dead letter, and then the letter need not be read.
  return isSame({ ...job, attempts: stored.attempts, waits: stored.waits, finished_at_ms: job.letter.dead_lettered_at_ms }, stored) || (await unchanged(job.queue, [job.letter])).length > 0;
}

const isUnsuccessful = ({ state }) => state === "failed" || state === "canceled";

/** Returns the stored job, or {} if there is none. */
const findJob = (id) =>
  call(request("QueueService/GetJob", { id })).catch((problem) => {
    if (problem.status !== 404) throw problem;
    return {};
  });

/** A dry run for a job's workflow also finds the reruns of its parent, its children and its original. */
const previewRetry = ({ id, state }) => call(request("AdminService/BulkStep", { action: "retry", workflow: id, states: [state], restore: true, dry_run: true }));

/** Whether a rerun has taken over a stored job's work. A failed or canceled one has not, but its own rerun may have. */
async function isTakenOver({ id, reruns = [] }) {
  const takesOver = (rerun) => rerun.rerun_of !== id || !isUnsuccessful(rerun) || isTakenOver(rerun);
  return (await Promise.all(reruns.map(async (each) => takesOver(await findJob(each))))).includes(true);
}

/** Returns the ids of a stored job and of its failed ancestors. */
async function withFailedAncestors({ id, parent_id, enqueued_at_ms }) {
  const parent = parent_id ? await findJob(parent_id) : {};
  return [id, ...(parent.state === "failed" && parent.enqueued_at_ms <= enqueued_at_ms ? await withFailedAncestors(parent) : [])];
}

/** Returns the ids of the jobs that the ticked reruns make unnecessary, and of those reruns that are unnecessary
 * themselves. A rerun replaces its original and that job's earlier reruns, and so on up a chain. The failed children
 * of a replaced job are left out with it, as are the parents that would retry it. */
async function findReplaced(ticked) {
  const jobs = (await Promise.all(ticked.map(({ id }) => findJob(id)))).filter(({ state }, at) => state === ticked[at].state);
  const replaced = [], parents = [];
  for (let rerun of jobs.filter(({ rerun_of }) => rerun_of)) {
    if (!rerun.reruns && (await previewRetry(rerun)).already_rerun?.includes(rerun.id)) replaced.push(rerun.id);
    while (rerun.rerun_of) {
      const original = await findJob(rerun.rerun_of);
      if (!isUnsuccessful(original) || !original.reruns?.includes(rerun.id)) break;
      replaced.push(original.id, ...original.reruns.slice(0, original.reruns.indexOf(rerun.id)));
      if (original.state === "failed") parents.push(...(await withFailedAncestors(original)));
      rerun = original;
    }
  }
  const isReplaced = async (job) => (await withFailedAncestors(job)).some((id) => replaced.includes(id));
  return replaced.length ? [...parents, ...(await Promise.all(jobs.map(async (job) => (await isReplaced(job)) && job.id)))] : [];
}

/** Returns a function that resolves to whether a retry of the `ticked` jobs leaves out one of them, given as stored.
 * The broker decides that for "Retry matching", but not for a request that names one job. */
function rerunCheck(ticked) {
  let replaced;
  return async (job) => {
    const { examined, already_rerun = [] } = await previewRetry(job);
    const isRerunOrOriginal = job.rerun_of || job.reruns;
    // Retrying a job can restart the original of a ticked rerun, so all reruns are decided before the action changes
    // the first job that is connected to another.
    if (isRerunOrOriginal || job.parent_id || examined > 1) replaced ??= await findReplaced(ticked);
    return replaced?.includes(job.id) || (isRerunOrOriginal ? isTakenOver(job) : already_rerun.includes(job.id));
  };
}

/** Checks ticked dead letters for reruns before a redrive. `keep` returns those of a page that pass, and `report`
 * warns of the others. */
export function screening(queue, ticked) {
  const isReplaced = rerunCheck(ticked.filter(({ job_id }) => job_id).map((letter) => jobOfLetter(queue, letter)));
  const rerun = new Set();
  return {
    async keep(letters) {
      for (const { job_id } of letters) {
        const stored = job_id ? await findJob(job_id) : {};
        if (stored.state === "failed" && (await isReplaced(stored))) rerun.add(job_id);
      }
      return letters.filter(({ job_id }) => !rerun.has(job_id));
    },
    report: (done) => warnOfLeftOut(done, rerun.size, "job", RERUN),
  };
}

/** Sends a BulkStep to its end, because a job with many children takes several calls. */
async function sendStep(step) {
  let totals;
  await run(step, () => true, (changed, restored) => (totals = { changed, restored }));
  return totals;
}

/** Returns the options of an `act` that retries these jobs. */
export function retry(jobs) {
  const retried = new Set(), rerun = new Set(), purged = new Set(), isReplaced = rerunCheck(jobs);
  return {
    text: `${namesOf(jobs)} will be retried now, with any failed children. The steps that a failure canceled are restored.`,
    request: jobs.toSorted(bySeq).map(({ id, state }) => request("AdminService/BulkStep", { action: "retry", job: id, states: [state], restore: true })),
    // Each job is checked at its turn, because its parent's retry may have run it, and it may have failed again.
    async send(step) {
      const job = jobs.find(({ id }) => id === step.body.job);
      const stored = await findJob(job.id);
      let totals = SKIPPED;
      if (!(await isUnchanged(job, stored))) totals = { ...SKIPPED, changed: retried.has((job.letter ? stored : job).parent_id) };
      else if (await isReplaced(stored)) rerun.add(job.id);
      else totals = await sendStep(step);
      if (totals.changed) retried.add(job.id);
      else if (!rerun.has(job.id) && stored.state === "failed" && !(await unchanged(stored.queue, [stored])).length) purged.add(job.id);
      return totals;
    },
    done: (_, responses) => outcome("retry", retried.size, responses, CHANGED, [[rerun.size, RERUN], [purged.size, NO_MESSAGE]]) + outcomeOfRetry(responses.reduce((sum, { restored }) => sum + restored, 0), 0),
  };
}

// The oldest job goes first, so that a parent is canceled before the cancel of its child can wake it.
const cancel = (jobs) => ({
  request: jobs.map(({ id }) => request("QueueService/CancelJob", { id })),
  async send(step) {
    const job = jobs.find(({ id }) => id === step.body.id);
    return { changed: (await findJob(job.id)).seq_number === job.seq_number && (await call(step)).state === "canceled" };
  },
  done: (_, responses) => outcome("cancel", countChanged(responses), responses, "had finished, or had been deleted or replaced"),
});

/** Deleting one ticked job can cancel the next, so all are checked before the first delete, and each request also
 * accepts the state "canceled". Completed and canceled jobs go last, newest first, because the broker spares them
 * while a later job needs them. */
function remove(jobs) {
  const hasEnded = ({ state }) => state === "completed" || state === "canceled";
  const ordered = [...jobs.filter((job) => !hasEnded(job)), ...jobs.filter(hasEnded).reverse()];
  let same;
  return {
    async review() {
      same ??= new Set(await Promise.all(jobs.map(async (job) => isSame(job, await findJob(job.id)) && job.id)));
    },
    request: ordered.map(({ id, state }) => request("AdminService/BulkStep", { action: "delete", job: id, states: [...new Set([state, "canceled"])] })),
    send: (step) => (same.has(step.body.job) ? sendStep(step) : SKIPPED),
    done: (_, responses) => outcome("delete", countChanged(responses), responses, `${CHANGED}, or that another job needs`),
  };
}
