// Messages, buttons and the dialog that both pages use.

import { byId, make, say } from "./dom.js";

export function notify(text) {
  say(byId("error"), "");
  say(byId("notice"), text);
}

export function warn(text) {
  say(byId("notice"), "");
  say(byId("error"), text);
}

/** Show why `what` failed. If the gateway no longer accepts the token, return to the sign-in form. */
export function fail(what, error) {
  warn(`Could not ${what}: ${error.message}`);
  if (error.status === 401) window.dispatchEvent(new Event("signed-out"));
}

/** Run an action that the user has requested, and show its error if it fails. */
export async function attempt(what, action) {
  notify("");
  try {
    await action();
  } catch (error) {
    fail(what, error);
  }
}

/** Create a button that runs an action. `what` completes the sentence "Could not ...". */
export function button(attributes, what, action) {
  const made = make("button", { type: "button", ...attributes });
  made.addEventListener("click", () => attempt(what, action));
  return made;
}

let lastDialog = Promise.resolve();

/** Ask for confirmation, or for text if `value` is given. Return the text, or null if the user cancels. */
export function ask(question) {
  lastDialog = lastDialog.then(() => openDialog(question)); // an upload may ask while another question is open
  return lastDialog;
}

function openDialog({ title, text, accept, value = null }) {
  const [dialog, input] = [byId("dialog"), byId("dialog-input")];
  say(byId("dialog-title"), title);
  say(byId("dialog-text"), text);
  say(byId("dialog-accept"), accept);
  input.hidden = input.disabled = value === null;
  input.value = value ?? "";
  byId("dialog-cancel").onclick = () => dialog.close();
  dialog.returnValue = "";
  dialog.showModal();
  input.select();
  return new Promise((resolve) => {
    dialog.onclose = () => resolve(dialog.returnValue === "accept" ? input.value : null);
  });
}
