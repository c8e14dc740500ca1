// Users and their credentials.

import { ask, field, listed, notify, offer, rowActions } from "./actions.js";
import { chip, none } from "./cells.js";
import { change, read, session } from "./commands.js";
import { byId, say, table } from "./dom.js";
import { dateTime } from "./figures.js";

const ROLES = [
  ["user", "user: files only"],
  ["viewer", "viewer: also sees the state"],
  ["operator", "operator: also acknowledges alerts and starts checks"],
  ["auditor", "auditor: a viewer who reads the audit log"],
  ["mount", "mount: mounts from another host"],
  ["admin", "admin: everything"],
];
const LIFETIMES = [["90d", "90 days"], ["1d", "1 day"], ["30d", "30 days"], ["365d", "1 year"], ["never", "No limit"]];

const lifetime = () => field("Credential valid for", "expires", { choices: LIFETIMES });

const pending = ({ unconfirmed_regions: regions }) => (regions.length ? ` These regions may not have the change yet: ${regions.join(", ")}.` : "");

export function showUsers() {
  const place = byId("users");
  offer(byId("add-user"), "user add", add);
  const report = listed(place, "user ls", { poll: false });
  if (!report) return;
  if (report.users.length === 0) return none(place, "No users.");
  const columns = [["Name", ""], ["Role", ""], ["Uid:gid", ""], ["Credentials", ""], ["Valid until", "time"], ["Actions", "actions"]];
  table(place, "Users", columns, report.users, (user) => user.name, (cells, { name, ...user }) => {
    say(cells[0], name);
    say(cells[1], user.scope ? `${user.role} (${user.scope})` : user.role);
    say(cells[2], `${user.uid}:${user.gid}`);
    chip(cells[3], `${user.credentials || "none"} valid`, user.credentials ? "ok" : "warning");
    say(cells[4], user.credentials === 0 ? "–" : user.expires === null ? "no limit" : dateTime(user.expires));
    rowActions(cells[5], name, [
      ["New credential", "user credential add", () => issue(name)],
      ["Revoke", "user credential revoke", () => revoke(name)],
      ["Remove", "user rm", () => remove(name)],
    ]);
  });
}

async function add() {
  const issued = await ask({
    title: "Add user",
    text: "The user accesses files with these ids. Uid 0 overrides all file permissions.",
    fields: [
      field("Name", "name", { required: "" }),
      field("Uid", "uid", { type: "number", min: 0, required: "" }),
      field("Gid", "gid", { type: "number", min: 0, placeholder: "same as the uid" }),
      field("Further groups", "groups", { placeholder: "such as 100,2000" }),
      field("Role", "role", { choices: ROLES }),
      lifetime(),
    ],
    accept: "Add user",
    run: ({ uid, gid, ...rest }) => change("user add", { ...rest, uid: Number(uid), gid: gid === "" ? null : Number(gid) }),
  });
  if (issued) await showSecrets(issued);
}

async function issue(name) {
  const run = ({ expires }) => change("user credential add", { name, expires });
  const issued = await ask({ title: `New credential for ${name}`, text: "The existing ones stay valid.", fields: [lifetime()], accept: "Create", run });
  if (issued) await showSecrets(issued);
}

function showSecrets(issued) {
  const secrets = [["Token", "token"], ["S3 access key", "access_key"], ["S3 secret key", "secret_key"]];
  const fields = secrets.map(([label, name]) => field(label, name, { readonly: "", class: "mono", value: issued[name] }));
  return ask({ title: `Credential of ${issued.name}`, text: `Copy these now. They are shown only once.${pending(issued)}`, fields });
}

async function revoke(name) {
  const { credentials } = await read("user credential ls", { name });
  if (credentials.length === 0) return notify(`${name} has no credentials.`);
  const choices = credentials.map((one) => [one.access_key, `${one.access_key}, ${one.state}, from ${dateTime(one.created)}`]);
  const report = await ask({
    title: `Revoke a credential of ${name}`,
    text: "Every client, mount and link that uses it stops working.",
    fields: [field("Credential", "access_key", { choices })],
    accept: "Revoke",
    danger: true,
    run: (values) => change("user credential revoke", values),
  });
  if (report) notify(`Revoked the credential.${pending(report)}`);
}

async function remove(name) {
  const own = name === session.user.name ? " You are signed in as this user." : "";
  const text = `This revokes all credentials and links of ${name}, and disconnects the user's mounts. The files remain.${own}`;
  const report = await ask({ title: `Remove ${name}`, text, accept: "Remove", danger: true, run: () => change("user rm", { name }) });
  if (report) notify(`Removed ${name}.${pending(report)}`);
}
