// Rendering of the security section from an `OverviewReport`.

import { byId, say, sayWithCode, table } from "./dom.js";
import { count, duration, many, since } from "./figures.js";
import { chip, none } from "./sections.js";

const SECURITY_CODES =
  /^DWFS_(AUDIT_|SIEM_|SECURITY_|COMPLIANCE_|CVE_|VULNERABLE_|BRUTE_FORCE|MASS_DELETION|PRIVILEGE_|KEYS_|CREDENTIAL_|RETENTION_)/;
const OFF = { state: "off", level: "warning" };
const NONE = { state: "none", level: "quiet" };

const judged = (ok) => (ok ? { state: "ok", level: "ok" } : { state: "failed", level: "error" });

function controls(overview) {
  const { security, time, data_protection: rows } = overview;
  const find = (subject) => rows.find((row) => row.subject === subject);
  const from = (name, subject, otherwise, detail = (row) => row.detail) => {
    const row = find(subject);
    return row === undefined ? { name, ...otherwise } : { name, ...judged(row.ok), detail: detail(row) };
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
    from("Retention and holds", "retention", { ...NONE, detail: "No retained files or legal holds." }),
    { name: "Security audit", ...audit(security.audit, time) },
    from("Vulnerability scan", "vulnerability scan", { ...NONE, detail: "Never run. Run `dwd cve scan`." }),
    ...rows.filter((row) => row.subject.startsWith("compliance ")).map((row) => from(`C${row.subject.slice(1)}`, row.subject)),
  ];
}

function audit(latest, now) {
  if (latest === null) return { ...NONE, detail: "Never run. Run `dwd security audit`." };
  const totals = `${latest.passed} passed, ${latest.failing.length} failed or could not run, ${latest.skipped} skipped`;
  return { ...judged(latest.outcome === "passed"), state: latest.outcome, detail: `${since(now, latest.audited)} ago: ${totals}` };
}

function showRules(latest) {
  const place = byId("security-rules");
  if (!latest?.failing.length) return none(place, latest === null ? "No audit has run." : "None.");
  const columns = [["Rule", "mono"], ["Result", ""], ["Requirement", "wide"], ["Remedy", "wide"]];
  table(place, "Failing rules", columns, latest.failing, (rule) => rule.id, (cells, rule) => {
    const severe = rule.status === "error" || ["high", "critical"].includes(rule.severity);
    say(cells[0], rule.id);
    chip(cells[1], rule.status === "error" ? "could not run" : rule.severity, severe ? "error" : "warning");
    say(cells[2], rule.title);
    sayWithCode(cells[3], rule.remedy);
  });
}

function showFindings(overview) {
  const place = byId("security-findings");
  const codes = overview.codes.filter((code) => SECURITY_CODES.test(code.code));
  if (codes.length === 0) return none(place, "None.");
  const columns = [["Finding", "wide"], ["Severity", ""], ["Age", "number"], ["Remedy", "wide"]];
  table(place, "Current security findings", columns, codes, (code) => code.code, (cells, code) => {
    say(cells[0], code.summary);
    chip(cells[1], code.muted_until === null ? code.severity : "muted", code.muted_until === null ? code.severity : "quiet");
    say(cells[2], since(overview.time, code.since));
    sayWithCode(cells[3], code.remedy);
  });
}

export function showSecurity(overview) {
  byId("security").hidden = !overview.security; // a daemon of an earlier release sends none
  if (!overview.security) return;
  const columns = [["Control", ""], ["State", ""], ["Details", "wide"]];
  table(byId("security-controls"), "Security controls", columns, controls(overview), (row) => row.name, (cells, row) => {
    say(cells[0], row.name);
    chip(cells[1], row.state, row.level);
    sayWithCode(cells[2], row.detail);
  });
  showRules(overview.security.audit);
  showFindings(overview);
}
