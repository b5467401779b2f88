// Numbers and times for people.

const whole = new Intl.NumberFormat("en");
const small = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });

export const count = (number) => (number === null || number === undefined ? "–" : whole.format(number));

export function bytes(number) {
  if (number === null || !Number.isFinite(number)) return "–";
  for (const [size, unit] of [[2 ** 30, "GiB"], [2 ** 20, "MiB"], [2 ** 10, "KiB"]]) {
    if (Math.abs(number) >= size) return `${small.format(number / size)} ${unit}`;
  }
  return `${whole.format(number)} B`;
}

export function rate(number) {
  if (number === null || !Number.isFinite(number)) return "–";
  return number >= 1000 ? `${small.format(number / 1000)} k/s` : `${small.format(Math.round(number * 100) / 100)}/s`;
}

const UNITS = [[86400, "d"], [3600, "h"], [60, "min"], [1, "s"]];

// The time since `ms`, in its largest whole unit: "1 min".
export function age(ms, now = Date.now()) {
  const elapsed = Math.max(0, (now - ms) / 1000);
  const [size, unit] = UNITS.find(([each]) => elapsed >= each) ?? UNITS.at(-1);
  return `${Math.floor(elapsed / size)} ${unit}`;
}

// A duration: "1.25 ms", "2 min", "1 h 30 min".
export function seconds(number) {
  if (number === null || number === undefined || Number.isNaN(number)) return "–";
  if (number === Infinity) return "unknown";
  if (number === 0) return "0 s";
  if (number >= 60) {
    const at = UNITS.findIndex(([size]) => number >= size);
    const [[size, unit], [minorSize, minorUnit]] = UNITS.slice(at);
    const minor = Math.floor((number % size) / minorSize);
    return `${Math.floor(number / size)} ${unit}${minor ? ` ${minor} ${minorUnit}` : ""}`;
  }
  for (const [size, unit] of [[1, "s"], [1e-3, "ms"], [1e-6, "µs"]]) {
    if (number >= size) return `${small.format(number / size)} ${unit}`;
  }
  return `${number.toExponential(1)} s`;
}

export const time = (ms) => new Date(ms).toLocaleString([], { dateStyle: "medium", timeStyle: "medium" });
export const clock = (ms) => new Date(ms).toLocaleTimeString();
// With the date, unless it is today.
export const moment = (ms) => (new Date(ms).toDateString() === new Date().toDateString() ? clock(ms) : time(ms));

// When a key expires, as of the read.
export const expiry = ({ ttl_ms: ms }) => (ms === null ? "never" : `in ${seconds(ms / 1000)}`);

// Milliseconds since 1970 of a stamp.
export const stampMs = (stamp) => Number(stamp.split(".", 1)[0]);

export const plural = (number, one, many = `${one}s`) => `${count(number)} ${number === 1 ? one : many}`;

// "a", "a and b", "a, b and c"
export const listed = (words) => [words.slice(0, -1).join(", "), words.at(-1)].filter(Boolean).join(" and ");

// A chance by its nines (3 is 99.9 %), with enough digits to distinguish it from 1; null is 1 itself.
export function chance(nines) {
  if (nines === null) return "100 %";
  if (nines < 9) {
    const decimals = Math.max(2, Math.ceil(nines) - 1);
    // The chance is rounded down, as by `kv odds`. Only twelve digits of its complement are exact.
    const loss = Math.ceil((10 ** (2 + decimals - nines)).toPrecision(12)) / 10 ** decimals;
    return `${(100 - loss).toFixed(decimals)} %`;
  }
  const [digits, exponent] = (10 ** -nines).toExponential(1).split("e");
  return `1 − ${digits}·10${exponent.replace(/./g, (sign) => (sign === "-" ? "⁻" : "⁰¹²³⁴⁵⁶⁷⁸⁹"[sign]))}`;
}
