// Entry point: sign in with a token, then show the page that the URL fragment selects.

import { request, token } from "./api.js";
import { clearConflicts, showConflicts } from "./conflicts.js";
import { attempt, notify, warn } from "./controls.js";
import { byId, mark, say } from "./dom.js";
import { cancelUploads, clearFiles, showFiles } from "./files.js";

let session = null; // the user, and the admin commands that its role may run

function showOnly(page) {
  for (const id of ["sign-in", "files", "conflicts"]) byId(id).hidden = id !== page;
  for (const id of ["files", "conflicts"]) mark(byId(`${id}-tab`), "aria-current", id === page ? "page" : "false");
  byId("tabs").hidden = byId("account").hidden = session === null;
}

function showSignIn() {
  session = null;
  token.clear();
  cancelUploads();
  clearFiles();
  clearConflicts();
  showOnly("sign-in");
  document.title = "Sign in - DataWarehouse FS";
  byId("token").focus();
}

async function route() {
  if (session === null) return;
  const page = location.hash === "#conflicts" ? "conflicts" : "files";
  clearFiles();
  showOnly(page);
  if (page === "conflicts") await attempt("list the conflicts", () => showConflicts(session));
  else await attempt("open the folder", () => showFiles(location.hash.replace(/^#(files)?/, ""), session));
}

async function signIn() {
  try {
    session = await request("GET", "session");
  } catch (error) {
    showSignIn();
    throw error;
  }
  const { name, uid, role = "user" } = session.user;
  say(byId("user"), `${name} (uid ${uid}, role ${role})`);
  await route();
}

byId("sign-in").onsubmit = () => {
  const typed = byId("token").value.trim();
  byId("token").value = "";
  if (!/^[!-~]+$/.test(typed)) return warn("Could not sign in: a token contains only ASCII characters, and no spaces.");
  token.set(typed);
  attempt("sign in", signIn);
};
byId("sign-out").onclick = () => {
  notify("");
  showSignIn();
};
window.addEventListener("download-failed", () => warn("The download failed. Refresh the list and try again."));
window.addEventListener("signed-out", showSignIn);
window.addEventListener("hashchange", route);

if (token.get() === null) showSignIn();
else attempt("sign in", signIn);
