// The words and colors for the states of regions, nodes and bricks, so that all pages agree.

export const REPAIR_LABELS = { whole: "Idle", healing: "Repairing", waiting: "Waiting" };
const BRICKS = { online: ["online", "ok"], suspected: ["suspect", "warning"], "other-volume": ["wrong volume", "error"] };
const REGIONS = { active: ["active", "ok"], away: ["unreachable", "error"], syncing: ["syncing", "warning"] };

export const brickState = (brick) => BRICKS[brick.state] ?? [brick.state, "error"];

export const regionState = (region) => (region.here ? ["local", "ok"] : (REGIONS[region.state] ?? [region.state, "quiet"]));

export function nodeState(node, overview) {
  if (node.id !== overview.node && !node.connected) return ["unreachable", "error"];
  return overview.dormant_nodes.includes(node.id) ? ["dormant", "quiet"] : ["online", "ok"];
}

export function elsewhere(overview) {
  const leader = overview.nodes.find((node) => node.id === overview.leader);
  return leader ? `see the leader, node ${leader.name}` : "no leader";
}
