// SVG time-series charts. The style sheet sets the colors; the pointer or arrow keys select a sample.

import { draw, make, mark, say } from "./dom.js";
import { clock } from "./figures.js";

const HEIGHT = 132;
const MARGIN = { left: 74, right: 8, top: 8, bottom: 20 };
const STEPS = 3;

/** Return the y-axis maximum: the smallest value that covers `most` in STEPS equal, round steps. */
function ceiling(most, base) {
  if (!(most > 0)) return 0;
  const power = Math.max(base === 1024 ? 1 : 0, base ** Math.floor(Math.log(most / STEPS) / Math.log(base)));
  const factors = base === 1024 ? [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024] : [1, 2, 5, 10];
  const step = factors.map((factor) => factor * power).find((one) => one * STEPS >= most * 0.999);
  return step * STEPS;
}

export class Chart {
  /** Each of `lines` is [column, label]. `base` is 1024 for bytes and 10 otherwise. */
  constructor(title, lines, show, base = 10) {
    this.lines = lines;
    this.show = show;
    this.base = base;
    this.cursor = null; // index of the selected sample; null selects the latest
    this.values = lines.map(() => make("output", { class: "value" }));
    const legend = lines.map(([, name], index) =>
      make("li", {}, make("span", { class: `swatch line-${index}`, "aria-hidden": "true" }), make("span", { text: name }), this.values[index]),
    );
    this.when = make("span", { class: "faint when" });
    this.drawing = draw("svg", { class: "chart", height: HEIGHT, tabindex: "0", role: "img" });
    this.element = make(
      "figure",
      {},
      make("figcaption", {}, make("h3", { text: title }), this.when),
      this.drawing,
      make("ul", { class: "legend" }, ...legend),
    );
    this.title = title;
    this.grid = draw("g", { class: "grid" });
    this.paths = lines.map((_, index) => draw("path", { class: `line line-${index}` }));
    this.pointer = draw("line", { class: "pointer", y1: MARGIN.top, y2: HEIGHT - MARGIN.bottom });
    this.drawing.append(this.grid, ...this.paths, this.pointer);
    this.drawing.addEventListener("pointermove", (event) => this.point(event.offsetX));
    this.drawing.addEventListener("pointerleave", () => this.move(null));
    this.drawing.addEventListener("blur", () => this.move(null));
    this.drawing.addEventListener("keydown", (event) => this.key(event));
    new ResizeObserver(() => this.redraw()).observe(this.drawing);
  }

  /** Plot the samples from time `start` to time `end`. */
  update(samples, start, end) {
    this.samples = samples;
    this.start = start;
    this.end = end;
    this.first = samples.time.findIndex((time) => time >= start);
    if (this.first < 0) this.first = samples.time.length;
    this.redraw();
  }

  x(time) {
    return MARGIN.left + ((time - this.start) / (this.end - this.start)) * this.width;
  }

  y(value) {
    const share = this.top ? value / this.top : 0;
    return MARGIN.top + (1 - share) * (HEIGHT - MARGIN.top - MARGIN.bottom);
  }

  redraw() {
    const all = this.drawing.clientWidth;
    if (this.samples === undefined || all === 0) return;
    this.width = all - MARGIN.left - MARGIN.right;
    mark(this.drawing, "viewBox", `0 0 ${all} ${HEIGHT}`);
    const columns = this.lines.map(([name]) => this.samples[name]);
    let most = 0;
    for (const column of columns) for (let i = this.first; i < column.length; i += 1) most = Math.max(most, column[i] ?? 0);
    this.top = ceiling(most, this.base);
    this.rule();
    columns.forEach((column, index) => mark(this.paths[index], "d", this.path(column)));
    this.read();
  }

  /** Return the SVG path of a series, with gaps where samples are missing. */
  path(column) {
    const parts = [];
    let last = null;
    for (let i = this.first; i < column.length; i += 1) {
      const value = column[i];
      if (value === null) {
        last = null;
        continue;
      }
      const time = this.samples.time[i];
      const joined = last !== null && time - last < 20;
      const at = `${this.x(time).toFixed(1)} ${this.y(value).toFixed(1)}`;
      parts.push(joined ? `L${at}` : `M${at}h0.1`);
      last = time;
    }
    return parts.join("");
  }

  rule() {
    const marks = [];
    for (let step = 0; step <= (this.top ? STEPS : 0); step += 1) {
      const value = (this.top * step) / STEPS;
      const y = this.y(value);
      marks.push(draw("line", { x1: MARGIN.left, x2: MARGIN.left + this.width, y1: y, y2: y }));
      const label = draw("text", { x: MARGIN.left - 8, y: y + 4, "text-anchor": "end" });
      label.textContent = step === 0 ? "0" : this.show(value);
      marks.push(label);
    }
    for (const [share, anchor] of [[0, "start"], [0.5, "middle"], [1, "end"]]) {
      const x = MARGIN.left + share * this.width;
      const label = draw("text", { x, y: HEIGHT - 4, "text-anchor": anchor });
      label.textContent = clock(this.start + share * (this.end - this.start)).slice(0, 5);
      marks.push(label);
    }
    this.grid.replaceChildren(...marks);
  }

  /** Update the legend and ARIA label with the values at the cursor. */
  read() {
    const length = this.samples.time.length;
    const at = this.cursor === null ? length - 1 : Math.min(this.cursor, length - 1);
    const has = at >= this.first && at >= 0;
    this.lines.forEach(([name], index) => {
      const value = has ? this.samples[name][at] : null;
      say(this.values[index], value === null ? "–" : this.show(value));
    });
    const pointed = this.cursor !== null && has;
    say(this.when, pointed ? `at ${clock(this.samples.time[at])}` : "now");
    mark(this.pointer, "class", pointed ? "pointer on" : "pointer");
    if (pointed) {
      mark(this.pointer, "x1", this.x(this.samples.time[at]));
      mark(this.pointer, "x2", this.x(this.samples.time[at]));
    }
    const told = this.lines.map(([, name], index) => `${name} ${this.values[index].textContent}`).join(", ");
    mark(this.drawing, "aria-label", `${this.title}, ${this.when.textContent}: ${told}. Use the left and right arrow keys to select a sample.`);
  }

  point(x) {
    if (this.samples === undefined) return;
    const time = this.start + ((x - MARGIN.left) / this.width) * (this.end - this.start);
    let best = null;
    for (let i = this.first; i < this.samples.time.length; i += 1) {
      if (best === null || Math.abs(this.samples.time[i] - time) < Math.abs(this.samples.time[best] - time)) best = i;
    }
    this.move(best);
  }

  key(event) {
    if (this.samples === undefined) return;
    const last = this.samples.time.length - 1;
    const now = this.cursor ?? last;
    const moves = { ArrowLeft: now - 1, ArrowRight: now + 1, Home: this.first, End: last, Escape: null };
    if (!(event.key in moves) || last < this.first) return;
    event.preventDefault();
    const to = moves[event.key];
    this.move(to === null ? null : Math.max(this.first, Math.min(last, to)));
  }

  move(to) {
    this.cursor = to;
    if (this.samples !== undefined) this.read();
  }
}
