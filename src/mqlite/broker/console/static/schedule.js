// The dialog for a schedule, which previews the next runs while the user types the cron expression.

import { call, request } from "./api.js";
import { declarationsOfSchedule, declaredNote } from "./declarations.js";
import { dialog } from "./dialog.js";
import { h } from "./dom.js";
import { form, formError, debounced } from "./form.js";
import { inZone } from "./format.js";
import { href, redraw } from "./page.js";
import { contentFields, readContent } from "./send.js";

const MISFIRES = [["fire_once", "One run for all of them"], ["within", "One run, if it is not too late"], ["skip", "Skip them"]];
const OVERLAPS = [["skip", "Skip this run"], ["queue", "Wait for it"], ["allow", "Run anyway"]];
const ZONES = Intl.supportedValuesOf("timeZone");

/** Opens the dialog for a new schedule. `queue` optionally presets its target. */
export const createSchedule = (queue) => edit("New schedule", { queue, cron: "0 * * * *", clock_change: "once", message: {} });
export const editSchedule = async (schedule) => edit(`Edit ${schedule.name}`, schedule, await declarationsOfSchedule(schedule));

/** The settings that can differ from the code. */
export const DECLARED_FIELDS = [
  { name: "queue", label: "Sends to" },
  { name: "cron", label: "Cron expression" },
  { name: "timezone", label: "Time zone" },
  { name: "misfire_policy", label: "Missed times", options: MISFIRES },
  { name: "misfire_grace_ms", label: "Grace period", kind: "duration" },
  { name: "overlap_policy", label: "If the previous run is unfinished", options: OVERLAPS },
  { name: "clock_change", label: "When clocks change", options: [["once", "Run once"], ["literal", "Follow the clock"]] },
  { name: "message", label: "Message", kind: "opaque" },
  { name: "job", label: "Options of its job", kind: "opaque" },
];

/** Returns the current state of a listed schedule. Throws if it was deleted or renamed, because requests find a
 * schedule by its name, which may be another's by now. */
export async function currentSchedule({ id, name }) {
  const { schedules } = await call(request("AdminService/ListSchedules"));
  const latest = schedules.find((each) => each.id === id && each.name === name);
  if (!latest) throw formError("This schedule was deleted or renamed meanwhile.");
  return latest;
}

function edit(title, present, declarations = []) {
  // `schedule` is the version that a save will replace, and `edited` has the user's changes at the last save.
  const known = { schedule: present, edited: {} };
  const trial = {};
  runTrial(trial, present);
  const oninput = debounced(trial, (values) => runTrial(trial, { ...known.schedule, ...values }));
  const fieldsOf = ({ id, name, queue, cron, timezone, message, misfire_policy, misfire_grace_ms, overlap_policy }) => [
    { name: "name", label: "Name", value: name, half: !id },
    !id && { name: "queue", label: "Queue or topic", value: queue, half: true },
    { name: "cron", label: "Cron expression", value: cron, half: true, attributes: { oninput, placeholder: "minute hour day month weekday" }, hint: upcoming(trial) },
    {
      name: "timezone",
      label: "Time zone",
      value: timezone ?? "UTC",
      half: true,
      attributes: { oninput, list: "zones" },
      extra: h("datalist", { id: "zones" }, ZONES.map((zone) => h("option", { value: zone }))),
    },
    ...contentFields(message),
    { name: "misfire_policy", label: "Missed times", kind: "choice", value: misfire_policy ?? "fire_once", options: MISFIRES, half: true, more: true },
    { name: "misfire_grace_ms", label: "Grace period", kind: "duration", value: misfire_grace_ms ?? 0, half: true, more: true },
    { name: "overlap_policy", label: "If the previous run is unfinished", kind: "choice", value: overlap_policy ?? "skip", options: OVERLAPS, more: true },
  ];
  return dialog(title, ({ part, close }) => {
    const { id, name, queue, version, message, clock_change = "literal", job } = known.schedule;
    const limitOptions = Object.fromEntries(Object.entries(known.schedule).filter(([field]) => field.startsWith("limit_")));
    // After a conflict, the fields that the user has not edited take the other operator's values.
    const original = fieldsOf(present);
    const fields = fieldsOf(known.schedule).map((field, at) => (original[at]?.name in known.edited ? original[at] : field));
    const editor = form(part("form"), {
      fields,
      async check(_, edited) {
        known.edited = edited;
        if (id) checkUnchanged(known, await currentSchedule(known.schedule));
      },
      request({ queue: target, name: called, cron, timezone, misfire_policy, misfire_grace_ms, overlap_policy, ...content }) {
        const grace = misfire_policy === "within" ? misfire_grace_ms : 0;
        const schedule = { name: called, cron, timezone, misfire_policy, misfire_grace_ms: grace, overlap_policy, message: readContent(content, message), clock_change, ...(job && { job, ...limitOptions }) };
        return id
          ? request("AdminService/UpdateSchedule", { queue, name, version, schedule })
          : request("AdminService/CreateSchedule", { queue: target, schedule });
      },
      submit: id ? "Save" : "Create schedule",
      done(saved) {
        close();
        location.hash = href("schedules", saved.queue, saved.name);
        return id ? "Saved" : "Created";
      },
      cancel: () => close(),
    });
    return [declaredNote(declarations, "this schedule"), editor];
  });
}

async function runTrial(trial, { cron, timezone, clock_change }) {
  const attempt = (trial.latest = {});
  const response = await call(request("AdminService/NextRuns", { cron, timezone, clock_change, limit: 3 })).catch(({ message }) => ({ message }));
  if (trial.latest !== attempt) return; // a newer test has started
  Object.assign(trial, { response, timezone });
  redraw();
}

function upcoming({ response, timezone }) {
  if (!response) return "";
  if (response.message) return h("span.bad", response.message);
  return response.at_ms.map((at) => h("div", inZone(at, timezone)));
}

/** Handles a concurrent edit: throws an error that lists its changes, and makes the next save build on the
 * `latest` version. The request's `version` catches an edit after this check. */
function checkUnchanged(known, latest) {
  const before = known.schedule;
  if (latest.version === before.version) return;
  const own = ["version", "updated_at_ms", "next_run_at_ms"];
  const differs = (field) => !own.includes(field) && JSON.stringify(latest[field]) !== JSON.stringify(before[field]);
  const describe = (field) => (field === "message" ? "its message has changed" : `${field} is now ${JSON.stringify(latest[field])}`);
  const changes = Object.keys({ ...before, ...latest }).filter(differs).map(describe);
  known.schedule = latest;
  const what = changes.length ? `: ${changes.join(", ")}` : "";
  throw formError(`This schedule has changed since you opened it${what}. Save again to apply your changes on top of that.`);
}
