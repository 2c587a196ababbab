// Tables that are sorted and filtered here, and stay quick with ten thousand rows.

import { h } from "./dom.js";
import { count } from "./format.js";
import { redraw } from "./page.js";

const STEP = 100;

/**
 * A table whose order and filter stand in the address of the page.
 *
 * columns: {name, label, value(row), cell(row), number, wide, plain, width}: `value` is what is sorted and
 * searched, `cell` what is shown if that is something else. A `number` stands on the right, a `wide`
 * column is left out on small screens, and a `plain` one cannot be sorted by.
 * key(row) tells rows apart. sort is the first order: "name", or "-name" for the largest first.
 * filter: what the field for it says; none without. chosen: a Set of keys, to choose rows by.
 * tools: what else stands above. id: for a second table on a page. empty: shown where there is no row.
 */
export function table(page, { rows, columns, key, sort = "", filter, chosen, tools, id = "", empty, label }) {
  const part = page.part(`table${id}`);
  const order = page.query[`sort${id}`] ?? sort;
  const sought = page.query[`find${id}`] ?? "";
  const found = arrange(part, { rows, columns, order, sought });
  const shown = found.slice(0, (part.most ??= STEP));
  const keys = chosen && found.map(key);

  const head = (column) => {
    const by = order.replace("-", "") === column.name;
    const down = by && order.startsWith("-");
    // Numbers begin with the largest.
    const next = by ? (down ? column.name : `-${column.name}`) : column.number ? `-${column.name}` : column.name;
    const sorting = by ? (down ? "descending" : "ascending") : undefined;
    const show = () => page.show({ [`sort${id}`]: next });
    const text = column.plain ? column.label : h("button", { type: "button", onclick: show }, column.label);
    return h("th", { scope: "col", class: classes(column), "aria-sort": sorting, style: { width: column.width } }, text);
  };

  const line = (row) =>
    h(
      "tr",
      { key: key(row) },
      chosen && h("td.choose", tick(chosen, [key(row)], `Choose ${key(row)}`)),
      columns.map((column) => h("td", { class: classes(column) }, (column.cell ?? column.value)(row))),
    );

  const bar = (filter || tools) &&
    h(
      "div.tools",
      filter &&
        h("input", {
          type: "search",
          placeholder: filter,
          "aria-label": filter,
          value: sought,
          oninput: ({ target }) => page.show({ [`find${id}`]: target.value }),
        }),
      tools,
    );
  if (!rows.length && empty) return h("div.table", bar, empty);
  return h(
    "div.table",
    bar,
    h(
      "div.scroll",
      { tabindex: 0, role: "region", "aria-label": label ?? "Table" },
      h(
        "table",
        h("thead", h("tr", chosen && h("th.choose", tick(chosen, keys, "Choose all")), columns.map(head))),
        h("tbody", shown.map(line)),
      ),
    ),
    !found.length && h("p.none", `None of ${count(rows.length)} matches.`),
    found.length > shown.length &&
      h(
        "button.more",
        { type: "button", onclick: () => ((part.most += 5 * STEP), redraw()) },
        `Show more: these are ${count(shown.length)} of ${count(found.length)}`,
      ),
  );
}

const classes = ({ number, wide }) => [number && "number", wide && "wide"].filter(Boolean).join(" ");

function tick(chosen, keys, label) {
  const all = keys.length > 0 && keys.every((key) => chosen.has(key));
  const change = () => {
    for (const key of keys) all ? chosen.delete(key) : chosen.add(key);
    redraw();
  };
  return h("input", { type: "checkbox", "aria-label": label, checked: all, onchange: change });
}

const text = new Intl.Collator("en", { numeric: true, sensitivity: "base" });

function compare(one, other) {
  if (typeof one === "number" && typeof other === "number") return one - other;
  return text.compare(one ?? "", other ?? "");
}

/** The rows that fit, in order; worked out again only if something has changed. */
function arrange(part, { rows, columns, order, sought }) {
  if (part.rows === rows && part.order === order && part.sought === sought) return part.found;
  const words = sought.toLowerCase().split(/\s+/).filter(Boolean);
  const fits = (row) => {
    const said = columns.map((column) => column.value?.(row) ?? "").join("\n").toLowerCase();
    return words.every((word) => said.includes(word));
  };
  const found = words.length ? rows.filter(fits) : [...rows];
  const by = columns.find((column) => column.name === order.replace("-", ""));
  if (by) {
    const sign = order.startsWith("-") ? -1 : 1;
    const values = new Map(found.map((row) => [row, by.value(row)]));
    found.sort((one, other) => sign * compare(values.get(one), values.get(other)));
  }
  return Object.assign(part, { rows, order, sought, found }).found;
}
