// Reads the facts that a stored job or an older broker gives only as text.

/** Returns {id, outcome} if a predecessor has canceled the job. Every release stores only this error. */
export const cancelingPredecessor = ({ error }) => error?.match(/^it comes after job (?<id>.+), which (?<outcome>has failed|was canceled)$/s)?.groups;

/** Whether a wait may have raised the job's error. Every release stores the class at its start. */
export const hasErrorOfWait = ({ error }) => /^(JobFailed|TimeoutError)/.test(error);

/** Whether the broker's release is older than the operation. */
export const isOlderBroker = ({ status, message }) => status === 404 && message.includes("no such path");
