// The rows of a job's own runs, steps and waits. `view.js` describes a row.

import { attemptDetails, numbered, TONES, UNCOUNTED } from "../attempts.js";
import { value } from "../checkpoints.js";
import { h } from "../dom.js";
import { count, counted, time } from "../format.js";
import { TONES as JOB_TONES } from "../jobs.js";
import { rerunButton } from "../rerun.js";
import { childRows, paging } from "./related.js";

const WAITS = { sleep: "sleep", wait: "signal", gather: "children" };
const WAIT_TONES = { completed: "completed", waiting: "deferred", timed_out: "dead_lettered", failed: "dead_lettered", abandoned: "canceled" };
const MAX_UNSTORED = 100;
const KEPT_RUNS = 100; // of each sort: failed and uncounted
const MIN_WAIT_MS = 100; // a shorter gap between two runs is only the settlement
const SETTLEMENT_MS = 60000; // how much later than in reality a run can seem to have started

export function ownRows(page) {
  const { job, attempts, saved } = page.data;
  const records = [...(saved.steps ?? [])];
  if (saved.waiting && !records.some(({ number }) => number === saved.waiting.number)) records.push(saved.waiting);
  const awaited = new Set(records.filter(({ kind }) => kind === "wait").map(({ name }) => name));
  const shown = records.filter(({ kind, name }) => kind !== "signal" || !awaited.has(name));
  // A rerun's copies have the times of the original.
  const isKept = (record) => Boolean(job.rerun_of) && record.saved_at_ms < job.enqueued_at_ms;
  const own = shown.filter((record) => !isKept(record));

  const waits = own.filter(({ kind }) => WAITS[kind]).map((record) => waitRow(page, record, records));
  const runs = attempts.map((attempt, index) => runRow(page, attempt, index, waits));
  const entries = [...runs.map((row) => ({ at: row.end || Infinity, rows: [row] })), ...waits.map((row) => ({ at: row.start, rows: [row, ...childRows(page, row.record)] }))];
  const inRun = Map.groupBy(own.filter(({ kind }) => !WAITS[kind]), (record) => runOf(record, attempts));
  let previousEnd = job.enqueued_at_ms;
  for (const record of inRun.get(-1) ?? []) entries.push({ at: record.saved_at_ms, rows: [recordRow(page, record, { start: record.saved_at_ms, shape: "mark" })] });
  const unstored = attempts.flatMap(({ steps = [] }) => steps.filter(isUnstored));
  const latest = new Set(unstored.slice(-MAX_UNSTORED));
  runs.forEach((run, index) => {
    entries[index].rows.push(...stepRows(page, run, attempts[index], inRun.get(index) ?? [], latest));
    const due = run.since || (!run.estimate && run.start);
    const before = attempts[index - 1];
    if (before?.outcome === "failed" && due > previousEnd) entries[index].rows.unshift(delayRow(index, previousEnd, due));
    // A snooze has no record, and a signal's record has only the last of several waits for it.
    if (["released", "snoozed"].includes(runs[index - 1]?.outcome) && due - previousEnd > MIN_WAIT_MS) entries[index].rows.unshift({ ...delayRow(index, previousEnd, due), label: "Wait", note: before.error });
    previousEnd = run.end;
  });
  const uncounted = attempts.filter(({ outcome }) => UNCOUNTED.includes(outcome)).length;
  const omitted = [Math.max(uncounted, attempts.length - uncounted) >= KEPT_RUNS && "Only the latest runs are kept. ", unstored.length > latest.size && `Only the latest ${count(latest.size)} failed steps are shown.`];
  const rows = [
    omitted.some(Boolean) && { key: "omitted", content: h("small", omitted) },
    ...shown.filter(isKept).flatMap((record) => [keptRow(page, record, records), ...childRows(page, record).map(withoutTimes)]),
    ...entries.toSorted((one, other) => one.at - other.at || 0).flatMap(({ rows }) => rows),
    presentRow(page, runs, waits),
  ].filter(Boolean);
  // The links to other pages stand where the steps of those pages are missing.
  const links = paging(page, "after", "steps", { next: saved.next_after, last: "last" });
  const lastLoaded = rows.findLastIndex(({ record }) => record?.number <= saved.next_after && !WAITS[record.kind]);
  return links ? rows.toSpliced(lastLoaded < 0 ? rows.length : lastLoaded + 1, 0, links) : rows;
}

/** The children that a rerun has kept ran for the original job, and would stretch this one's axis. */
const withoutTimes = (row) => ({ ...row, since: 0, start: 0, end: 0 });

const isUnstored = ({ error_type, ran_ms }) => Boolean(error_type) || ran_ms === undefined;

