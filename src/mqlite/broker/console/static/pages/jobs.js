// The list of jobs, newest first. It can be filtered by queue, state, task, property, error, arguments or workflow.

import { request } from "../api.js";
import { actionsFor, bulkButtons } from "../bulk.js";
import { h } from "../dom.js";
import { count, time } from "../format.js";
import { argumentsOf, jobBadge, jobLink, jobName, statusText, TONES } from "../jobs.js";
import { href } from "../page.js";
import { card, copies, countedAt, empty, heading, notice, tabs } from "../parts.js";
import { filled } from "../send.js";
import { table } from "../table.js";

const PAGE = 50;
const OTHER = "(other)";

/** Parses "name=value". */
const propertiesOf = (text) => text && { [text.split("=")[0]]: text.split("=").slice(1).join("=") };

const wanted = ({ query: { property, queue, state, workflow, task, error, arguments: text, before } }) =>
  request("QueueService/FindJobs", { ...filled({ queue, state, workflow, task, error, arguments: text, properties: propertiesOf(property), before_seq: Number(before) }), limit: PAGE });

export const jobs = {
  name: "Jobs",
  path: "jobs",
  needs: "manage",
  async load(page) {
    const { method, body } = wanted(page);
    try {
      const counting = page.call("AdminService/ListTaskStats", { window_ms: 1 });
      const [{ jobs, next_before_seq, warning }, { tasks }] = await Promise.all([page.call(method, body), counting]);
      return { found: jobs, next: next_before_seq > 0 && next_before_seq, tasks, warning };
    } catch (problem) {
      if (problem.status !== 400) throw problem;
      return { problem: problem.message };
    }
  },
  view(page) {
    const { state = "", queue, workflow, task, error, arguments: text, property, before } = page.query;
    const { found, next, problem, tasks, warning } = page.data;
    const counts = countsOf(tasks, page.query);
    const other = (changes) => page.href({ before: undefined, ...changes });
    const filter = filled({ queue, workflow, task, error, properties: propertiesOf(property) });
    const narrowed = Object.keys(filter).length > 0 || Boolean(text);
    // Bulk actions cannot filter by arguments, so they would change more jobs than are listed.
    const tools = !text && (state || narrowed) && (found?.length || next) && bulkButtons([...actionsFor(state), ...(["running", "completed", "failed", "canceled"].includes(state) ? [] : ["update"])], { ...filter, jobs_only: true, states: state ? [state] : [] }, "job");
    const nothing =
      state || narrowed || before
        ? empty("Nothing found", next ? "There are older jobs to search." : "No job matches. Finished jobs are kept for a day, by default.")
        : empty("No jobs", ["A job is a message with a state and a result. Create one with ", h("code", "mqlite jobs enqueue"), "."]);
    return [
      heading("Jobs"),
      card(
        null,
        tabs("State", state, ["", ...Object.keys(TONES)].map((each) => [each, each || "All", counts && (counts[each] ?? 0), other({ state: each })])),
        h(
          "div.tools",
          search(page.query, other),
          Object.entries(filled({ queue, task, property, error, arguments: text })).map(([name, value]) => h("p.filter", { key: name }, `${SEARCHES[name]}: `, h("b", value))),
          workflow && h("p", "In the workflow of ", jobLink(workflow)),
          narrowed && h("a", { href: other({ queue: "", workflow: "", task: "", property: "", error: "", arguments: "" }) }, "Clear"),
        ),
        warning && notice("warn", warning),
        problem ? notice("bad", problem) : table(page, { rows: found, key: ({ id }) => id, columns: columns(found, other), tools: tools || undefined, empty: nothing, label: "Jobs" }),
        h(
          "div.actions",
          before && h("a.button", { href: other({}) }, "First page"),
          next && h("a.button", { href: page.href({ before: next }) }, found.length ? "Next page" : "Search on"),
          copies(() => wanted(page)),
          counts && countedAt(tasks[0]),
        ),
      ),
    ];
  },
};

/** Returns the number of jobs by state, with the total under "". Returns null if the task statistics cannot
 * give the counts for this filter. */
function countsOf(tasks, { queue, task, workflow, property, error, arguments: text }) {
  if (!tasks || workflow || property || error || text || tasks.some(({ job_counts }) => !job_counts)) return null;
  const matching = tasks.filter((each) => (!queue || each.queue === queue) && (!task || each.task === task));
  // With very many tasks or queues, the broker groups the rest as "(other)", so their counts are unknown.
  if (tasks.some((each) => (queue && each.queue === OTHER) || (task && !matching.length && each.task === OTHER))) return null;
  const counts = { "": 0 };
  for (const [state, number] of matching.flatMap(({ job_counts }) => Object.entries(job_counts))) {
    counts[state] = (counts[state] ?? 0) + number;
    counts[""] += number;
  }
  return counts;
}

// Each search adds to the filter.
const SEARCHES = { queue: "Queue", task: "Task", property: "Property", arguments: "Arguments", error: "Error", id: "Job id" };

function search({ queue }, other) {
  const submit = (event) => {
    event.preventDefault();
    const { by, sought } = event.target.elements;
    location.hash = by.value === "id" ? href("jobs", sought.value) : other({ [by.value]: sought.value });
  };
  return h(
    "form.search",
    { onsubmit: submit },
    h("select", { name: "by", "aria-label": "Search by" }, Object.entries(SEARCHES).map(([value, text]) => h("option", { value }, text))),
    h("input", { name: "sought", type: "search", "aria-label": "Search for", title: "Write a property as name=value", value: queue }),
    h("button", "Search"),
  );
}

const columns = (found, other) =>
  [
    { label: "Job", width: "26%", cell: (job) => [jobName(job), job.subject && h("div.clip.wide", h("small", job.id))] },
    found.some(argumentsOf) && { label: "Arguments", width: "22%", cell: (job) => h("code.arguments.quiet", { title: argumentsOf(job) }, argumentsOf(job)) },
    { label: "Queue", wide: true, width: "10%", cell: ({ queue }) => h("div.clip", h("a.quiet", { href: other({ queue }) }, queue)) },
    { label: "State", width: "26%", cell: (job) => [jobBadge(job), h("p.clip", h("small", statusText(job, found)))] },
    { label: "Enqueued", wide: true, cell: ({ enqueued_at_ms }) => time(enqueued_at_ms) },
    { label: "Attempts", wide: true, number: true, cell: ({ attempts }) => count(attempts ?? 0) },
  ].filter(Boolean).map((column) => ({ ...column, name: column.label, plain: true }));
