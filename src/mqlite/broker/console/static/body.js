// Converts message bodies, which are base64 in JSON, to and from bytes and text.

export const bytesOf = (body) => Uint8Array.from(atob(body ?? ""), (letter) => letter.charCodeAt(0));

/** Returns the body as text, or null if it is not valid UTF-8. */
export function textOf(body) {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytesOf(body));
  } catch {
    return null;
  }
}

export const bodyOf = (text) =>
  btoa(Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join(""));

const MAX_DEPTH = 100;

/** Pretty-prints JSON, or returns null if it is invalid or nested too deeply. It works on tokens, because
 * parsing would round large numbers. */
export function indented(text) {
  try {
    JSON.parse(text);
  } catch {
    return null;
  }
  const words = [];
  let depth = 0, before = ":";
  const begin = () => `\n${"  ".repeat(depth)}`;
  for (const [token] of text.matchAll(/"[^"\\]*(?:\\.[^"\\]*)*"|[{}[\],:]|[^\s"{}[\],:]+/g)) {
    const opened = before === "{" || before === "[";
    const closes = token === "}" || token === "]";
    if (closes) depth -= 1;
    if (closes !== opened || before === ",") words.push(begin());
    words.push(token === ":" ? ": " : token);
    if (token === "{" || token === "[") depth += 1;
    if (depth > MAX_DEPTH) return null;
    before = token;
  }
  return words.join("");
}

/** Returns a hex dump with sixteen bytes per line, followed by their ASCII characters. */
export function hex(bytes) {
  const lines = [];
  for (let at = 0; at < bytes.length; at += 16) {
    const row = [...bytes.subarray(at, at + 16)];
    const digits = row.map((byte) => byte.toString(16).padStart(2, "0")).join(" ");
    const letters = row.map((byte) => (byte > 31 && byte < 127 ? String.fromCharCode(byte) : ".")).join("");
    lines.push(`${at.toString(16).padStart(6, "0")}  ${digits.padEnd(47)}  ${letters}`);
  }
  return lines.join("\n");
}
