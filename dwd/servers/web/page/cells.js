// The contents of table cells that several pages use.

import { make, mark, say, sayWithCode } from "./dom.js";

export function gauge(cell) {
  if (cell.firstElementChild === null) cell.append(make("div", { class: "bar", "aria-hidden": "true" }, make("span")), make("span"));
}

export function fill(bar, part) {
  bar.firstElementChild.style.width = `${(part * 100).toFixed(1)}%`;
  mark(bar, "data-level", part > 0.95 ? "error" : part > 0.85 ? "warning" : "ok");
}

export function chip(cell, text, level) {
  if (cell.firstElementChild === null) cell.append(make("span", { class: "chip" }));
  say(cell.firstElementChild, text);
  mark(cell.firstElementChild, "data-level", level);
}

export function none(place, text) {
  if (place.querySelector(".none") === null) place.replaceChildren(make("p", { class: "faint none" }));
  sayWithCode(place.firstElementChild, text);
}

export const capitalized = (text) => text.charAt(0).toUpperCase() + text.slice(1);
