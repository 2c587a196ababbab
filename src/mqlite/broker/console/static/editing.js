// The dialog that corrects a message in place, and redrives it if it is a dead letter.

import { call, request } from "./api.js";
import { bodyOf, textOf } from "./body.js";
import { UNWANTED } from "./deadletters.js";
import { dialog } from "./dialog.js";
import { form, formError, readJson } from "./form.js";
import { refresh } from "./page.js";
import { notice, notify } from "./parts.js";
import { contentFields, readProperties } from "./send.js";

const EDITABLE = ["body", "subject", "properties"];
const CONFLICT = "The message has changed since you opened it, so nothing was saved. Copy your changes, close this dialog, and open it again.";

/** Returns the fields of UpdateMessage for the edited values of the form. */
function changesOf(message, { body, subject, properties }) {
  const changes = subject === undefined ? {} : { subject };
  if (body !== undefined) {
    if (/\bjson\b/.test(message.content_type)) readJson(body, "body");
    // A textarea turns every line end into a line feed.
    const original = textOf(message.body);
    changes.body = bodyOf(original.includes("\r\n") && !/(?<!\r)\n/.test(original) ? body.replaceAll("\n", "\r\n") : body);
  }
  if (properties !== undefined) {
    const old = message.properties ?? {}, wanted = readProperties(properties);
    const set = Object.entries(wanted).filter(([name, value]) => old[name] !== value);
    const unset = Object.keys(old).filter((name) => !Object.hasOwn(wanted, name));
    if (set.length || unset.length) Object.assign(changes, { properties: Object.fromEntries(set), unset });
  }
  return changes;
}

/** Redrives the saved message. Returns the confirmation, or else warns that it was not redriven. */
async function redriveSaved(queue, number) {
  const warn = (why) => void notify(`Message ${number} is saved, but ${why}`, "warn");
  try {
    const { moved, filtered_out, filter_errors, left_out } = await call(request("AdminService/Redrive", { queue, seq_numbers: [number] }));
    if (moved) return `Message ${number} is saved and redriven`;
    if (left_out) return warn(`was left out, ${UNWANTED}`);
    if (filtered_out || filter_errors) return warn(`stays a dead letter, because the filter ${filtered_out ? "rejects it" : "still fails"}`);
    return warn("was not redriven: it is no longer a dead letter, or the filter has kept it before");
  } catch (problem) {
    return warn(`its redrive has failed: ${problem.message}`);
  }
}

export const editLabel = ({ state }) => (state === "dead_lettered" ? "Edit and redrive" : "Edit");

/** Opens the dialog. It reads the message again, because the page may have only the start of its body. */
export async function edit(queue, seq_number) {
  const { messages } = await call(request("QueueService/Peek", { queue, from_seq: seq_number, max: 1 }));
  const message = messages.find((each) => each.seq_number === seq_number);
  if (!message) return notify(`Message ${seq_number} has left the queue`, "warn"), refresh();
  const redrives = message.state === "dead_lettered";
  const { body, subject, properties } = message;
  await dialog(`Edit message ${seq_number}`, ({ part, close }) => [
    notice("info", `It keeps its place, and other subscriptions keep the original.${textOf(body) === null ? " Its body is binary, and stays unchanged." : ""}`),
    form(part("edit"), {
      fields: contentFields(message).filter((field) => EDITABLE.includes(field.name)).map((field) => ({ ...field, half: false })),
      request(_, edited) {
        const changes = changesOf(message, edited);
        if (!Object.keys(changes).length) throw formError("Nothing is changed yet.");
        return request("AdminService/UpdateMessage", { queue, seq_number, ...changes, expected: { body, subject, properties } });
      },
      submit: redrives ? "Save and redrive" : "Save",
      async done() {
        const confirmation = redrives ? await redriveSaved(queue, seq_number) : `Message ${seq_number} is saved`;
        close();
        return confirmation;
      },
      explain: (problem) => (problem.code === "version_conflict" ? formError(CONFLICT) : problem),
      cancel: () => close(),
    }),
  ]);
}
