// Looks up messages by their sequence numbers, to learn what a list does not show.

const MAX_SPAN = 100;

/** Returns a Map with the messages of these numbers, and with some between them. The numbers can be far apart, so each
 * call of `peek({from_seq, max})` starts at the next of them, and covers at most `span` numbers. */
export async function peekNumbers(numbers, span, peek) {
  const found = new Map();
  for (let rest = numbers.toSorted((one, other) => one - other); rest.length; ) {
    const [from_seq] = rest;
    const page = await peek({ from_seq, max: rest.findLast((number) => number < from_seq + span) - from_seq + 1 });
    for (const each of page) found.set(each.seq_number, each);
    rest = rest.filter((number) => page.length && number > page.at(-1).seq_number);
  }
  return found;
}

/** Adds `behind` to each queued job that waits in its FIFO group. That is the message which comes first. */
export async function addBlockers(page, jobs) {
  const byQueue = Map.groupBy(jobs.filter(({ state }) => state === "queued"), ({ queue }) => queue);
  await Promise.all([...byQueue].map(([queue, queued]) => addBlockersIn(page, queue, queued)));
}

async function addBlockersIn(page, queue, jobs) {
  const peek = (range) =>
    page.call("QueueService/Peek", { queue, explain: true, body_bytes: 1, ...range }).then(({ messages }) => messages, (problem) => {
      if (problem.status !== 404) throw problem;
      return [];
    });
  const own = await peekNumbers(jobs.map(({ seq_number }) => seq_number), MAX_SPAN, peek);
  function blockerOf({ seq_number }) {
    const { hold } = own.get(seq_number) ?? {};
    return hold?.reason === "behind" && (hold.blocked_by || hold.seq_number);
  }
  const others = await peekNumbers(jobs.map(blockerOf).filter((number) => number && !own.has(number)), MAX_SPAN, peek);
  for (const job of jobs) job.behind = own.get(blockerOf(job)) ?? others.get(blockerOf(job));
}
