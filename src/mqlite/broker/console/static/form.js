// Builds forms from a description of their fields.

import { call } from "./api.js";
import { h } from "./dom.js";
import { readDuration, readNumber, times, writeDuration } from "./format.js";
import { redraw, refresh } from "./page.js";
import { copies, notice, notify } from "./parts.js";

function finite(number, expected) {
  if (!Number.isFinite(number)) throw new Error(`This must be ${expected}.`);
  return number;
}

/** Names the zone in which the user enters times. It follows the console's switch. */
export const inputZone = () => (times.mode === "utc" ? "In UTC." : "In your local time.");

/** Returns the epoch milliseconds of a time field's text. */
export const readTime = (text) => new Date(times.mode === "utc" ? `${text}Z` : text).getTime();

// For each kind of field, how to write a value into its element and read it back. `read` throws on invalid
// input.
const KINDS = {
  text: { read: ({ value }) => value },
  name: { read: ({ value }) => value.trim() },
  number: { attributes: { inputmode: "decimal" }, read: ({ value }) => finite(readNumber(value), "a whole number without separators") },
  decimal: { attributes: { inputmode: "decimal" }, read: ({ value }) => finite(readNumber(value, true), "a number such as 2 or 0.5") },
  duration: {
    write: (ms) => (ms < 0 ? String(ms) : writeDuration(ms)),
    read: ({ value }) => (value.trim() === "-1" ? -1 : finite(readDuration(value), "a duration such as 30s, 1h30m or 7d")),
  },
  time: {
    attributes: { type: "datetime-local", step: 1 },
    write: (ms) => (ms ? new Date(times.mode === "utc" ? ms : ms - new Date(ms).getTimezoneOffset() * 60000).toISOString().slice(0, 19) : ""),
    // A browser reports a half-filled field as empty.
    read: ({ value, validity }) => (value || validity.badInput ? finite(readTime(value), "a complete date and time, or empty") : 0),
  },
  check: { attributes: { type: "checkbox" }, read: ({ checked }) => checked },
  choice: { read: ({ value }) => value },
  area: { read: ({ value }) => value },
};

/** Parses JSON. On invalid input it throws an error, which the form shows at `field` with `advice` appended. */
export function readJson(text, field, advice = "", remedy = undefined) {
  try {
    return JSON.parse(text);
  } catch (problem) {
    throw Object.assign(new Error(`This is not valid JSON: ${problem.message}${advice}`), { field, remedy });
  }
}

function control(field, part) {
  const { name, kind = "text", value, options, attributes } = field;
  const { write = (given) => given, attributes: own } = KINDS[kind];
  const bad = part.problem?.field === name;
  const more = { name, id: `${part.id}-${name}`, "aria-invalid": bad && "true", autocomplete: "off", ...own, ...attributes };
  if (field.hint || bad) more["aria-describedby"] = `${part.id}-${name}-hint`;
  if (kind === "choice") {
    const choices = options.map((option) => (Array.isArray(option) ? option : [option, option]));
    return h("select", { ...more, value: value ?? choices[0][0] }, choices.map(([each, text]) => h("option", { value: each }, text)));
  }
  const wanted = value === undefined ? "" : write(value);
  if (kind === "area") return h("textarea", { rows: 5, spellcheck: "false", ...more, value: wanted });
  if (kind === "check") return h("input", { ...more, checked: Boolean(value) });
  return h("input", { ...more, value: wanted });
}

function read(element, fields) {
  const values = {};
  for (const { name, kind = "text", positive } of fields) {
    try {
      values[name] = KINDS[kind].read(element.elements[name]);
      if (positive && values[name] <= 0) throw new Error("This must be more than 0.");
    } catch (problem) {
      throw Object.assign(problem, { field: name });
    }
  }
  return values;
}

/** Returns the values that the user has changed. A textarea turns every line end into a line feed. */
function editedOf(values, fields) {
  const initial = ({ kind, value = "" }) => (kind === "check" ? Boolean(value) : kind === "area" ? value.replace(/\r\n?/g, "\n") : value);
  return Object.fromEntries(fields.filter((field) => values[field.name] !== initial(field)).map(({ name }) => [name, values[name]]));
}

function remedyButton(remedy) {
  const apply = ({ target: { form } }) => {
    for (const [name, value] of Object.entries(remedy.values)) form.elements[name].value = value;
    form.requestSubmit();
  };
  return remedy && h("div", h("button", { type: "button", onclick: apply }, remedy.label));
}

/** Returns an error for the whole form. Its empty `field` keeps the form from attaching it to a field that its
 * text mentions. */
export const formError = (text) => Object.assign(new Error(text), { field: "" });

/** Returns an input handler that calls `then` with the form's raw values once the user stops typing. */
export const debounced = (part, then) => ({ target }) => {
  clearTimeout(part.timer);
  part.timer = setTimeout(() => then(Object.fromEntries(new FormData(target.form))), 350);
};

