// @ts-check
// Lists what needs attention: waiting requests, feeds, audit mode, health problems, and exports with a warning.

import { command } from "./commands.js";
import { codeName, el, folded, grouped, list } from "./dom.js";
import { describeTroubledFeed, linkToExport, listTroubledFeeds } from "./feeds.js";
import { loadOverview, renderHeading } from "./overview_data.js";
import { NAMED_MAX } from "./overview_tables.js";
import { counted, row, withPeriod } from "./sentence.js";
import { withCode } from "./stored.js";
import { waitingFor } from "./waiting.js";
import { badge } from "./words.js";

/** @import { Json } from "./overview_data.js" */
/** @typedef {{ label: string, text: unknown, commands?: string[] }} Item */

const OVERVIEW_ITEMS_MAX = 5;
const FEED_CHECKS = ["feeds", "uploads"];
/** @type {[string, (entry: Json) => boolean, string][]} */
const EXPORT_CHECKS = [
  ["Out of date", (entry) => entry.invalid.includes("barred"), "Affected by a withdrawal: "],
  [
    "Invalid",
    (entry) => entry.invalid.some((/** @type {string} */ state) => state !== "barred"),
    "Invalid version: ",
  ],
  ["Warning", (entry) => entry.warnings.length > 0, "Check the stored data of "],
  ["Review", (entry) => Boolean(entry.review), "Review the columns of "],
  ["Review", (entry) => entry.recorded?.guessed.length > 0, "Possible PII in "],
];

/** @type {(data: Json) => Json[]} */
export function listTroubledExports(data) {
  const troubled = new Set(listTroubledFeeds(data).map((feed) => feed.asset));
  return data.exports.filter(
    (/** @type {Json} */ entry) =>
      troubled.has(entry.asset) || EXPORT_CHECKS.some(([, applies]) => applies(entry)),
  );
}

/** @type {(data: Json) => Json[]} */
export function listHealthProblems(data) {
  /** @type {Json[]} */
  const all = data.coalitions.flatMap((/** @type {Json} */ coalition) => coalition.problems);
  // A problem about one feed has its own item, with links.
  const problems = all.filter(({ check, about }) => !(about && FEED_CHECKS.includes(check)));
  return [
    ...new Map([...problems, ...data.stored_data_problems].map((each) => [each.sentence, each])).values(),
  ];
}

/** @type {(data: Json, waits: Json) => Item[]} */
export function listAttentionItems(data, waits) {
  const items = listWaitingItems(data, waits);
  if (data.audit_mode.length) {
    const text = ["Rules are not enforced for ", row(data.audit_mode.map(codeName), NAMED_MAX), "."];
    items.push({
      label: "Audit mode",
      text,
      commands: ["comity audit-mode report", "comity audit-mode end ASSET"],
    });
  }
  items.push(...listTroubledFeeds(data).map((feed) => describeTroubledFeed(data, feed)));
  for (const problem of listHealthProblems(data)) {
    const commands = problem.command ? [problem.command] : [];
    items.push({ label: "Problem", text: withCode(withPeriod(problem.sentence)), commands });
  }
  for (const [label, applies, prefix] of EXPORT_CHECKS) {
    const [first, ...others] = data.exports.filter(applies);
    if (!first) continue;
    const link = linkToExport(data, first.asset);
    const more = el("a", { href: `#/exports/${data.days}` }, counted(others.length, "other export"));
    items.push({ label, text: [prefix, link, others.length > 0 && [" and ", more]] });
  }
  return items;
}

/** @param {Json} request */
function classifyRequest(request) {
  /** @type {string[]} */
  const codes = request.needs.map((/** @type {Json} */ need) => need.code);
  if (request.version || codes.some((code) => code.startsWith("copy_"))) return "result";
  return codes.includes("code_review") ? "review" : "step";
}

/** @type {(data: Json, waits: Json) => Item[]} */
function listWaitingItems({ coalitions }, { said: { rows, count }, yours }) {
  const kinds = grouped(rows, classifyRequest);
  const needs = rows.flatMap((/** @type {Json} */ request) => request.needs);
  const results = needs.some((/** @type {Json} */ need) => need.parameters?.more)
    ? "or more results"
    : "results";
  const counts = [
    [kinds.get("step")?.length, "step", "steps"],
    [kinds.get("review")?.length, "step awaiting code review", "steps awaiting code review"],
    [kinds.get("result")?.length, "result awaiting approval", `${results} awaiting approval`],
    [count - rows.length, "other request", "other requests"],
  ];
  for (const { name, changes, wrong } of coalitions) {
    counts.push([
      changes,
      `proposed change to the coalition ${name}`,
      `proposed changes to the coalition ${name}`,
    ]);
    counts.push([wrong, `problem with your data in ${name}`, `problems with your data in ${name}`]);
  }
  const parts = counts
    .filter(([number]) => number > 0)
    .map(([number, one, many]) => counted(number, one, many));
  const action = yours.length ? `Respond to ${counted(yours.length, "request")}` : "View requests";
  const link = el("a", { href: "#/waiting", id: "to-waiting" }, action);
  return parts.length ? [{ label: "Waiting", text: [link, ": ", row(parts), "."] }] : [];
}

/** @type {(items: Item[], hasCommands: boolean) => Node} */
function renderItems(items, hasCommands) {
  const entries = items.map(({ label, text, commands = [] }, index) => [
    badge(["Waiting", "Review", "Unconfirmed"].includes(label) ? "marked" : "refuse", label),
    el("span", {}, text),
    hasCommands && commands.length > 0 && folded(`fix-${index}`, "Commands", list(commands.map(command))),
  ]);
  return list(entries, { class: "attention" }) ?? el("p", { class: "quiet" }, "Nothing needs attention.");
}

/** @type {(data: Json, items: Item[]) => Node} */
export function renderAttention(data, items) {
  const omitted = items.length - OVERVIEW_ITEMS_MAX;
  const text = omitted > 0 ? `View details and ${omitted} more` : "View details";
  const link = items.length > 0 && el("a", { href: `#/attention/${data.days}`, id: "to-attention" }, text);
  const shown = renderItems(items.slice(0, OVERVIEW_ITEMS_MAX), false);
  return el("section", { class: "card", id: "state" }, el("h2", {}, "Needs attention"), shown, link);
}

/** @type {(key: unknown, days: string, reload: () => void) => Promise<Json>} */
export async function attentionPage(key, days, reload) {
  const [data, waits] = await Promise.all([loadOverview(days, reload), waitingFor(key)]);
  const doctor = [
    "To check the node's keys and settings as well, run ",
    el("code", {}, "comity node doctor"),
    ".",
  ];
  return {
    title: "Needs attention",
    data: { data, waits: { ...waits.said, now: 0 } },
    content: [
      renderHeading("Needs attention", data),
      el("section", { class: "card", id: "attention" }, renderItems(listAttentionItems(data, waits), true)),
      folded("doctor", "Other checks", doctor),
    ],
  };
}
