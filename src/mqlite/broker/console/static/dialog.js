// Modal dialogs, and actions that the user must confirm.

import { call } from "./api.js";
import { h, patch, rememberFocus } from "./dom.js";
import { count } from "./format.js";
import { redraw, refresh } from "./page.js";
import { copies, notice, notify } from "./parts.js";

/**
 * Opens a dialog, and resolves to the value passed to `close`, or to undefined if the user dismisses it.
 *
 * `view` renders the content. It gets an object with `close`, and with `part(name)` for state that survives
 * redraws. If it sets `stays` on that object, Escape does not close the dialog.
 */
export function dialog(title, view) {
  return new Promise((resolve) => {
    const parts = {};
    const box = h("dialog", { "aria-label": title });
    const opened = new AbortController();
    const restoreFocus = rememberFocus();
    let result;
    const self = {
      part: (name) => (parts[name] ??= {}),
      close(value) {
        result = value;
        box.close();
      },
    };
    const draw = () => {
      const close = h("button.close", { type: "button", "aria-label": "Close", onclick: () => self.close() }, "✕");
      patch(box, h("header", h("h2", title), close), h("div.content", view(self)));
    };
    box.addEventListener("cancel", (event) => self.stays && event.preventDefault());
    box.addEventListener("close", () => {
      opened.abort();
      box.remove();
      restoreFocus();
      resolve(result);
    });
    addEventListener("redraw", draw, opened);
    // The dialog belongs to the current page, so it closes when the user leaves that.
    for (const left of ["hashchange", "signedout"]) addEventListener(left, () => self.close(), opened);
    draw();
    document.body.append(box);
    box.showModal();
    box.querySelector(".content :is(input, select, textarea, button)")?.focus();
  });
}

/** Sends a request without confirmation, then shows `done` with buttons to copy the request as a command. */
export async function perform(request, done) {
  await call(request);
  notify([done, copies(() => request)]);
  refresh();
}

const STEP = 1000; // messages per request

/** Sends a request, and repeats it until the broker reports that it is complete. A request with a `max` is
 * split into small ones, so that its progress is visible. */
async function complete({ method, body }, shouldContinue, progress) {
  const { max, rate_per_sec } = body;
  let rest = max ?? Infinity, response, moved;
  const canceled = [];
  do {
    const step = max && { max: Math.min(rest, 2 * rate_per_sec || STEP) };
    response = await call({ method, body: { ...body, ...step } });
    if (canceled.push(...(response.still_canceled ?? []))) response.still_canceled = [...new Set(canceled)];
    moved = response.moved ?? response.purged ?? 1;
    rest -= moved;
    progress(moved);
  } while (rest > 0 && shouldContinue() && (response.complete === false || (max && moved)));
  return response;
}

/** Runs requests in sequence. If any fails, it throws after trying all of them. Returns the last response,
 * with `moved` or `purged` summed over all. */
async function finish(requests, shouldContinue, progress) {
  let sum = 0, failed = 0, response, problem;
  for (const each of requests) {
    if (!shouldContinue()) break;
    try {
      response = await complete(each, shouldContinue, (number) => progress((sum += number)));
    } catch (refusal) {
      problem = refusal;
      failed += 1;
    }
  }
  if (problem && requests.length > 1) problem.message = `${count(failed)} of ${count(requests.length)} failed. ${problem.message}`;
  if (problem) throw problem;
  for (const name of ["moved", "purged"]) if (name in response) response[name] = sum;
  return response;
}

/**
 * Shows a confirmation dialog, runs the request and reports the result. Resolves to the broker's response, or
 * to undefined if the user canceled. A long action shows its progress and can be stopped between requests.
 *
 * - text: describes what will happen.
 * - type: a name that the user must type to confirm.
 * - request: one request, or a list.
 * - done: the success message, or a function that builds it from the response.
 */
export function act({ title, text, button, danger = false, type, request, done }) {
  return dialog(title, (self) => {
    const part = self.part("act");
    const run = async (event) => {
      event.preventDefault();
      const { target } = event;
      if (type && target.elements.typed.value !== type) {
        part.problem = `Type ${type} to confirm.`;
        return redraw();
      }
      Object.assign(part, { busy: true, problem: "", progress: 0 });
      redraw();
      try {
        const shouldContinue = () => document.contains(target);
        const response = await finish([request].flat(), shouldContinue, (number) => ((part.progress = number), redraw()));
        notify(typeof done === "function" ? done(response) : done);
        self.close(response);
      } catch (problem) {
        Object.assign(part, { busy: false, problem: problem.message });
        redraw();
      }
      refresh();
    };
    return h(
      "form",
      { onsubmit: run },
      h("p", text),
      type && h("label.field", h("span", "Type ", h("b", type), " to confirm"), h("input", { name: "typed", autocomplete: "off" })),
      part.problem && notice("bad", part.problem),
      h(
        "footer",
        part.busy && part.progress ? h("span.quiet", `${count(part.progress)} so far`) : copies(() => request),
        h("button", { type: "button", onclick: () => self.close() }, part.busy ? "Stop" : "Cancel"),
        h("button", { class: danger ? "danger" : "primary", disabled: part.busy }, button),
      ),
    );
  });
}
