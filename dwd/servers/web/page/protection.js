// The protection page.

import { ask, field, listed, notify, offer } from "./actions.js";
import { chip, none } from "./cells.js";
import { change } from "./commands.js";
import { byId, say, table } from "./dom.js";
import { bytes, count, dateTime, duration } from "./figures.js";
import { showMeasures } from "./measures.js";
import { regionState } from "./states.js";
import { showTrash } from "./trash.js";

const NO_BACKUP = { subject: "backup", caveat: "none recorded", last_success: null, detail: "Make one with `dwd backup create TARGET`." };

export function showProtection(overview) {
  showTrash();
  showSnapshots();
  const rows = overview.data_protection;
  showMeasures({ ...overview, data_protection: rows.some((row) => row.subject === "backup") ? rows : [NO_BACKUP, ...rows] }, "protection");
  showRegions(overview);
}

function showSnapshots() {
  const place = byId("snapshots");
  offer(byId("take-snapshot"), "snapshot create", takeSnapshot);
  const report = listed(place, "snapshot ls");
  if (!report) return;
  if (report.snapshots.length === 0) return none(place, "No snapshots.");
  const columns = [["Name", "wide"], ["Taken", "time"], ["Expires", "time"], ["Inodes", "number"]];
  table(place, "Snapshots", columns, [...report.snapshots].reverse(), (row) => row.id, (cells, row) => {
    say(cells[0], row.name);
    say(cells[1], dateTime(row.created));
    say(cells[2], row.expires === null ? "no expiry" : dateTime(row.expires));
    say(cells[3], count(row.inodes));
  });
}

async function takeSnapshot() {
  const stamp = new Date().toISOString().slice(0, 19).replace(/[-:]/g, "").replace("T", "-");
  const taken = await ask({
    title: "Take snapshot",
    text: "A snapshot keeps the whole volume as it is now. It takes space only as files change.",
    fields: [
      field("Name", "name", { required: "", value: `manual-${stamp}` }),
      field("Keep", "expire", { choices: [["", "Until removed"], ["1d", "1 day"], ["7d", "7 days"], ["30d", "30 days"]] }),
    ],
    accept: "Take snapshot",
    run: (values) => change("snapshot create", values),
  });
  if (taken) notify([`Took snapshot ${taken.name}.`, ...taken.warnings].join(" "));
}

function showRegions(overview) {
  byId("regions-panel").hidden = overview.regions.length === 0;
  if (overview.regions.length === 0) return;
  const columns = [["Region", "wide"], ["State", ""], ["Replication lag", "number"], ["Pending data", "number"], ["Pending changes", "number"]];
  table(byId("regions"), "Regions", columns, overview.regions, (region) => region.id, (cells, region) => {
    say(cells[0], region.here ? `${region.name} (this region)` : region.name);
    chip(cells[1], ...regionState(region));
    say(cells[2], region.lag_seconds ? duration(region.lag_seconds) : "–");
    say(cells[3], bytes(region.lag_bytes));
    say(cells[4], count(region.lag_commands));
  });
}
