// @ts-check
// The list of exports.

import { el } from "./dom.js";
import { get } from "./server.js";

/**
 * @param {string} days
 * @param {() => void} _again
 */
export async function exportsList(days, _again) {
  const data = await get("/api/overview", days ? { days } : {});
  return { title: "Exports", data, content: el("h1", { id: "title", tabindex: "-1" }, "Exports") };
}

/** @param {string} asset */
export async function exportPage(asset) {
  return { title: asset, data: {}, content: el("h1", { id: "title", tabindex: "-1" }, asset) };
}
