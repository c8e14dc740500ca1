// Admin commands. The user's token is kept in the tab's session storage, and never appears in a URL or cookie.

const TOKEN_KEY = "dwfs-token";
const POLL_MS = 5000;

/** The signed-in user or null, and the commands that it may run. The daemon checks each call again. */
export const session = { user: null, commands: [] };
const reports = new Map();

export const may = (command) => session.commands.includes(command);

const changed = () => window.dispatchEvent(new Event("reports"));

async function post(path, token, headers = {}) {
  const options = { method: "POST", headers: { ...headers, ...(token && { Authorization: `Bearer ${token}` }) } };
  const response = await fetch(path, options).catch((cause) => {
    throw new Error("The node is not responding.", { cause });
  });
  if (!response.ok) throw new Error((await response.text()) || response.statusText);
  const { report, error } = await response.json();
  if (!error) return report;
  if (error.code === "unauthenticated" && token && token === sessionStorage.getItem(TOKEN_KEY)) await signIn("");
  throw new Error(error.remedy ? `${error.message}. ${error.remedy}` : error.message);
}

/** Sign in, by default with the stored token. An empty token signs out. */
export async function signIn(token = sessionStorage.getItem(TOKEN_KEY)) {
  if (!token) sessionStorage.removeItem(TOKEN_KEY);
  Object.assign(session, await post("user", token));
  if (token) sessionStorage.setItem(TOKEN_KEY, token);
  reports.clear();
  changed();
}

/** Run a command that changes nothing, and return its report. */
export function read(command, parameters = {}, headers = {}) {
  const named = { "X-Dwfs-Command": command, "X-Dwfs-Arguments": encodeURIComponent(JSON.stringify(parameters)) };
  return post("command", sessionStorage.getItem(TOKEN_KEY), { ...named, ...headers });
}

/** Run a command that the user has confirmed. */
export const change = (command, parameters) => read(command, parameters, { "X-Dwfs-Confirmed": "yes" }).finally(reload);

export function reload() {
  for (const entry of reports.values()) entry.outdated = true;
  changed();
}

/** Return the latest {report, error} of a command, and renew it if due. Audited commands should not `poll`. */
export function latest(command, { poll = true, parameters = {} } = {}) {
  const key = JSON.stringify(parameters);
  if (reports.get(command)?.key !== key) reports.set(command, { key, outdated: true });
  const entry = reports.get(command);
  if (!entry.loading && (entry.outdated || (poll && performance.now() - entry.loaded > POLL_MS))) {
    Object.assign(entry, { loading: true, outdated: false });
    const store = (report, error) => {
      Object.assign(entry, { report, error, loading: false, loaded: performance.now() });
      changed();
    };
    read(command, parameters).then(store, (error) => store(undefined, error));
  }
  return entry;
}
