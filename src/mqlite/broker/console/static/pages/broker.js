// The page for the broker: its database, maintenance and request statistics.

import { can, session } from "../api.js";
import { h } from "../dom.js";
import { brief, bytes, count, duration, now, time } from "../format.js";
import { badge, card, facts, heading, notice } from "../parts.js";
import { table } from "../table.js";

export const broker = {
  name: "Broker",
  path: "broker",
  async load(page) {
    const [seen, status] = await Promise.all([page.call("AdminService/ObserveRecent"), can("manage") && loadStatus(page)]);
    return { seen, status };
  },
  view(page) {
    const { seen, status } = page.data;
    return [
      heading("Broker"),
      warnings(seen, status),
      card("Database", facts(database(seen, status))),
      page.part("space").queues && card("Space by queue", space(page)),
      card("Maintenance", maintenance(page, seen)),
      card("Database operations", storage(page, seen)),
      card("Requests since the start", refusals(seen), requests(page, seen)),
    ];
  },
};

/** Estimating the space counts all messages, so only the first load and the button ask for it. */
async function loadStatus(page) {
  const part = page.part("space");
  if (part.at) return page.call("AdminService/Status");
  const status = await page.call("AdminService/Status", { space: true });
  Object.assign(part, { at: now(), queues: status.space ?? [] });
  return status;
}

const SPACE = { backlog_bytes: "Backlog", dead_letter_bytes: "Dead letters", retained_bytes: "Retained messages", job_bytes: "Jobs" };

function space(page) {
  const part = page.part("space");
  const again = () => {
    part.at = 0;
    page.refresh();
  };
  return [
    h("p.quiet", "Estimated ", time(part.at), ". A body that subscriptions share counts for each of them."),
    table(page, {
      id: "-space",
      label: "Space by queue",
      rows: part.queues,
      key: ({ queue }) => queue,
      tools: h("button", { type: "button", onclick: again }, "Estimate again"),
      empty: h("p.quiet", "The broker reports no stored messages or jobs."),
      columns: [
        { name: "queue", label: "Queue", value: ({ queue }) => queue },
        ...Object.entries(SPACE).map(([name, label]) => ({ name, label, number: true, value: (row) => row[name], cell: (row) => (row[name] ? bytes(row[name]) : "–") })),
      ],
    }),
  ];
}

/** Renders a notice for each current problem. */
export function warnings({ collection, runtime, maintenance }, status) {
  const failing = maintenance.filter(({ diagnostics }) => diagnostics?.consecutive_failures);
  return [
    collection.state !== "available" && notice("bad", `The database cannot be read (${collection.error_code}).`),
    runtime.file_in_place === false && notice("bad", "The database file was deleted, moved or replaced: stop the broker and put it back."),
    runtime.sends_refused && notice("bad", "The disk is full: sends are refused, but stored messages can still be received. The Broker page shows what takes the space."),
    failing.map(({ task, diagnostics }) =>
      notice("bad", `Maintenance fails: ${taskName({ task })}, ${count(diagnostics.consecutive_failures)} times in a row. ${diagnostics.failures.at(-1)?.explanation ?? ""}`),
    ),
    status?.warnings?.map((warning) => notice("warn", warning)),
  ].flat().filter(Boolean);
}

const REFUSALS = {
  missing: "Without a token",
  invalid: "Unknown token",
  expired: "Expired key",
  revoked: "Revoked key",
  permission_denied: "Not permitted",
  backend_error: "Keys could not be read",
};

/** Renders the counts of failed authentications and of filter failures. */
function refusals({ http, filters }) {
  const refused = http.authentication.filter((each) => each.outcome in REFUSALS && each.count);
  const failed = filters.reduce((sum, each) => sum + each.count, 0);
  const pairs = refused.map((each) => [REFUSALS[each.outcome], count(each.count)]);
  if (failed) pairs.push(["Filters that failed", count(failed)]);
  return pairs.length > 0 && facts(Object.fromEntries(pairs));
}

function database({ backend, runtime, started_at_ms, version }, status) {
  return {
    Version: version,
    Started: time(started_at_ms),
    Kind: backend,
    Place: status ? status.location : undefined,
    SQLite: status?.sqlite_version,
    "Schema version": runtime.schema_version,
    "A read takes": runtime.ping_seconds === null ? "unknown" : duration(runtime.ping_seconds * 1000),
    Size: runtime.db_size_available ? bytes(runtime.db_size_bytes) : undefined,
    Log: runtime.wal_size_bytes === null ? undefined : bytes(runtime.wal_size_bytes),
    "Free pages": runtime.free_pages ? count(runtime.free_pages) : undefined,
    Authentication: session.card.auth === "none" ? "off" : "tokens",
  };
}

const TASKS = {
  locks: "Expired leases",
  scheduled: "Messages that fall due",
  ttl: "Expired messages",
  dedup: "Duplicate detection",
  receipts: "Receipts",
  retention: "Old dead letters",
  reclaim: "Free space",
  schedules: "Schedules",
  limits: "Jobs under a limit",
  finished: "Finished messages",
  runs: "Old runs of schedules",
  deleted: "Deleted topics",
  payloads: "Published messages",
  transactions: "Long transactions",
  reserve: "Reserve for a full disk",
  checkpoint: "Write-ahead log checkpoint",
};
const taskName = ({ task }) => TASKS[task] ?? task;

