// The file browser. The gateway lists a directory in no particular order, so the page loads a batch and sorts it.

import { admin, download, DOWNLOADS_MAX, fileUrl, request, upload } from "./api.js";
import { ask, attempt, button, fail, notify } from "./controls.js";
import { byId, make, mark, say, table } from "./dom.js";
import { bytes, dateTime, many } from "./figures.js";
import { located, nameOf, parsePath, parseReportedPath, shownName, shownPath, shownText } from "./paths.js";
import { preview } from "./preview.js";
import { share } from "./share.js";

const PAGE_ROWS = 100;
const BATCH_ENTRIES = 10000;
const ENTRIES_MAX = 200000;
const DOWNLOAD_PAUSE_MS = 200; // browsers drop downloads that begin in a burst
const COLUMNS = [["Select", "pick"], ["Name", "wide"], ["Size", "number"], ["Modified", "time"], ["Owner", ""], ["Mode", ""], ["Actions", "actions"]];
const collator = new Intl.Collator([], { numeric: true });

let listing = null; // the directory on display; responses for an earlier one are discarded
let uploading = null; // the AbortController of the uploads in progress

const linkTo = (path, snapshot) => `#files${located(path, { snapshot })}`;

/** Show the directory at an address such as "/a/b?snapshot=daily". */
export async function showFiles(address, session) {
  const [path, query] = address.split("?");
  const snapshot = new URLSearchParams(query).get("snapshot") ?? "";
  byId("filter").value = "";
  await Promise.all([open(parsePath(path), snapshot, 0), showSnapshots(snapshot, session)]);
}

export function clearFiles() {
  listing = null;
  for (const id of ["entries", "crumbs", "count"]) byId(id).replaceChildren();
  for (const id of ["selection", "upload", "new-folder", "read-only", "more-entries", "previous", "next"]) byId(id).hidden = true;
}

async function open(path, snapshot, page) {
  const opened = (listing = { path, snapshot, page, entries: [], cursor: "", matching: [], selected: new Set() });
  showPlace();
  showSelection();
  await load(opened);
}

const refresh = () => listing && open(listing.path, listing.snapshot, listing.page);

async function load(opened) {
  const wanted = opened.entries.length + BATCH_ENTRIES;
  mark(byId("files"), "aria-busy", true);
  byId("more-entries").hidden = true;
  try {
    while (opened === listing && opened.cursor !== null && opened.entries.length < wanted) {
      const page = await request("GET", fileUrl(opened.path, { op: "list", snapshot: opened.snapshot, cursor: opened.cursor }));
      opened.entries.push(...page.entries.map(described));
      opened.cursor = page.next_cursor;
    }
  } catch (error) {
    if (opened === listing) fail(`list ${shownPath(opened.path)}`, error);
  }
  if (opened !== listing) return;
  opened.entries.sort((a, b) => (b.type === "directory") - (a.type === "directory") || collator.compare(a.label, b.label));
  showEntries();
  mark(byId("files"), "aria-busy", false);
}

function described(entry) {
  const key = entry.href.slice(entry.href.lastIndexOf("/") + 1); // the exact name
  return { ...entry, key, label: shownName(key) };
}

// ---- rendering ----

function showPlace() {
  const { path, snapshot } = listing;
  const crumbs = ["Volume", ...path.map(shownName)].map((text, depth) => {
    const current = depth === path.length ? "location" : null;
    return make("li", {}, make("a", { href: linkTo(path.slice(0, depth), snapshot), "aria-current": current, text }));
  });
  byId("crumbs").replaceChildren(...crumbs);
  byId("upload").hidden = byId("new-folder").hidden = snapshot !== "";
  byId("read-only").hidden = snapshot === "";
  document.title = `${shownPath(path)} - Files`;
}

