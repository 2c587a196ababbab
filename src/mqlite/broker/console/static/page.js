// Where we are, and what is known there. The address says which page it is and how it is filtered;
// its data is renewed for as long as somebody looks at it.

import { ask, request } from "./api.js";
import { now } from "./format.js";

const EVERY_MS = 5000;
const MOST_KEPT = 30;

/** The address of a page: href("queues", "orders", {state: "active"}). What is empty is left out. */
export function href(...path) {
  const query = typeof path.at(-1) === "object" ? path.pop() : {};
  const given = Object.entries(query).filter(([, value]) => value !== undefined && value !== "");
  const search = new URLSearchParams(given).toString();
  return `#/${path.map(encodeURIComponent).join("/")}${search && `?${search}`}`;
}

/** Draw the page again, after something has changed that it shows. */
export const redraw = () => dispatchEvent(new Event("redraw"));

/** What is known of a page, and handed to it to be drawn: `params` and `query` of its address, `data`
 * as its `load` answered it, `stats` of all queues, and `failure` where what is shown is old. */
export class Page {
  data = null;
  stats = null;
  failure = null;
  renewedAt = 0;
  #parts = {};
  #signal = new AbortController();
  #timer = 0;

  constructor(definition, path, params) {
    Object.assign(this, { definition, path, params, query: {} });
  }

  /** An object that a component of this page keeps between two drawings. */
  part(name) {
    return (this.#parts[name] ??= {});
  }

  /** Ask for data; what is not answered when the page is left is given up. */
  ask(method, body, parse) {
    return ask(request(method, body), this.#signal.signal, parse);
  }

  /** Ask for counts that may be a few seconds old where they are large; an older broker only has `exact`. */
  askRecent(recent, exact) {
    return this.ask(`AdminService/${recent}`).catch((problem) => {
      if (problem.status !== 404) throw problem;
      return this.ask(`AdminService/${exact}`);
    });
  }

  /** The page's address with another query. */
  href(changes) {
    return href(...this.path, { ...this.query, ...changes });
  }

  /** Change the query where that needs no new data: how a table is sorted, say. */
  show(changes) {
    history.replaceState(history.state, "", this.href(changes));
    Object.assign(this.query, changes);
    redraw();
  }

  /** Load everything anew, and again from time to time. */
  async renew() {
    this.rest();
    const { signal } = (this.#signal = new AbortController());
    const began = performance.now();
    try {
      const counting = this.askRecent("ListRecentStats", "ListStats");
      const [counted, data] = await Promise.all([counting, this.definition.load?.(this, counting)]);
      Object.assign(this, { stats: counted, data: data ?? {}, failure: null, renewedAt: now() });
    } catch (problem) {
      if (signal.aborted) return;
      this.failure = problem;
    }
    if (signal.aborted) return;
    redraw();
    // A broker that takes long is asked less often.
    const pause = Math.max(EVERY_MS, 4 * (performance.now() - began));
    this.#timer = setTimeout(() => this.renew(), pause);
  }

  /** Nobody looks at it. */
  rest() {
    clearTimeout(this.#timer);
    this.#signal.abort();
  }
}

const kept = new Map();
let current = null;

/** The page of the address in the window, out of these definitions; one that was seen lately still
 * knows what it knew. Null where there is none. */
export function open(definitions) {
  const [path, search] = location.hash.replace(/^#\/?/, "").split("?");
  const words = path.split("/").filter(Boolean).map(decoded);
  const found = kept.get(path) ?? find(definitions, words);
  if (current !== found) current?.rest();
  current = found;
  if (!found) return null;
  kept.delete(path);
  kept.set(path, found);
  if (kept.size > MOST_KEPT) kept.delete(kept.keys().next().value);
  found.query = Object.fromEntries(new URLSearchParams(search));
  return found;
}

function decoded(word) {
  try {
    return decodeURIComponent(word);
  } catch {
    return word; // typed by somebody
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

/** The pages above one, as its address has them. */
export const above = (definitions, { path }) =>
  path.map((_, length) => length > 0 && find(definitions, path.slice(0, length))).filter(Boolean);

/** What a page is called. */
export const titleOf = (page) => page.definition.title?.(page) ?? page.definition.name;

/** Look again now, since something was done. */
export const renew = () => current?.renew();

/** Know nothing any more: somebody has signed out. */
export function forget() {
  current?.rest();
  current = null;
  kept.clear();
}
