// The overview page.

import { openProblems } from "./alerts.js";
import { capitalized, fill } from "./cells.js";
import { byId, keep, make, mark, say, sayWithCode } from "./dom.js";
import { bytes, count, duration, many, percent, share } from "./figures.js";
import { elsewhere, REPAIR_LABELS } from "./states.js";
import { showTopology } from "./topology.js";

const STATES = { ok: "Healthy", warning: "Warning", error: "Error" };
const DAY_S = 86400;

export function showOverview(overview) {
  for (const part of [showHealth, showTiles, showTopology]) part(overview);
}

function showHealth(overview) {
  const { findings, alerts } = openProblems(overview);
  const problems = [...findings, ...alerts];
  const severe = problems.find((one) => one.severity !== "warning");
  const worst = severe ?? problems[0];
  const state = severe ? "error" : worst ? "warning" : "ok";
  mark(byId("health"), "data-state", state);
  say(byId("health-title"), worst ? `${STATES[state]}: ${many(problems.length, "problem")}` : STATES[state]);
  sayWithCode(byId("health-summary"), worst ? capitalized(worst.summary) : "Nothing needs your attention.");
  byId("health-link").hidden = !worst;
}

function tiles(overview) {
  const { space, forecast, repair } = overview;
  const used = share(space.used, space.total);
  return [
    {
      title: "Capacity",
      figure: `${percent(used)} used`,
      bar: used,
      lines: [`${bytes(space.used)} of ${bytes(space.total)}`],
    },
    { title: "Forecast", ...outlook(forecast, space) },
    {
      title: "Protection",
      figure: overview.protection_now,
      state: protectionState(overview),
      lines: [newData(overview), margins(overview)],
    },
    {
      title: "Repair",
      figure: repair === null ? "–" : REPAIR_LABELS[repair.healing.state],
      state: repair === null || repair.healing.state === "whole" ? "ok" : "warning",
      lines: repair === null ? [elsewhere(overview)] : healing(repair.healing),
    },
  ];
}

function outlook({ full_in: left, growth, over }, { available }) {
  const free = `${bytes(available)} available`;
  if (left !== null) {
    return { figure: `Full in ${duration(left)}`, state: left < 4 * DAY_S ? "warning" : "ok", lines: [free, `growing by ${bytes(growth * DAY_S)} a day`] };
  }
  if (over < 300) return { figure: "Measuring", lines: [free, "needs 5 min of history"] };
  return { figure: "Stable", lines: [free, "not projected to fill up"] };
}

function newData({ protection, protection_now: now, margin }) {
  if (now === "bucket") return "the object store provides the redundancy";
  if (now === protection) return `new data tolerates ${many(margin, "brick failure")}`;
  return `fallback mode; target is ${protection}`;
}

// With spare bricks, new writes can be fully protected while existing data is degraded, so check both.
function protectionState({ repair, bricks, protection, protection_now: now }) {
  if (repair?.healing.lost) return "error";
  const degraded = repair === null ? bricks.some((brick) => brick.state !== "online") : repair.healing.degraded;
  return degraded || (now !== protection && now !== "bucket") ? "warning" : "ok";
}

function margins(overview) {
  if (overview.repair === null) return `stored data: ${elsewhere(overview)}`;
  const { lost, zero_margin: none } = overview.repair.healing;
  if (lost) return `${many(lost, "segment")} unreadable`;
  if (none) return `${many(none, "segment")} with no redundancy left`;
  const worst = Object.keys(overview.repair.by_margin).map(Number).sort((a, b) => a - b)[0];
  return worst === undefined ? "no degraded segments" : `worst segment tolerates ${many(worst, "more failure")}`;
}

function healing(now) {
  if (now.state === "whole") return ["nothing to repair"];
  const lines = [];
  if (now.degraded) lines.push(`${many(now.degraded, "segment")} degraded`);
  if (now.damaged) lines.push(`${many(now.damaged, "segment")} damaged`);
  if (now.blocked) return [...lines, `${count(now.blocked)} cannot be repaired; see the findings`];
  if (now.waiting) lines.push(`${many(now.waiting, "shard")} waiting for a brick`);
  const left = now.bytes_left ? `${bytes(now.bytes_left)} left` : now.state === "waiting" ? "waiting for bricks or space" : "scanning";
  lines.push(now.seconds_left === null ? left : `${left}, ${duration(now.seconds_left)}`);
  return lines;
}

function showTiles(overview) {
  keep(
    byId("tiles"),
    tiles(overview),
    (tile) => tile.title,
    (tile) =>
      make(
        "article",
        { class: "tile panel" },
        make("h2", { text: tile.title }),
        make("p", { class: "figure" }),
        ...(tile.bar === undefined ? [] : [make("div", { class: "bar", "aria-hidden": "true" }, make("span"))]),
        make("ul", { class: "plain" }),
      ),
    (article, tile) => {
      mark(article, "data-state", tile.state ?? "ok");
      say(article.querySelector(".figure"), tile.figure);
      if (tile.bar !== undefined) fill(article.querySelector(".bar"), tile.bar);
      const lines = tile.lines.filter((line) => line);
      keep(article.querySelector("ul"), [...lines.keys()], (i) => i, () => make("li"), (li, i) => say(li, lines[i]));
    },
  );
}
