// Limit keys, with their jobs and overrides.

import { changeButton, describeOverride, numbersOf, overrideLimit, resetLimit } from "../controls.js";
import { h } from "../dom.js";
import { count } from "../format.js";
import { href } from "../page.js";
import { badge, card, clipStart, empty, heading, switcher } from "../parts.js";
import { table } from "../table.js";

const KEYS_PER_RESPONSE = 200;

export const limits = {
  name: "Limits",
  path: "limits",
  needs: "manage",
  load: (page) => page.call("QueueService/ListLimits", { after_key: page.query.after, only_overridden: page.query.show === "overridden" }),
  view(page) {
    const { limits: rows } = page.data;
    const views = ["all", "overridden"].map((show) => [show, page.href({ show, after: "" })]);
    return [
      heading("Limits", switcher("Keys", page.query.show ?? "all", views), h("button.changes", { type: "button", onclick: () => overrideLimit() }, "New override")),
      card(
        null,
        rows.length ? table(page, { rows, columns: COLUMNS, key: ({ key }) => key, sort: "key", filter: "Find a key", label: "Limits" }) : empty("No limits", "A key is listed while it is in use or overridden."),
        rows.length === KEYS_PER_RESPONSE && h("a", { href: page.href({ after: rows.at(-1).key }) }, "Further keys"),
      ),
    ];
  },
};

const number = (name, label, wide) => ({ name, label, wide, number: true, value: (limit) => limit[name], cell: (limit) => count(limit[name]) });

const shareLink = (limit_key, share) => h("a", { href: href("jobs", { limit_key, share, without_share: share ? "" : 1 }) }, share || "(no share)");

const sharesOf = ({ key, shares = [] }) =>
  shares.length > 0 &&
  h("div.shares", h("small", "Largest shares"), shares.map(({ name, running, waiting }) => h("div", clipStart(name, shareLink(key, name)), h("small", `${count(waiting)} waiting, ${count(running)} running`))));

function quotaUse({ quota, quota_used, override }) {
  const allowed = override?.quota || quota;
  return (allowed > 0 || quota_used > 0) && h("div", `Quota used: ${count(quota_used)}${allowed ? ` of ${count(allowed)}` : ""}`);
}

const COLUMNS = [
  {
    name: "key",
    label: "Limit",
    width: "45%",
    value: ({ key }) => key,
    cell: (limit) => [clipStart(limit.key, h("a", { href: href("jobs", { limit_key: limit.key }) }, limit.key)), h("small", numbersOf(limit)), limit.override && h("div", badge("warn", "overridden"), " ", describeOverride(limit.override)), quotaUse(limit), sharesOf(limit)],
  },
  number("running", "Running", true),
  number("waiting", "Waiting"),
  {
    name: "actions",
    label: "Actions",
    cell: (limit) => h("div.actions", changeButton("Override", limit.key, () => overrideLimit(limit)), limit.override && changeButton("Reset", limit.key, () => resetLimit(limit.key))),
  },
];
