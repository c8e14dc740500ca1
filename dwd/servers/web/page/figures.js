// Human-readable number formatting.

const BYTES = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];

export function bytes(value) {
  let unit = 0;
  let left = Math.abs(value);
  while (left >= 1024 && unit < BYTES.length - 1) {
    left /= 1024;
    unit += 1;
  }
  const digits = unit === 0 || left >= 100 ? 0 : 1;
  return `${value < 0 ? "-" : ""}${left.toFixed(digits)} ${BYTES[unit]}`;
}

export const rate = (value) => `${bytes(value)}/s`;

export function count(value) {
  if (value >= 1e6) return `${(value / 1e6).toFixed(1)} M`;
  if (value >= 1e4) return `${(value / 1e3).toFixed(1)} k`;
  if (value < 1) return String(Number(value.toFixed(2)));
  return value >= 100 || Number.isInteger(value) ? value.toFixed(0) : value.toFixed(1);
}

export const perSecond = (value) => `${count(value)}/s`;

export function latency(seconds) {
  if (seconds === null) return "none";
  if (seconds < 0.001) return `${(seconds * 1e6).toFixed(0)} µs`;
  if (seconds < 1) return `${(seconds * 1e3).toFixed(seconds < 0.01 ? 1 : 0)} ms`;
  return `${seconds.toFixed(1)} s`;
}

export function duration(seconds) {
  const whole = Math.round(seconds);
  if (whole < 60) return `${whole} s`;
  if (whole < 3600) return `${Math.floor(whole / 60)} min`;
  if (whole < 86400) return `${Math.floor(whole / 3600)} h ${Math.floor((whole % 3600) / 60)} min`;
  const days = Math.floor(whole / 86400);
  return days < 60 ? `${days} d ${Math.floor((whole % 86400) / 3600)} h` : `${days} d`;
}

export const since = (now, time) => duration(Math.max(0, now - time));

export const share = (part, whole) => (whole > 0 ? Math.min(1, Math.max(0, part / whole)) : 0);

export const percent = (part) => (part > 0 && part < 0.001 ? "<0.1%" : `${(part * 100).toFixed(part > 0 && part < 0.1 ? 1 : 0)}%`);

export const clock = (time) =>
  new Date(time * 1000).toLocaleTimeString([], { hour: "2-digit", minute: "2-digit", second: "2-digit", hour12: false });

export const many = (number, one, several = `${one}s`) => `${count(number)} ${number === 1 ? one : several}`;

const TIME_FORMAT = new Intl.DateTimeFormat([], { dateStyle: "medium", timeStyle: "short" });

export const dateTime = (seconds) => TIME_FORMAT.format(seconds * 1000);
