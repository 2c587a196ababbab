// Running a finished job again: from the start, from one of its steps, or from where it was canceled.

import { call, newId, request } from "./api.js";
import { parseExactly } from "./checkpoints.js";
import { dialog } from "./dialog.js";
import { h } from "./dom.js";
import { debounced, form, formError, readJson } from "./form.js";
import { count } from "./format.js";
import { jobLink } from "./jobs.js";
import { href, redraw } from "./page.js";
import { notice } from "./parts.js";

const NO_STEPS = { from_step: [], keep: [] };
const STEPS_FRESH_MS = 60000;

/** Loads the names that a job's rerun accepts, as {from_step, keep}. That reads all its children, so a refresh reuses them. */
export async function loadRerunSteps(page, job) {
  if (!job.finished_at_ms) return NO_STEPS;
  const part = page.part(`rerun steps ${job.finished_at_ms}`);
  if (!part.steps || Date.now() > part.at + STEPS_FRESH_MS) {
    const steps = await page.call("AdminService/ListRerunSteps", { id: job.id }).catch((problem) => {
      if (problem.status === 400) return NO_STEPS; // The job was retried meanwhile.
      throw problem;
    });
    Object.assign(part, { steps, at: Date.now() });
  }
  return part.steps;
}

/** Renders the button in the details of a step. `data` is that of the job's page. */
export const rerunButton = (data, step) =>
  data.rerunSteps.from_step.includes(step) && h("div.actions.changes", h("button", { type: "button", onclick: () => rerun(data, step) }, "Rerun from here"));

export const rerunAs = ({ reruns }) => reruns && ["This job was rerun as ", jobLink(reruns.at(-1)), reruns.length > 1 ? `, and ${count(reruns.length - 1)} more. ` : ". "];

export function rerun({ job, rerunSteps, saved, workflow }, step) {
  const new_id = newId().replace(/(.{8})(.{4})(.{4})(.{4})/, "$1-$2-$3-$4-");
  const hasCanceledOthers = workflow.some((each) => each.canceled_after === job.id);
  const hasChildren = saved.next_after || saved.steps?.some(({ kind }) => kind === "gather");
  const canResume = job.state === "canceled" && rerunSteps.keep.length > 0;
  const keepable = new Set(rerunSteps.keep);
  const first = JSON.stringify(canResume && !step ? { resume: true } : { from_step: step });
  const starts = [canResume && [{ resume: true }, "Where it was canceled"], [{}, "The start"], ...rerunSteps.from_step.map((name) => [{ from_step: name }, name])];
  const options = starts.filter(Boolean).map(([fields, label]) => [JSON.stringify(fields), label]);
  const state = { keep: new Set(), offered: [], reruns: job.reruns };

  const body = ({ from_step: start = "{}", kwargs = "" }) => {
    if (kwargs.trim()) readJson(kwargs, "kwargs");
    return {
      id: job.id,
      ...JSON.parse(start),
      keep: state.keep.size ? [...state.keep] : undefined,
      kwargs: kwargs.trim() ? parseExactly(kwargs) : undefined,
    };
  };
  const preview = async (values) => {
    state.values = values;
    let shown;
    try {
      shown = { plan: await call(request("AdminService/PreviewRerun", body(values))), problem: null };
    } catch (problem) {
      shown = { plan: null, problem };
    }
    if (state.values === values) {
      Object.assign(state, shown);
      if (shown.plan && !state.keep.size) state.offered = shown.plan.repeated.filter((name) => keepable.has(name) && name !== body(values).from_step);
      redraw();
    }
    return shown;
  };
  const valuesOf = ({ form: { elements } }) => ({ from_step: elements.from_step?.value, kwargs: elements.kwargs.value });
  const chooseStep = ({ target }) => {
    Object.assign(state, { keep: new Set(), offered: [] });
    preview(valuesOf(target));
  };
  const checkbox = (name) => {
    const onchange = ({ target }) => {
      state.keep[target.checked ? "add" : "delete"](name);
      preview(valuesOf(target));
    };
    return h("label.keep", { key: name }, h("input", { type: "checkbox", checked: state.keep.has(name), onchange }), "Keep ", h("bdi", name));
  };
  const outcome = ({ problem: shownByForm }) => {
    const { plan, problem, offered } = state;
    return h(
      "div.plan",
      { "aria-live": "polite" },
      problem && problem.message !== shownByForm?.text && notice("warn", problem.message),
      plan && (completed(plan).length ? notice("warn", listed("Completed steps that run again", completed(plan))) : h("p", hasChildren && plan.unfinished.length ? "Of this job's own steps, only unfinished ones run again." : "No completed step runs again.")),
      plan && [listed("Unfinished steps that run again", plan.unfinished), listed("Kept steps", plan.kept), plan.warnings.map((text) => notice("warn", text))],
      offered.length > 0 && h("div.names", { key: "keep" }, offered.map(checkbox)),
    );
  };

  preview({ from_step: first });
  return dialog("Rerun this job", ({ part, close }) => [
    h("p.lede", rerunAs(state), "A new job is enqueued, and this one stays as it is. Whatever runs again has its effects again."),
    rerunSteps.can_continue && notice("info", "To continue this job with its id and its completed child jobs, use Retry instead."),
    hasCanceledOthers && notice("warn", `The jobs after this one stay canceled, and do not follow the rerun.${job.state === "failed" ? " To restore them, use Retry instead." : ""}`),
    form(part("rerun"), {
      fields: [
        options.length > 1 && { name: "from_step", label: "From", kind: "choice", options, value: first, hint: "The new job keeps what was saved before this step.", attributes: { onchange: chooseStep } },
        { name: "kwargs", label: "Arguments to replace", kind: "area", hint: 'JSON, such as {"language": "de"}, or empty.', attributes: { rows: 3, oninput: debounced(part("preview"), preview) }, extra: outcome(part("rerun")) },
      ],
      async check(values) {
        const { reruns } = await call(request("QueueService/GetJob", { id: job.id }));
        if (reruns?.includes(new_id)) return; // An earlier press has succeeded, and the request returns its job.
        if (reruns && reruns.at(-1) !== state.reruns?.at(-1)) {
          state.reruns = reruns;
          throw formError("Nothing was enqueued, because the job was rerun meanwhile. Confirm again to rerun it once more.");
        }
        // A quick user can submit before the preview of the last change has arrived.
        const seen = new Set(state.plan?.repeated);
        const { plan, problem } = await preview(values);
        if (problem) throw problem;
        if (plan && completed(plan).some((name) => !seen.has(name))) throw new Error("Check the steps that run again, and then confirm once more.");
      },
      request: (values) => request("AdminService/RerunJob", { ...body(values), new_id }),
      submit: "Rerun",
      cancel: () => close(),
      done(created) {
        close();
        location.hash = href("jobs", created.id); // That page shows any warning.
        return created.duplicate ? "The first attempt had already enqueued this rerun" : "Rerun enqueued";
      },
    }),
  ]);
}

function completed({ repeated, unfinished }) {
  const others = new Set(unfinished);
  return repeated.filter((name) => !others.has(name));
}

const listed = (label, names) => names.length > 0 && h("div.names", { tabindex: 0 }, h("b", `${label}: `), names.map((name, index) => [index > 0 && ", ", h("bdi", name)]));
