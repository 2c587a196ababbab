// Workers: where they run, how busy they are, and what each one is running.

import { can, request } from "../api.js";
import { numbered } from "../attempts.js";
import { act } from "../dialog.js";
import { h } from "../dom.js";
import { bytes, count, counted, duration, now, time } from "../format.js";
import { jobLink } from "../jobs.js";
import { href } from "../page.js";
import { badge, card, empty, figure, heading } from "../parts.js";
import { table } from "../table.js";

const TONES = { running: "good", draining: "warn", dead: "bad" };
const MAX_NAMED = 3;

export const workers = {
  name: "Workers",
  path: "workers",
  async load(page) {
    const { workers } = await page.call("AdminService/ListWorkers");
    const alive = workers.filter(({ state }) => state !== "dead");
    return { workers, alive, running: alive.flatMap(({ id, running = [] }) => running.map((job) => ({ ...job, worker: id }))) };
  },
  view(page) {
    const { workers, alive, running } = page.data;
    if (!workers.length) {
      return [heading("Workers"), card(null, empty("No workers", ["Start one with ", h("code", "mqlite worker"), ". It appears here within a second."]))];
    }
    const sum = (field) => alive.reduce((total, worker) => total + (worker[field] ?? 0), 0);
    const dead = workers.length - alive.length;
    return [
      heading("Workers"),
      h(
        "div.figures",
        figure("Alive", count(alive.length), { hint: `on ${counted(new Set(alive.map(({ host }) => host)).size, "host")}` }),
        figure("Busy", count(sum("busy")), { hint: `of a capacity of ${count(sum("capacity"))}` }),
        figure("Memory", bytes(sum("memory_bytes")), { hint: "with child processes" }),
        figure("Dead", count(dead), { tone: dead ? "bad" : "", hint: describeDead(dead, workers.filter(({ problem }) => problem).length) }),
      ),
      dead > 0 && card("Dead workers", h("ul.lines", workers.filter(({ state }) => state === "dead").map(deadLine))),
      card(null, table(page, { rows: workers, key: ({ id }) => id, columns: workerColumns(), sort: "worker", filter: "Find a worker", label: "Workers" })),
      card(
        "Running jobs",
        table(page, {
          id: "jobs",
          rows: running,
          key: ({ worker, seq_number }) => `${worker} ${seq_number}`,
          columns: JOB_COLUMNS,
          sort: "started",
          label: "Running jobs",
          empty: h("p.quiet", "Nothing was running at the last heartbeats."),
        }),
      ),
    ];
  },
};

/** Says why a worker is dead: it reports a problem, or it is silent. */
export const whyDead = ({ problem, last_heartbeat_ms }) => problem || `no heartbeat for ${duration(now() - last_heartbeat_ms)}`;

const deadLine = (worker) => h("li", { key: worker.id }, h("span", worker.id), badge("bad", worker.problem ? "cannot run jobs" : "silent"), h("span.quiet", whyDead(worker)));

const describeDead = (dead, failing) =>
  [failing && `${count(failing)} cannot run jobs`, dead > failing && `${count(dead - failing)} without a heartbeat`].filter(Boolean).join(", ") || "all are alive";

const workerColumns = () =>
  [
    {
      name: "worker",
      label: "Worker",
      value: ({ id, host }) => `${host} ${id}`,
      cell: ({ id, host, pid, version }) => [h("div", id), h("small", `${host} · process ${pid} · mqlite ${version}`)],
    },
    { name: "state", label: "State", value: ({ state }) => state, cell: ({ state }) => badge(TONES[state], state) },
    { name: "queues", label: "Queues", wide: true, width: "20%", value: ({ queues = [] }) => queues.join(" "), cell: queueLinks },
    { name: "busy", label: "Busy", number: true, value: ({ busy = 0 }) => busy, cell: ({ busy = 0, capacity = 0 }) => `${count(busy)} / ${count(capacity)}` },
    { name: "memory", label: "Memory", number: true, wide: true, value: ({ memory_bytes = 0 }) => memory_bytes, cell: ({ memory_bytes }) => bytes(memory_bytes) },
    { name: "seen", label: "Heartbeat", wide: true, value: ({ last_heartbeat_ms }) => last_heartbeat_ms, cell: ({ last_heartbeat_ms }) => time(last_heartbeat_ms) },
    can("manage") && {
      name: "action",
      label: "Action",
      plain: true,
      cell: (worker) => worker.state === "running" && h("button.changes", { type: "button", onclick: () => drain(worker) }, "Drain"),
    },
  ].filter(Boolean);

function queueLinks({ queues = [] }) {
  const links = queues.slice(0, MAX_NAMED).map((name, index) => [index > 0 && ", ", h("a", { href: href("queues", name) }, name)]);
  return h("p", links, queues.length > MAX_NAMED && ` and ${count(queues.length - MAX_NAMED)} more`);
}

function jobCell({ job_id, task, queue, seq_number }) {
  const name = task || job_id || `Message ${seq_number}`;
  if (!can("manage")) return name;
  return job_id ? jobLink(job_id, name) : h("a", { href: href("queues", queue, seq_number) }, name);
}

const JOB_COLUMNS = [
  { name: "job", label: "Job", value: ({ task, job_id }) => task || job_id, cell: jobCell },
  { name: "queue", label: "Queue", wide: true, value: ({ queue }) => queue },
  { name: "worker", label: "Worker", value: ({ worker }) => worker, cell: ({ worker, pid }) => [worker, pid && h("small.wide", ` process ${pid}`)] },
  { name: "attempt", label: "Attempt", wide: true, plain: true, cell: (job) => numbered({ ...job, number: job.number ?? job.delivery_count }) },
  { name: "started", label: "Started", wide: true, value: ({ started_at_ms }) => started_at_ms, cell: ({ started_at_ms }) => time(started_at_ms) },
  { name: "running", label: "Running for", number: true, plain: true, cell: ({ started_at_ms }) => duration(Math.max(0, now() - started_at_ms)) },
];

const drain = ({ id, busy = 0 }) =>
  act({
    title: "Drain this worker",
    text: `${id} will take no more jobs, finish the ${count(busy)} that it runs, and exit.`,
    button: "Drain",
    request: request("AdminService/DrainWorker", { id }),
    done: "Draining",
  });