/** Offer a list of the snapshots if the user's role may list them, and otherwise a field for a name. */
async function showSnapshots(current, session) {
  const mayList = session.commands.includes("snapshot ls");
  byId("snapshot-list").hidden = !mayList;
  byId("snapshot-name").hidden = byId("snapshot-open").hidden = mayList;
  byId("snapshot-label").htmlFor = mayList ? "snapshot-list" : "snapshot-name";
  byId("snapshot-name").value = current;
  if (!mayList) return;
  const { snapshots } = await admin("snapshot ls");
  const options = snapshots.reverse().map(({ name, created }) => new Option(`${name} (${dateTime(created)})`, name));
  byId("snapshot-list").replaceChildren(new Option("None (current files)", ""), ...options);
  byId("snapshot-list").value = byId("snapshot-name").value;
}

function showEntries() {
  if (listing === null) return;
  const { entries, cursor } = listing;
  const filter = byId("filter").value.toLowerCase();
  const matching = entries.filter((entry) => entry.label.toLowerCase().includes(filter));
  listing.matching = matching;
  listing.selected = new Set(matching.filter((entry) => listing.selected.has(entry))); // never act on what the filter hides
  showSelection();
  const pages = Math.ceil(matching.length / PAGE_ROWS);
  listing.page = Math.max(0, Math.min(listing.page, pages - 1));
  const first = listing.page * PAGE_ROWS;
  const rows = matching.slice(first, first + PAGE_ROWS);
  if (rows.length) table(byId("entries"), "Directory entries", COLUMNS, rows, (entry) => entry.key, fillRow);
  else byId("entries").replaceChildren();

  let summary = pages > 1 ? `${first + 1}–${first + rows.length} of ${matching.length} entries` : many(rows.length, "entry", "entries");
  if (entries.length === 0) summary = cursor === null ? "This folder is empty." : "";
  else if (cursor !== null) summary += `. The folder has more than the ${entries.length} entries that are loaded.`;
  say(byId("count"), summary);
  byId("more-entries").hidden = !cursor || entries.length >= ENTRIES_MAX;
  byId("previous").hidden = byId("next").hidden = pages <= 1;
  byId("previous").disabled = listing.page === 0;
  byId("next").disabled = listing.page >= pages - 1;
}

function fillRow([pick, ...cells], entry) {
  const { label, type } = entry;
  const { snapshot } = listing;
  if (pick.firstElementChild === null) pick.append(make("input", { type: "checkbox", "aria-label": `Select ${label}` }));
  pick.firstElementChild.checked = listing.selected.has(entry);
  pick.firstElementChild.onclick = (event) => select(entry, event.target.checked, event.shiftKey);
  mark(cells[0], "data-type", type);
  const path = [...listing.path, entry.key];
  cells[0].replaceChildren(nameCell(entry, path, snapshot));
  say(cells[1], type === "directory" ? many(entry.size, "entry", "entries") : type === "file" ? bytes(entry.size) : "");
  say(cells[2], dateTime(entry.mtime_ns / 1e9));
  say(cells[3], `${entry.uid}:${entry.gid}`);
  say(cells[4], entry.mode);
  const action = (text, run) => button({ class: "link", text, "aria-label": `${text} ${label}` }, `${text.toLowerCase()} ${label}`, run);
  const actions = [action("Rename", () => rename(entry, path)), action("Delete", () => remove(entry, path))];
  const views = [action("Preview", () => preview(label, path, snapshot)), action("Share", () => share(label, path, snapshot))];
  cells[5].replaceChildren(...(type === "file" ? views : []), ...(snapshot ? [] : actions));
}

function nameCell({ label, type, target }, path, snapshot) {
  if (type === "directory") return make("a", { href: linkTo(path, snapshot), text: `${label}/` });
  if (type === "file") return button({ class: "link", text: label, title: "Download" }, `download ${label}`, () => download(path, snapshot));
  if (type !== "symlink") return make("span", { text: `${label} (special file)` });
  return button({ class: "link", text: `${label} → ${shownText(target)}` }, `follow ${label}`, async () => {
    const { type: found } = await request("GET", fileUrl(path, { op: "stat", snapshot }));
    if (found === "directory") location.hash = linkTo(path, snapshot);
    else await download(path, snapshot);
  });
}

