// Formats and parses times, durations, numbers and sizes.

import { h } from "./dom.js";

const SECOND = 1000, MINUTE = 60 * SECOND, HOUR = 60 * MINUTE, DAY = 24 * HOUR;
const UNITS = { ms: 1, s: SECOND, m: MINUTE, h: HOUR, d: DAY, w: 7 * DAY };

const LAST = Date.UTC(9999, 11, 31); // later times are clamped to this, because Date cannot hold all of them

let ahead = 0;

/**
 * Adjusts the offset to the broker's clock, by which all ages are computed.
 *
 * `brokerMs` is a response's Date header, in whole seconds, and the request was sent at `sentMs`. That gives
 * a range for the offset. The offset is only clamped to that range, so a slow response does not spoil a
 * better estimate.
 */
export function setClock(brokerMs, sentMs) {
  ahead = Math.min(Math.max(ahead, brokerMs - Date.now()), brokerMs + SECOND - sentMs);
}

export const now = () => Date.now() + ahead;

/** How times are shown: relative, local or utc. */
export const times = {
  get mode() {
    return localStorage.getItem("mqlite.times") ?? "relative";
  },
  set mode(mode) {
    localStorage.setItem("mqlite.times", mode);
  },
};

/** Renders a time in epoch milliseconds in the selected mode. Its tooltip shows local time and UTC. */
export function time(ms) {
  if (!ms) return h("span.quiet", "never");
  const at = new Date(Math.min(ms, LAST));
  const texts = { relative: relative(ms), local: local(at), utc: utc(at) };
  return h("time", { datetime: at.toISOString(), title: `${local(at)} · ${utc(at)}` }, texts[times.mode]);
}

function relative(ms) {
  const distance = ms - now();
  if (Math.abs(distance) < SECOND) return "now";
  const seconds = Math.round(Math.abs(distance) / SECOND) * SECOND;
  return distance < 0 ? `${duration(seconds)} ago` : `in ${duration(seconds)}`;
}

const two = (number) => String(number).padStart(2, "0");

function local(at) {
  const day = `${at.getFullYear()}-${two(at.getMonth() + 1)}-${two(at.getDate())}`;
  return `${day} ${two(at.getHours())}:${two(at.getMinutes())}:${two(at.getSeconds())}`;
}

const utc = (at) => `${at.toISOString().slice(0, 19).replace("T", " ")} UTC`;

/** Formats a time in a time zone, by default the browser's. */
export function inZone(ms, timeZone) {
  const year = ms - now() > 300 * DAY ? "numeric" : undefined;
  const shape = { weekday: "short", day: "numeric", month: "short", year, hour: "2-digit", minute: "2-digit" };
  try {
    return new Intl.DateTimeFormat("en-GB", { ...shape, timeZone }).format(ms);
  } catch {
    return "unknown"; // this browser does not know the zone
  }
}

/** Formats hours and minutes, for the axes of charts. */
export function clock(ms) {
  const at = new Date(ms);
  if (times.mode === "utc") return utc(at).slice(11, 16);
  return `${two(at.getHours())}:${two(at.getMinutes())}`;
}

/** Formats a duration with at most two units: "340 ms", "12 s", "4 min", "2 h 5 min", "3 d 4 h". */
export function duration(ms) {
  if (ms === null || ms === undefined) return "unknown";
  if (ms < 10) return `${Math.round(ms * 100) / 100} ms`;
  if (ms < SECOND) return `${Math.round(ms)} ms`;
  if (ms < MINUTE) return `${ms < 10 * SECOND ? Math.round(ms / 100) / 10 : Math.round(ms / SECOND)} s`;
  if (ms < HOUR) return `${Math.floor(ms / MINUTE)} min`;
  const [large, small] = ms < DAY ? [[HOUR, "h"], [MINUTE, "min"]] : [[DAY, "d"], [HOUR, "h"]];
  const rest = Math.floor((ms % large[0]) / small[0]);
  return `${Math.floor(ms / large[0])} ${large[1]}${rest ? ` ${rest} ${small[1]}` : ""}`;
}

// In many countries, 10.000 means ten thousand.
const THOUSANDS = /\.000(?!\d)/;

/** Parses a plain whole number, or with `fraction` any finite one. Returns NaN if it is invalid or ambiguous. */
export function readNumber(text, fraction = false) {
  const shape = fraction ? /^[+-]?\d*\.?\d+(e-\d+)?$/ : /^[+-]?\d+$/;
  return shape.test(text.trim()) && !THOUSANDS.test(text) && Number.isFinite(Number(text)) ? Number(text) : NaN;
}

/** Parses a duration in the command line's syntax, such as 500ms, 1h30m or 7d. Returns NaN if it is invalid.
 * A plain 0 needs no unit. */
export function readDuration(text) {
  const trimmed = text.trim();
  if (trimmed === "0") return 0;
  if (!/^(\d+(\.\d+)?(ms|[smhdw]))+$/.test(trimmed) || THOUSANDS.test(trimmed)) return NaN;
  const parts = trimmed.matchAll(/(\d+(?:\.\d+)?)(ms|[smhdw])/g);
  const ms = Math.round([...parts].reduce((sum, [, number, unit]) => sum + number * UNITS[unit], 0));
  return Number.isSafeInteger(ms) ? ms : NaN;
}

/** The inverse of `readDuration`. */
export function writeDuration(ms) {
  let text = "";
  for (const unit of ["d", "h", "m", "s", "ms"]) {
    const number = Math.floor(ms / UNITS[unit]);
    if (number) text += number + unit;
    ms -= number * UNITS[unit];
  }
  return text || "0";
}

const whole = new Intl.NumberFormat("en");
const short = new Intl.NumberFormat("en", { notation: "compact", maximumFractionDigits: 1 });

/** Formats a number as 12,345. */
export const count = (number) => number === null || number === undefined ? "unknown" : whole.format(number);

/** Formats a number with a noun: "1 queue", "1,200 queues". */
export const counted = (number, word) => `${count(number)} ${word}${number === 1 ? "" : "s"}`;

/** Formats a number as 12.3K. */
export const brief = (number) => number === null || number === undefined ? "unknown" : short.format(number);

export function bytes(number) {
  if (number === null || number === undefined) return "unknown";
  let size = number, unit = "B";
  for (const next of ["KiB", "MiB", "GiB", "TiB"]) {
    if (size < 1024) break;
    [size, unit] = [size / 1024, next];
  }
  return `${size < 10 && unit !== "B" ? size.toFixed(1) : Math.round(size)} ${unit}`;
}
