// @ts-check
// The Disclosures page: one row per recipient and asset, with filters, paging, and a CSV download.

import { renderDetails } from "./disclosure_details.js";
import {
  BASIS,
  describeHow,
  formatCsv,
  linkToDisclosures,
  nameRecipient,
  PERSONAL,
} from "./disclosure_rows.js";
import { codeName, el, folded, time } from "./dom.js";
import { linkToRecipient, renderUnknownPeriods } from "./feeds.js";
import { loadOverview, renderHeading, renderPeriod, renderSelect, shortenAsset } from "./overview_data.js";
import { assetLink, assetName, foldedRow } from "./overview_tables.js";
import { counted, row as joinItems } from "./sentence.js";
import { badge } from "./words.js";

/** @import { Json, Navigate } from "./overview_data.js" */

const PAGE_ROWS = 25;
const COLUMNS_MAX = 3;
const HEADINGS = ["Recipient", "Asset", "Personal data", "How", "Basis", "Times", "Latest"];
const LIMITS = `A row's basis is its strongest evidence: Comity observed it, a partner stated it, or the policy declares
  it. An export is listed once it is written, even if nobody collects it. Replaced columns were masked, pseudonymized,
  or generalized, and can still be personal data. This list does not include direct access to your data stores, steps
  that are ungoverned or in audit mode, or uses and forwards by partners whose records never reach your node.`;

/** @type {(state: Json, reload: () => void, navigate: Navigate) => Promise<Json>} */
export async function disclosuresPage(state, reload, navigate) {
  const filters = Object.fromEntries(new URLSearchParams(location.hash.replace(/^[^?]*/, "")));
  const data = await loadOverview(filters.days, reload);
  const rows = data.disclosures.filter((/** @type {Json} */ row) => matchesFilters(row, filters));
  const period = renderPeriod(data, (days) => linkToDisclosures({ ...filters, days, page: "" }), navigate);
  const download = el(
    "button",
    { id: "download", on: { click: () => downloadCsv(data, rows) } },
    "Download CSV",
  );
  const omitted = data.disclosures_count - data.disclosures.length;
  const truncated = `The table, filters, and download omit ${counted(omitted, "row")}. See the audit report for the rest.`;
  state.expanded ??= new Set();
  return {
    title: "Disclosures",
    data: { data, filters },
    content: [
      renderHeading("Disclosures", data, period, download),
      el("div", { class: "actions filters" }, renderFilters(data, filters, navigate)),
      data.unenforced.length > 0 && renderAuditModeWarning(data),
      renderUnknownPeriods(data),
      omitted > 0 && el("p", { class: "sure", id: "omitted" }, truncated),
      el("section", { class: "card", id: "disclosures" }, renderPage(data, rows, filters, state.expanded)),
      folded("limits", "About this list", el("p", {}, LIMITS.replace(/\s+/g, " "))),
    ],
  };
}

/** @type {(row: Json, filters: Json) => boolean} */
function matchesFilters(row, { recipient, asset, personal, basis }) {
  // A copy for all partners may have reached the selected recipient, so it stays in the list.
  return (
    (!recipient || recipient === nameRecipient(row) || row.recipient === "*") &&
    (!asset || asset === row.asset || row.derived_from.includes(asset)) &&
    (!personal || personal === row.personal || (personal === "possible" && row.personal !== "none")) &&
    (!basis || basis === row.basis)
  );
}

/** @type {(data: Json, filters: Json, navigate: Navigate) => Node[]} */
function renderFilters(data, filters, navigate) {
  /** @type {Json[]} */
  const rows = data.disclosures;
  const recipients = [...new Set(rows.map(nameRecipient))].sort();
  const assets = [...new Set(rows.flatMap((row) => [row.asset, ...row.derived_from]))].sort();
  /** @type {[string, string, string, string[][]][]} */
  const menus = [
    ["recipient", "Recipient", "All recipients", recipients.map((name) => [name, name])],
    ["asset", "Asset", "All assets", assets.map((asset) => [asset, shortenAsset(data, asset)])],
    [
      "personal",
      "Personal data",
      "Any contents",
      [["possible", "Personal or unknown"], ...Object.entries(PERSONAL)],
    ],
    ["basis", "Basis", "Any basis", Object.entries(BASIS)],
  ];
  return menus.map(([name, label, all, choices]) => {
    const value = filters[name] ?? "";
    const options = [["", all], ...choices];
    if (!options.some(([key]) => key === value)) options.push([value, value]);
    return renderSelect(name, label, options, value, (chosen) =>
      navigate(linkToDisclosures({ ...filters, [name]: chosen, page: "" }), name),
    );
  });
}

