// Finds the ticked jobs that a retry leaves out, because a rerun takes over their work. The broker does that for
// "Retry matching", but not for a request that names one job.

import { call, request } from "./api.js";

const isUnsuccessful = ({ state }) => state === "failed" || state === "canceled";

/** Returns the stored job, or {} if there is none. */
export const findJob = (id) =>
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

/** Returns a function that resolves to whether a retry of the `ticked` jobs leaves out one of them, given as stored. */
export function rerunCheck(ticked) {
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
