// The storage page.

import { ask, field, listed, notify, rowActions } from "./actions.js";
import { capitalized, chip, fill, gauge, none } from "./cells.js";
import { change, read } from "./commands.js";
import { byId, make, mark, say, sayWithCode, table } from "./dom.js";
import { bytes, count, duration, many, percent, share, since } from "./figures.js";
import { showMeasures } from "./measures.js";
import { brickState, elsewhere, nodeState, REPAIR_LABELS } from "./states.js";

const GROUP_TONES = { ok: "ok", unavailable: "error" };

export function showStorage(overview) {
  for (const part of [showNodes, showBricks, showWork, showQuotas, showPartitions]) part(overview);
  showMeasures(overview, "services");
}

function showBricks(overview) {
  const place = byId("bricks");
  const unseen = overview.bricks_total - overview.bricks.length;
  say(byId("bricks-title"), `Bricks (${count(overview.bricks_total)})${unseen ? `, showing the ${overview.bricks.length} least healthy` : ""}`);
  const columns = [["Brick", "number"], ["Location", "wide"], ["Health", ""], ["Admin state", ""], ["Disk used", "room"], ["Actions", "actions"]];
  table(place, "Bricks", columns, overview.bricks, (brick) => brick.id, (cells, brick) => {
    say(cells[0], brick.id);
    if (cells[1].firstElementChild === null) cells[1].append(make("span", { class: "path" }), make("span", { class: "why" }));
    say(cells[1].children[0], brick.path);
    sayWithCode(cells[1].children[1], brick.evidence);
    chip(cells[2], ...brickState(brick));
    chip(cells[3], brick.standing, brick.standing === "active" ? "quiet" : "warning");
    gauge(cells[4]);
    const used = brick.total - brick.free;
    fill(cells[4].children[0], share(used, brick.total));
    say(cells[4].children[1], brick.total ? `${bytes(used)} of ${bytes(brick.total)}` : "unknown");
    const replaceable = brick.node !== 0 && (brick.state !== "online" || brick.standing !== "active");
    rowActions(cells[5], `brick ${brick.id}`, replaceable ? [["Replace", "brick replace", () => replaceBrick(brick, overview)]] : []);
  });
}

async function replaceBrick({ id, node: owner }, overview) {
  const node = owner === overview.node ? "" : overview.nodes.find((one) => one.id === owner).name;
  const title = `Replace brick ${id}`;
  const plan = await ask({
    title,
    text: "Its shards are rebuilt from the other bricks. The next step shows the effect before anything changes.",
    fields: [field(`Empty directory on ${node ? `node ${node}` : "this node"}`, "folder", { required: "", placeholder: "/mnt/new-disk/brick" })],
    accept: "Continue",
    run: async ({ folder }) => ({ folder, ...(await read("brick replace", { id, node, folder, dry_run: true })) }),
  });
  if (plan === null) return;
  const text = `Rebuild ${many(plan.shards, "shard")} (${bytes(plan.bytes_to_move)}) in ${plan.folder}? The old directory will no longer be used. ${capitalized(plan.warning)}`;
  const run = () => change("brick replace", { id, node, folder: plan.folder });
  if (await ask({ title, text, accept: "Replace", danger: true, run })) notify(`Replaced brick ${id}. Maintenance shows the rebuild.`);
}

function showQuotas() {
  const place = byId("quotas");
  const report = listed(place, "quota ls");
  if (!report) return;
  const { quotas, quotas_total: total } = report;
  say(byId("quotas-title"), total > quotas.length ? `Quotas, the first ${quotas.length} of ${count(total)}` : "Quotas");
  if (total === 0) return none(place, "No quotas. Set one with `dwd quota set`.");
  const usage = (cell, used, limit, shown) => {
    gauge(cell);
    cell.firstElementChild.hidden = !limit;
    fill(cell.firstElementChild, share(used, limit));
    say(cell.lastElementChild, limit ? `${shown(used)} of ${shown(limit)}` : `${shown(used)}, no limit`);
  };
  table(place, "Quotas", [["Directory", "wide"], ["Space", "room"], ["Inodes", "room"]], quotas, (quota) => quota.path, (cells, quota) => {
    say(cells[0], quota.scanning ? `${quota.path} (still counting)` : quota.path);
    usage(cells[1], quota.used_bytes, quota.limit_bytes, bytes);
    usage(cells[2], quota.used_inodes, quota.limit_inodes, count);
  });
}