/** @param {Json} data */
function renderAuditModeWarning(data) {
  const patterns = data.unenforced.map((/** @type {string} */ pattern) => assetName(data, pattern));
  const text =
    " Exports written in audit mode are missing here, and nothing was withheld from them. It was on for ";
  return el(
    "div",
    { class: "warning" },
    badge("marked", "audit mode"),
    text,
    foldedRow("unenforced", patterns),
  );
}

/** @type {(data: Json, rows: Json[], filters: Json, expanded: Set<string>) => unknown} */
function renderPage(data, rows, filters, expanded) {
  if (!rows.length) return el("p", {}, `Your node has no matching record from the last ${data.days} days.`);
  const lastPage = Math.ceil(rows.length / PAGE_ROWS);
  const page = Math.min(Math.max(Number.parseInt(filters.page, 10) || 1, 1), lastPage);
  const start = (page - 1) * PAGE_ROWS;
  const shown = rows.slice(start, start + PAGE_ROWS);
  const headings = HEADINGS.map((heading) => el("th", { scope: "col" }, heading));
  const body = shown.map((row) => renderRow(data, row, expanded));
  /** @type {(text: string, target: number) => Node} */
  const linkToPage = (text, target) =>
    el("a", { class: "button", href: linkToDisclosures({ ...filters, page: target }) }, text);
  const range = el("span", { id: "range" }, `Rows ${start + 1} to ${start + shown.length} of ${rows.length}`);
  const links = [
    page > 1 && linkToPage("Previous", page - 1),
    page < lastPage && linkToPage("Next", page + 1),
  ];
  return [
    el(
      "table",
      { "aria-label": "Disclosures" },
      el("thead", {}, el("tr", {}, headings)),
      el("tbody", {}, body),
    ),
    el("p", { class: "actions" }, range, links),
  ];
}

/** @type {(data: Json, row: Json, expanded: Set<string>) => Node[]} */
function renderRow(data, row, expanded) {
  const id = encodeURIComponent(
    [row.recipient_kind, row.recipient_key, row.recipient, row.asset, row.via].join(" "),
  );
  const content = el("td", { colspan: HEADINGS.length }, renderDetails(data, row, id));
  const details = el("tr", { class: "details", hidden: !expanded.has(id) }, content);
  const name = el("bdi", {}, nameRecipient(row));
  const toggle = el("button", { id, class: "toggle", "aria-expanded": String(expanded.has(id)) }, name);
  toggle.addEventListener("click", () => {
    if (!expanded.delete(id)) expanded.add(id);
    details.hidden = !expanded.has(id);
    toggle.setAttribute("aria-expanded", String(expanded.has(id)));
  });
  const asset = row.how.includes("answer") ? assetName(data, row.asset) : assetLink(data, row.asset);
  const how = row.how.map((/** @type {string} */ key) => el("div", {}, describeHow(key, row)));
  const basis = [BASIS[row.basis], !row.is_confirmed && ", but no delivery is confirmed"];
  const note = renderRecipientNote(row);
  const recipient = [toggle, note && el("div", { class: "recipient-link quiet" }, note)];
  const times = [
    row.times,
    row.unconfirmed_times > 0 && el("div", { class: "quiet" }, `${row.unconfirmed_times} unconfirmed`),
  ];
  const values = [recipient, asset, renderPersonalData(row), how, basis, times, time(row.at)];
  const cells = values.map((value, index) => el("td", { "data-label": index > 0 && HEADINGS[index] }, value));
  return [el("tr", { class: "disclosure" }, cells), details];
}

/** @type {(row: Json) => unknown} */
function renderRecipientNote({ recipient: name, recipient_key: key, recipient_kind: kind, destinations }) {
  if (key) return linkToRecipient({ key, name }, "Contract and deliveries");
  // Comity observed where the files went, whereas the name is only the policy's claim.
  return (
    kind === "declared" &&
    destinations.length > 0 && ["Declared name for ", joinItems(destinations.map(codeName), COLUMNS_MAX)]
  );
}

/** @param {Json} row */
function renderPersonalData(row) {
  if (row.personal === "possible_pii") {
    return [
      badge("marked", "possible PII"),
      " ",
      joinItems(row.possible_pii_columns.map(codeName), COLUMNS_MAX),
    ];
  }
  const columns = row.personal === "replaced" ? row.replaced_columns : row.personal_columns;
  const label = badge(row.personal === "unmasked" ? "marked" : "other", row.personal);
  const hasGuesses = row.possible_pii_columns.length > 0;
  return [
    row.personal === "none"
      ? "None recorded "
      : [label, " ", joinItems(columns.map(codeName), COLUMNS_MAX), " "],
    hasGuesses && badge("marked", "possible PII"),
  ];
}

/** @type {(data: Json, rows: Json[]) => void} */
function downloadCsv(data, rows) {
  const href = URL.createObjectURL(new Blob([formatCsv(rows, data.unknown_periods)], { type: "text/csv" }));
  el("a", { href, download: "disclosures.csv" }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}
