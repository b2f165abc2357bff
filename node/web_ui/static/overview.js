// @ts-check
// The Overview page: a few totals, a diagram of where data went, and what needs attention.

import { listAttentionItems, listHealthProblems, listTroubledExports, renderAttention } from "./attention.js";
import { linkToDisclosures } from "./disclosure_rows.js";
import { el } from "./dom.js";
import { renderFlows } from "./flow_diagram.js";
import { loadOverview, renderHeading, renderPeriod } from "./overview_data.js";
import { counted } from "./sentence.js";
import { waitingFor } from "./waiting.js";

/** @import { Json, Navigate } from "./overview_data.js" */

/** @type {(key: unknown, days: string, reload: () => void, navigate: Navigate) => Promise<Json>} */
export async function overviewPage(key, days, reload, navigate) {
  const [data, waits] = await Promise.all([loadOverview(days, reload), waitingFor(key)]);
  const period = renderPeriod(data, (chosen) => `#/overview/${chosen}`, navigate);
  const attention = renderAttention(data, listAttentionItems(data, waits));
  const questions = [
    el("a", { href: linkToDisclosures({ days: data.days }) }, "Who received what, and who allowed it?"),
    el("a", { href: `#/exports/${data.days}` }, "Which exports exist, and what is in them?"),
    el("a", { href: `#/assets/${data.days}` }, "Where does a column come from?"),
  ];
  return {
    title: "Overview",
    count: waits.count,
    data: { data, waits: { ...waits.said, now: 0 } },
    content: [
      renderHeading("Overview", data, renderSearch(), period),
      el("div", { class: "totals" }, renderTotals(data)),
      el("div", { class: "panels" }, renderFlows(data), attention),
      el("p", { class: "actions questions" }, questions),
    ],
  };
}

function renderSearch() {
  const label = "Find an asset, asset.column, or run";
  const input = el("input", {
    id: "find",
    type: "search",
    required: true,
    placeholder: label,
    "aria-label": label,
  });
  // An update replaces the page, so keep what the reader has typed.
  input.value = /** @type {HTMLInputElement | null} */ (document.getElementById("find"))?.value ?? "";
  /** @param {Event} event */
  const submit = (event) => {
    event.preventDefault();
    location.hash = `#/why/${encodeURIComponent(input.value.trim())}`;
  };
  return el("form", { role: "search", on: { submit } }, input);
}

/** @param {Json} data */
function renderTotals(data) {
  const { blocked = 0, failed = 0 } = data.stopped_totals;
  const problems = listHealthProblems(data).length;
  const health = problems ? counted(problems, "problem") : "Healthy";
  const troubled = `${counted(listTroubledExports(data).length, "needs", "need")} attention`;
  const stops = blocked + failed + data.refused_count;
  const refused = `${data.refused_count.toLocaleString()} refused by vote`;
  const mode = data.audit_mode.length ? "Audit mode is on" : "Audit mode is off";
  return [
    renderTotal("exports", `#/exports/${data.days}`, "Exports", data.exports_count, troubled),
    renderRecipientTotal(data),
    renderTotal("stops", `#/stops/${data.days}`, "Blocked or failed", stops, refused),
    renderTotal("assets", `#/assets/${data.days}`, "Assets", data.assets_count, "with records"),
    renderTotal("node", `#/attention/${data.days}`, "Node", health, mode),
  ];
}

/**
 * Count the named recipients of personal data, and say if the records allow for more.
 * @param {Json} data
 */
function renderRecipientTotal(data) {
  /** @type {Json[]} */
  const rows = data.disclosures.filter((/** @type {Json} */ row) => row.personal !== "none");
  const known = rows.filter((row) => row.recipient && row.is_confirmed && row.personal !== "unknown");
  const count = countRecipients(known);
  const unmasked = countRecipients(known.filter((row) => row.personal === "unmasked"));
  const isPartial = data.unenforced.length > 0 || data.disclosures_count > data.disclosures.length;
  const mayBeMore = isPartial || known.length < rows.length || known.some((row) => row.recipient === "*");
  const value = mayBeMore ? (count ? `${count} or more` : "Unknown") : count;
  const note = count ? `${unmasked}${mayBeMore ? " or more" : ""} unmasked` : "None recorded by name";
  const address = linkToDisclosures({ days: data.days, personal: "possible" });
  return renderTotal("recipients", address, "Recipients of personal data", value, note);
}

/**
 * Count a destination only if its export has no declared recipient, because both stand for the same party.
 * @param {Json[]} rows
 */
function countRecipients(rows) {
  const declared = new Set(rows.filter((row) => row.recipient_kind === "declared").map((row) => row.asset));
  const distinct = rows.filter((row) => row.recipient_kind !== "destination" || !declared.has(row.asset));
  return new Set(distinct.map((row) => row.recipient)).size;
}

/** @type {(name: string, href: string, label: string, value: string | number, note: string) => Node} */
function renderTotal(name, href, label, value, note) {
  const parts = [
    el("span", {}, label),
    el("b", {}, value.toLocaleString()),
    el("span", { class: "quiet" }, note),
  ];
  return el("a", { class: "card", id: `total-${name}`, href }, parts);
}
