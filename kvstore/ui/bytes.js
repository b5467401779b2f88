// Keys and values are bytes. Here they are "byte strings": strings of which each character is one byte (0 to 255), so
// that they compare, cut and join as bytes do.

const strict = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

export function fromText(text) {
  return fromArray(new TextEncoder().encode(text));
}

export function fromArray(array) {
  let text = "";
  for (let at = 0; at < array.length; at += 8192) text += String.fromCharCode(...array.subarray(at, at + 8192));
  return text;
}

export function toArray(bytes) {
  const array = new Uint8Array(bytes.length);
  for (let at = 0; at < bytes.length; at++) array[at] = bytes.charCodeAt(at);
  return array;
}

export const fromBase64 = (text) => atob(text);

// The bytes as text, or null if they are not UTF-8.
export function textOf(bytes) {
  try {
    return strict.decode(toArray(bytes));
  } catch {
    return null;
  }
}

// A field of a JSON response: `name`, or base64 under `name_base64`.
export function member(body, name) {
  return name in body ? fromText(body[name]) : fromBase64(body[`${name}_base64`] ?? "");
}

// As a part of a path or a query.
export function encoded(bytes) {
  return bytes.replace(/[^A-Za-z0-9_.~-]/g, (char) => "%" + char.charCodeAt(0).toString(16).padStart(2, "0"));
}

export function decoded(text) {
  return text.replace(/%([0-9A-Fa-f]{2})/g, (_, hex) => String.fromCharCode(parseInt(hex, 16)));
}

// Invisible characters and bidirectional controls are escaped, and so are spaces at either end.
const UNSEEN = /^\s+|\s+$|[\u0000-\u001f\u007f-\u009f\u00ad\u200b-\u200f\u2028-\u202e\u2060-\u206f\ufeff]/g;
const UNSEEN_BYTES = /^ +| +$|[^\x20-\x7e]/g;

const escaper = (mark, digits) => (found) =>
  [...found].map((char) => mark + char.charCodeAt(0).toString(16).padStart(digits, "0")).join("");

export function shown(bytes) {
  return textOf(bytes)?.replace(UNSEEN, escaper("\\u", 4)) ?? bytes.replace(UNSEEN_BYTES, escaper("\\x", 2));
}

// Like `shown`, but of `bytesMax` bytes at most. The cut does not split a character.
export function preview(bytes, bytesMax) {
  if (bytes.length <= bytesMax) return shown(bytes);
  const head = bytes.slice(0, bytesMax).replace(/[\xc0-\xff][\x80-\xbf]{0,3}$/, "");
  return `${shown(head.replace(/ +$/, ""))}…`;
}

const lenient = new TextDecoder();

// For comparing without regard to case, in any script.
export const folded = (bytes) => lenient.decode(toArray(bytes)).normalize().toUpperCase();

// The first byte string after all that begin with `prefix`; "" if there is none.
export function prefixEnd(prefix) {
  const kept = prefix.replace(/\xff+$/, "");
  return kept && kept.slice(0, -1) + String.fromCharCode(kept.charCodeAt(kept.length - 1) + 1);
}

export function hexOf(bytes) {
  let text = "";
  for (let at = 0; at < bytes.length; at++) text += bytes.charCodeAt(at).toString(16).padStart(2, "0");
  return text;
}

// Parses hexadecimal digits; null if they are invalid.
export function fromHex(text) {
  const digits = text.replace(/\s+/g, "");
  if (!/^([0-9a-f]{2})*$/i.test(digits)) return null;
  return digits.replace(/../g, (pair) => String.fromCharCode(parseInt(pair, 16)));
}

// Lines of offset, sixteen bytes and their printable characters.
export function hexDump(bytes) {
  const lines = [];
  for (let at = 0; at < bytes.length; at += 16) {
    const part = bytes.slice(at, at + 16);
    const pairs = hexOf(part).replace(/../g, "$& ").replace(/^(.{24})/, "$1 ").padEnd(50);
    lines.push(`${at.toString(16).padStart(8, "0")}  ${pairs}${part.replace(/[^\x20-\x7e]/g, ".")}`);
  }
  return lines.join("\n");
}
