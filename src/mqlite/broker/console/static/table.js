// Tables that are sorted and filtered in the browser, and stay fast with ten thousand rows.

import { h } from "./dom.js";
import { count } from "./format.js";
import { redraw } from "./page.js";

const STEP = 100;

/**
 * Renders a table. Its sort order and search text are kept in the page's URL.
 *
 * - columns: a list of {name, label, value(row), cell(row), number, wide, plain, width}. `value` is used for
 *   sorting and searching, and is displayed unless there is a `cell`. A `number` column is right-aligned, a
 *   `wide` one is hidden on small screens, and a `plain` one is not sortable.
 * - key(row): identifies a row.
 * - sort: the initial order, such as "name", or "-name" for descending.
 * - filter: the placeholder of the search field; without it there is no field.
 * - tools: further elements above the table.
 * - ticked(ticks, clear): gives the rows checkboxes, and renders the actions that replace `tools` while a listed
 *   row is ticked. `ticks` has a {was, now} for each such row: the row when it was ticked, and as it is displayed.
 *   A row that the search hides keeps its tick, but no action gets it. Rows behind "Show more" count as listed, so
 *   that "Choose all" reaches them. `clear` removes all ticks.
 * - id: distinguishes several tables on one page.
 * - empty: shown if there are no rows.
 */
export function table(page, { rows, columns, key, sort = "", filter, ticked, tools, id = "", empty, label }) {
  const part = page.part(`table${id}`);
  const order = page.query[`sort${id}`] ?? sort;
  const sought = page.query[`find${id}`] ?? "";
  const found = arrange(part, { rows, columns, order, sought });
  const shown = found.slice(0, (part.limit ??= STEP));
  const remembered = (part.ticks ??= new Map());
  const ticks = ticked ? found.map((now) => ({ was: remembered.get(key(now)), now })).filter(({ was }) => was) : [];
  const actions = ticks.length ? ticked(ticks, () => (remembered.clear(), redraw())) : tools;

  const tick = (some, label) => {
    const all = some.length > 0 && some.every((row) => remembered.has(key(row)));
    const change = () => {
      for (const row of some) all ? remembered.delete(key(row)) : remembered.set(key(row), remembered.get(key(row)) ?? row);
      redraw();
    };
    return h("input", { type: "checkbox", "aria-label": label, checked: all, onchange: change });
  };

  const head = (column) => {
    const by = order.replace("-", "") === column.name;
    const down = by && order.startsWith("-");
    // A numeric column sorts in descending order first.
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
      ticked && h("td.choose", tick([row], `Choose ${key(row)}`)),
      columns.map((column) => h("td", { class: classes(column) }, (column.cell ?? column.value)(row))),
    );

  const bar = (filter || actions) &&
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
      actions,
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
        h("thead", h("tr", ticked && h("th.choose", tick(found, "Choose all")), columns.map(head))),
        h("tbody", shown.map(line)),
      ),
    ),
    !found.length && h("p.none", `None of ${count(rows.length)} matches.`),
    found.length > shown.length &&
      h(
        "button.more",
        { type: "button", onclick: () => ((part.limit += 5 * STEP), redraw()) },
        `Show more: these are ${count(shown.length)} of ${count(found.length)}`,
      ),
  );
}

const classes = ({ number, wide }) => [number && "number", wide && "wide"].filter(Boolean).join(" ");

const text = new Intl.Collator("en", { numeric: true, sensitivity: "base" });

function compare(one, other) {
  if (typeof one === "number" && typeof other === "number") return one - other;
  return text.compare(one ?? "", other ?? "");
}

/** Returns the matching rows in order. The result is cached until the rows, the order or the search change. */
function arrange(part, { rows, columns, order, sought }) {
  if (part.rows === rows && part.order === order && part.sought === sought) return part.found;
  const words = sought.toLowerCase().split(/\s+/).filter(Boolean);
  const fits = (row) => {
    const rowText = columns.map((column) => column.value?.(row) ?? "").join("\n").toLowerCase();
    return words.every((word) => rowText.includes(word));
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
