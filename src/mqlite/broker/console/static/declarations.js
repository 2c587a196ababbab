// Shows that code declares a subscription, queue or schedule, and how the database differs from that.

import { call, request } from "./api.js";
import { h } from "./dom.js";
import { writeDuration } from "./format.js";
import { notice } from "./parts.js";

export async function compare(names, page) {
  const sent = ["AdminService/CompareDeclarations", { names }];
  return (await (page ? page.call(...sent) : call(request(...sent)))).declarations;
}

/** Returns the declarations of a queue or subscription. With a `page`, leaving it aborts the request. */
export const declarationsOfQueue = async (name, page) => (await compare([name], page)).filter(({ kind }) => kind === "subscription" || kind === "queue");

export const declaring = (declarations, { queue, name }) =>
  declarations.filter(({ declared, stored, ...each }) => each.name === name && declared.cron && (stored.queue ?? declared.queue) === queue);

export const declarationsOfSchedule = async (schedule, page) => declaring(await compare([schedule.name], page), schedule);

function show({ kind, options, empty }, value) {
  if (value === undefined) return "nothing";
  if (kind === "check") return value ? "yes" : "no";
  if (kind === "duration") return value < 0 ? String(value) : writeDuration(value);
  return options?.find(([each]) => each === value)?.[1] ?? (String(value) || empty);
}

/** Renders the differences in `fields`, which are those of the edit dialog. A field of the kind `opaque` is only named. */
export function differences(declarations = [], fields) {
  return declarations.map(({ declared, stored, workers = [] }) => {
    const line = (field) =>
      h("li", field.kind === "opaque" ? `${field.label}: changed` : `${field.label}: ${show(field, stored[field.name])}; the code has ${show(field, declared[field.name])}`);
    const lines = fields.filter(({ name }) => name in stored).map(line);
    const text = workers.length
      ? `This differs from the code of ${workers.slice(0, 3).join(", ")}${workers.length > 3 ? " and others" : ""}, as during a deploy.`
      : "This differs from its code, and stays so until you edit it or the code declares another value.";
    return lines.length > 0 && notice("warn", h("div", text, h("ul", lines)));
  });
}

export const declaredNote = (declarations, what) =>
  declarations.length > 0 && notice("info", `Code declares ${what}. Your change stays until a deploy changes the same setting.`);
