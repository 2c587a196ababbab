// Requests to the broker, and signing in. The token is stored only in this tab's sessionStorage.

import { setClock } from "./format.js";

const STORAGE_KEY = "mqlite";
const TIMEOUT_MS = 60000;

/**
 * The current connection.
 *
 * - `url`: the broker's URL; empty for the broker that serves this page.
 * - `access`: "anonymous", "manage" or "monitor"; empty while signed out.
 * - `card`: the broker's description of itself, from `GET /`.
 */
export const session = { url: "", token: "", access: "", card: null };
Object.assign(session, JSON.parse(sessionStorage.getItem(STORAGE_KEY) ?? "{}"));

/** A failed request. `status` is 0 if the broker could not be reached. `call` adds the request's `method`. */
export class RequestError extends Error {
  constructor({ code = "", message }, status) {
    super(message);
    Object.assign(this, { code, status });
  }

  /** Whether the broker may have carried out the request: its response was lost, or replaced by a server's error. */
  get mayBeStored() {
    return !this.status || this.status >= 500 || (!this.code && this.status === 200);
  }
}

/** Describes a request, which can be sent or shown as a command: request("AdminService/PauseQueue", {name}). */
export const request = (method, body = {}) => ({ method, body });

/** Returns a random id of 32 hexadecimal digits. A dialog makes one, so that a second press creates no second copy. */
export const newId = () => Array.from(crypto.getRandomValues(new Uint8Array(16)), (byte) => byte.toString(16).padStart(2, "0")).join("");

/** Sends a request and returns the response, decoded by `parse`. Throws RequestError, or AbortError if
 * `signal` aborts it. */
export function call({ method, body }, signal, parse) {
  return fetchJson(`mqlite.v1.${method}`, { method: "POST", body: JSON.stringify(body), signal }, parse).catch((problem) => {
    throw Object.assign(problem, { method });
  });
}

async function fetchJson(path, { signal, ...options } = {}, parse = JSON.parse) {
  const headers = session.token ? { Authorization: `Bearer ${session.token}` } : {};
  const sentAt = Date.now();
  const late = new AbortController(), timer = setTimeout(() => late.abort(), TIMEOUT_MS);
  let response, content;
  try {
    // An application's login cookie is sent only to this page's own server.
    const redirect = session.url ? "follow" : "manual";
    response = await fetch(address(path), { cache: "no-store", credentials: "same-origin", redirect, headers, signal: AbortSignal.any([late.signal, signal ?? late.signal]), ...options });
    content = parse(await response.text());
  } catch (problem) {
    if (late.signal.aborted) throw new RequestError({ message: `${address()} has not responded for a minute` }, 0);
    if (problem.name === "AbortError") throw problem;
    if (response && wantsLogin(response)) throw loginNeeded(response);
    const foreign = new URL(address()).origin !== location.origin;
    const message = response
      ? `${address()} responds, but it is not a broker`
      : `${address()} cannot be reached${foreign ? ", or its MQLITE_CORS does not allow this page" : ""}`;
    throw new RequestError({ message }, response?.status ?? 0);
  } finally {
    clearTimeout(timer);
  }
  // The Date header is not readable across origins.
  if (response.headers.has("date")) setClock(Date.parse(response.headers.get("date")), sentAt);
  if (response.ok) return content;
  if (!content?.code && wantsLogin(response)) throw loginNeeded(response);
  if (response.status === 401 && session.access) signOut(`You are signed out: ${content.message}`);
  throw new RequestError(content, response.status);
}

// Whether an application or proxy in front of the broker demands a login.
const wantsLogin = ({ type, status }) => !session.url && (type === "opaqueredirect" || status === 401 || status === 403);
const loginNeeded = ({ status }) => new RequestError({ message: "The site refused the request. Reload the page to log in again." }, status);

/** Returns the URL of a broker path. By default the broker's root is this page's parent directory, because
 * the broker may be mounted under any prefix. */
export function address(path = "") {
  const root = session.url || new URL("..", location.origin + location.pathname).href;
  return new URL(path, root.endsWith("/") ? root : `${root}/`).href;
}

/** Signs in: reads the broker's description and determines the token's role. On failure it throws
 * RequestError and stays signed out; `needsToken` on the error means that only a token is missing. */
export async function signIn(url, token) {
  Object.assign(session, { url, token, access: "", card: null });
  if (url && !isBroker(url)) {
    throw new RequestError({ message: "The URL of a broker begins with http:// or https://, and has no user name or password" }, 0);
  }
  // A browser refuses to send such a header, and reports that like a network failure.
  if (/[\u0100-\uffff]/.test(token)) throw new RequestError({ message: "The token has a character that no token has, such as a curly quote. Copy it again" }, 0);
  session.card = await fetchJson("");
  if (session.card.auth === "none") Object.assign(session, { token: "", access: "anonymous" });
  else if (!token) throw Object.assign(new RequestError({ message: "" }, 401), { needsToken: true });
  else session.access = await role();
  sessionStorage.setItem(STORAGE_KEY, JSON.stringify({ url, token: session.token }));
}

function isBroker(url) {
  if (!URL.canParse(url)) return false;
  const { protocol, username, password } = new URL(url);
  return ["http:", "https:"].includes(protocol) && !username && !password;
}

/** Determines the token's role by trying requests that need different permissions. */
async function role() {
  try {
    await call(request("AdminService/Status"));
  } catch (problem) {
    if (problem.status === 403) {
      await call(request("AdminService/History", { since_ms: Date.now() }));
      return "monitor";
    }
    if (problem.status < 500) throw problem; // a 5xx is a database error, so the token was accepted
  }
  return "manage";
}

/** Signs out. `why` is shown to the user if they did not sign out themselves. */
export function signOut(why = "") {
  Object.assign(session, { token: "", access: "" });
  sessionStorage.removeItem(STORAGE_KEY);
  dispatchEvent(new CustomEvent("signedout", { detail: why }));
}

/** Whether the current credential has this permission: "observe", "manage" or "keys". */
export function can(right) {
  if (right === "observe") return session.access !== "";
  return session.access === "manage" || (session.access === "anonymous" && right !== "keys");
}
