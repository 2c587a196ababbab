// What is asked before something is done.

import { ask } from "./api.js";
import { h, patch } from "./dom.js";
import { count } from "./format.js";
import { redraw, renew } from "./page.js";
import { copies, notice, tell } from "./parts.js";

/** Open a dialog. `view` draws its content, and is given `part(name)`, as pages have it, and `close`;
 * where it sets `stays`, Escape closes nothing.
 * Answers, once it is closed, what `close` was given; undefined where somebody has turned away. */
export function dialog(title, view) {
  return new Promise((resolve) => {
    const parts = {};
    const box = h("dialog", { "aria-label": title });
    const opened = new AbortController();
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
      resolve(result);
    });
    addEventListener("redraw", draw, opened);
    // It asks about the page below it.
    for (const left of ["hashchange", "signedout"]) addEventListener(left, () => self.close(), opened);
    draw();
    document.body.append(box);
    box.showModal();
    box.querySelector(".content :is(input, select, textarea, button)")?.focus();
  });
}

/** Do something that needs no question, and tell how a terminal does it. */
export async function perform(request, done) {
  await ask(request);
  tell([done, copies(() => request)]);
  renew();
}

const STEP = 1000; // messages

/** Ask for something, again and again where the broker does it in steps. Up to a `max` these are small,
 * so that one sees how it goes on. */
async function complete({ method, body }, goesOn, progress) {
  const { max, rate_per_sec } = body;
  let rest = max ?? Infinity, answer, moved;
  const canceled = [];
  do {
    const step = max && { max: Math.min(rest, 2 * rate_per_sec || STEP) };
    answer = await ask({ method, body: { ...body, ...step } });
    if (canceled.push(...(answer.still_canceled ?? []))) answer.still_canceled = [...new Set(canceled)];
    moved = answer.moved ?? answer.purged ?? 1;
    rest -= moved;
    progress(moved);
  } while (rest > 0 && goesOn() && (answer.complete === false || (max && moved)));
  return answer;
}

/** Ask for one thing after the other, also where some are refused. Answers the last answer, with the
 * sum of what was `moved` or `purged`. */
async function finish(requests, goesOn, progress) {
  let sum = 0, failed = 0, answer, problem;
  for (const each of requests) {
    if (!goesOn()) break;
    try {
      answer = await complete(each, goesOn, (number) => progress((sum += number)));
    } catch (refusal) {
      problem = refusal;
      failed += 1;
    }
  }
  if (problem && requests.length > 1) problem.message = `${count(failed)} of ${count(requests.length)} failed. ${problem.message}`;
  if (problem) throw problem;
  for (const name of ["moved", "purged"]) if (name in answer) answer[name] = sum;
  return answer;
}

/**
 * Ask whether something shall be done, do it, and say so. Answers what the broker has answered;
 * undefined where it was not done.
 *
 * text: what will happen, in numbers. type: a name that has to be typed first. request: one, or a
 * list. done: what to say afterwards, or a function of the answer that says it. What takes several
 * steps shows how far it is, and can be stopped between two of them.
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
        const goesOn = () => document.contains(target);
        const answer = await finish([request].flat(), goesOn, (number) => ((part.progress = number), redraw()));
        tell(typeof done === "function" ? done(answer) : done);
        self.close(answer);
      } catch (problem) {
        Object.assign(part, { busy: false, problem: problem.message });
        redraw();
      }
      renew();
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
