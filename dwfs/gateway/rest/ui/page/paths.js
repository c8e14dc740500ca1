// File names are arbitrary bytes. The page holds each name percent-encoded, and a path as an array of such names.

const encoder = new TextEncoder();
const UNPRINTABLE = /\\|(?! )[\p{C}\p{Z}]/gu;
const UTF8_SEQUENCE = /%[cd].%[89ab].|%e.(?:%[89ab].){2}|%f.(?:%[89ab].){3}|%../gi;

const hex = (number, digits) => number.toString(16).padStart(digits, "0");

function encodeByte(byte) {
  const character = String.fromCharCode(byte);
  return /[\w.~-]/.test(character) ? character : `%${hex(byte, 2).toUpperCase()}`;
}

const encodeText = (text) => [...encoder.encode(text)].map(encodeByte).join("");

/** Reject the names that a browser would resolve in a URL, which would then address something else. */
function checked(name) {
  if (["", ".", ".."].includes(name) || name.includes("%2F")) throw new Error('A name must not be "." or "..", or contain "/".');
  return name;
}

/** Encode a name that the user has typed or chosen. */
export const nameOf = (text) => checked(encodeText(text));

/** Parse the percent-encoded path of a URL. */
export function parsePath(text) {
  const normalize = (part, byte) => (byte ? encodeByte(parseInt(byte, 16)) : encodeText(part));
  return text.split("/").filter(Boolean).map((name) => checked(name.replace(/%([0-9a-f]{2})|[^]/giu, normalize)));
}

/** Parse a path in an admin report, which has the escapes of dwd/model/escaping.py. */
export function parseReportedPath(text) {
  const encode = (part, byte, short, long) => {
    if (byte) return `%${byte}`;
    if (short || long) return encodeText(String.fromCodePoint(parseInt(short ?? long, 16)));
    return part === "/" ? part : encodeText(part === "\\\\" ? "\\" : part);
  };
  return parsePath(text.replace(/\\\\|\\x([0-9a-f]{2})|\\u([0-9a-f]{4})|\\U([0-9a-f]{8})|[^]/gu, encode));
}

/** Escape backslashes and invisible characters, such as those that reverse the text direction. */
export function shownText(text) {
  return text.replace(UNPRINTABLE, (character) => {
    const point = character.codePointAt(0);
    if (character === "\\") return "\\\\";
    return point < 0x80 ? `\\x${hex(point, 2)}` : point < 0x10000 ? `\\u${hex(point, 4)}` : `\\U${hex(point, 8)}`;
  });
}

/** Return a name for display. A byte that is not UTF-8 appears as \xNN. */
export function shownName(name) {
  return name.replace(UTF8_SEQUENCE, (sequence) => {
    try {
      return shownText(decodeURIComponent(sequence));
    } catch {
      return sequence.toLowerCase().replaceAll("%", "\\x");
    }
  });
}

export const shownPath = (path) => `/${path.map(shownName).join("/")}`;

/** Return a path followed by a query. Empty parameters are omitted. */
export function located(path, parameters = {}) {
  const query = new URLSearchParams(Object.entries(parameters).filter(([, value]) => value)).toString();
  return `/${path.join("/")}${query && `?${query}`}`;
}
