// Tasks: their jobs by state, and the throughput, failure rate and times of their recent attempts.

import { can } from "../api.js";
import { changeButton, describePause, loadPausedProperties, loadPausedTasks, pauseTask, resumeProperty, resumeTask } from "../controls.js";
import { h } from "../dom.js";
import { brief, count, duration, readDuration } from "../format.js";
import { href } from "../page.js";
import { badge, card, clipStart, countedAt, empty, heading, switcher } from "../parts.js";
import { table } from "../table.js";

const WINDOWS = ["5m", "1h", "24h", "7d"];

const chosen = ({ query }) => (WINDOWS.includes(query.window) ? query.window : "1h");

export const tasks = {
  name: "Tasks",
  path: "tasks",
  async load(page) {
    const [stats, paused, properties] = await Promise.all([page.call("AdminService/ListTaskStats", { window_ms: readDuration(chosen(page)) }), loadPausedTasks(page), loadPausedProperties(page)]);
    return { ...stats, paused, properties };
  },
  view(page) {
    const { tasks, paused } = page.data;
    const shared = { rows: tasks, key: ({ queue, task }) => `${queue}\n${task}`, sort: "task" };
    if (!tasks.length) return [heading("Tasks"), pausedCards(page.data), card(null, empty("No tasks", "Jobs and messages are counted here by their subject."))];
    const attempts = card(
      `Attempts in the last ${chosen(page)}`,
      table(page, { ...shared, columns: can("manage") ? [...ATTEMPTS, pauseColumn(paused)] : ATTEMPTS, filter: "Find a task", label: "Attempts by task" }),
      h("small.wide", "Workers report these. Times are the 50th, 95th and 99th percentile."),
    );
    const states = card("Jobs by state", table(page, { ...shared, id: "states", columns: STATES, filter: "Find a task's jobs", label: "Jobs by task and state" }), countedAt(tasks[0]));
    // Without attempts, their table has only zeros. The order then stays, so that no button moves under the pointer.
    const hasAttempts = (page.part("order").hasAttempts ??= tasks.some(({ succeeded, failed, snoozed }) => succeeded || failed || snoozed));
    return [
      heading("Tasks", switcher("Window", chosen(page), WINDOWS.map((window) => [window, page.href({ window })]))),
      pausedCards(page.data),
      hasAttempts ? [attempts, states] : [states, attempts],
    ];
  },
};

function pausedCards({ paused, properties }) {
  const line = (label, pause, resume) =>
    h("div.tools", { key: label }, h("b", label), h("span.quiet", describePause(pause)), can("manage") && changeButton("Resume", label, resume));
  return [
    paused.length > 0 && card("Paused tasks", paused.map((each) => line(each.name, each, () => resumeTask(each.name)))),
    properties.length > 0 && card("Paused properties", properties.map((each) => line(`${each.name}=${each.value}`, each, () => resumeProperty(each.name, each.value)))),
  ];
}

const pauseColumn = (paused) => ({
  name: "actions",
  label: "Actions",
  cell({ task }) {
    if (paused.some(({ name }) => name === task)) return badge("warn", "paused");
    return task && task !== "(other)" && changeButton("Pause", task, () => pauseTask(task));
  },
});

const TASK = {
  name: "task",
  label: "Task",
  width: "28%",
  value: ({ task, queue }) => `${task} ${queue}`,
  cell({ task, queue }) {
    const name = task || "(no subject)";
    const target = task ? href("jobs", { queue, task }) : href("queues", queue);
    return [clipStart(name, can("manage") && task !== "(other)" ? h("a", { href: target }, name) : name), h("div.clip", h("small", queue))];
  },
};

const times = (name, label) => ({
  name,
  label,
  number: true,
  wide: true,
  value: (task) => task[name]?.p95_ms ?? -1,
  cell: ({ [name]: found }) => (found ? [found.p50_ms, found.p95_ms, found.p99_ms].map(duration).join(" / ") : "–"),
});

const ATTEMPTS = [
  TASK,
  { name: "succeeded", label: "Succeeded", number: true, wide: true, value: ({ succeeded }) => succeeded, cell: ({ succeeded }) => count(succeeded) },
  { name: "snoozed", label: "Snoozed", number: true, wide: true, value: ({ snoozed = 0 }) => snoozed, cell: ({ snoozed = 0 }) => count(snoozed) },
  { name: "throughput", label: "Per minute", number: true, value: ({ per_second }) => per_second, cell: ({ per_second }) => brief(60 * per_second) },
  {
    name: "rate",
    label: "Failure rate",
    number: true,
    value: ({ failure_rate }) => failure_rate,
    cell: ({ failure_rate, succeeded, failed }) => (succeeded + failed ? `${Math.round(1000 * failure_rate) / 10} %` : "–"),
  },
  times("waiting", "Waiting"),
  times("running", "Running"),
];

function state(label, wide = false) {
  const value = ({ counts }) => counts[label.toLowerCase()];
  const cell = (row) => {
    const { queue, task } = row;
    if (!value(row)) return h("span.quiet", "0");
    if (label === "Failed" && can("manage")) return h("a", { href: href("failures", { queue, task }) }, count(value(row)));
    return count(value(row));
  };
  return { name: label, label, number: true, wide, value, cell };
}

const STATES = [
  TASK,
  state("Scheduled", true),
  state("Blocked", true),
  state("Limited", true),
  state("Queued"),
  state("Running"),
  state("Deferred", true),
  state("Completed", true),
  state("Failed"),
  state("Canceled", true),
];
