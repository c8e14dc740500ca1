// The alerts page. An alert about a health finding appears with that finding, so that nothing is listed twice.

import { ask, field, notify, rowActions } from "./actions.js";
import { capitalized, chip } from "./cells.js";
import { change } from "./commands.js";
import { byId, keep, make, mark, say, sayWithCode, table } from "./dom.js";
import { count, duration, many, since } from "./figures.js";
import { showMeasures } from "./measures.js";

const EVIDENCE_OPEN = 5; // evidence lists up to this length start expanded
const SEVERITIES = { critical: "error", warning: "warning", info: "quiet" };

const otherAlerts = ({ alerts, codes }) => alerts.filter((alert) => !codes.some((code) => code.code === alert.rule));

/** Return the findings and the other alerts that need attention. */
export const openProblems = (overview) => ({
  findings: overview.codes.filter((code) => code.muted_until === null && code.severity !== "info"),
  alerts: otherAlerts(overview).filter((alert) => ["firing", "acknowledged"].includes(alert.state) && alert.severity !== "info"),
});

/** Show their number in the menu. */
export function showProblemCount(overview) {
  const number = Object.values(openProblems(overview)).flat().length;
  byId("unhandled").hidden = number === 0;
  say(byId("unhandled"), count(number));
}

export function showAlerts(overview) {
  byId("no-codes").hidden = overview.codes.length > 0;
  keep(byId("codes"), overview.codes, (code) => code.code, makeCode, (item, code) => changeCode(item, code, overview));
  showOthers(overview);
  showMeasures(overview, "receivers", "Alerts are sent to nobody. Add a receiver with `dwd alert receiver add`.");
}

function showOthers(overview) {
  const alerts = otherAlerts(overview);
  const omitted = overview.alerts_total - overview.alerts.length;
  byId("alerts-panel").hidden = alerts.length + omitted === 0;
  say(byId("alerts-title"), omitted ? `Other alerts, without the ${count(omitted)} least severe` : "Other alerts");
  const columns = [["Alert", "wide"], ["Severity", ""], ["State", ""], ["Age", "number"], ["Sent to", ""], ["Actions", "actions"]];
  table(byId("alerts"), "Alerts", columns, alerts, (alert) => alert.id, (cells, alert) => {
    sayWithCode(cells[0], `${alert.rule}: ${alert.summary}`);
    chip(cells[1], alert.severity, alert.state === "firing" ? SEVERITIES[alert.severity] : "quiet");
    say(cells[2], alert.state);
    say(cells[3], since(overview.time, alert.started));
    say(cells[4], alert.notified.join(", ") || "nobody");
    offerAcknowledgment(cells[5], alert.rule, [alert]);
  });
}

function offerAcknowledgment(cell, rule, alerts) {
  const firing = alerts.filter((alert) => alert.state === "firing");
  rowActions(cell, rule, firing.length ? [["Acknowledge", "alert ack", () => acknowledge(rule, firing)]] : []);
}

function acknowledge(rule, alerts) {
  return ask({
    title: `Acknowledge ${many(alerts.length, "alert")}`,
    text: `This stops reminders and escalation for \`${rule}\`. The problem stays listed until it is resolved.`,
    fields: [field("Comment (optional)", "comment")],
    accept: "Acknowledge",
    run: async ({ comment }) => {
      for (const { id } of alerts) await change("alert ack", { alert: id, comment });
      notify(`Acknowledged ${many(alerts.length, "alert")}.`);
    },
  });
}

function makeCode() {
  return make(
    "li",
    { class: "code" },
    make("p", { class: "what" }, make("span", { class: "badge" }), make("strong"), make("span", { class: "faint age" })),
    make("p", { class: "do" }, make("span", { class: "faint", text: "Suggested action: " }), make("span", { class: "remedy" })),
    make("details", { hidden: "" }, make("summary"), make("ul", { class: "evidence" })),
    make("p", { class: "faint mono name" }),
    make("p", { class: "respond" }),
  );
}

function changeCode(item, code, overview) {
  const muted = code.muted_until !== null;
  mark(item, "data-severity", muted ? "muted" : code.severity);
  say(item.querySelector(".badge"), muted ? "muted" : code.severity);
  sayWithCode(item.querySelector("strong"), capitalized(code.summary));
  const alerts = overview.alerts.filter((alert) => alert.rule === code.code && !["resolved", "muted"].includes(alert.state));
  const notes = new Set(alerts.flatMap((alert) => [alert.state, ...alert.notified.map((name) => `sent to ${name}`)]));
  offerAcknowledgment(item.querySelector(".respond"), code.code, alerts);
  const until = muted ? `, muted for ${duration(Math.max(0, code.muted_until - overview.time))} more` : "";
  say(item.querySelector(".age"), [`for ${since(overview.time, code.since)}${until}`, ...notes].join(" · "));
  sayWithCode(item.querySelector(".remedy"), code.remedy);
  say(item.querySelector(".name"), code.code);
  const found = overview.findings.filter((finding) => finding.code === code.code);
  const details = item.querySelector("details");
  if (details.hidden && found.length <= EVIDENCE_OPEN) details.open = true; // only once; then the user controls it
  details.hidden = found.length === 0;
  say(item.querySelector("summary"), "Evidence");
  keep(
    item.querySelector("ul"),
    [...new Set(found.map((finding) => finding.evidence))], // withheld evidence has the same text each time
    (evidence) => evidence,
    () => make("li"),
    sayWithCode,
  );
}
