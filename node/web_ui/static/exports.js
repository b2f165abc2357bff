// @ts-check
// The list of exports, with search and paging. The node sorts those that need attention first.

import { el, replace, table, time, visible } from "./dom.js";
import { renderStatus } from "./export_page.js";
import { findRecipient, linkToExport } from "./feeds.js";
import { loadOverview, renderHeading, shortenAsset } from "./overview_data.js";
import { labeledColumns } from "./overview_tables.js";
import { listExportColumns } from "./search.js";
import { counted } from "./sentence.js";

/** @import { Json } from "./overview_data.js" */

const PAGE_ROWS = 20;
const HEADS = ["Export", "Columns", "Personal data", "Status", "Last recorded"];
/** The search and the page number, which survive live updates. */
const position = { search: "", page: 0 };

/** @type {(days: string, reload: () => void) => Promise<Json>} */
export async function exportsList(days, reload) {
  const data = await loadOverview(days, reload);
  const results = el("section", { class: "card" });
  const label = "Find an export, column, or recipient";
  const search = el("input", {
    id: "export-search",
    type: "search",
    placeholder: label,
    "aria-label": label,
  });
  const draw = () => replace(results, renderResults(data, draw));
  search.value = position.search;
  search.addEventListener("input", () => {
    Object.assign(position, { search: search.value, page: 0 });
    draw();
  });
  results.append(el("div", {}, renderResults(data, draw)));
  return {
    title: "Exports",
    data,
    content: [renderHeading("Exports", data, search), results],
  };
}

/** @type {(data: Json, draw: () => void) => unknown} */
function renderResults(data, draw) {
  if (!data.exports.length) return "Your node knows of no exports. An export appears once its step has run.";
  /** @type {Json[]} */
  const matches = data.exports.filter((/** @type {Json} */ entry) => {
    const feeds = data.feeds.filter((/** @type {Json} */ feed) => feed.asset === entry.asset);
    const recipients = feeds.map((/** @type {Json} */ feed) => findRecipient(data, feed)?.name);
    const text = visible(
      [shortenAsset(data, entry.asset), ...listExportColumns(entry), ...recipients].join(" "),
    );
    return text.toLowerCase().includes(position.search.trim().toLowerCase());
  });
  const pages = Math.max(1, Math.ceil(matches.length / PAGE_ROWS));
  const page = Math.min(position.page, pages - 1);
  /** @type {(label: string, target: number) => Node} */
  const renderButton = (label, target) => {
    const click = () => {
      position.page = target;
      draw();
    };
    return el(
      "button",
      { id: `exports-${label}`, disabled: target < 0 || target >= pages, on: { click } },
      label,
    );
  };
  const rows = matches
    .slice(page * PAGE_ROWS, (page + 1) * PAGE_ROWS)
    .map((entry) => [
      linkToExport(data, entry.asset),
      entry.recorded?.columns || "Unknown",
      entry.recorded?.columns ? labeledColumns(entry.asset, { ...entry.recorded, names: [] }) : "Unknown",
      renderStatus(data, entry),
      entry.recorded ? time(entry.recorded.at) : "No record",
    ]);
  const omitted = data.exports_count - data.exports.length;
  const summary = [counted(matches.length, "export"), pages > 1 && `, page ${page + 1} of ${pages}`];
  const buttons = pages > 1 && [renderButton("Previous", page - 1), renderButton("Next", page + 1)];
  return [
    table("exports", "Exports", HEADS, rows, { stacks: true }),
    el("p", { class: "actions" }, el("span", { role: "status" }, summary), buttons),
    omitted > 0 && el("p", {}, `Not listed or searched: ${counted(omitted, "other export")}.`),
  ];
}
