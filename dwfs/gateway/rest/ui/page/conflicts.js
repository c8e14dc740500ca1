// The unresolved conflicts between regions, with the actions that the user's role allows.

import { admin, download } from "./api.js";
import { ask, attempt, button, notify } from "./controls.js";
import { byId, make, say, sayWithCode } from "./dom.js";
import { bytes, dateTime, many } from "./figures.js";
import { parseReportedPath } from "./paths.js";

const CAUSES = {
  name: ({ region, loser }) => `Regions ${loser} and ${region} both used this name`,
  content: ({ region, loser }) => `Regions ${loser} and ${region} both changed this file`,
  removal: () => "One region deleted this file while another changed it",
  branch: ({ loser }) => `Region ${loser} had not replicated these changes when another region became the primary`,
};

let list = null; // the list on display; responses for an earlier one are discarded

export async function showConflicts(session) {
  clearConflicts();
  document.title = "Conflicts";
  list = { session, after: "", count: 0 };
  if (session.commands.includes("conflict ls")) await load(list);
  else say(byId("conflicts-summary"), "Your role may not list conflicts. That requires the role viewer, auditor, operator or admin.");
}

export function clearConflicts() {
  list = null;
  byId("conflict-list").replaceChildren();
  byId("more-conflicts").hidden = true;
  say(byId("conflicts-summary"), "");
}

const refresh = () => list && showConflicts(list.session);

async function load(opened) {
  byId("more-conflicts").hidden = true;
  const report = await admin("conflict ls", { after: opened.after });
  if (opened !== list) return;
  const { commands } = opened.session;
  const branchOf = ({ id }) => report.branches.find((branch) => branch.id === id);
  byId("conflict-list").append(...report.conflicts.map((conflict) => item(conflict, branchOf(conflict), commands)));
  opened.count += report.conflicts.length;
  opened.after = report.conflicts.at(-1)?.id;
  byId("more-conflicts").hidden = !report.more;
  const sentences = [
    opened.count ? `${report.more ? "More than " : ""}${many(opened.count, "unresolved conflict")}.` : "No unresolved conflicts.",
    opened.count && !commands.includes("conflict resolve") && "Comparing and resolving them requires the role admin.",
    report.lost_updates && `The policy last-write-wins has discarded ${many(report.lost_updates, "version")}.`,
    report.warning && `Warning: ${report.warning}.`,
  ];
  say(byId("conflicts-summary"), sentences.filter(Boolean).join(" "));
}

// ---- rendering ----

function item(conflict, branch, commands) {
  const { id, kind, time, kept, winner } = conflict;
  const comparison = make("div", { "aria-live": "polite" });
  const actions = commands.includes("conflict resolve") ? choices(conflict) : [];
  if (winner && commands.includes("conflict diff")) {
    actions.unshift(button({ text: "Compare" }, "compare the versions", () => compare(id, comparison)));
  }
  const versions = winner ? [version("Winner", winner), version(`Loser, from ${conflict.loser}`, kept)] : [version("Preserved file", kept)];
  return make(
    "li",
    { class: "conflict" },
    make("h3", { text: (winner ?? kept).path }),
    make("p", { class: "faint", text: `${CAUSES[kind](conflict)}. ${dateTime(time)}, conflict ${id}.` }),
    make("div", { class: "versions" }, ...(kind === "branch" ? [branchDetails(kept, branch)] : versions)),
    make("p", { class: "controls" }, ...actions),
    comparison,
  );
}

function version(title, { path, size, modified, uid }) {
  return make(
    "div",
    {},
    make("p", {}, make("strong", { text: title })),
    button({ class: "link", text: path, title: "Download" }, `download ${path}`, () => download(parseReportedPath(path))),
    make("p", { class: "faint", text: `${bytes(size)}, modified ${dateTime(modified)}, uid ${uid}` }),
  );
}

function branchDetails({ size }, { node, advice, files, more }) {
  const text = make("p");
  sayWithCode(text, `${bytes(size)} on node ${node}: ${advice}`);
  const names = [...files, ...(more ? ["…"] : [])].map((name) => make("li", { text: name }));
  return make("div", {}, text, make("details", {}, make("summary", { text: "Files" }), make("ul", { class: "evidence" }, ...names)));
}

async function compare(id, place) {
  const { differ_at: offset, lines } = await admin("conflict diff", { conflict: id });
  const text = offset === null ? "The two files have the same contents." : `The files first differ at byte ${offset}.`;
  const rows = lines.map((line) => make("span", { "data-sign": line[0], text: line }));
  place.replaceChildren(rows.length ? make("pre", { class: "diff", tabindex: "0" }, ...rows) : make("p", { class: "none", text }));
}

// ---- resolution ----

function choices(conflict) {
  const { kind, kept, winner } = conflict;
  const choice = (text, keep, effect) => button({ text }, "resolve the conflict", () => resolve(conflict, { keep }, text, effect));
  if (kind === "branch") return [choice("Discard branch", "winner", `Permanently delete all files in ${kept.path}?`)];
  const replace = button({ text: "Use another file" }, "resolve the conflict", () => takeOther(conflict));
  if (!winner) {
    return [choice("Keep file", "both", `Keep ${kept.path}?`), choice("Delete file", "winner", `Permanently delete ${kept.path}?`), replace];
  }
  return [
    choice("Keep winner", "winner", `Keep ${winner.path} and permanently delete ${kept.path}?`),
    choice("Keep loser", "loser", `Permanently replace ${winner.path} with ${kept.path}?`),
    choice("Keep both", "both", `Keep both ${winner.path} and ${kept.path}?`),
    replace,
  ];
}

async function takeOther(conflict) {
  const { path } = conflict.winner ?? conflict.kept;
  const text = "Path of the file to use, such as a merged version, from the root of the volume:";
  const take = await ask({ title: "Use another file", text, accept: "Continue", value: path.slice(0, path.lastIndexOf("/") + 1) });
  if (take === null) return;
  await resolve(conflict, { take }, "Use this file", `Move ${take} to ${path} and permanently delete the conflicting versions?`);
}

/** Check the choice with a dry run, so that the user confirms only one that is possible, and then apply it. */
async function resolve({ id }, choice, title, effect) {
  await admin("conflict resolve", { conflict: id, ...choice, dry_run: true });
  if ((await ask({ title, text: effect, accept: title })) === null) return;
  await admin("conflict resolve", { conflict: id, ...choice }, { confirmed: true });
  notify(`Resolved conflict ${id}.`);
  await refresh();
}

byId("refresh-conflicts").onclick = () => attempt("list the conflicts", refresh);
byId("more-conflicts").onclick = () => attempt("list the conflicts", () => load(list));
