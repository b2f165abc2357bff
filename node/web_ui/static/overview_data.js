// @ts-check
// Loads the data of the privacy officer's pages, and renders the heading that they share.

import { el, time } from "./dom.js";
import { get } from "./server.js";
import { badge } from "./words.js";

/**
 * @typedef {any} Json An object from the node's response.
 * @typedef {(address: string, focusId: string) => void} Navigate Changes the address within the current page.
 */

const POLL_MS = 2_000;
const PERIODS = { 30: "Last 30 days", 92: "Last three months", 365: "Last year" };
let pollTimer = 0;

/**
 * Load the last `days` days. `reload` is called later if a large node is still updating its data.
 * @type {(days: string, reload: () => void) => Promise<Json>}
 */
export async function loadOverview(days, reload) {
  const data = await get("/api/overview", days ? { days } : {});
  clearTimeout(pollTimer);
  if (data.is_refreshing) pollTimer = setTimeout(reload, POLL_MS);
  return data;
}

/** @type {(id: string, label: string, options: string[][], value: string, choose: (value: string) => void) => Node} */
export function renderSelect(id, label, options, value, choose) {
  const items = options.map(([key, text]) => el("option", { value: key, selected: key === value }, text));
  const select = el("select", { id, "aria-label": label }, items);
  select.addEventListener("change", () => choose(select.value));
  return select;
}

/** @type {(data: Json, toAddress: (days: string) => string, navigate: Navigate) => Node} */
export function renderPeriod(data, toAddress, navigate) {
  const options = Object.entries(PERIODS);
  return renderSelect("days", "Period", options, String(data.days), (days) =>
    navigate(toAddress(days), "days"),
  );
}

/** @type {(title: string, data: Json, ...controls: unknown[]) => Node} */
export function renderHeading(title, data, ...controls) {
  const updating = data.is_refreshing && badge("marked", "updating");
  const asOf =
    data.as_of && el("p", { class: "quiet", id: "as-of" }, "As of ", time(data.as_of), " ", updating);
  return el(
    "div",
    { class: "page-heading" },
    el("h1", { id: "title", tabindex: "-1" }, title),
    asOf,
    controls,
  );
}

/** @type {(data: Json, asset: string) => string} */
export function shortenAsset({ member }, asset) {
  return asset.startsWith(`${member}/`) ? asset.slice(member.length + 1) : asset;
}
