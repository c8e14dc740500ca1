// What each part of the page says of an overview (dwd/wire/reports_overview.py).

import { byId, keep, make, mark, say, sayWithCode, table } from "./dom.js";
import { bytes, count, duration, latency, many, perSecond, percent, rate, share, since } from "./figures.js";

const EVIDENCE_OPEN = 5; // lines that are there without a click
const STATES = { ok: "Healthy", warning: "Needs attention", error: "Broken" };

// ---- health ----

export function showHealth(overview) {
  const open = overview.codes.filter((code) => code.muted_until === null);
  mark(byId("health"), "data-state", overview.health);
  const wrong = open.filter((code) => code.severity !== "info").length;
  say(byId("health-title"), wrong ? `${STATES[overview.health]}: ${many(wrong, "problem")}` : STATES[overview.health]);
  keep(byId("codes"), overview.codes, (code) => code.code, makeCode, (item, code) => changeCode(item, code, overview));
}

function makeCode() {
  return make(
    "li",
    { class: "code" },
    make("p", { class: "what" }, make("span", { class: "badge" }), make("strong"), make("span", { class: "faint age" })),
    make("p", { class: "do" }, make("span", { class: "faint", text: "What to do: " }), make("span", { class: "remedy" })),
    make("details", { hidden: "" }, make("summary"), make("ul", { class: "evidence" })),
    make("p", { class: "faint mono name" }),
  );
}

function changeCode(item, code, overview) {
  const muted = code.muted_until !== null;
  mark(item, "data-severity", muted ? "muted" : code.severity);
  say(item.querySelector(".badge"), muted ? "muted" : code.severity);
  say(item.querySelector("strong"), code.summary);
  const until = muted ? `, muted for ${duration(Math.max(0, code.muted_until - overview.time))} more` : "";
  say(item.querySelector(".age"), `for ${since(overview.time, code.since)}${until}`);
  sayWithCode(item.querySelector(".remedy"), code.remedy);
  say(item.querySelector(".name"), code.code);
  const found = overview.findings.filter((finding) => finding.code === code.code);
  const details = item.querySelector("details");
  if (details.hidden && found.length <= EVIDENCE_OPEN) details.open = true; // from then on it is the reader's
  details.hidden = found.length === 0;
  say(item.querySelector("summary"), `Evidence (${found.length})`);
  keep(
    item.querySelector("ul"),
    found,
    (finding) => `${finding.subject}\n${finding.evidence}`,
    () => make("li"),
    (line, finding) => sayWithCode(line, finding.evidence),
  );
}

// ---- tiles ----

function tiles(overview) {
  const { space, forecast, repair, samples } = overview;
  const last = (column) => samples[column].at(-1) ?? null;
  const used = share(space.used, space.total);
  return [
    {
      title: "Room",
      figure: percent(used),
      bar: used,
      lines: [`${bytes(space.used)} of ${bytes(space.total)} used`, full(forecast)],
    },
    {
      title: "Protection",
      figure: overview.protection_now,
      state: protectionState(overview),
      lines: [
        overview.protection_now === overview.protection
          ? `new data may lose ${many(overview.margin, "brick")}`
          : `wanted: ${overview.protection}`,
        margins(overview),
      ],
    },
    {
      title: "Repair",
      figure: repair === null ? "–" : { whole: "Whole", healing: "Healing", waiting: "Waiting" }[repair.healing.state],
      state: repair === null || repair.healing.state === "whole" ? "ok" : "warning",
      lines: repair === null ? [elsewhere(overview)] : healing(repair.healing),
    },
    {
      title: "Throughput",
      figure: rate((last("read") ?? 0) + (last("written") ?? 0)),
      lines: [`read ${rate(last("read") ?? 0)}`, `written ${rate(last("written") ?? 0)}`],
    },
    {
      title: "Requests",
      figure: perSecond(last("operations") ?? 0),
      lines: [
        last("median") === null ? "none now" : `half take less than ${latency(last("median"))}`,
        last("failed") ? `${perSecond(last("failed"))} fail` : "none fails",
      ],
    },
  ];
}

function full(forecast) {
  if (forecast.full_in !== null) return `full in ${duration(forecast.full_in)}, at ${rate(forecast.growth)}`;
  if (forecast.over < 300) return "a forecast comes after 5 min";
  return "it does not fill up";
}

function elsewhere(overview) {
  const leader = overview.nodes.find((node) => node.id === overview.leader);
  return leader ? `node ${leader.name} leads, and knows` : "no node leads";
}

