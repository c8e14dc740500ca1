// Previews. Content reaches the page only as a text node or as pixels on a canvas, so it can never run.

import { download, fileUrl, request, send } from "./api.js";
import { attempt } from "./controls.js";
import { byId, make, say } from "./dom.js";
import { bytes } from "./figures.js";

const TEXT_BYTES_MAX = 256 << 10;
const IMAGE_BYTES_MAX = 32 << 20;
const CANVAS_PIXELS_MAX = 2000; // on the longer side
const IMAGE = /\.(png|jpe?g|gif|webp|avif|bmp|ico)$/i;

export async function preview(label, path, snapshot) {
  const { size } = await request("GET", fileUrl(path, { op: "stat", snapshot }));
  const read = async (limit) => (await send("GET", fileUrl(path, { op: "read", snapshot }), { headers: { Range: `bytes=0-${limit - 1}` } })).blob();
  const { content, note } = size === 0 ? excuse("This file is empty.") : await (IMAGE.test(label) ? image : text)(read, size);
  say(byId("preview-title"), label);
  say(byId("preview-note"), [bytes(size), note].filter(Boolean).join(", "));
  byId("preview-content").replaceChildren(content);
  byId("preview-download").onclick = () => attempt(`download ${label}`, () => download(path, snapshot));
  byId("preview").showModal();
}

const excuse = (text) => ({ content: make("p", { class: "faint", text }) });

async function text(read, size) {
  const start = await (await read(TEXT_BYTES_MAX)).text();
  if (start.includes("\0") || start.startsWith("%PDF-")) return excuse("There is no preview for this kind of file.");
  return { content: make("pre", { tabindex: "0", text: start }), note: size > TEXT_BYTES_MAX && `showing the first ${bytes(TEXT_BYTES_MAX)}` };
}

async function image(read, size) {
  if (size > IMAGE_BYTES_MAX) return excuse(`Images over ${bytes(IMAGE_BYTES_MAX)} have no preview.`);
  const bitmap = await createImageBitmap(await read(IMAGE_BYTES_MAX)).catch(() => null);
  if (bitmap === null) return excuse("This browser cannot decode the image.");
  const { width, height } = bitmap;
  const scale = Math.min(1, CANVAS_PIXELS_MAX / Math.max(width, height));
  const content = make("canvas", { width: Math.ceil(width * scale), height: Math.ceil(height * scale), role: "img", "aria-label": "Preview" });
  content.getContext("2d").drawImage(bitmap, 0, 0, content.width, content.height);
  bitmap.close();
  return { content, note: `${width} × ${height} pixels` };
}

byId("preview").onclose = ({ target }) => target.open || byId("preview-content").replaceChildren();