// ---- selection ----

/** Select or deselect an entry or, with `extend`, all from the one that was clicked before. */
function select(entry, checked, extend) {
  const { matching, selected, anchor } = listing;
  const ends = [entry, extend && matching.includes(anchor) ? anchor : entry].map((one) => matching.indexOf(one));
  for (const one of matching.slice(Math.min(...ends), Math.max(...ends) + 1)) selected[checked ? "add" : "delete"](one);
  listing.anchor = entry;
  showEntries();
}

function showSelection() {
  const { matching, selected: { size }, snapshot, busy } = listing;
  byId("selection").hidden = matching.length === 0;
  Object.assign(byId("select-all"), { checked: size > 0, indeterminate: size > 0 && size < matching.length });
  say(byId("selected"), size ? `${size} selected` : "Select all");
  for (const verb of ["download", "move", "delete"]) {
    Object.assign(byId(`${verb}-selected`), { disabled: size === 0 || busy, hidden: verb !== "download" && snapshot !== "" });
  }
}

/** Apply an action to the selected entries in turn. Stop at the first failure, or when the user leaves the folder. */
async function forSelected(opened, done, action) {
  const entries = [...opened.selected];
  let count = 0;
  opened.busy = true;
  showEntries();
  try {
    for (const entry of entries) {
      if (opened !== listing) throw new Error("The folder was closed or refreshed.");
      notify(`Working on ${count + 1} of ${entries.length}…`);
      await action([...opened.path, entry.key], entry);
      count += 1;
    }
    notify(`${done} ${many(count, "item")}.`);
  } catch (error) {
    fail(`continue at ${entries[count].label} (${count} of ${entries.length} done)`, error);
  }
  await refresh();
}

async function downloadSelected(opened) {
  if ([...opened.selected].some((entry) => entry.type === "directory")) throw new Error("Select only files, not folders.");
  if (opened.selected.size > DOWNLOADS_MAX) throw new Error(`Select at most ${DOWNLOADS_MAX} files.`);
  await forSelected(opened, "Started downloading", async (path) => {
    await download(path, opened.snapshot);
    await new Promise((resolve) => setTimeout(resolve, DOWNLOAD_PAUSE_MS));
  });
}

async function moveSelected(opened) {
  const text = `Move ${many(opened.selected.size, "item")} to this folder, given from the root of the volume:`;
  const typed = await ask({ title: "Move", text, accept: "Move", value: shownPath(opened.path) });
  if (typed === null) return;
  const target = parseReportedPath(typed);
  await forSelected(opened, "Moved", (path, { key }) => move(path, [...target, key]));
}

async function deleteSelected(opened) {
  const folders = [...opened.selected].filter((entry) => entry.type === "directory").length;
  const text = `Delete ${many(opened.selected.size, "item")} in ${shownPath(opened.path)}${folders ? `, including everything in ${many(folders, "folder")}` : ""}?`;
  if ((await ask({ title: "Delete", text, accept: "Delete" })) === null) return;
  await forSelected(opened, "Deleted", (path, { type }) => request("DELETE", fileUrl(path, { recursive: type === "directory" })));
}

// ---- changes ----

// The target is already percent-encoded.
const move = (path, target) => request("POST", `${fileUrl(path, { op: "rename", replace: "false" })}&to=${located(target)}`);

async function makeFolder() {
  const { path } = listing;
  const name = await ask({ title: "New folder", text: `Name of the folder in ${shownPath(path)}:`, accept: "Create", value: "" });
  if (name === null) return;
  await request("POST", fileUrl([...path, nameOf(name)], { op: "mkdir" }));
  notify(`Created ${shownText(name)}.`);
  await refresh();
}

