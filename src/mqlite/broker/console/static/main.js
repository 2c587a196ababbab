// The console's entry point, and the frame around all pages: sign-in, navigation, and the settings for times
// and colours.

import { can, RequestError, session, signIn, signOut } from "./api.js";
import { h, patch, rememberFocus } from "./dom.js";
import { time, times } from "./format.js";
import { ancestors, forget, href, open, redraw, titleOf } from "./page.js";
import { badge, empty, heading, notice, notify } from "./parts.js";
import { pages } from "./pages.js";

let page = null;
let drawing = 0, fallback = 0;

// The state of the sign-in form, which is shown only once a token turns out to be needed.
const login = { shown: false, busy: false, problem: "" };

async function enter(url, token) {
  Object.assign(login, { busy: true, problem: "" });
  redraw();
  try {
    await signIn(url, token);
    go();
  } catch (problem) {
    login.problem = problem.needsToken ? "" : problem.message;
    login.shown = true;
  }
  login.busy = false;
  redraw();
}

function go() {
  if (!session.access) return;
  const before = page;
  page = open(pages);
  if (page && allowed(page)) page.refresh();
  redraw();
  if (before && page !== before) document.querySelector("main")?.focus({ preventScroll: true });
  if (page !== before) requestAnimationFrame(() => scrollTo(0, history.state?.scroll ?? 0));
}

const allowed = ({ definition }) => can(definition.needs ?? "observe");

function draw() {
  cancelAnimationFrame(drawing);
  clearTimeout(fallback);
  drawing = 0;
  const restoreFocus = rememberFocus();
  patch(document.getElementById("console"), session.access ? frame() : signInPage());
  restoreFocus();
  document.title = session.access && page ? `${titleOf(page)} · mqlite` : "mqlite";
}

function frame() {
  return h(
    "div.frame",
    { class: session.card.read_only && "read-only" },
    h("a.skip", { href: "#main", onclick: skip }, "Skip to content"),
    h(
      "aside",
      h("a.brand", { href: href() }, mark(), h("b", "mqlite"), h("span.quiet", session.card.version)),
      h("nav", { "aria-label": "Pages" }, pages.filter(({ name, needs }) => name && can(needs ?? "observe")).map(menuLink)),
      settings(),
    ),
    h("main", { id: "main", tabindex: -1 }, content()),
  );
}

function skip(event) {
  event.preventDefault();
  document.getElementById("main").focus();
}

const mark = () =>
  h("svg", { viewBox: "0 0 18 16", "aria-hidden": "true" }, [18, 13, 8].map((width, row) => h("rect", { width, height: 4, y: row * 6, rx: 2 })));

function menuLink({ name, path }) {
  const here = page && page.path[0] === (path.split("/")[0] || undefined);
  return h("a", { href: href(...path.split("/").filter(Boolean)), "aria-current": here && "page" }, name);
}

function content() {
  if (!page) return empty("There is no such page", "The address may be from another version of the console.", h("a.button", { href: href() }, "Overview"));
  if (!allowed(page)) return forbidden();
  const old = page.failure && page.data;
  const trail = ancestors(pages, page).map((each) => [h("a", { href: href(...each.path) }, titleOf(each)), " / "]);
  return [
    trail.length > 0 && h("nav.trail", { "aria-label": "Breadcrumbs" }, trail),
    old && notice("warn", "Showing data from ", time(page.refreshedAt), `. ${page.failure.message}`),
    page.data ? page.definition.view(page) : waiting(),
  ];
}

const forbidden = () =>
  session.access === "anonymous"
    ? empty("Authentication is off", "Access keys cannot be managed while authentication is off.")
    : empty("Permission denied", "This page needs the permission manage.");

function waiting() {
  const title = titleOf(page);
  if (!page.failure) return [heading(title), h("div.waiting", { "aria-busy": "true" })];
  const again = h("button", { type: "button", onclick: () => page.refresh() }, "Try again");
  return [heading(title), notice("bad", page.failure.message), h("div.actions", again)];
}

