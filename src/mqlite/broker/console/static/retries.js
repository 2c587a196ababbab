// Finds the scheduled jobs that wait for a retry. A job keeps its last error while it sleeps, so a listing does not
// show the difference.

const MAX_CHECKED = 50;

const hasFailedAndIsScheduled = ({ state, attempts, error, job_id, failure_count }) => state === "scheduled" && (job_id ? failure_count : attempts && error);

/** Sets `awaits_retry` on these jobs, or messages of jobs. A refresh checks only those whose due time has changed. */
export async function markRetries(page, rows) {
  const part = page.part("retries");
  const known = new Map();
  const mark = async (row) => {
    const due = row.due_at_ms ?? row.visible_at_ms;
    const key = `${row.seq_number} ${due}`;
    row.awaits_retry = part.known?.get(key) ?? (await endOfWait(page, row.job_id ?? row.id)) !== due;
    known.set(key, row.awaits_retry);
  };
  await Promise.all(rows.filter(hasFailedAndIsScheduled).slice(0, MAX_CHECKED).map(mark));
  part.known = known;
}

async function endOfWait(page, id) {
  try {
    // Starting after the last step avoids loading any values.
    const { waiting } = await page.call("QueueService/ListSteps", { id, after: Number.MAX_SAFE_INTEGER, limit: 1 });
    return waiting?.due_at_ms;
  } catch (problem) {
    if (problem.status !== 404) throw problem; // The job is gone, or an older broker has no steps.
  }
}
