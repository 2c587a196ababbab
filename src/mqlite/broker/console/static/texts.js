// Reads the facts that a stored job has only as text.

/** Returns {id, outcome} if a predecessor has canceled the job. Only its error says so. */
export const cancelingPredecessor = ({ error }) => error?.match(/^it comes after job (?<id>.+), which (?<outcome>has failed|was canceled)$/s)?.groups;

/** Whether the job has failed because a job that it waited for did not complete. */
export const hasErrorOfChild = ({ error }) => /^(mqlite\.errors\.)?JobFailed/.test(error);

/** Whether a wait may have raised the job's error. The error starts with its class. */
export const hasErrorOfWait = (job) => hasErrorOfChild(job) || /^TimeoutError/.test(job.error);
