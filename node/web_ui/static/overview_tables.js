// The tables and lists of columns that the overview's sections share.

import { columnPathOf } from "./column_path.js";
import { codeName, el, folded, grouped, table } from "./dom.js";
import { row } from "./sentence.js";
import { inspected, warningBadge, warningList } from "./stored.js";
import { usesOf } from "./uses.js";
import { badge } from "./words.js";

export const OPEN_MAX = 8; // rows of a table before the folded ones
export const NAMED_MAX = 8;

export const assetName = ({ member }, asset) => codeName(asset.startsWith(`${member}/`) ? asset.slice(member.length + 1) : asset);
export const assetLink = (data, asset) => el("a", { href: usesOf(asset, data.days) }, assetName(data, asset));

/** Render a table of the first rows, the other rows folded, and the number of rows that the node has left out. */
export function rows(key, label, heads, all, count) {
  const rest = all.slice(OPEN_MAX);
  return all.length > 0 && [
    table(`${key}-first`, label, heads, all.slice(0, OPEN_MAX), { stacks: true }),
    rest.length ? folded(key, `${rest.length} more`, table(`${key}-rest`, `${label}, continued`, heads, rest, { stacks: true })) : null,
    count > all.length ? el("p", {}, `Additional rows not shown: ${(count - all.length).toLocaleString()}.`) : null,
  ];
}

/** Render the first items, and fold the others, so that none is hidden. */
export function foldedRow(key, items) {
  const rest = items.slice(NAMED_MAX);
  return [row(items.slice(0, NAMED_MAX)), rest.length ? folded(key, `${rest.length} more`, row(rest)) : null];
}

export const columnLink = (asset, partition = "") => (column) => el("a", { href: columnPathOf(asset, column, partition) }, codeName(column));

/** Render a version's classified, replaced, and suspicious columns by label, followed by any others in `names`. */
export function labeledColumns(key, { classed, replaced, guessed, names = [], columns: count }, renderName = codeName) {
  const labelOf = (name) => [...(classed[name] ?? []), ...(guessed.includes(name) ? ["possible PII"] : []), ...(replaced[name] ?? [])].join(", ");
  const groups = [...grouped(new Set([...Object.keys(classed), ...guessed, ...Object.keys(replaced), ...names]), labelOf)];
  if (!groups.length) return el("span", { class: "quiet" }, count ? "no classified columns" : "unknown (the record lists no columns)");
  return groups.map(([label, members]) => el("div", {}, foldedRow(`${key}-${label}`, members.map((name) => renderName(name))), label && [" ", badge("marked", label)]));
}

/** Render an asset's warnings and latest inspection. */
export function storedData({ asset, warnings, inspection, is_in_audit_mode: isInAuditMode }) {
  return [
    isInAuditMode ? el("div", {}, badge("refuse", "audit mode"), " Rules are not enforced.") : null,
    warnings.filter(({ code }) => code !== "inspection_failed").map(({ code }) => el("div", {}, warningBadge(code))),
    inspection ? el("div", {}, inspected(inspection.worst, inspection.partitions)) : warnings.length ? null : el("div", { class: "quiet" }, "not inspected"),
    warnings.length ? folded(`stored-${asset}`, "Details", warningList(warnings)) : null,
  ];
}
