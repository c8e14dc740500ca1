// Usage by directory. Measuring reads all metadata, so it happens only on request.

import { byId, make, say, table } from "./dom.js";
import { bytes, count, many, share } from "./figures.js";
import { gauge, none } from "./cells.js";

let current = "/";
let latest = 0;

async function load(path, mode) {
  const request = ++latest;
  if (mode !== "cached") say(byId("usage-about"), "Measuring…");
  let report;
  try {
    const headers = { "X-Dwfs-Path": encodeURIComponent(path), "X-Dwfs-Usage": mode };
    const answer = await fetch("usage", { method: "POST", headers });
    report = answer.ok ? await answer.json() : { error: await answer.text() };
  } catch {
    report = { error: "the node is not responding" };
  }
  if (request !== latest) return;
  if (report.error) return say(byId("usage-about"), `Not available: ${report.error}`);
  if (report.total === null) return say(byId("usage-about"), "Not measured yet.");
  show(report);
}

function show({ total, largest, more, age_s: age, warnings }) {
  const place = byId("usage");
  current = total.path;
  byId("usage-up").hidden = current === "/";
  const measured = new Date(Date.now() - age * 1000).toLocaleString();
  const notes = [...(more ? ["Smaller subdirectories are not shown."] : []), ...warnings].join(" ");
  say(byId("usage-about"), `${current} holds ${bytes(total.allocated)} in ${many(total.files, "file")}, as of ${measured}. ${notes}`);
  if (largest.length === 0) return none(place, "No subdirectories.");
  const columns = [["Directory", "wide"], ["Space", "room"], ["Files", "number"]];
  table(place, "Largest subdirectories", columns, largest, (row) => row.path, (cells, row) => {
    const open = make("button", { type: "button", class: "link", text: row.path });
    open.addEventListener("click", () => go(row.path));
    cells[0].replaceChildren(open);
    gauge(cells[1]);
    cells[1].querySelector(".bar span").style.width = `${share(row.allocated, total.allocated) * 100}%`;
    say(cells[1].lastElementChild, bytes(row.allocated));
    say(cells[2], count(row.files));
  });
}

function go(path) {
  byId("usage-about").focus(); // the button is about to disappear
  load(path, "recent");
}

export function startUsage() {
  byId("usage-measure").onclick = () => load(current, "fresh");
  byId("usage-up").onclick = () => go(current.slice(0, current.lastIndexOf("/")) || "/");
  load("/", "cached");
}
