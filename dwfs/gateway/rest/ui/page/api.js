// Requests to the gateway. The token is kept in the tab's session storage, and never appears in a URL or cookie.

import { byId, make } from "./dom.js";
import { located } from "./paths.js";

const TOKEN_KEY = "dwfs-token";
export const DOWNLOADS_MAX = 100; // that may await their response
const NO_RESPONSE = "The gateway did not respond.";

export const token = {
  get: () => sessionStorage.getItem(TOKEN_KEY),
  set: (value) => sessionStorage.setItem(TOKEN_KEY, value),
  clear: () => sessionStorage.removeItem(TOKEN_KEY),
};

/** An error response. */
export class Problem extends Error {
  constructor(status, contentType, body) {
    const isProblem = contentType === "application/problem+json"; // a proxy may send something else
    const { detail, remedy } = isProblem ? JSON.parse(body) : { detail: `HTTP status ${status}` };
    super(remedy ? `${detail}. ${remedy}` : detail);
    this.status = status;
  }
}

/** Send a request and return the response. Throws a Problem for an error response. */
export async function send(method, url, { headers = {}, body } = {}) {
  const options = { method, body, cache: "no-store", headers: { Authorization: `Bearer ${token.get()}`, ...headers } };
  const response = await fetch(url, options).catch((cause) => {
    throw new Error(NO_RESPONSE, { cause });
  });
  const contentType = response.headers.get("content-type");
  if (response.status >= 400) throw new Problem(response.status, contentType, await response.text());
  return response;
}

/** Like send(), but return the JSON body, if there is one. */
export async function request(method, url, options) {
  const response = await send(method, url, options);
  return response.headers.get("content-type") === "application/json" ? response.json() : null;
}

export const fileUrl = (path, parameters) => `/v1/fs${located(path, parameters)}`;

/** Run an admin command, such as "conflict ls". */
export function admin(command, parameters = {}, { confirmed = false } = {}) {
  const url = `/v1/admin${located(command.split(" "), { yes: confirmed })}`;
  return request("POST", url, { headers: { "Content-Type": "application/json" }, body: JSON.stringify(parameters) });
}

let frames = 0;

/** Return the name of a new hidden frame. Reusing one would cancel a download that has not begun. */
function newFrame() {
  const frame = make("iframe", { name: `download-${++frames}`, title: "Download" });
  frame.onload = () => {
    // An attachment does not load in the frame, so this is an error response.
    if (frame.contentDocument?.URL !== "about:blank") window.dispatchEvent(new Event("download-failed"));
  };
  if (byId("downloads").children.length >= DOWNLOADS_MAX) byId("downloads").firstElementChild.remove();
  byId("downloads").append(frame);
  return frame.name;
}

/** Let the browser save a file. It streams to disk, so its size does not matter. */
export async function download(path, snapshot = "") {
  // The page cannot read the response to a form, so check access first. Success is a 304 without a body.
  await request("GET", fileUrl(path, { op: "read", snapshot }), { headers: { "If-None-Match": "*" } });
  const field = make("input", { type: "hidden", name: "token", value: token.get() });
  const form = make("form", { method: "post", target: newFrame(), action: `download${located(path, { snapshot })}` }, field);
  document.body.append(form);
  form.submit();
  form.remove();
}

/** Store a file. Unless `replace` is set, an existing file gives a Problem with status 412. */
export function upload(path, file, { replace, signal, onProgress }) {
  return new Promise((resolve, reject) => {
    signal.throwIfAborted();
    const call = new XMLHttpRequest(); // fetch() does not report the progress of an upload
    call.open("PUT", fileUrl(path));
    call.setRequestHeader("Authorization", `Bearer ${token.get()}`);
    if (!replace) call.setRequestHeader("If-None-Match", "*");
    call.upload.onprogress = (event) => onProgress(event.loaded);
    call.onload = () => {
      if (call.status < 300) resolve();
      else reject(new Problem(call.status, call.getResponseHeader("content-type"), call.responseText));
    };
    call.onerror = () => reject(new Error("The connection was lost, or the file could not be read."));
    call.onabort = () => reject(new Error("The upload was canceled."));
    signal.onabort = () => call.abort();
    call.send(file);
  });
}
