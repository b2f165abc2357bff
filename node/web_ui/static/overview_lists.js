// @ts-check
// The pages behind two of the Overview's totals: the organization's assets, and its blocked or failed steps.

import { codeName, el, folded } from "./dom.js";
import { loadOverview, renderHeading, renderPeriod } from "./overview_data.js";
import { stopsSection } from "./overview_stops.js";
import { assetLink, columnLink, labeledColumns, NAMED_MAX, rows, storedData } from "./overview_tables.js";
import { counted, row } from "./sentence.js";

/** @import { Json, Navigate } from "./overview_data.js" */

const ASSET_HEADINGS = ["Asset", "Data class", "PII and classified columns", "Stored data"];
const ASSET_NOTES = [
  "Each row describes the latest version of an asset, or its last partition if it is partitioned. “Possible PII” ",
  "marks unclassified columns whose names suggest personal data. This check can miss some PII. To trace a column ",
  "that isn't listed, enter ASSET.COLUMN on the Overview or the Why page.",
];

/** @type {(days: string, reload: () => void, navigate: Navigate) => Promise<Json>} */
export async function stopsPage(days, reload, navigate) {
  const data = await loadOverview(days, reload);
  const title = "Blocked or failed steps";
  const period = renderPeriod(data, (chosen) => `#/stops/${chosen}`, navigate);
  return { title, data, content: [renderHeading(title, data, period), stopsSection(data)] };
}

/** @type {(days: string, reload: () => void) => Promise<Json>} */
export async function assetsPage(days, reload) {
  const data = await loadOverview(days, reload);
  const cells = data.assets.map((/** @type {Json} */ entry) => [
    assetLink(data, entry.asset),
    entry.classes.join(", ") || "none",
    labeledColumns(`asset-${entry.asset}`, { ...entry, names: [] }, columnLink(entry.asset, entry.partition)),
    storedData(entry),
  ]);
  const classes = data.classes.map((/** @type {[string, number]} */ [name, count]) => [
    codeName(name),
    ` (${count})`,
  ]);
  const total = `Your node has records for ${counted(data.assets_count, "asset")}`;
  const section = el(
    "section",
    { class: "card", id: "assets" },
    el("p", {}, total, classes.length > 0 && [". By class: ", row(classes, NAMED_MAX)], "."),
    el("p", { class: "quiet" }, "Select a column to see where it comes from."),
    rows("assets", "Assets", ASSET_HEADINGS, cells, data.assets_count),
    folded("limits", "About this list", ASSET_NOTES),
  );
  return { title: "Assets", data, content: [renderHeading("Assets", data), section] };
}