async function rename(entry, path) {
  const name = await ask({ title: "Rename", text: `New name of ${entry.label}:`, accept: "Rename", value: entry.name });
  if (name === null || name === entry.name) return;
  await move(path, [...path.slice(0, -1), nameOf(name)]);
  notify(`Renamed ${entry.label} to ${shownText(name)}.`);
  await refresh();
}

async function remove(entry, path) {
  const recursive = entry.type === "directory";
  const text = `Delete ${shownPath(path)}${recursive ? " and everything in it" : ""}?`;
  if ((await ask({ title: "Delete", text, accept: "Delete" })) === null) return;
  try {
    await request("DELETE", fileUrl(path, { recursive }));
    notify(`Deleted ${entry.label}.`);
  } finally {
    await refresh(); // a failure may leave part of a tree
  }
}

/** Upload files one at a time, and stop at the first failure. */
async function uploadAll(files) {
  const { path, entries } = listing;
  const existing = new Set(entries.map((entry) => entry.key));
  let stored = 0;
  notify("");
  setUploading(new AbortController());
  try {
    for (const [index, file] of files.entries()) {
      say(byId("transfer-name"), `Uploading ${shownText(file.name)} (${index + 1} of ${files.length})`);
      const name = nameOf(file.name);
      if (await uploadOne([...path, name], file, existing.has(name))) stored += 1;
    }
    notify(`Uploaded ${many(stored, "file")} to ${shownPath(path)}.`);
  } catch (error) {
    fail(files.length > 1 ? `upload all files (${stored} of ${files.length} stored)` : `upload ${shownText(files[0].name)}`, error);
  }
  setUploading(null);
  await refresh();
}

/** Return false if the user chooses to keep an existing file. */
async function uploadOne(path, file, replace) {
  const question = { title: "Replace file", text: `${shownPath(path)} already exists. Replace it?`, accept: "Replace" };
  if (replace && (await ask(question)) === null) return false;
  const progress = Object.assign(byId("progress"), { max: file.size || 1, value: 0 });
  try {
    await upload(path, file, { replace, signal: uploading.signal, onProgress: (sent) => (progress.value = sent) });
  } catch (error) {
    if (error.status === 412 && !replace) return uploadOne(path, file, true); // it was not in the listing
    throw error;
  }
  return true;
}

function setUploading(controller) {
  uploading = controller;
  byId("transfer").hidden = controller === null;
  byId("upload").disabled = controller !== null;
  window.onbeforeunload = controller === null ? null : (event) => event.preventDefault();
}

export const cancelUploads = () => uploading?.abort();

// ---- events ----

function showPage(page) {
  if (listing !== null) listing.page = page;
  showEntries();
}

function openSnapshot(name) {
  location.hash = linkTo(listing?.path ?? [], name);
}

byId("select-all").onchange = ({ target }) => {
  listing.selected = new Set(target.checked ? listing.matching : []);
  showEntries();
};
for (const [verb, action] of Object.entries({ download: downloadSelected, move: moveSelected, delete: deleteSelected })) {
  byId(`${verb}-selected`).onclick = () => attempt(`${verb} the selection`, () => action(listing));
}
byId("previous").onclick = () => showPage(listing.page - 1);
byId("next").onclick = () => showPage(listing.page + 1);
byId("filter").oninput = () => showPage(0);
byId("more-entries").onclick = () => load(listing);
byId("refresh").onclick = () => attempt("refresh the list", refresh);
byId("new-folder").onclick = () => attempt("create the folder", makeFolder);
byId("upload").onclick = () => byId("chosen").click();
byId("cancel-upload").onclick = cancelUploads;
byId("chosen").onchange = ({ target }) => {
  const files = [...target.files];
  target.value = "";
  if (files.length) attempt("upload", () => uploadAll(files));
};
byId("snapshot-list").onchange = ({ target }) => openSnapshot(target.value);
byId("version").onsubmit = () => openSnapshot(byId("snapshot-name").value.trim());