// With bricks to spare, what is written has its protection while what was written has not.
function protectionState({ repair, bricks, protection, protection_now: now }) {
  if (repair?.healing.lost) return "error";
  const degraded = repair === null ? bricks.some((brick) => brick.state !== "online") : repair.healing.degraded;
  return degraded || now !== protection ? "warning" : "ok";
}

function margins(overview) {
  if (overview.repair === null) return `of stored data: ${elsewhere(overview)}`;
  const { lost, zero_margin: none } = overview.repair.healing;
  if (lost) return `${many(lost, "segment")} cannot be read`;
  if (none) return `${many(none, "segment")} at the edge`;
  const worst = Object.keys(overview.repair.by_margin).map(Number).sort((a, b) => a - b)[0];
  return worst === undefined ? "no segment lacks a shard" : `the worst segment may lose ${worst} more`;
}

function healing(now) {
  if (now.state === "whole") return ["nothing is to be mended"];
  const lines = [];
  if (now.degraded) lines.push(`${many(now.degraded, "segment")} degraded`);
  if (now.damaged) lines.push(`${many(now.damaged, "segment")} damaged`);
  if (now.waiting) lines.push(`${many(now.waiting, "shard")} wait for a brick`);
  const left = now.bytes_left ? `${bytes(now.bytes_left)} left` : now.state === "waiting" ? "it waits for bricks" : "looking";
  lines.push(now.seconds_left === null ? left : `${left}, ${duration(now.seconds_left)}`);
  return lines;
}

