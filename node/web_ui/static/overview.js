// @ts-check
// The Overview page: a few totals, a diagram of where data went, and what needs attention.

import { listAttentionItems, listHealthProblems, listTroubledExports, renderAttention } from "./attention.js";
import { command } from "./commands.js";
import { linkToDisclosures } from "./disclosure_rows.js";
import { el, list } from "./dom.js";
import { renderFlows } from "./flow_diagram.js";
import { loadOverview, renderHeading, renderPeriod } from "./overview_data.js";
import { renderSearch } from "./search.js";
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
    data.recipients.length > 0 && el("a", { href: "#/recipients" }, "Did each file arrive?"),
    el("a", { href: `#/exports/${data.days}` }, "Which exports exist, and what is in them?"),
    el("a", { href: `#/assets/${data.days}` }, "Where does a column come from?"),
  ];
  const isEmpty =
    !data.assets_count && !data.exports_count && !data.disclosures_count && !data.unknown_periods.length;
  return {
    title: "Overview",
    count: waits.count,
    data: { data, waits: { ...waits.said, now: 0 } },
    content: [
      renderHeading("Overview", data, renderSearch(data), period),
      el("div", { class: "totals" }, renderTotals(data)),
      el("div", { class: "panels" }, isEmpty ? renderFirstSteps() : renderFlows(data), attention),
      el("p", { class: "actions questions" }, questions),
    ],
  };
}

/** Tell the reader of a node without records how to get the first one. */
function renderFirstSteps() {
  const steps = [
    ["To send a file or a table under your policy, run ", command("comity export --help"), "."],
    ["To govern a dbt project, run ", command("comity dbt build"), " instead of dbt build."],
    ["To check the node and its connection to your pipelines, run ", command("comity node doctor"), "."],
  ];
  const text = "Assets, exports, and recipients appear here after the first governed run.";
  return el(
    "section",
    { class: "card", id: "first-steps" },
    el("h2", {}, "No runs yet"),
    el("p", {}, text),
    list(steps),
  );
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
  const named = rows.filter((row) => row.recipient && row.recipient !== "*" && row.personal !== "unknown");
  const known = named.filter((row) => row.is_confirmed);
  const names = collectNames(known);
  const isPartial =
    data.unenforced.length > 0 ||
    data.unknown_periods.length > 0 ||
    data.disclosures_count > data.disclosures.length;
  const mayBeMore = isPartial || rows.some((row) => !names.has(row.recipient));
  const value = mayBeMore ? (names.size ? `${names.size} or more` : "Unknown") : names.size;
  /** @type {[number, string][]} */
  const counts = [
    [collectNames(known.filter((row) => row.personal === "unmasked")).size, "unmasked"],
    [collectNames(known.filter((row) => row.personal === "possible_pii")).size, "with possible PII"],
    [collectNames(named).size - names.size, "unconfirmed"],
  ];
  const notes = counts.filter(([count]) => count > 0).map((parts) => parts.join(" "));
  const note = notes.join(", ") || (names.size ? "None recorded unmasked" : "None recorded by name");
  const address = linkToDisclosures({ days: data.days, personal: "possible" });
  return renderTotal("recipients", address, "Recipients of personal data", value, note);
}

/** @type {(rows: Json[]) => Set<string>} */
function collectNames(rows) {
  return new Set(rows.map((row) => row.recipient));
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
