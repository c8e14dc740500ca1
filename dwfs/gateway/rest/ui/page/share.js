// The dialog that creates an expiring link.

import { fileUrl, request } from "./api.js";
import { fail } from "./controls.js";
import { byId, say } from "./dom.js";
import { dateTime } from "./figures.js";

export function share(label, path, snapshot) {
  say(byId("share-title"), `Share ${label}`);
  showLink(null);
  const create = async () => {
    try {
      const link = await request("GET", fileUrl(path, { op: "link", snapshot, expires: byId("share-lifetime").value }));
      if (byId("share-create").onclick === create) showLink(link); // otherwise the dialog concerns another file by now
    } catch (error) {
      byId("share").close();
      fail(`share ${label}`, error);
    }
  };
  byId("share-create").onclick = create;
  byId("share").showModal();
}

function showLink(link) {
  byId("share-result").hidden = link === null;
  byId("share-create").hidden = link !== null;
  byId("share-copy").hidden = link === null || !navigator.clipboard; // it needs TLS or loopback
  byId("share-link").value = link ? location.origin + link.href : "";
  say(byId("share-note"), link ? `Expires ${dateTime(link.expires)}.` : "");
  if (link) byId("share-link").select();
}

byId("share-lifetime").onchange = () => showLink(null);
byId("share").onclose = () => showLink(null);
byId("share-copy").onclick = () =>
  navigator.clipboard.writeText(byId("share-link").value).then(
    () => say(byId("share-note"), "Copied."),
    (error) => say(byId("share-note"), `Could not copy: ${error.message}`),
  );
