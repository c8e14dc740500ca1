// The dialogs and buttons with which a user confirms and runs commands.

import { capitalized, none } from "./cells.js";
import { latest, may, session, signIn } from "./commands.js";
import { byId, keep, make, say, sayWithCode } from "./dom.js";

const NOTICE_MS = 8000;
let noticeTimer = 0;

export function notify(text) {
  sayWithCode(byId("notice"), text);
  clearTimeout(noticeTimer);
  noticeTimer = setTimeout(() => say(byId("notice"), ""), NOTICE_MS);
}

/** Create a labeled input, or a list if `choices` has [value, text] pairs. */
export function field(label, name, { choices, ...attributes } = {}) {
  const input = choices
    ? make("select", { name }, ...choices.map(([value, text]) => new Option(text, value)))
    : make("input", { name, autocomplete: "off", spellcheck: "false", ...attributes });
  if ("readonly" in attributes) input.onfocus = () => input.select();
  return make("label", { class: "field" }, label, input);
}

/**
 * Show a dialog. Accepting it calls `run` with the values of the fields; an error keeps it open.
 * Resolves to the result of `run`, or to null if the user cancels. Without `run`, the dialog only informs.
 */
export function ask({ title, text, fields = [], accept, danger = false, run }) {
  const [about, problem] = [make("p"), make("p", { class: "bad", role: "alert" })];
  const cancel = make("button", { type: "button", class: "last", text: run ? "Cancel" : "Close" });
  const confirm = make("button", { class: danger ? "primary danger" : "primary", text: accept });
  const buttons = make("p", { class: "controls" }, cancel, ...(run ? [confirm] : []));
  const form = make("form", {}, make("h2", { text: title }), about, ...fields, problem, buttons);
  const dialog = make("dialog", { class: "panel", "aria-label": title }, form);
  sayWithCode(about, text);
  document.body.append(dialog);
  dialog.showModal();
  return new Promise((resolve) => {
    const finish = (result) => {
      dialog.close();
      dialog.remove();
      resolve(result);
    };
    cancel.onclick = () => finish(null);
    dialog.onclose = () => (confirm.disabled ? dialog.showModal() : finish(null)); // a running command is not undone
    form.onsubmit = async (event) => {
      event.preventDefault();
      if (!run) return;
      confirm.disabled = cancel.disabled = true;
      say(confirm, "Working…");
      try {
        finish((await run(Object.fromEntries(new FormData(form)))) ?? true);
      } catch (error) {
        sayWithCode(problem, capitalized(error.message));
      }
      confirm.disabled = cancel.disabled = false;
      say(confirm, accept);
    };
  });
}

export function askForToken() {
  return ask({
    title: "Sign in",
    text: "Changes are made with a user's role and recorded under that name. To create an administrator, run `dwd user add NAME --uid UID --role admin`.",
    fields: [field("Token", "token", { type: "password", required: "", pattern: " *[!-~]+ *" })],
    accept: "Sign in",
    run: ({ token }) => signIn(token.trim()),
  });
}

/** Make a button start an action, after signing in if necessary. It is disabled for a role that lacks the command. */
export function offer(button, command, action) {
  const refusal = () => `The role ${session.user.role} may not run ${command}.`;
  button.disabled = session.user !== null && !may(command);
  button.title = button.disabled ? refusal() : "";
  button.onclick = async () => {
    if (session.user === null && !(await askForToken())) return;
    if (!may(command)) return notify(refusal());
    await action().catch((error) => notify(capitalized(error.message)));
  };
}

/** Fill a cell with buttons that concern `subject`. Each action is [text, command, function]. */
export function rowActions(cell, subject, actions) {
  const create = ([text]) => make("button", { type: "button", text, "aria-label": `${text} ${subject}` });
  keep(cell, actions, ([text]) => text, create, (button, [, command, action]) => offer(button, command, action));
}

/** Return the latest report of a command, or explain in `place` why there is none. */
export function listed(place, command, options) {
  if (!may(command)) return none(place, session.user ? `The role ${session.user.role} may not see this list.` : "Sign in to see this list.");
  const { report, error } = latest(command, options);
  return report ?? none(place, error ? `Not available: ${error.message}` : "Loading…");
}