function showPartitions({ partitions: listing }) {
  byId("groups-panel").hidden = byId("partitions-panel").hidden = !listing;
  if (!listing) return;
  const named = (group) => (group === 0 ? "0 (root)" : String(group));
  const columns = [["Group", ""], ["State", ""], ["Leader", ""], ["Replicas", ""], ["Partitions", "number"], ["Inodes", "number"], ["Used", "number"], ["Requests/s", "number"]];
  table(byId("groups"), "Groups", columns, listing.groups, (group) => group.id, (cells, group) => {
    const known = group.state !== "unavailable";
    say(cells[0], named(group.id));
    chip(cells[1], group.state, GROUP_TONES[group.state] ?? "warning");
    say(cells[2], known && group.leader ? group.leader : "–");
    say(cells[3], group.replicas.join(", ") + (group.problem ? `: ${group.problem}` : ""));
    say(cells[4], count(group.partitions));
    say(cells[5], known ? count(group.inodes) : "–");
    say(cells[6], known ? bytes(group.used_bytes) : "–");
    say(cells[7], count(Math.round(group.requests_per_s)));
  });
  const shown = listing.partitions.length;
  say(byId("partitions-more"), shown < listing.partitions_total ? `The ${shown} busiest of ${count(listing.partitions_total)}.` : "");
  if (shown === 0) return none(byId("partitions"), "No partitions yet.");
  const ofPartitions = [["Path", "wide mono"], ["Group", ""], ["Reads/s", "number"], ["Writes/s", "number"]];
  table(byId("partitions"), "Partitions", ofPartitions, listing.partitions, (one) => one.id, (cells, one) => {
    say(cells[0], one.path);
    say(cells[1], named(one.group) + (one.moving_to === null ? "" : `, moving to ${one.moving_to}`));
    say(cells[2], count(Math.round(one.reads_per_s)));
    say(cells[3], count(Math.round(one.writes_per_s)));
  });
}

function showNodes(overview) {
  byId("nodes-panel").hidden = overview.nodes.length === 0;
  if (overview.nodes.length === 0) return;
  const columns = [["Node", ""], ["Address", "url mono"], ["Role", ""], ["State", ""], ["Admin state", ""], ["Lag (entries)", "number"], ["Bricks", "number"]];
  table(byId("nodes"), "Nodes", columns, overview.nodes, (node) => node.id, (cells, node) => {
    const here = node.id === overview.node;
    say(cells[0], here ? `${node.name} (this node)` : node.name);
    say(cells[1], node.address);
    say(cells[2], node.role);
    chip(cells[3], ...nodeState(node, overview));
    chip(cells[4], node.standing, node.standing === "active" ? "quiet" : "warning");
    say(cells[5], node.lag === null ? "–" : count(node.lag));
    say(cells[6], node.bricks);
  });
}

function showWork(overview) {
  const place = byId("work");
  if (overview.repair === null) return none(place, `Not available on this node: ${elsewhere(overview)}.`);
  const rows = work(overview);
  table(place, "Maintenance", [["Task", ""], ["Progress", "room"], ["Remaining", ""], ["Details", "wide"]], rows, (row) => row.key, (cells, row) => {
    say(cells[0], row.what);
    gauge(cells[1]);
    cells[1].firstElementChild.hidden = row.done === null;
    mark(cells[1], "data-empty", row.done === null);
    mark(cells[3], "data-empty", row.note === "");
    if (row.done !== null) cells[1].firstElementChild.firstElementChild.style.width = `${(row.done * 100).toFixed(1)}%`;
    say(cells[1].children[1], row.done === null ? "" : percent(row.done));
    say(cells[2], row.left);
    sayWithCode(cells[3], row.note);
  });
}

function work(overview) {
  const { healing, draining, balancing, scrub } = overview.repair;
  const rows = [
    {
      key: "healing",
      what: `Repair: ${healing.state === "healing" ? "running" : REPAIR_LABELS[healing.state].toLowerCase()}`,
      done: null,
      left: healing.bytes_left ? bytes(healing.bytes_left) : "–",
      note: healing.obstacle || healing.problem || (healing.at_fallback ? `${many(healing.at_fallback, "segment")} below target protection` : ""),
    },
    scrubbing(scrub, overview.time),
  ];
  for (const one of draining) {
    rows.push({ key: `drain ${one.brick}`, what: `Draining brick ${one.brick}`, done: null, left: bytes(one.bytes_left), note: "" });
  }
  if (balancing) rows.push({ key: "balance", what: "Rebalancing", done: null, left: bytes(balancing), note: "" });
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
  const ended = scrub.finished ? `last completed ${since(now, scrub.finished)} ago` : "never completed";
  const late = scrub.margin < 0 ? `${duration(-scrub.margin)} behind schedule` : "on schedule";
  const damaged = scrub.damaged ? `, ${many(scrub.damaged, "damaged shard")} found` : "";
  return {
    key: "scrub",
    what: scrub.running ? "Scrub: running" : "Scrub: idle",
    done: scrub.running && total ? share(scrub.bytes_read, total) : null,
    left: scrub.running ? bytes(scrub.bytes_left) : "–",
    note: `${scrub.running ? late : ended}${damaged}`,
  };
}
