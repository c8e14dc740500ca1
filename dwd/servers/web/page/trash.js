// The trash. Listing it names files and is audited, so the list is renewed only on request.

import { ask, field, listed, notify, offer, rowActions } from "./actions.js";
import { none } from "./cells.js";
import { change, latest, may, reload } from "./commands.js";
import { byId, make, say, table } from "./dom.js";
import { bytes, count, dateTime, many } from "./figures.js";

let directory = "/";

export function showTrash() {
  const place = byId("trash");
  const status = latest("trash status").report;
  offer(byId("trash-period"), "trash set", () => setPeriod(status));
  byId("trash-search").hidden = !may("trash ls");
  const report = listed(place, "trash ls", { poll: false, parameters: { path: directory, all: directory !== "/" } });
  const partial = report?.entries_total > report?.entries.length ? ` The newest ${report.entries.length} of ${count(report.entries_total)} entries are listed.` : "";
  const period = status?.enabled ? `Removed files are kept for ${many(status.days, "day")}.` : "The trash is off: removed files are deleted at once.";
  const size = status?.bytes ? ` The trash holds ${bytes(status.bytes)}, which counts as free space.` : "";
  say(byId("trash-about"), status ? period + size + partial : "");
  if (!report) return;
  if (report.entries.length === 0) return none(place, directory === "/" ? "Nothing to restore." : "Nothing to restore at this path.");
  const columns = [["Path", "wide"], ["Removed", "time"], ["Kept until", "time"], ["Items", "number"], ["Size", "number"], ["Actions", "actions"]];
  table(place, "Trash", columns, report.entries, (row) => `${row.id} ${row.path}`, (cells, row) => {
    say(cells[0], row.type === "directory" ? `${row.path}/` : row.path);
    say(cells[1], dateTime(row.removed));
    say(cells[2], dateTime(row.expires));
    say(cells[3], count(row.items));
    say(cells[4], bytes(row.bytes));
    rowActions(cells[5], row.path, [["Restore", "trash restore", () => restore(row)]]);
  });
}

async function restore({ id, path, items, bytes: size }) {
  const report = await ask({
    title: `Restore ${path}`,
    text: `This brings back ${many(items, "item")} (${bytes(size)}). Nothing is overwritten.`,
    fields: [field("Restore to", "to", { required: "", value: path })],
    accept: "Restore",
    run: ({ to }) => change("trash restore", { path, id, to: to === path ? "" : to }),
  });
  if (report === null) return;
  const text = `Restored ${many(report.files, "file")} and ${many(report.directories, "directory", "directories")} to ${report.path}.`;
  const notes = [...report.problems, ...report.warnings].map((note) => make("li", { text: note }));
  if (notes.length === 0) return notify(text);
  const title = report.problems_total ? `The restore had ${many(report.problems_total, "problem")}` : "Restored with warnings";
  await ask({ title, text, fields: [make("ul", { class: "evidence" }, ...notes)] });
}

function setPeriod(status) {
  return ask({
    title: "Set the trash period",
    text: "It applies to files that are removed from now on. 0 turns the trash off.",
    fields: [field("Days", "days", { type: "number", min: 0, step: "any", required: "", value: status?.days || 1 })],
    accept: "Set period",
    run: ({ days }) => change("trash set", { days: Number(days) }),
  });
}

byId("trash-search").onsubmit = (event) => {
  event.preventDefault();
  directory = byId("trash-path").value.replace(/^\/?/, "/");
  reload();
};
