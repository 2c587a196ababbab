// Pausing tasks and properties, overriding limits and updating jobs, for all pages that offer it.

import { call, can, request } from "./api.js";
import { parseExactly } from "./checkpoints.js";
import { act, dialog } from "./dialog.js";
import { h } from "./dom.js";
import { form, readJson } from "./form.js";
import { count, duration, readDuration, readNumber, time } from "./format.js";
import { notice, notify, withWarning } from "./parts.js";

export const loadPausedTasks = (page) => page.call("AdminService/ListPausedTasks").then(({ tasks }) => tasks);
/** A property's value is a user's data, so a monitor may not list it. */
export const loadPausedProperties = async (page) => (can("manage") ? page.call("QueueService/ListPausedProperties").then(({ properties }) => properties) : []);
export const loadOverrides = (page) => page.call("QueueService/ListLimits", { only_overridden: true }).then(({ limits }) => limits);

export const changeButton = (text, target, onclick) => h("button.changes", { type: "button", key: text, "aria-label": `${text} ${target}`, onclick }, text);

export function numbersOf({ concurrency, rate, quota, per_ms, share_concurrency }) {
  const period = per_ms ? duration(per_ms) : "period";
  return [
    concurrency && `${count(concurrency)} at a time`,
    rate && `${count(rate)} per ${period}`,
    quota && `a quota of ${count(quota)} per ${period}`,
    share_concurrency && `${count(share_concurrency)} at a time for each share`,
  ].filter(Boolean).join(", ");
}

export const describeOverride = (override) => [
  [numbersOf(override), override.paused && "paused"].filter(Boolean).join(", "),
  override.paused_until_ms > 0 && [", resumes ", time(override.paused_until_ms)],
  `, by ${override.changed_by}`,
];

export const pauseTask = (name) =>
  act({
    title: "Pause this task",
    text: `Present and future jobs of ${name} are paused, in all queues. Running jobs finish.`,
    button: "Pause",
    request: request("AdminService/PauseTask", { name }),
    done: (response) => withWarning(response, "Paused"),
  });

export const resumeTask = (name) =>
  act({ title: "Resume this task", text: `The paused jobs of ${name} run again.`, button: "Resume", request: request("AdminService/ResumeTask", { name }), done: "Resumed" });

/** A typed name may match no job. The pause has succeeded, so a failed check is not reported. */
const checkName = (body) => call(request("AdminService/CheckName", body)).then(({ hint }) => hint && notify(hint, "warn"), () => {});

export const pauseProperty = (name, value) =>
  act({
    title: "Pause this property",
    text: `Present and future jobs with ${name}=${value} are paused, of all tasks and in all queues, until you resume the property. Running jobs finish.`,
    button: "Pause",
    request: request("AdminService/PauseProperty", { name, value }),
    done: (response) => (checkName({ kind: "property", name, value }), withWarning(response, `Jobs with ${name}=${value} are paused`)),
  });

export const resumeProperty = (name, value) =>
  act({ title: "Resume this property", text: `The paused jobs with ${name}=${value} run again.`, button: "Resume", request: request("AdminService/ResumeProperty", { name, value }), done: "Resumed" });

/** Describes a paused task or property. */
export const describePause = ({ held, changed_at_ms, changed_by }) => [`${count(held)} waiting, paused `, time(changed_at_ms), ` by ${changed_by}`];

export const resetLimit = (key) =>
  act({ title: "Reset this limit", text: `The override and pause of ${key} end, and each job's own limit applies.`, button: "Reset", request: request("AdminService/ResetLimit", { key }), done: "Override removed" });

/** Reads a number or duration of at least `lowest`, or undefined from an empty field. */
function optional(values, field, lowest) {
  if (!values[field].trim()) return undefined;
  const isDuration = field.endsWith("_ms");
  const value = (isDuration ? readDuration : readNumber)(values[field]);
  if (Number.isInteger(value) && value >= lowest) return value;
  throw Object.assign(new Error(isDuration ? "This must be a duration such as 30s or 1h." : `This must be a whole number, at least ${lowest}.`), { field });
}

