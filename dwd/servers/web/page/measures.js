// The rows of `data_protection`: the table that each belongs in, and the words for its state.

import { capitalized, chip, none } from "./cells.js";
import { byId, say, sayWithCode, table } from "./dom.js";
import { since } from "./figures.js";

const AREAS = [
  [/^job /, "protection"],
  [/^(quota |anomaly in |(users|snapshots)$|\w+ objective )/, null], // these have lists of their own
  [/^(bucket |migration |(defragmentation|native reads|load balancing|SQL catalog|log in PostgreSQL|standbys|upgrade)$)/, "services"],
  [/^users in region /, "replication"],
  [/^alert receiver /, "receivers"],
  [/^(audit|retention|profiles of |(encryption|security audit|vulnerability scan|\w+ profile)$)/, "security"],
  [/^/, "protection"],
];
// Only something that runs can fail.
const SHORTFALLS = [
  [/^(tier |profiles of |\w+ profile$)/, "not met"],
  [/^suspended /, "suspended"],
  [/^(checkpoint |retention$)/, "late"],
  [/^(data for recovery|encryption)$/, "incomplete"],
  [/^load balancing$/, "needs attention"],
];

const matching = (rules, row) => rules.find(([pattern]) => pattern.test(row.subject))?.[1];

export const rowsOf = (overview, area) => overview.data_protection.filter((row) => matching(AREAS, row) === area);

export function stateOf(row) {
  const caveat = row.caveat || (!row.ok && matching(SHORTFALLS, row));
  if (caveat) return { state: caveat, level: "warning" };
  return row.ok ? { state: "ok", level: "ok" } : { state: "failed", level: "error" };
}

/** Show the rows of an area. If there are none, show `empty`, or hide the panel. */
export function showMeasures(overview, area, empty = "") {
  const rows = rowsOf(overview, area);
  byId(`${area}-panel`).hidden = rows.length === 0 && !empty;
  if (rows.length === 0) return none(byId(area), empty);
  table(byId(area), capitalized(area), [["Name", ""], ["State", ""], ["Details", "wide"]], rows, (row) => row.subject, (cells, row) => {
    const { state, level } = stateOf(row);
    const succeeded = row.last_success === null ? "" : ` · last succeeded ${since(overview.time, row.last_success)} ago`;
    say(cells[0], capitalized(row.subject));
    chip(cells[1], state, level);
    sayWithCode(cells[2], row.detail.replace(/^(passed|failed|scratch-only): /, "") + succeeded);
  });
}