/** Returns the index of the run that has saved a record, or -1. */
function runOf({ kind, saved_at_ms: at }, attempts) {
  if (kind === "signal") return -1;
  const index = attempts.findIndex(({ finished_at_ms: end = Infinity }) => at <= end);
  return at < attempts[index]?.started_at_ms - SETTLEMENT_MS ? -1 : index;
}

function runRow({ data: { job, attempts } }, attempt, index, waits) {
  const { outcome, started_at_ms: started, finished_at_ms: end, waited_ms: waited, error } = attempt;
  // A run has no reported start before its worker's next heartbeat, or if its worker was lost.
  const before = waits.map((wait) => wait.end).filter((at) => at <= (end ?? Infinity));
  const start = started ?? Math.max(attempts[index - 1]?.finished_at_ms ?? job.enqueued_at_ms, ...before);
  const nextEnd = attempts[index + 1]?.finished_at_ms ?? Infinity;
  const isSuspended = outcome === "released" && waits.some((wait) => wait.start >= end && wait.start < nextEnd);
  const isFailure = outcome === "failed" || outcome === "rejected";
  const isLast = attempts.slice(index + 1).every((later) => later.outcome === "running");
  return {
    key: `run ${index}`,
    label: `Run ${count(index + 1)}`,
    kind: !UNCOUNTED.includes(outcome) && `attempt ${numbered(attempt)}`,
    since: started && waited > 0 ? started - waited : 0,
    start,
    end,
    shape: "work",
    estimate: !started && "≤",
    outcome: isSuspended ? "suspended" : outcome === "rejected" ? "failed" : outcome,
    tone: isSuspended ? "completed" : TONES[outcome],
    note: !isSuspended && error?.split("\n")[0],
    hasNoteInDetails: true,
    opens: isLast && job.state !== "completed" && (isFailure || Boolean(attempt.traceback)),
    details: () => attemptDetails(attempt, true, true),
  };
}

/** Returns the rows of what a run has saved, and of its steps that have failed or never ended. */
function stepRows(page, run, attempt, records, unstored) {
  const timed = new Map((attempt.steps ?? []).map((step) => [step.name, step]));
  const span = (step) => {
    const { after_ms = 0, ran_ms } = step;
    const start = Math.min(run.start + after_ms, run.end || Infinity);
    return { start, end: ran_ms === undefined ? run.end : start + ran_ms, shape: "work", order: attempt.steps.indexOf(step) };
  };
  let previous = run.start;
  const stored = records.toSorted((one, other) => one.saved_at_ms - other.saved_at_ms).map((record) => {
    const end = record.saved_at_ms, step = timed.get(record.name);
    if (record.kind !== "step") return recordRow(page, record, { depth: 1, start: end, shape: "mark" });
    const start = Math.min(previous, end);
    // The record before the first one of a later page is not loaded, so nothing bounds its start.
    const bounds = page.query.after && previous === run.start ? { start: end, shape: "mark" } : { start, end, shape: "work", estimate: run.estimate && previous === run.start ? "≤" : "~" };
    previous = end;
    return recordRow(page, record, { depth: 1, ...(step && !isUnstored(step) ? span(step) : bounds) });
  });
  const storedNames = new Set(records.filter(({ kind }) => kind === "step").map(({ name }) => name));
  const others = (attempt.steps ?? []).flatMap((step, index) => {
    const { name, error_type: type } = step;
    if (!unstored.has(step) || (!type && storedNames.has(name))) return [];
    const isLast = step === attempt.steps.at(-1) && run.tone === "dead_lettered";
    const details = (times) => [
      times(),
      h("p", type ? ["It raised ", h("code", type), "."] : "The run ended before the step did."),
      isLast && value(attempt.error, "The error that ended its run"),
      rerunButton(page.data, name),
    ];
    return { key: `${run.key} call ${index}`, label: name, depth: 1, ...span(step), outcome: type ? "failed" : "unfinished", tone: type ? "dead_lettered" : "canceled", note: type, hasNoteInDetails: true, details };
  });
  return [...others, ...stored].toSorted((one, other) => one.start - other.start || one.order - other.order || 0);
}

function recordRow(page, record, fields) {
  const { kind, name, number } = record;
  return {
    key: `record ${number}`,
    label: name,
    kind: kind !== "step" && (WAITS[kind] ?? kind),
    outcome: { signal: "sent", checkpoint: "saved" }[kind] ?? "completed",
    tone: "completed",
    record,
    details: (times) => [times(), value(record.value), recordActions(page, record)],
    ...fields,
    ...(fields.shape === "mark" && { end: fields.start }),
  };
}