const mean = ({ count, sum }) => (count ? (sum / count) * 1000 : null);
const shown = (ms) => (ms === null ? "–" : duration(ms));

/** Estimates a percentile in ms, as the upper bound of the histogram bucket that contains it. */
function percentile({ buckets, count }, share) {
  const bucket = buckets.find((each) => each.count >= count * share);
  return count ? (bucket ? bucket.le * 1000 : Infinity) : null;
}
const atMost = (ms, { buckets }) =>
  ms === null ? "–" : ms === Infinity ? `over ${duration(buckets.at(-1).le * 1000)}` : `≤ ${duration(ms)}`;

function maintenance(page, { maintenance }) {
  const state = ({ enabled, diagnostics, runs }) => {
    if (!enabled) return badge("canceled", "off");
    if (diagnostics?.consecutive_failures) return badge("bad", "fails");
    return runs.success ? badge("good", "works") : badge("canceled", "not yet");
  };
  return table(page, {
    id: "-tasks",
    label: "Maintenance",
    rows: maintenance,
    key: ({ task }) => task,
    columns: [
      { name: "task", label: "Task", value: taskName, cell: (task) => [taskName(task), problem(task.diagnostics?.failures.at(-1))] },
      { name: "state", label: "State", plain: true, cell: state },
      { name: "last", label: "Last success", value: (task) => task.last_success_at_ms, cell: (task) => time(task.last_success_at_ms) },
      { name: "lag", label: "Behind", number: true, wide: true, value: (task) => task.lag_seconds ?? 0, cell: (task) => (task.lag_seconds ? duration(task.lag_seconds * 1000) : "–") },
      { name: "runs", label: "Runs", number: true, wide: true, value: ({ runs }) => runs.success, cell: ({ runs }) => brief(runs.success) },
      { name: "errors", label: "Failed", number: true, value: ({ runs }) => runs.error, cell: ({ runs }) => count(runs.error) },
      { name: "mean", label: "Mean time", number: true, wide: true, value: (task) => mean(task.duration_seconds) ?? 0, cell: (task) => shown(mean(task.duration_seconds)) },
    ],
  });
}

const OUTCOMES = { ok: "good", rejected: "canceled" };
const problem = (error) => error && h("div.quiet", error.explanation, " ", time(error.at_ms));

function storage(page, { storage }) {
  return table(page, {
    id: "-storage",
    label: "Database operations",
    rows: storage.operations.filter(({ count }) => count),
    key: ({ operation, error_code, outcome }) => `${operation} ${outcome} ${error_code}`,
    columns: [
      { name: "operation", label: "Operation", value: ({ operation }) => operation },
      { name: "outcome", label: "Ended", plain: true, cell: ({ outcome, error_code, last_error }) => [badge(OUTCOMES[outcome] ?? "bad", error_code || "ok"), problem(last_error)] },
      { name: "count", label: "Times", number: true, value: ({ count }) => count, cell: (each) => count(each.count) },
      { name: "mean", label: "Mean", number: true, value: (each) => mean(each.duration_seconds), cell: (each) => shown(mean(each.duration_seconds)) },
      { name: "most", label: "p99", number: true, wide: true, value: (each) => percentile(each.duration_seconds, 0.99), cell: (each) => atMost(percentile(each.duration_seconds, 0.99), each.duration_seconds) },
    ],
  });
}

function requests(page, { http, started_at_ms }) {
  const rows = http.handlers.map(({ rpc, duration_seconds }) => {
    const served = http.requests.filter((each) => each.rpc === rpc && each.count);
    const failed = served.filter(({ code }) => code !== "ok");
    const total = served.reduce((sum, { count }) => sum + count, 0);
    return { rpc, duration_seconds, total, failed };
  });
  const minutes = Math.max(1, (now() - started_at_ms) / 60000);
  return table(page, {
    id: "-requests",
    label: "Requests",
    sort: "-total",
    rows: rows.filter(({ total }) => total),
    key: ({ rpc }) => rpc,
    columns: [
      { name: "rpc", label: "Operation", value: ({ rpc }) => rpc, cell: ({ rpc }) => h("span", { title: rpc }, rpc.split("/").at(-1)) },
      { name: "total", label: "Requests", number: true, value: ({ total }) => total, cell: ({ total }) => count(total) },
      { name: "rate", label: "Per minute", number: true, wide: true, value: ({ total }) => total, cell: ({ total }) => brief(total / minutes) },
      { name: "mean", label: "Mean", number: true, value: (each) => mean(each.duration_seconds) ?? 0, cell: (each) => shown(mean(each.duration_seconds)) },
      { name: "most", label: "p99", number: true, wide: true, value: (each) => percentile(each.duration_seconds, 0.99) ?? 0, cell: (each) => atMost(percentile(each.duration_seconds, 0.99), each.duration_seconds) },
      { name: "failed", label: "Refused", plain: true, cell: ({ failed }) => failed.map(({ code, count }) => [h("span.quiet", `${code} ${brief(count)}`), " "]) },
    ],
  });
}