/** Renders a group of toggle buttons from [[value, label], ...]. */
const choice = (label, chosen, choices, choose) =>
  h(
    "div.choice",
    { role: "group", "aria-label": label },
    choices.map(([value, word]) =>
      h("button", { type: "button", "aria-pressed": String(value === chosen), onclick: () => (choose(value), redraw()) }, word),
    ),
  );

const ROLES = { manage: "Administrator", monitor: "Monitor" };

function settings() {
  const modes = [["relative", "Relative"], ["local", "Local"], ["utc", "UTC"]];
  const themes = [["", "Auto"], ["light", "Light"], ["dark", "Dark"]];
  return h(
    "footer",
    session.card.read_only && h("div", badge("warn", "read-only")),
    choice("Times", times.mode, modes, (mode) => (times.mode = mode)),
    choice("Colours", localStorage.getItem("mqlite.theme") ?? "", themes, setTheme),
    session.token && h("div.who", h("span.quiet", ROLES[session.access]), h("button.link", { type: "button", onclick: () => signOut() }, "Sign out")),
  );
}

function setTheme(theme) {
  localStorage.setItem("mqlite.theme", theme);
  document.documentElement.dataset.theme = theme;
}

function signInPage() {
  const submit = (event) => {
    event.preventDefault();
    const { url, token } = event.target.elements;
    enter(url.value.trim(), token.value.trim());
  };
  if (!login.shown) return h("main.door");
  return h(
    "main.door",
    h(
      "form",
      { onsubmit: submit },
      h("h1", mark(), "mqlite"),
      h("div.field", h("label", { for: "token" }, "Token"), h("input", { id: "token", name: "token", type: "password", autocomplete: "off", autofocus: true })),
      h(
        "details",
        { open: Boolean(session.url) },
        h("summary", "Another broker"),
        h("div.field", h("label", { for: "url" }, "URL"), h("input", { id: "url", name: "url", value: session.url, placeholder: "https://queue.example.com" })),
      ),
      login.problem && notice("bad", login.problem),
      h("button.primary", { disabled: login.busy }, "Sign in"),
      h("p.quiet", "The token that the broker printed at its start, one of ", h("code", "MQLITE_TOKENS"), ", a monitor's, or an access key that may manage. It is kept until this tab closes."),
    ),
  );
}

addEventListener("redraw", () => {
  if (drawing) return;
  drawing = requestAnimationFrame(draw);
  // A browser without a display, such as one that prints the page, may produce no further frame.
  fallback = setTimeout(draw, 200);
});
addEventListener("hashchange", go);
// By the second click of a double click, "Pause" may have become "Resume", or a dialog may be asking again. The
// same goes for a key that is held down. The excluded buttons only change what the page shows.
const ignore = (event) => (event.preventDefault(), event.stopPropagation());
addEventListener("click", (event) => event.detail > 1 && event.target.closest("button:not(.copy, .more, th *, .choice *)") && ignore(event), { capture: true });
addEventListener("keydown", (event) => event.repeat && event.key === "Enter" && !event.target.matches("textarea") && ignore(event), { capture: true });
// Show the errors of requests that no form or dialog handles.
addEventListener("unhandledrejection", (event) => {
  if (!(event.reason instanceof RequestError)) return;
  event.preventDefault();
  notify(event.reason.message, "bad");
});
addEventListener("keydown", (event) => {
  if (event.key !== "/" || event.target.matches("input, textarea, select")) return;
  const search = document.querySelector('[type="search"]');
  if (search) (search.focus(), event.preventDefault());
});
addEventListener("scrollend", () => history.replaceState({ scroll: scrollY }, ""));
addEventListener("signedout", ({ detail: why }) => {
  forget();
  page = null;
  Object.assign(login, { shown: true, problem: why });
  redraw();
});
document.addEventListener("visibilitychange", () => (document.hidden ? page?.stop() : page?.refresh()));

history.scrollRestoration = "manual";
setTheme(localStorage.getItem("mqlite.theme") ?? "");
enter(session.url, session.token);