function keptRow(page, record, records) {
  const holder = record.kind === "wait" ? signalOf(record, records) : !WAITS[record.kind] && record;
  const details = () => [h("p.quiet", "The original job saved this ", time(record.saved_at_ms), "."), holder && value(holder.value), recordActions(page, record)];
  return recordRow(page, record, { outcome: "kept", tone: "canceled", details });
}

const signalOf = ({ name }, records) => records.find((each) => each.kind === "signal" && each.name === name);

const recordActions = (page, record) => [childrenLink(page, record), record.kind !== "signal" && rerunButton(page.data, record.name)];

const childrenLink = (page, { kind, name, children = 0 }) =>
  kind === "gather" && page.data.saved.children?.name !== name && h("div.actions", h("a.button", { href: page.href({ gather: name, offset: "" }) }, `Show its ${counted(children, "job")}`));

function waitRow(page, record, records) {
  const { job, attempts, saved } = page.data;
  const { kind, name, state, saved_at_ms: savedAt, due_at_ms: due } = record;
  const signal = kind === "wait" ? signalOf(record, records) : undefined;
  // Storing a wait's failure has overwritten its start, which is when the run before it was released.
  const hasFailed = state === "timed_out" || state === "failed";
  const failedAt = Math.min(savedAt, due || Infinity);
  const released = attempts.findLast(({ outcome, finished_at_ms: end }) => outcome === "released" && end < failedAt);
  const start = hasFailed && (due || kind === "gather") ? (released?.finished_at_ms ?? failedAt) : savedAt;

  const next = attempts.find(({ finished_at_ms: end = Infinity }) => end > start);
  const resumed = next?.started_at_ms && next.started_at_ms - (next.waited_ms ?? 0);
  const children = saved.children?.name === name && kind === "gather" && !saved.children.next_offset && !page.query.offset ? (saved.children.jobs ?? []) : [];
  const lastChild = children.length && children.every((child) => child.finished_at_ms) && Math.max(...children.map((child) => child.finished_at_ms));
  const recorded = [state === "completed" && signal?.saved_at_ms, (state === "timed_out" || (kind === "sleep" && state === "completed")) && due, lastChild, resumed].filter(Boolean);
  const firstLater = records.find((each) => each.number > record.number && each.kind !== "signal")?.saved_at_ms;
  const bounds = [next?.finished_at_ms, job.finished_at_ms, firstLater, hasFailed && savedAt].filter(Boolean);
  const ends = state === "waiting" ? [] : recorded.length ? recorded : bounds;
  const isTimed = state === "waiting" && due > 0;
  const earlierTimeouts = kind === "wait" ? Number(record.value ?? 0) - (state === "timed_out") : 0;
  return recordRow(page, record, {
    kind: kind === "gather" ? counted(record.children ?? 0, "job") : WAITS[kind],
    start,
    end: ends.length ? Math.max(Math.min(...ends), start) : 0,
    shape: "wait",
    estimate: state !== "waiting" && state !== "abandoned" && !recorded.length && "≤",
    outcome: state.replace("_", " "),
    tone: WAIT_TONES[state],
    note: (isTimed || earlierTimeouts > 0) && [earlierTimeouts > 0 && `after ${counted(earlierTimeouts, "timeout")}${isTimed ? "; " : ""}`, isTimed && [kind === "sleep" ? "ends " : "times out ", time(due)]],
    details: (times) => [
      times({ Deadline: due ? time(due) : undefined, "Signal sent": signal && time(signal.saved_at_ms), Timeouts: kind === "wait" ? record.value : undefined }),
      signal && value(signal.value),
      recordActions(page, record),
    ],
  });
}

const delayRow = (index, start, end) => ({ key: `delay ${index}`, label: "Retry delay", start, end, shape: "wait", outcome: "ended", tone: "completed", details: (times) => times() });

/** Returns the row of a job that waits for its next run, unless one of its own waits explains that. */
function presentRow({ data: { job, saved, attempts } }, runs, waits) {
  if (job.state === "running" || saved.waiting || (job.finished_at_ms && runs.length + waits.length)) return null;
  const isRetry = job.state === "scheduled" && attempts.at(-1)?.outcome === "failed";
  return {
    key: `delay ${runs.length}`,
    label: isRetry ? "Retry delay" : runs.length ? "Next run" : "Before its first run",
    start: Math.max(job.enqueued_at_ms, ...[...runs, ...waits].map(({ end }) => end || 0)),
    end: job.finished_at_ms,
    shape: "wait",
    outcome: job.state,
    tone: JOB_TONES[job.state],
    details: (times) => times({ Due: job.due_at_ms && time(job.due_at_ms) }),
  };
}
