// The page for access keys, newest first.

import { newId, request } from "../api.js";
import { act, dialog } from "../dialog.js";
import { h } from "../dom.js";
import { form, formError } from "../form.js";
import { now, time } from "../format.js";
import { badge, card, copyable, empty, heading } from "../parts.js";
import { table } from "../table.js";

export const keys = {
  path: "keys",
  name: "Access keys",
  needs: "keys",
  load: (page) =>
    page.call("AuthService/ListKeys", { sort: "created_desc", limit: 1000, after_id: page.query.after ?? "" }),
  view(page) {
    const { keys: found, next_after_id: older } = page.data;
    return [
      heading("Access keys", h("button.changes.primary", { type: "button", onclick: () => create(newId()) }, "New key")),
      card(
        "",
        table(page, {
          rows: found,
          key: ({ id }) => id,
          filter: "Find a key",
          label: "Access keys",
          columns: COLUMNS,
          empty: empty("No access keys", "An access key gives a program limited permissions, and can be revoked."),
        }),
        older && h("a.button.more", { href: page.href({ after: older }) }, "Older keys"),
      ),
    ];
  },
};

const TONES = { valid: "good", expired: "", revoked: "bad" };

function state({ revoked_at_ms, expires_at_ms }) {
  if (revoked_at_ms) return "revoked";
  return expires_at_ms && expires_at_ms <= now() ? "expired" : "valid";
}

const statusText = (key) => [
  badge(TONES[state(key)], state(key)),
  " ",
  state(key) === "valid" && h("button.changes.link", { type: "button", onclick: () => revoke(key) }, "Revoke"),
];

const listed = (names) => names.map((name) => (name.includes(",") ? JSON.stringify(name) : name)).join(", ") || "(none)";

function queuesText({ queues, send_queues, listen_queues }) {
  if (send_queues) return `send: ${listed(send_queues)}; listen: ${listed(listen_queues)}`;
  return queues ? listed(queues) : "(all)";
}

const COLUMNS = [
  { name: "name", label: "Name", value: ({ name }) => name },
  { name: "state", label: "State", value: state, cell: statusText },
  { name: "expires", label: "Expires", number: true, value: (key) => key.expires_at_ms || Infinity, cell: (key) => time(key.expires_at_ms) },
  { name: "permissions", label: "Permissions", value: ({ permissions }) => permissions.join(", ") },
  { name: "queues", label: "Queues", value: queuesText },
  { name: "created", label: "Created", number: true, wide: true, value: (key) => key.created_at_ms, cell: (key) => time(key.created_at_ms) },
  { name: "id", label: "Id", plain: true, wide: true, value: ({ id }) => id, cell: ({ id }) => copyable(id, h("code", id.slice(0, 8), "…")) },
];

const revoke = ({ id, name }) =>
  act({
    title: `Revoke ${name}`,
    text: "Requests with this key are refused from now on. This cannot be undone.",
    button: "Revoke",
    danger: true,
    request: request("AuthService/RevokeKey", { id }),
    done: "Revoked",
  });

const PERMISSIONS = [
  ["send,listen", "Send and receive messages"],
  ["send", "Send messages"],
  ["listen", "Receive messages"],
  ["manage", "Full access"],
];

// Only an empty field means "no limit". Blank lines alone become an empty list, which the broker refuses.
const limitTo = (name, text) => (text ? { [name]: text.split("\n").map((line) => line.trim()).filter(Boolean) } : {});

/** The lists for each permission replace the other two fields, so a choice there would be lost. */
function rightsOf({ permissions, queues, send_queues, listen_queues }, edited) {
  if (!(send_queues || listen_queues)) return { permissions: permissions.split(","), ...limitTo("queues", queues) };
  const field = ["queues", "permissions"].find((name) => name in edited);
  if (field) throw Object.assign(new Error("Use either this field, or the two lists below."), { field });
  return { ...limitTo("send_queues", send_queues), ...limitTo("listen_queues", listen_queues) };
}

/** Opens the dialog that creates a key. Its token is kept only until the dialog closes. */
const create = (id) =>
  dialog("New access key", (self) => {
    const made = self.part("made");
    self.stays = Boolean(made.token); // the token cannot be shown again, so ignore Escape
    if (made.token) return tokenOf(made, self.close);
    return form(self.part("form"), {
      fields: [
        { name: "name", label: "Name", hint: "Its owner or purpose" },
        { name: "permissions", label: "Permissions", kind: "choice", value: "send,listen", options: PERMISSIONS, half: true },
        { name: "expires_at_ms", label: "Expires", kind: "time", hint: "Empty: never", half: true },
        { name: "queues", label: "Queues", kind: "area", attributes: { rows: 2 }, hint: "One queue, topic or prefix* per line; the key then handles only their messages. Empty: no limit" },
        { name: "send_queues", label: "Sends only to", kind: "area", attributes: { rows: 2 }, half: true, hint: "Instead of the fields above, for different rights" },
        { name: "listen_queues", label: "Listens only on", kind: "area", attributes: { rows: 2 }, half: true, hint: "One name per line" },
      ],
      check({ expires_at_ms: at }) {
        if (at && at <= now()) throw Object.assign(new Error("This must be in the future, or empty."), { field: "expires_at_ms" });
      },
      request: ({ name, expires_at_ms, ...rights }, edited) => request("AuthService/CreateKey", { id, name, expires_at_ms, ...rightsOf(rights, edited) }),
      submit: "Create key",
      done: ({ key, token }) => void Object.assign(made, { name: key.name, token }),
      explain: (problem) => (problem.code === "key_conflict" ? formError("The first attempt has created this key, but its token was lost with the response. Revoke that key, and create another.") : problem),
      cancel: () => self.close(),
    });
  });

const tokenOf = ({ name, token }, close) =>
  h(
    "form",
    { onsubmit: (event) => (event.preventDefault(), close()) },
    h("p", "This is the token of ", h("b", name), ". Copy it now: it cannot be shown again."),
    h("pre", token),
    h("footer", copyable(token, "Copy the token"), h("button.primary", "Done")),
  );
