// The dialog for a schedule, which previews the next runs while the user types the cron expression.

import { call, request } from "./api.js";
import { dialog } from "./dialog.js";
import { h } from "./dom.js";
import { form, debounced } from "./form.js";
import { inZone } from "./format.js";
import { href, redraw } from "./page.js";
import { contentFields, readContent } from "./send.js";

const MISFIRES = [["fire_once", "One run for all of them"], ["within", "One run, if it is not too late"], ["skip", "Skip them"]];
const OVERLAPS = [["skip", "Skip this run"], ["queue", "Wait for it"], ["allow", "Run anyway"]];
const ZONES = Intl.supportedValuesOf("timeZone");

/** Opens the dialog for a new schedule. `queue` optionally presets its target. */
export const createSchedule = (queue) => edit("New schedule", { queue, cron: "0 * * * *", message: {} });
export const editSchedule = (schedule) => edit(`Edit ${schedule.name}`, schedule);

function edit(title, present) {
  const known = { schedule: present }; // the version that a save will replace
  const trial = {};
  runTrial(trial, present);
  const oninput = debounced(trial, (values) => runTrial(trial, values));
  return dialog(title, ({ part, close }) => {
    const { id, name, queue, version, message, clock_change, job } = known.schedule;
    const limitOptions = Object.fromEntries(Object.entries(known.schedule).filter(([field]) => field.startsWith("limit_")));
    return form(part("form"), {
      fields: [
        { name: "name", label: "Name", value: present.name, half: !id },
        !id && { name: "queue", label: "Queue or topic", value: queue, half: true },
        { name: "cron", label: "Cron expression", value: present.cron, half: true, attributes: { oninput, placeholder: "minute hour day month weekday" }, hint: upcoming(trial) },
        {
          name: "timezone",
          label: "Time zone",
          value: present.timezone ?? "UTC",
          half: true,
          attributes: { oninput, list: "zones" },
          extra: h("datalist", { id: "zones" }, ZONES.map((zone) => h("option", { value: zone }))),
        },
        ...contentFields(present.message),
        { name: "misfire_policy", label: "Missed times", kind: "choice", value: present.misfire_policy ?? "fire_once", options: MISFIRES, half: true, more: true },
        { name: "misfire_grace_ms", label: "Grace period", kind: "duration", value: present.misfire_grace_ms ?? 0, half: true, more: true },
        { name: "overlap_policy", label: "If the previous run is unfinished", kind: "choice", value: present.overlap_policy ?? "skip", options: OVERLAPS, more: true },
      ],
      request({ queue: target, name: called, cron, timezone, misfire_policy, misfire_grace_ms, overlap_policy, ...content }) {
        const grace = misfire_policy === "within" ? misfire_grace_ms : 0;
        const schedule = { name: called, cron, timezone, misfire_policy, misfire_grace_ms: grace, overlap_policy, message: readContent(content, message), ...(clock_change && { clock_change }), ...(job && { job, ...limitOptions }) };
        return id
          ? request("AdminService/UpdateSchedule", { queue, name, version, schedule })
          : request("AdminService/CreateSchedule", { queue: target, schedule });
      },
      explain: (problem) => (problem.code === "version_conflict" ? conflict(known) : problem),
      submit: id ? "Save" : "Create schedule",
      done(saved) {
        close();
        location.hash = href("schedules", saved.queue, saved.name);
        return id ? "Saved" : "Created";
      },
      cancel: () => close(),
    });
  });
}

async function runTrial(trial, { cron, timezone }) {
  const attempt = (trial.latest = {});
  const response = await call(request("AdminService/NextRuns", { cron, timezone, limit: 3 })).catch(({ message }) => ({ message }));
  if (trial.latest !== attempt) return; // a newer test has started
  Object.assign(trial, { response, timezone });
  redraw();
}

function upcoming({ response, timezone }) {
  if (!response) return "";
  if (response.message) return h("span.bad", response.message);
  return response.at_ms.map((at) => h("div", inZone(at, timezone)));
}

/** Handles a concurrent edit: returns an error that lists the changes, and makes the next save replace the
 * new version. */
async function conflict(known) {
  const before = known.schedule;
  const { schedules } = await call(request("AdminService/ListSchedules"));
  const latest = schedules.find(({ id }) => id === before.id);
  if (!latest) return problemOf("This schedule was deleted meanwhile.");
  const own = ["version", "updated_at_ms", "next_run_at_ms"];
  const differs = (field) => !own.includes(field) && JSON.stringify(latest[field]) !== JSON.stringify(before[field]);
  const describe = (field) => (field === "message" ? "its message has changed" : `${field} is now ${JSON.stringify(latest[field])}`);
  const changes = Object.keys({ ...before, ...latest }).filter(differs).map(describe);
  known.schedule = latest;
  const what = changes.length ? `: ${changes.join(", ")}` : "";
  return problemOf(`This schedule has changed since you opened it${what}. Save again to replace that.`);
}

// An error for the whole form. The empty `field` keeps the form from attaching it to a field that its text
// mentions.
const problemOf = (text) => Object.assign(new Error(text), { field: "" });
