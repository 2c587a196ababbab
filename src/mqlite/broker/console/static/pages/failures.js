// The pages for failures: failed and retrying jobs and messages, grouped by task, exception type and
// location.

import { loadAttempts, trace } from "../attempts.js";
import { bulkButtons } from "../bulk.js";
import { h } from "../dom.js";
import { count, time } from "../format.js";
import { jobLink } from "../jobs.js";
import { href } from "../page.js";
import { card, clipStart, countedAt, empty, facts, heading } from "../parts.js";
import { filled } from "../send.js";
import { table } from "../table.js";

/** Loads the failure groups, optionally only those of a `queue` or `task`. */
export async function loadGroups(page, { queue, task } = {}) {
  try {
    return (await page.call("QueueService/ListFailureGroups", filled({ queue, task }))).groups;
  } catch (problem) {
    if (problem.status !== 404) throw problem;
    return [];
  }
}

const typeOf = ({ error_type }) => error_type || "No error given";

export const failures = {
  name: "Failures",
  path: "failures",
  needs: "manage",
  load: async (page) => ({ groups: await loadGroups(page, page.query) }),
  view(page) {
    const { groups } = page.data;
    const only = [page.query.task, page.query.queue].filter(Boolean).join(" in ");
    return [
      heading("Failures"),
      card(
        null,
        table(page, {
          rows: groups,
          key: ({ id, queue }) => id || queue,
          columns: COLUMNS,
          sort: "-dead",
          filter: "Find a failure",
          tools: only && [h("p", "Only ", h("b", only)), h("a", { href: href("failures") }, "Clear")],
          label: "Failure groups",
          empty: empty("No failures", "No job or message has failed or waits for a retry."),
        }),
        countedAt(groups[0]),
      ),
    ];
  },
};

const COLUMNS = [
  {
    name: "error",
    label: "Error",
    width: "42%",
    value: ({ error_type, location, error }) => `${error_type} ${location} ${error}`,
    cell: (group) => [
      h("div.clip", group.id ? h("a", { href: href("failures", group.id) }, typeOf(group)) : typeOf(group)),
      h("div.clip.quiet", group.location ? h("code", group.location) : h("small", group.error.split("\n")[0])),
    ],
  },
  { name: "task", label: "Task", width: "22%", value: ({ task, queue }) => `${task} ${queue}`, cell: ({ task, queue }) => [clipStart(task), h("div.clip", h("small", queue))] },
  { name: "dead", label: "Failed", number: true, value: ({ dead }) => dead, cell: ({ dead }) => count(dead) },
  { name: "retrying", label: "Retrying", number: true, value: ({ retrying }) => retrying, cell: ({ retrying }) => count(retrying) },
  { name: "first", label: "First", wide: true, value: ({ first_at_ms }) => first_at_ms, cell: ({ first_at_ms }) => time(first_at_ms) },
  { name: "last", label: "Last", wide: true, value: ({ last_at_ms }) => last_at_ms, cell: ({ last_at_ms }) => time(last_at_ms) },
];

export const failureGroup = {
  path: "failures/:id",
  title: ({ data }) => (data?.group ? typeOf(data.group) : "Failure group"),
  needs: "manage",
  async load(page) {
    const group = (await loadGroups(page)).find(({ id }) => id === page.params.id);
    const attempts = group ? await loadAttempts(page, { queue: group.queue, seq_number: group.seq_number }) : [];
    return { group, latest: attempts.findLast(({ outcome }) => outcome === "failed" || outcome === "rejected") };
  },
  view({ data: { group, latest } }) {
    if (!group) {
      return [heading("Failure group"), empty("Nothing fails like this any more", "Its messages were retried, canceled or deleted.", h("a.button", { href: href("failures") }, "Failures"))];
    }
    const { id, queue, task, location, dead, retrying, job_id, seq_number } = group;
    const actions = ["retry", retrying > 0 && "cancel", "delete"].filter(Boolean);
    return [
      heading(typeOf(group), bulkButtons(actions, { queue, group: id }, job_id ? "job" : "message", " all")),
      card(
        null,
        facts({
          Task: task || undefined,
          Queue: h("a", { href: href("queues", queue) }, queue),
          Location: location ? h("code", location) : undefined,
          Failed: count(dead),
          Retrying: count(retrying),
          First: time(group.first_at_ms),
          Last: time(group.last_at_ms),
        }),
        h("div.actions", h("a.button", { href: href("queues", queue, { by: "failure", for: id }) }, "List its messages")),
        countedAt(group),
      ),
      card(
        "Latest failure",
        h("p", job_id ? ["Of job ", jobLink(job_id)] : ["Of ", h("a", { href: href("queues", queue, seq_number) }, `message ${seq_number}`)]),
        h("pre.short", { tabindex: 0 }, group.error || "The receiver gave no reason."),
        latest?.traceback && trace(latest.traceback),
      ),
    ];
  },
};
