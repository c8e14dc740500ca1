// The security page.

import { capitalized, chip, none } from "./cells.js";
import { byId, say, sayWithCode, table } from "./dom.js";
import { count, duration, many, since } from "./figures.js";
import { rowsOf, stateOf } from "./measures.js";

const OFF = { state: "off", level: "warning" };
const NONE = { state: "none", level: "quiet" };

const judged = (ok) => (ok ? { state: "ok", level: "ok" } : { state: "failed", level: "error" });

const titleOf = ({ subject }) => (subject.endsWith(" profile") ? `Compliance: ${subject}` : capitalized(subject));

function controls(overview) {
  const { security, time, data_protection: rows } = overview;
  const find = (subject) => rows.find((row) => row.subject === subject);
  const from = (name, subject, otherwise, detail = (row) => row.detail) => {
    const row = find(subject);
    return row === undefined ? { name, ...otherwise } : { name, ...stateOf(row), detail: detail(row) };
  };
  const sinks = security.sinks.map((sink) => ({
    name: `SIEM sink ${sink.name}`,
    ...judged(find(`audit sink ${sink.name}`)?.ok),
    detail: `${duration(sink.lag)} behind, ${many(sink.pending, "record")} pending`,
  }));
  return [
    from("Encryption", "encryption", { ...OFF, detail: "The volume is not encrypted." }, (row) => `${row.detail}; key age ${since(time, row.last_success)}`),
    from("Audit log", "audit log", { ...NONE, detail: "No records." }),
    from("Audited mounts", "audited mounts", { ...NONE, detail: "No audited directories." }),
    {
      name: "Failed authentication",
      ...(security.auth_throttled ? { state: "throttling", level: "warning" } : judged(true)),
      detail: `${many(security.auth_failures, "failure")} since the daemon started, ${count(security.auth_throttled)} throttled now`,
    },
    ...(sinks.length ? sinks : [{ name: "SIEM export", ...NONE, detail: "No sinks." }]),
    from("Retention and holds", "retention", { ...NONE, detail: `No retained files or legal holds${overview.partitions ? " in the root group" : ""}.` }),
    { name: "Security audit", ...audit(security.audit, time) },
    from("Vulnerability scan", "vulnerability scan", { ...NONE, detail: "Never run. Run `dwd cve scan`." }),
    ...rowsOf(overview, "security").filter((row) => /^(\w+ profile$|profiles of |retention in )/.test(row.subject)).map((row) => from(titleOf(row), row.subject)),
  ];
}

function audit(latest, now) {
  if (latest === null) return { ...NONE, detail: "Never run. Run `dwd security audit`." };
  const totals = `${latest.passed} passed, ${latest.failing.length} failed or could not run, ${latest.skipped} skipped`;
  const minor = latest.outcome === "passed" && latest.failing.length > 0 && { state: "passed with findings", level: "warning" };
  return { ...judged(latest.outcome === "passed"), state: latest.outcome, ...minor, detail: `${since(now, latest.audited)} ago: ${totals}` };
}

function showRules(latest) {
  const place = byId("security-rules");
  if (!latest?.failing.length) return none(place, latest === null ? "No audit has run." : "None.");
  const columns = [["Rule", "mono"], ["Result", ""], ["Requirement", "url"], ["Remedy", "url"]];
  table(place, "Failing rules", columns, latest.failing, (rule) => rule.id, (cells, rule) => {
    const severe = rule.status === "error" || ["high", "critical"].includes(rule.severity);
    say(cells[0], rule.id);
    chip(cells[1], rule.status === "error" ? "could not run" : rule.severity, severe ? "error" : "warning");
    say(cells[2], rule.title);
    sayWithCode(cells[3], rule.remedy);
  });
}

export function showSecurity(overview) {
  if (!overview.security) return;
  const columns = [["Control", ""], ["State", ""], ["Details", "wide"]];
  table(byId("security-controls"), "Security controls", columns, controls(overview), (row) => row.name, (cells, row) => {
    say(cells[0], row.name);
    chip(cells[1], row.state, row.level);
    sayWithCode(cells[2], row.detail);
  });
  showRules(overview.security.audit);
}
