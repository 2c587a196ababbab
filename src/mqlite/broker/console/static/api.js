// The broker: who we are to it, and what is asked of it. The token is in the storage of this tab's
// session and nowhere else.

import { setClock } from "./format.js";

const KEPT = "mqlite";

/** Where the broker is (empty: it serves this page), and what it lets us do: `access` is anonymous,
 * manage or monitor, and empty where nobody is signed in. `card` is what it says of itself. */
export const session = { url: "", token: "", access: "", card: null };
Object.assign(session, JSON.parse(sessionStorage.getItem(KEPT) ?? "{}"));

/** What the broker did not do. `status` is 0 where it could not be reached. */
export class Refused extends Error {
  constructor({ code = "", message }, status) {
    super(message);
    Object.assign(this, { code, status });
  }
}

/** An operation with what it needs, to be asked of the broker or shown as a command:
 * request("AdminService/PauseQueue", {name}). */
export const request = (method, body = {}) => ({ method, body });

/** The answer to a request, as `parse` reads it. Throws Refused, and an AbortError for what `signal` has ended. */
export function ask({ method, body }, signal, parse) {
  return reach(`mqlite.v1.${method}`, { method: "POST", body: JSON.stringify(body), signal }, parse);
}

async function reach(path, options = {}, parse = JSON.parse) {
  const headers = session.token ? { Authorization: `Bearer ${session.token}` } : {};
  const sentAt = Date.now();
  let response, content;
  try {
    // The cookie of an application's login goes to the server of this page, and to no other.
    const redirect = session.url ? "follow" : "manual";
    response = await fetch(address(path), { cache: "no-store", credentials: "same-origin", redirect, headers, ...options });
    content = parse(await response.text());
  } catch (problem) {
    if (problem.name === "AbortError") throw problem;
    if (response && wantsLogin(response)) throw loginNeeded(response);
    const foreign = new URL(address()).origin !== location.origin;
    const message = response
      ? `${address()} responds, but it is not a broker`
      : `${address()} cannot be reached${foreign ? ", or its MQLITE_CORS does not allow this page" : ""}`;
    throw new Refused({ message }, response?.status ?? 0);
  }
  // Another origin does not let us see it.
  if (response.headers.has("date")) setClock(Date.parse(response.headers.get("date")), sentAt);
  if (response.ok) return content;
  if (!content?.code && wantsLogin(response)) throw loginNeeded(response);
  if (response.status === 401 && session.access) signOut(`You are signed out: ${content.message}`);
  throw new Refused(content, response.status);
}

// For a response that is not the broker's, but that of an application or proxy in front of it.
const wantsLogin = ({ type, status }) => !session.url && (type === "opaqueredirect" || status === 401 || status === 403);
const loginNeeded = ({ status }) => new Refused({ message: "The site refused the request. Reload the page to log in again." }, status);

/** The URL of a path of the broker. One that serves this page does so one step below its own root,
 * which may be anywhere. */
export function address(path = "") {
  const root = session.url || new URL("..", location.origin + location.pathname).href;
  return new URL(path, root.endsWith("/") ? root : `${root}/`).href;
}

/** Find out what the broker is, and what it lets a token do. Throws Refused, and then nobody is
 * signed in; one whose `needsToken` is true only wants a token. */
export async function signIn(url, token) {
  Object.assign(session, { url, token, access: "", card: null });
  if (url && !isBroker(url)) {
    throw new Refused({ message: "The URL of a broker begins with http:// or https://, and has no user name or password" }, 0);
  }
  session.card = await reach("");
  if (session.card.auth === "none") Object.assign(session, { token: "", access: "anonymous" });
  else if (!token) throw Object.assign(new Refused({ message: "" }, 401), { needsToken: true });
  else session.access = await role();
  sessionStorage.setItem(KEPT, JSON.stringify({ url, token: session.token }));
}

function isBroker(url) {
  if (!URL.canParse(url)) return false;
  const { protocol, username, password } = new URL(url);
  return ["http:", "https:"].includes(protocol) && !username && !password;
}

/** What our token lets us be, by what it lets us ask. */
async function role() {
  try {
    await ask(request("AdminService/Status"));
  } catch (problem) {
    if (problem.status === 403) {
      await ask(request("AdminService/History", { since_ms: Date.now() }));
      return "monitor";
    }
    if (problem.status < 500) throw problem; // else it is the database that fails
  }
  return "manage";
}

/** `why` is for whoever did not ask for it. */
export function signOut(why = "") {
  Object.assign(session, { token: "", access: "" });
  sessionStorage.removeItem(KEPT);
  dispatchEvent(new CustomEvent("signedout", { detail: why }));
}

/** Whether our credential allows what needs this right: observe, manage or keys. */
export function can(right) {
  if (right === "observe") return session.access !== "";
  return session.access === "manage" || (session.access === "anonymous" && right !== "keys");
}
