// Console entry point: log in if the URL carries a token, then render the node's event stream on the selected page.

import { showAccess, showGatewayLinks } from "./access.js";
import { askForToken, notify } from "./actions.js";
import { showAlerts, showProblemCount } from "./alerts.js";
import { capitalized } from "./cells.js";
import { Chart } from "./charts.js";
import { latest, reload, session, signIn } from "./commands.js";
import { byId, mark, say } from "./dom.js";
import { duration, latency, perSecond, rate } from "./figures.js";
import { showOverview } from "./overview.js";
import { showProtection } from "./protection.js";
import { showSecurity } from "./security.js";
import { showBudgets } from "./service.js";
import { showStorage } from "./storage.js";
import { startUsage } from "./usage.js";

const PAGES = {
  overview: showOverview,
  storage: showStorage,
  performance: showBudgets,
  protection: showProtection,
  access: showAccess,
  security: showSecurity,
  alerts: showAlerts,
};
const SAMPLES_MAX = 720;
const AGAIN_MS = 3000;
const SILENT_MS = 6000;

const mainCharts = () => [
  new Chart("Throughput of this node", [["read", "read"], ["written", "written"]], rate, 1024),
  new Chart("Requests to this node", [["operations", "total"], ["failed", "failed"]], perSecond),
];
const summaryCharts = mainCharts();
const charts = [
  ...mainCharts(),
  new Chart("Latency (p99)", [["read_slowest", "reads"], ["write_slowest", "writes"], ["name_slowest", "metadata"]], latency),
  new Chart("Segment I/O on bricks", [["segment_read", "read"], ["segment_written", "written"], ["background", "background"]], rate, 1024),
];

let page = "overview";
let samples = null;
let overview = null;
let silence = 0;

function live(state, text) {
  mark(byId("live"), "data-state", state);
  mark(byId("all"), "data-state", state); // dims stale data
  say(byId("live"), text);
}

/** Append the samples that are newer than the last one held, keeping at most SAMPLES_MAX. */
function take(fresh) {
  if (samples === null) samples = Object.fromEntries(Object.keys(fresh).map((name) => [name, []]));
  const last = samples.time.at(-1) ?? 0;
  const from = fresh.time.findIndex((time) => time > last);
  if (from < 0) return;
  for (const name of Object.keys(samples)) samples[name] = [...samples[name], ...fresh[name].slice(from)].slice(-SAMPLES_MAX);
}

function span() {
  return Number(document.querySelector("input[name=span]:checked").value);
}

function showCharts() {
  if (overview === null) return;
  for (const chart of charts) chart.update(samples, overview.time - span(), overview.time);
  const recent = Math.min(900, Math.max(120, overview.uptime));
  for (const chart of summaryCharts) chart.update(samples, overview.time - recent, overview.time);
}

function showHead() {
  const { name, node, volume, version, uptime, health, state } = overview;
  const title = name || `node ${node}`;
  say(byId("node"), title);
  say(byId("volume"), `· volume ${volume.slice(0, 8)}`);
  mark(byId("volume"), "title", `volume ${volume}`);
  const { cluster_version: current, newest_version: newest } = overview;
  const cluster = `cluster version ${current}${current < newest ? ` of ${newest}` : ""}`;
  const locks = overview.file_locks ? `\nfile locks: ${overview.file_locks}` : "";
  say(byId("about"), `${capitalized(state)}, up for ${duration(uptime)}\ndwd ${version}\n${cluster}${locks}`);
  document.title = `${{ ok: "", warning: "! ", error: "!! " }[health]}${capitalized(page)} - ${title}`;
  say(byId("title"), capitalized(page));
  say(byId("user"), session.user ? `${session.user.name} (${session.user.role})` : "Read-only");
  say(byId("sign"), session.user ? "Sign out" : "Sign in");
}

/** Return the parts of the overview that only the leader knows, if another node is the leader. */
function fromLeader() {
  if (overview.leads || !overview.nodes.some((node) => node.id === overview.leader && node.connected)) return {};
  const [heal, scrub, listing] = ["heal status", "scrub status", "region ls"].map((command) => latest(command).report);
  const regions = (listing?.regions ?? []).filter((region) => region.state !== "removed").sort((a, b) => b.here - a.here);
  return { repair: heal && scrub ? { ...heal, scrub } : null, regions };
}

function render() {
  if (overview === null || byId("all").hidden) return;
  const complete = { ...overview, ...fromLeader() };
  for (const part of [showHead, showProblemCount, showGatewayLinks, PAGES[page], showCharts]) part(complete);
}

function route() {
  const name = location.hash.slice(2);
  if (location.hash !== "#main") page = Object.hasOwn(PAGES, name) ? name : "overview";
  for (const one of document.querySelectorAll(".page")) one.hidden = one.dataset.page !== page;
  for (const link of byId("menu").children) mark(link, "aria-current", link.hash === `#/${page}` ? "page" : "false");
  window.scrollTo(0, 0);
  reload();
}

function show(told) {
  if (overview === null) startUsage();
  take(told.samples);
  overview = { ...told, samples, bricks: told.bricks.map((brick, index) => ({ ...brick, node: told.brick_nodes[index] })) };
  byId("closed").hidden = true;
  byId("all").hidden = byId("account").hidden = false;
  render();
  live("live", "live");
  clearTimeout(silence);
  silence = setTimeout(() => live("waiting", "no updates from the node"), SILENT_MS);
}

function close(refused) {
  byId("closed").hidden = false;
  byId("all").hidden = byId("account").hidden = true;
  byId("refused").hidden = !refused;
  live("closed", "not logged in");
}

function listen() {
  const events = new EventSource("events");
  events.onmessage = (event) => show(JSON.parse(event.data));
  events.onerror = () => {
    live("waiting", "node not responding");
    if (events.readyState === EventSource.CLOSED) setTimeout(() => begin(), AGAIN_MS); // the server rejected the stream
  };
}

/** Start streaming if this browser has a session, otherwise show the login panel. `refused`: the token was rejected. */
async function begin(refused = false) {
  try {
    const answer = await fetch("session");
    const { open } = await answer.json();
    if (!open) return close(refused);
    listen();
    signIn().catch((error) => notify(`Could not sign in: ${error.message}`));
  } catch {
    live("waiting", "node not responding");
    setTimeout(() => begin(refused), AGAIN_MS);
  }
}

const hasLoginToken = () => /^#(?!\/|main$)./.test(location.hash);

/** Log in with the one-time token in the URL fragment, which browsers never send, and remove it from the URL. */
async function enter() {
  if (!hasLoginToken()) return true;
  const word = location.hash.slice(1);
  history.replaceState(null, "", location.pathname);
  const answer = await fetch("login", { method: "POST", headers: { "X-Dwfs-Login": word } });
  return answer.ok;
}

async function start() {
  route();
  byId("sign").onclick = () => (session.user ? signIn("").catch((error) => notify(error.message)) : askForToken());
  byId("charts").append(...summaryCharts.map((chart) => chart.element));
  byId("history").append(...charts.map((chart) => chart.element));
  byId("span").addEventListener("change", showCharts);
  await begin(!(await enter()));
}

window.addEventListener("hashchange", () => {
  if (hasLoginToken()) location.reload(); // a new login link was pasted into the address bar
  else route();
});
window.addEventListener("reports", render);
start();
