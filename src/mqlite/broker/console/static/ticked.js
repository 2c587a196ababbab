// Retrying, canceling or deleting the jobs that the user has ticked in a list, and deciding which ticked rows an
// action leaves out. Each request names one job.

import { call, request } from "./api.js";
import { ACTIONS, actionsFor, run } from "./bulk.js";
import { bySeq, unchanged } from "./deadletters.js";
import { act, outOf } from "./dialog.js";
import { h } from "./dom.js";
import { counted } from "./format.js";
import { outcomeOfRetry } from "./jobs.js";
import { notify } from "./parts.js";

const MAX_NAMED = 5;
const CHANGED = "had changed meanwhile";
const RERUN = "a rerun has made unnecessary. A job's own page can still retry it";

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
  const changed = ticks.filter(({ was, now }) => was.state !== now.state).length;
  return changed > 0 && h("span.quiet", `${counted(changed, "row")} ticked in an earlier state`);
}

function namesOf(jobs) {
  const names = jobs.slice(0, MAX_NAMED).map(({ id, subject }) => (subject ? `${subject} (${id})` : id));
  return names.join(", ") + (jobs.length > MAX_NAMED ? ` and ${counted(jobs.length - MAX_NAMED, "other job")}` : "");
}

function warnOfLeftOut(done, number, noun, why) {
  if (number > 0) notify(`Not ${done}: ${counted(number, noun)} that ${why}`, "warn");
}

/** Returns the result's text, and warns if the action has left out jobs. `rerun` of them were left out for a rerun. */
function outcome(action, changed, jobs, why, rerun = 0) {
  const { done } = ACTIONS[action];
  warnOfLeftOut(done, jobs.length - changed - rerun, "job", why);
  warnOfLeftOut(done, rerun, "job", RERUN);
  return `${outOf(changed, jobs.length)} ${done}`;
}

const SKIPPED = { changed: 0, restored: 0 };
const countChanged = (responses) => responses.filter(({ changed }) => changed).length;

/** Returns a failed job, as far as its dead letter describes it. A plain message has no `id`. */
export const jobOfLetter = (queue, letter) => ({ id: letter.job_id, seq_number: letter.seq_number, subject: letter.subject, state: "failed", queue, letter });

/** Whether the stored job still has the ticked row's values in these fields. Its id may be a new job's by now. */
async function isUnchanged(job, fields = ["state", "attempts", "finished_at_ms"]) {
  if (job.letter) return (await unchanged(job.queue, [job.letter])).length > 0;
  const stored = await findJob(job);
  return ["seq_number", ...fields].every((name) => stored[name] === job[name]);
}

/** Returns the stored job, or {} if there is none. */
const findJob = ({ id }) =>
  call(request("QueueService/GetJob", { id })).catch((problem) => {
    if (problem.status !== 404) throw problem;
    return {};
  });

/** Whether a rerun has taken over a stored job's work. A failed or canceled one has not, but its own rerun may have. */
async function isTakenOver({ id, reruns = [] }) {
  const takesOver = (rerun) => rerun.rerun_of !== id || !["failed", "canceled"].includes(rerun.state) || isTakenOver(rerun);
  return (await Promise.all(reruns.map(async (each) => takesOver(await findJob({ id: each }))))).includes(true);
}

/** Whether retrying the job would repeat the work of a rerun. */
async function wasRerun({ id, state }) {
  const stored = await findJob({ id });
  if (stored.reruns) return isTakenOver(stored);
  // The rerun may also be that of a parent or child. The broker finds those, but not in a selection by `job`.
  const { already_rerun = [] } = await call(request("AdminService/BulkStep", { action: "retry", workflow: id, states: [state], restore: true, dry_run: true }));
  return already_rerun.includes(id);
}

/** Resolves to the reason for which an action leaves out a ticked job or dead letter, if there is one. */
async function reasonToLeaveOut(action, job) {
  if (!(await isUnchanged(job))) return CHANGED;
  if (action === "retry" && job.id && (await wasRerun(job))) return RERUN;
}

/** Applies those checks to ticked dead letters that are redriven ("retry") or purged ("delete"). `keep` returns the
 * ones that pass, and `report` warns of the others. */
export function screening(action, queue) {
  const all = [];
  return {
    async keep(letters) {
      const reasons = await Promise.all(letters.map((letter) => reasonToLeaveOut(action, jobOfLetter(queue, letter))));
      all.push(...reasons);
      return letters.filter((_, at) => !reasons[at]);
    },
    report(done) {
      for (const why of [CHANGED, RERUN]) warnOfLeftOut(done, all.filter((each) => each === why).length, why === RERUN ? "job" : "message", why);
    },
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
  const retried = new Set(), rerun = new Set();
  return {
    text: `${namesOf(jobs)} will be retried now, with any failed children. The steps that a failure canceled are restored.`,
    request: jobs.toSorted(bySeq).map(({ id, state }) => request("AdminService/BulkStep", { action: "retry", job: id, states: [state], restore: true })),
    // Each job is checked at its turn, because its parent's retry may have run it, and it may have failed again.
    async send(step) {
      const job = jobs.find(({ id }) => id === step.body.job);
      const reason = await reasonToLeaveOut("retry", job);
      if (reason === RERUN) rerun.add(job.id);
      const ranWithParent = reason === CHANGED && retried.has((job.letter ? await findJob(job) : job).parent_id);
      const totals = reason ? { ...SKIPPED, changed: ranWithParent } : await sendStep(step);
      if (totals.changed) retried.add(job.id);
      return totals;
    },
    done: (_, responses) => outcome("retry", retried.size, jobs, CHANGED, rerun.size) + outcomeOfRetry(responses.reduce((sum, { restored }) => sum + restored, 0), 0),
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
  let same;
  return {
    async review() {
      same ??= new Set(await Promise.all(jobs.map(async (job) => (await isUnchanged(job)) && job.id)));
    },
    request: ordered.map(({ id, state }) => request("AdminService/BulkStep", { action: "delete", job: id, states: [...new Set([state, "canceled"])] })),
    send: (step) => (same.has(step.body.job) ? sendStep(step) : SKIPPED),
    done: (_, responses) => outcome("delete", countChanged(responses), jobs, `${CHANGED}, or that another job needs`),
  };
}