export function showTiles(overview) {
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

function gauge(cell) {
  if (cell.firstElementChild === null) cell.append(make("div", { class: "bar", "aria-hidden": "true" }, make("span")), make("span"));
}

function fill(bar, part) {
  bar.firstElementChild.style.width = `${(part * 100).toFixed(1)}%`;
  mark(bar, "data-level", part > 0.95 ? "error" : part > 0.85 ? "warning" : "ok");
}

// ---- tables ----

function chip(cell, text, level) {
  if (cell.firstElementChild === null) cell.append(make("span", { class: "chip" }));
  say(cell.firstElementChild, text);
  mark(cell.firstElementChild, "data-level", level);
}

function none(place, text) {
  if (place.querySelector(".none") === null) place.replaceChildren(make("p", { class: "faint none" }));
  say(place.firstElementChild, text);
}

const LEVELS = { online: "ok", suspected: "warning" };

export function showBricks(overview) {
  const place = byId("bricks");
  const unseen = overview.bricks_total - overview.bricks.length;
  say(byId("bricks-title"), `Bricks (${count(overview.bricks_total)})${unseen ? `, the worst ${overview.bricks.length} shown` : ""}`);
  const columns = [["Brick", "number"], ["Where", "wide"], ["State", ""], ["Standing", ""], ["Used", "room"]];
  table(place, "Bricks", columns, overview.bricks, (brick) => brick.id, (cells, brick) => {
    say(cells[0], brick.id);
    if (cells[1].firstElementChild === null) cells[1].append(make("span", { class: "path" }), make("span", { class: "why" }));
    say(cells[1].children[0], brick.path);
    say(cells[1].children[1], brick.evidence);
    chip(cells[2], brick.state, LEVELS[brick.state] ?? "error");
    chip(cells[3], brick.standing, brick.standing === "active" ? "quiet" : "warning");
    gauge(cells[4]);
    const used = brick.total - brick.free;
    fill(cells[4].children[0], share(used, brick.total));
    say(cells[4].children[1], brick.total ? `${bytes(used)} of ${bytes(brick.total)}` : "not known");
  });
}

export function showNodes(overview) {
  byId("nodes-panel").hidden = overview.nodes.length === 0;
  if (overview.nodes.length === 0) return;
  const columns = [["Node", ""], ["Address", "wide mono"], ["Part", ""], ["Link", ""], ["Standing", ""], ["Lag", "number"], ["Bricks", "number"]];
  table(byId("nodes"), "Nodes", columns, overview.nodes, (node) => node.id, (cells, node) => {
    const here = node.id === overview.node;
    say(cells[0], here ? `${node.name} (this one)` : node.name);
    say(cells[1], node.address);
    say(cells[2], node.role);
    const heard = here || node.connected;
    chip(cells[3], here ? "here" : heard ? "heard" : "silent", heard ? "ok" : "error");
    chip(cells[4], node.standing, node.standing === "active" ? "quiet" : "warning");
    say(cells[5], node.lag === null ? "–" : count(node.lag));
    say(cells[6], node.bricks);
  });
}

export function showRegions(overview) {
  byId("regions-panel").hidden = overview.regions.length === 0;
  if (overview.regions.length === 0) return;
  const columns = [["Region", "wide"], ["State", ""], ["Not crossed yet", "number"], ["Data", "number"], ["Changes", "number"]];
  const kinds = { active: "ok", away: "error", syncing: "warning", paused: "quiet" };
  table(byId("regions"), "Regions", columns, overview.regions, (region) => region.id, (cells, region) => {
    say(cells[0], region.here ? `${region.name} (this one)` : region.name);
    chip(cells[1], region.here ? "here" : region.state, kinds[region.state] || "quiet");
    say(cells[2], region.lag_seconds ? duration(region.lag_seconds) : "–");
    say(cells[3], bytes(region.lag_bytes));
    say(cells[4], count(region.lag_commands));
  });
}

export function showMounts(overview) {
  const place = byId("mounts");
  if (overview.mounts.length === 0) return none(place, "There are none.");
  const columns = [["Where", "wide"], ["Process", "number"], ["Caching", ""]];
  table(place, "Mounts", columns, overview.mounts, (mount) => mount.session, (cells, mount) => {
    say(cells[0], mount.label);
    say(cells[1], mount.pid);
    say(cells[2], mount.exclusive ? "alone, so everything" : "shared");
  });
}

// ---- repair and scrub ----

export function showWork(overview) {
  const place = byId("work");
  if (overview.repair === null) return none(place, `Here it is not known: ${elsewhere(overview)}.`);
  const rows = work(overview);
  table(place, "Repair and scrub", [["What", ""], ["How far", "room"], ["Left", ""], ["Note", "wide"]], rows, (row) => row.key, (cells, row) => {
    say(cells[0], row.what);
    gauge(cells[1]);
    cells[1].firstElementChild.hidden = row.done === null;
    mark(cells[1], "data-empty", row.done === null);
    mark(cells[3], "data-empty", row.note === "");
    if (row.done !== null) cells[1].firstElementChild.firstElementChild.style.width = `${(row.done * 100).toFixed(1)}%`;
    say(cells[1].children[1], row.done === null ? "" : percent(row.done));
    say(cells[2], row.left);
    say(cells[3], row.note);
  });
}

function work(overview) {
  const { healing: mend, draining, balancing, scrub } = overview.repair;
  const rows = [
    {
      key: "healing",
      what: `Healing: ${mend.state}`,
      done: null,
      left: mend.bytes_left ? bytes(mend.bytes_left) : "nothing",
      note: mend.problem || (mend.at_fallback ? `${many(mend.at_fallback, "segment")} at a weaker mode` : ""),
    },
    scrubbing(scrub, overview.time),
  ];
  for (const one of draining) {
    rows.push({ key: `drain ${one.brick}`, what: `Emptying brick ${one.brick}`, done: null, left: bytes(one.bytes_left), note: "" });
  }
  if (balancing) rows.push({ key: "balance", what: "Balancing", done: null, left: bytes(balancing), note: "" });
  for (const one of overview.conversions) {
    rows.push({
      key: `convert ${one.path}`,
      what: `Converting ${one.path} to ${one.wanted}`,
      done: one.state === "paused" ? null : share(one.bytes_done, one.bytes_total),
      left: bytes(Math.max(0, one.bytes_total - one.bytes_done)),
      note: one.problem || (one.state === "paused" ? "paused" : ""),
    });
  }
  return rows;
}

function scrubbing(scrub, now) {
  const total = scrub.bytes_read + scrub.bytes_left;
  const ended = scrub.finished ? `the last ended ${since(now, scrub.finished)} ago` : "none has ended yet";
  const late = scrub.margin < 0 ? `late by ${duration(-scrub.margin)}` : "in time";
  const damaged = scrub.damaged ? `, ${many(scrub.damaged, "damaged shard")} found` : "";
  return {
    key: "scrub",
    what: scrub.running ? "Scrub: running" : "Scrub: waiting",
    done: scrub.running && total ? share(scrub.bytes_read, total) : null,
    left: scrub.running ? bytes(scrub.bytes_left) : "nothing",
    note: `${scrub.running ? late : ended}${damaged}`,
  };
}