/** Describes the numbers that apply to a listed key: those of its override, and otherwise its jobs' own. */
function currentNumbers({ override, ...own }) {
  const numbers = Object.fromEntries(["concurrency", "rate", "quota", "per_ms", "share_concurrency"].map((name) => [name, override?.[name] || own[name]]));
  const text = numbersOf(numbers);
  return text && `Currently ${text}. `;
}

export const overrideLimit = (limit = {}, key = limit.key ?? "", typed = key) =>
  dialog("Override a limit", ({ part, close }) =>
    form(part("limit"), {
      fields: [
        { name: "key", label: "Key", value: key, hint: `${currentNumbers(limit)}An empty field below stays as it is.` },
        { name: "concurrency", label: "Concurrency", half: true },
        { name: "share_concurrency", label: "Cap for each share", half: true },
        { name: "rate", label: "Rate", half: true },
        { name: "quota", label: "Quota", half: true },
        { name: "per_ms", label: "Per", hint: "This period applies to both the rate and the quota." },
        { name: "paused", label: "Pause", kind: "choice", half: true, options: [["", "Unchanged"], ["yes", "Pause"], ["no", "Resume"]] },
        { name: "pause_ms", label: "Pause only for", half: true },
      ],
      request(values) {
        const numbers = Object.fromEntries(["concurrency", "share_concurrency", "rate", "quota", "per_ms", "pause_ms"].map((name) => [name, optional(values, name, 1)]));
        const paused = { yes: numbers.pause_ms ? undefined : true, no: false }[values.paused];
        return request("AdminService/SetLimit", { key: (typed = values.key), ...numbers, paused });
      },
      submit: "Override",
      cancel: () => close(),
      done(response) {
        close();
        if (typed !== key) checkName({ kind: "limit", name: typed });
        // The numbers and the command need more time to read than a notification stays.
        if (response.hint) dialog("Check this limit", (self) => h("form", notice("warn", response.hint), h("footer", h("button", { type: "button", onclick: () => self.close() }, "OK"))));
        return withWarning(response, "Override saved");
      },
    }),
  );

/** Returns a job's keyword arguments. Those of a sensitive job are masked, so an edit could store a mask. */
function editableArguments(job, message) {
  try {
    return (!message.sensitive && parseExactly(job.arguments).kwargs) || {};
  } catch {
    return {}; // The body is truncated, or is not JSON.
  }
}

/** Returns the arguments in `text` that differ from the `stored` ones. */
function changedArguments(text, stored) {
  if (readJson(text.trim() || "{}", "kwargs")?.constructor !== Object) throw Object.assign(new Error("This must be a JSON object."), { field: "kwargs" });
  const changed = Object.entries(parseExactly(text.trim() || "{}")).filter(([name, value]) => JSON.stringify(value) !== JSON.stringify(stored[name]));
  return changed.length ? Object.fromEntries(changed) : undefined;
}

export const updateJob = ({ id, ...job }, message, stored = editableArguments(job, message)) =>
  dialog("Update this job", ({ part, close }) =>
    form(part("update"), {
      fields: [
        { name: "kwargs", label: "Arguments to replace", kind: "area", value: JSON.stringify(stored, null, 2), hint: 'JSON, such as {"language": "de"}. An omitted argument stays as it is. Finished steps do not run again.' },
        { name: "unset", label: "Arguments to remove", hint: "Their names, separated by commas." },
        { name: "priority", label: "Priority", half: true },
        { name: "at", label: "Run at", kind: "time", half: true },
      ],
      request(values) {
        const kwargs = changedArguments(values.kwargs, stored), unset = values.unset.match(/[^\s,]+/g) ?? undefined;
        return request("AdminService/UpdateJob", { id, kwargs, unset, priority: optional(values, "priority", -1000), scheduled_at_ms: values.at || undefined });
      },
      submit: "Update",
      cancel: () => close(),
      done({ state, kept_steps = [], kept_signals = [] }) {
        close();
        const kept = [...new Set([...kept_steps, ...kept_signals])];
        return `Updated${kept.length ? `, keeping ${kept.slice(0, 5).join(", ")}${kept.length > 5 ? " and more" : ""}` : ""}${state === "failed" ? ". It needs a retry" : ""}`;
      },
    }),
  );