/** Throws a `loss` as a warning, unless it is no more than the one that the form showed when it was submitted. On a
 * busy queue a number never stands still, so a second warning for the same values covers any number. */
function confirmLoss(loss, shown, values) {
  if (!loss) return;
  const subject = JSON.stringify([values, loss.text]);
  const isRepeated = shown?.subject === subject;
  if (isRepeated && (shown.coversMore || !(loss.number > shown.number))) return;
  const text = [loss.counted, loss.text].filter(Boolean).join(" ");
  const problem = formError(`Nothing was saved yet. ${text} Save again to confirm${isRepeated ? ", also for any that are added until then" : ""}.`);
  throw Object.assign(problem, { loss: { subject, number: loss.number, coversMore: isRepeated } });
}

let forms = 0;

/**
 * Renders a form that sends a request to the broker. `part` holds its state between redraws, as in
 * page.part("send").
 *
 * - fields: a list of {name, label, kind, value, hint, options, half, more, positive, attributes}; null and false are
 *   skipped. `kind` is text, name (trimmed), number, decimal, duration (ms), time (epoch ms), check, choice (from `options`) or area.
 *   A `half` field takes half a row, and `more` fields are collapsed at the bottom.
 * - check(values, edited): throws to prevent the request. `edited` has the values that differ from their
 *   field's `value`.
 * - lossOf(values, edited): if the request would destroy something, returns {text, number, counted}, and the user must
 *   submit the same values again. `counted` is a sentence with the `number` of lost items; both are optional.
 * - request(values, edited): builds the request, or returns null if there is nothing to save.
 * - submit: the label of the button.
 * - done(response, values): runs on success, and returns the message to show. It may be async.
 * - explain(error): returns a more helpful error.
 * - cancel(): if given, the handler of a Cancel button.
 *
 * An error with a `remedy` of {label, values} gets a button that fills in those values and submits again.
 */
export function form(part, { fields, check, lossOf, request, submit, done, explain, cancel, danger }) {
  part.id ??= `form${++forms}`;
  const shown = fields.filter(Boolean).map((field) => (field.kind === "time" ? { ...field, hint: `${inputZone()} ${field.hint ?? ""}` } : field));

  const blame = (problem) => {
    // The broker's error message names the invalid field first. A later word may be another field's name by chance.
    const named = problem.message.match(/\w+/g)?.find((word) => shown.some(({ name }) => name === word));
    part.problem = { text: problem.message, field: problem.field ?? named, remedy: problem.remedy, loss: problem.loss };
    part.busy = false;
    redraw();
    const blamed = document.getElementById(`${part.id}-${part.problem.field}`);
    blamed?.closest("details")?.setAttribute("open", "");
    blamed?.focus();
  };
  const run = async (event) => {
    event.preventDefault();
    if (part.busy) return;
    const element = event.target, shownLoss = part.problem?.loss;
    try {
      const values = read(element, shown);
      Object.assign(part, { busy: true, problem: null });
      redraw();
      await check?.(values, editedOf(values, shown));
      confirmLoss(await lossOf?.(values, editedOf(values, shown)), shownLoss, values);
      if (lossOf && !element.isConnected) return; // The user has closed the dialog during the count.
      const built = request(values, editedOf(values, shown));
      const confirmation = await done(built ? await call(built) : {}, values);
      part.busy = false;
      redraw();
      if (confirmation) notify(confirmation);
      refresh();
    } catch (problem) {
      blame(explain ? await explain(problem) : problem);
    }
  };

  const line = (field) => {
    const { name, label, hint, half, kind } = field;
    const problem = part.problem?.field === name && part.problem.text;
    const below = (problem || hint) && h("small", { id: `${part.id}-${name}-hint`, class: problem ? "bad" : "" }, problem || hint);
    const classes = [half && "half", kind === "check" && "check"].filter(Boolean).join(" ");
    return h("div.field", { key: name, class: classes }, h("label", { for: `${part.id}-${name}` }, label), control(field, part), below, problem && remedyButton(part.problem.remedy), field.extra);
  };
  const current = () => {
    try {
      const values = read(document.getElementById(part.id), shown);
      part.problem = null;
      redraw();
      return request(values, editedOf(values, shown));
    } catch (problem) {
      return blame(problem);
    }
  };
  const clearCorrected = ({ target }) => {
    if (part.problem?.field !== target.name) return;
    part.problem = null;
    redraw();
  };
  return h(
    "form",
    { id: part.id, onsubmit: run, oninput: clearCorrected, novalidate: true },
    h("div.fields", shown.filter(({ more }) => !more).map(line)),
    shown.some(({ more }) => more) &&
      h("details", h("summary", "More"), h("div.fields", shown.filter(({ more }) => more).map(line))),
    part.problem && !part.problem.field && notice("bad", part.problem.text),
    h(
      "footer",
      copies(current),
      cancel && h("button", { type: "button", onclick: cancel }, "Cancel"),
      h("button", { class: danger || part.problem?.loss ? "danger" : "primary", disabled: part.busy }, submit),
    ),
  );
}
