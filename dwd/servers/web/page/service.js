// The error budgets.

import { chip, fill, gauge, none } from "./cells.js";
import { byId, say, table } from "./dom.js";

const OUTCOMES = { met: "ok", "below-target": "warning", missed: "error" };

const percentage = (value) => (value === null ? "no data" : `${Number(value.toFixed(4))}%`);

export function showBudgets({ budgets }) {
  const place = byId("budgets");
  if (budgets.length === 0) return none(place, "This node serves no files.");
  const columns = [["Objective", ""], ["Result", ""], ["Target", "number"], ["Achieved", "number"], ["Budget", "room"], ["Details", "wide"]];
  table(place, "Error budgets", columns, budgets, (row) => row.objective, (cells, row) => {
    say(cells[0], row.objective);
    chip(cells[1], row.outcome.replaceAll("-", " "), OUTCOMES[row.outcome] ?? "quiet");
    say(cells[2], percentage(row.target_percent));
    say(cells[3], percentage(row.achieved_percent));
    gauge(cells[4]);
    fill(cells[4].firstElementChild, Math.min(1, (row.budget_spent_percent ?? 0) / 100));
    say(cells[4].lastElementChild, row.budget_spent_percent === null ? "no data" : `${row.budget_spent_percent.toFixed(1)}% spent`);
    say(cells[5], row.detail);
  });
}
