// Routing and page state. The URL's hash selects the page and its filters, and the page's data is refreshed
// while it is visible.

import { call, request } from "./api.js";
import { now } from "./format.js";

const EVERY_MS = 5000;
const OVERDUE_MS = 10000;
const MAX_CACHED_PAGES = 30;

/** Returns a page's URL: href("queues", "orders", {state: "active"}). Empty query values are omitted. */
export function href(...path) {
  const query = typeof path.at(-1) === "object" ? path.pop() : {};
  const given = Object.entries(query).filter(([, value]) => value !== undefined && value !== "");
  const search = new URLSearchParams(given).toString();
  return `#/${path.map(encodeURIComponent).join("/")}${search && `?${search}`}`;
}

/** Schedules a redraw. Call it after changing anything that the page shows. */
export const redraw = () => dispatchEvent(new Event("redraw"));

/**
 * The state of a page, which is passed to its `load` and `view`.
 *
 * - `params`, `query`: the path parameters and the query from the URL.
 * - `data`: the result of `load`.
 * - `stats`: the statistics of all queues.
 * - `failure`: the error of the last refresh, in which case `data` is stale.
 */
export class Page {
  data = null;
  stats = null;
  failure = null;
  refreshedAt = 0;
  #parts = {};
  #signal = new AbortController();
  #timer = 0;

  constructor(definition, path, params) {
    Object.assign(this, { definition, path, params, query: {} });
  }

  /** Returns an object in which a component keeps its state between redraws. */
  part(name) {
    return (this.#parts[name] ??= {});
  }

  /** Sends a request, which is aborted if the user leaves the page. */
  call(method, body, parse) {
    return call(request(method, body), this.#signal.signal, parse);
  }

  /** Returns this page's URL with changes to the query. */
  href(changes) {
    return href(...this.path, { ...this.query, ...changes });
  }

  /** Changes the query without reloading the data, for example to sort a table. */
  show(changes) {
    history.replaceState(history.state, "", this.href(changes));
    Object.assign(this.query, changes);
    redraw();
  }

  /** Goes back a page if a later page of a list has lost its last rows. `name` is the query's cursor, and `next` its
   * value for the following page. */
  leaveIfEmptied(name, rows, next) {
    const previous = this.part("previous pages"), filled = this.part("filled pages");
    const here = this.href({}), cursor = this.query[name];
    if (next) previous[this.href({ [name]: next })] = cursor;
    if (cursor && filled[here] && !rows.length && !next) location.replace(this.href({ [name]: previous[here] }));
    filled[here] = rows.length > 0;
  }

  /** Reloads the data now, and then periodically. */
  async refresh() {
    this.stop();
    const { signal } = (this.#signal = new AbortController());
    const began = performance.now();
    const overdue = setInterval(() => {
      if (this.data) this.failure ??= new Error("The broker has not responded yet.");
      redraw();
    }, OVERDUE_MS);
    try {
      const counting = this.call("AdminService/ListRecentStats");
      const [counted, data] = await Promise.all([counting, this.definition.load?.(this, counting)]);
      Object.assign(this, { stats: counted, data: data ?? {}, failure: null, refreshedAt: now() });
    } catch (problem) {
      if (signal.aborted) return;
      this.failure = problem;
    } finally {
      clearInterval(overdue);
    }
    if (signal.aborted) return;
    redraw();
    // Poll a slow broker less often, but notice soon when a silent one is back.
    const pause = this.failure?.status === 0 ? EVERY_MS : Math.max(EVERY_MS, 4 * (performance.now() - began));
    this.#timer = setTimeout(() => this.refresh(), pause);
  }

  /** Stops refreshing, because the page is no longer visible. */
  stop() {
    clearTimeout(this.#timer);
    this.#signal.abort();
  }
}

const kept = new Map();
let current = null;

/** Returns the page for the current URL, or null if no definition matches. A recently visited page keeps its
 * state. */
export function open(definitions) {
  const [path, search] = location.hash.replace(/^#\/?/, "").split("?");
  const words = path.split("/").filter(Boolean).map(decoded);
  const found = kept.get(path) ?? find(definitions, words);
  if (current !== found) current?.stop();
  current = found;
  if (!found) return null;
  kept.delete(path);
  kept.set(path, found);
  if (kept.size > MAX_CACHED_PAGES) kept.delete(kept.keys().next().value);
  found.query = Object.fromEntries(new URLSearchParams(search));
  return found;
}

function decoded(word) {
  try {
    return decodeURIComponent(word);
  } catch {
    return word; // a malformed escape in a hand-typed URL
  }
}

function find(definitions, words) {
  for (const definition of definitions) {
    const names = definition.path.split("/").filter(Boolean);
    const fits = names.every((name, at) => name.startsWith(":") || name === words[at]);
    if (!fits || names.length !== words.length) continue;
    const params = names.map((name, at) => [name.slice(1), words[at]]);
    return new Page(definition, words, Object.fromEntries(params));
  }
  return null;
}

/** Returns a page's ancestors by path, for the breadcrumbs. */
export const ancestors = (definitions, { path }) =>
  path.map((_, length) => length > 0 && find(definitions, path.slice(0, length))).filter(Boolean);

/** Returns a page's title. */
export const titleOf = (page) => page.definition.title?.(page) ?? page.definition.name;

/** Reloads the current page's data, for example after an action. */
export const refresh = () => current?.refresh();

/** Whether a queue is paused, as of the current page's last refresh. */
export const isPaused = (name) => current?.stats?.queues.some(({ queue, paused, topic_paused }) => queue === name && (paused || topic_paused));

/** Discards the state of all pages after a sign-out. */
export function forget() {
  current?.stop();
  current = null;
  kept.clear();
}
