// Shows whether a record still describes the stored data: warnings, gaps, and inspection results.

import { codeName, el, quoted, time } from "./dom.js";
import { counted, row } from "./sentence.js";
import { badge } from "./words.js";

const TITLES = {
  inspection_failed: "inspection failed",
  incomplete_list: "incomplete opt-out list",
  older_delivery: "may be replaced by an older file",
  feed_problem: "not delivered",
  gap: "may be overwritten",
  stricter_rules: "outdated",
  no_record: "no record",
  not_inspected: "not inspected",
};
const PASSED = ["matches", "columns_match"];
const UNITS_S = [["day", 86_400], ["hour", 3_600], ["minute", 60]];

function age(at) {
  const seconds = Date.now() / 1000 - at;
  const unit = UNITS_S.find(([, length]) => seconds >= length);
  return unit ? `${counted(Math.floor(seconds / unit[1]), unit[0])} ago` : "less than a minute ago";
}

/** Render the parts of a message that are enclosed in backticks as code. */
export const withCode = (text) => text.split(/`([^`]+)`/).map((part, i) => (i % 2 ? el("code", {}, part) : part));

/** Render the badge for a warning's code. A gap has no code. */
export const warningBadge = (code = "gap") => badge(code === "inspection_failed" ? "refuse" : "marked", TITLES[code]);

/** Render each warning or gap with its advice. A pipeline wrote part of a failed inspection's message, so that stays plain text. */
export function warningList(entries) {
  return entries.map(({ code, message, advice }) => el("div", { class: "warning" }, warningBadge(code), " ", el("bdi", {}, message), " ", withCode(advice)));
}

/** Render an inspection result and its age. `partitions` counts the asset's partitions by status. */
export function inspected({ status, label, partition, at }, partitions = {}) {
  const all = Object.values(partitions).reduce((sum, count) => sum + count, 0);
  const share = all > 1 ? [` in ${partitions[status].toLocaleString()} of ${counted(all, "inspected partition")}, such as `, codeName(partition), ","] : null;
  return [badge(PASSED.includes(status) ? "counts" : "refuse", label), share, ` ${age(at)}`];
}

/** Render the card for the Why and Lineage views, or nothing if there is nothing to report. */
export function storedDataCard({ warnings = [], gaps = [], inspection: result, asset_inspection: overall }) {
  const entries = [...warnings, ...gaps.filter((gap) => !warnings.some(({ message }) => message === gap.message))];
  const hasOthers = overall?.worst.partition && Object.values(overall.partitions).reduce((sum, count) => sum + count) > (result ? 1 : 0);
  if (!entries.length && !result && !hasOthers) return null;
  return el(
    "section",
    { class: "card", id: "stored-data" },
    el("h2", {}, "Stored data"),
    warningList(entries),
    result ? el("p", {}, "Latest inspection: ", inspected(result), " (", time(result.at), ")") : null,
    result?.unchecked.length ? el("p", {}, "The inspection did not check: ", row(result.unchecked.map(quoted))) : null,
    hasOthers ? el("p", {}, "Worst result among all partitions: ", inspected(overall.worst, overall.partitions)) : null,
  );
}
