// The picture of regions, their nodes, and the nodes' bricks.

import { chip } from "./cells.js";
import { byId, keep, make, mark, say } from "./dom.js";
import { bytes, duration, many } from "./figures.js";
import { brickState, nodeState, regionState } from "./states.js";

const ROOMY_NODES_MAX = 8;

export function showTopology(overview) {
  const regions = overview.regions.length ? overview.regions : [{ id: 0, here: true, name: "" }];
  mark(byId("topology"), "data-dense", overview.nodes.length > ROOMY_NODES_MAX);
  keep(byId("topology"), regions, (region) => region.id, () => box("region"), (element, region) => {
    const lag = region.lag_seconds || region.lag_bytes ? `${duration(region.lag_seconds)} behind, ${bytes(region.lag_bytes)} pending` : "no pending changes";
    const size = `${many(overview.nodes.length || 1, "node")}, ${many(overview.bricks_total, "brick")}`;
    mark(element, "data-here", region.here);
    label(element, region.name ? `Region ${region.name}` : "This region", region.here ? null : regionState(region), region.here ? size : lag);
    keep(element.lastElementChild, region.here ? nodes(overview) : [], (node) => node.id, () => box("node"), showNode);
  });
}

/** Return the nodes with their bricks, those with a problem first. */
function nodes(overview) {
  const members = overview.nodes.length ? overview.nodes : [{ id: overview.node, role: "standalone", standing: "active" }];
  const bricksOf = (id) => overview.bricks.filter((brick) => brick.node === id).sort((a, b) => a.id - b.id);
  const found = members.map((node) => ({
    id: node.id,
    name: node.name || `Node ${node.id}`,
    state: nodeState(node, overview),
    about: [node.role, node.zone !== "default" && node.zone, node.standing !== "active" && node.standing, node.id === overview.node && "this node"].filter(Boolean).join(" · "),
    bricks: bricksOf(node.id),
  }));
  const buckets = bricksOf(0);
  if (buckets.length) found.push({ id: 0, name: "Object store", state: brickState(buckets[0]), about: buckets[0].path, bricks: buckets });
  const troubled = (node) => node.state[1] === "error" || node.bricks.some((brick) => brick.state !== "online");
  return found.sort((a, b) => troubled(b) - troubled(a));
}

const box = (kind) => make("div", { class: kind }, make("h3"), make("span"), make("p", { class: "faint" }), make("div"));

function label({ children: [title, status, about] }, name, state, text) {
  say(title, name);
  status.hidden = state === null;
  if (state) chip(status, ...state);
  say(about, text);
}

function showNode(element, node) {
  label(element, node.name, node.state, node.about);
  mark(element, "data-state", node.state[0]);
  keep(element.lastElementChild, node.bricks, (brick) => brick.id, () => make("a", { class: "brick", href: "#/storage" }), (link, brick) => {
    const [state, level] = brickState(brick);
    const free = brick.total ? `, ${bytes(brick.free)} free` : "";
    for (const name of ["title", "aria-label"]) mark(link, name, `Brick ${brick.id}: ${state}, ${brick.standing}${free}`);
    mark(link, "data-level", level === "ok" && brick.standing !== "active" ? "warning" : level);
    say(link, `${brick.id}${level === "ok" ? "" : "!"}`);
  });
}
