// @ts-check
// An export's page: the state of its stored data, one row for each column, and its policies.

import { columnPathOf } from "./column_path.js";
import { command } from "./commands.js";
import { codeName, el, folded, table, time, visible } from "./dom.js";
import { findRecipient, linkToRecipient, renderFeedState } from "./feeds.js";
import { loadOverview, renderHeading, shortenAsset } from "./overview_data.js";
import { foldedRow } from "./overview_tables.js";
import { row } from "./sentence.js";
import { get } from "./server.js";
import { inspected, warningBadge, withCode } from "./stored.js";
import { usesOf } from "./uses.js";
import { badge } from "./words.js";

/** @import { Json } from "./overview_data.js" */

const HEADS = ["Column", "Class", "Latest version", "Next run", "Decided by", "Source"];
/** @type {Record<string, string>} */
const INVALID = {
  barred: "out of date after a withdrawal",
  marked: "tainted",
  quarantined: "quarantined",
  rolled_back: "latest version rolled back",
};
/** @type {Record<string, string>} */
const STATUSES = {
  stored: "Exported",
  withheld: "Withheld",
  not_allowed: "Not allowed",
  absent: "Not present",
};
/** @type {Record<string, string>} */
const UNDELIVERED = { failed: "Not delivered", unconfirmed: "May have been delivered" };
/** The warnings under which the latest record still lists the stored columns correctly. */
const RULE_WARNINGS = ["stricter_rules", "incomplete_list"];
const REPLACEMENTS = ["masked", "pseudonymized", "generalized", "replaced"];
/** @type {Record<string, [string, string]>} */
const OUTCOMES = {
  refused: ["refuse", "Run refused by a rule"],
  withheld: ["away", "Withheld"],
  unlisted: ["marked", "Withheld until reviewed"],
  unknown: ["away", "Unknown"],
  flagged: ["marked", "Needs review (PII)"],
  masked: ["away", "Masked"],
  pseudonymized: ["away", "Pseudonymized"],
  generalized: ["away", "Generalized"],
  replaced: ["away", "Replaced"],
  kept_personal: ["marked", "Exported (PII)"],
  kept: ["counts", "Exported"],
  open: ["marked", "Exported unless a rule applies"],
};
/** @type {Record<string, string>} */
const KINDS = {
  listed: "Only allowlisted columns are exported.",
  any: "All columns are exported except those detected as PII.",
  open: "Open export: every column is exported unless a rule applies to it.",
  unlisted: "Nothing is exported until you add a column allowlist.",
  unplaced: "This asset appears to be an export, but no policy entry says whether it is one.",
};
const UNSEEN =
  "The step does not return a table, so it runs only if every input is a closed (allowlisted) export.";
const HELP = [
  "Class includes what a column inherits from its sources.",
  "Next run shows the strictest result of the policies' export settings and, once the export has a version, of their Cedar rules.",
  "It assumes the latest version's purpose and requester. An owner's rules can restrict a run further.",
  "A column that needs review blocks each run in which it is flagged as PII, and is otherwise exported.",
  "A source may be matched by name alone. Select a column to see the evidence.",
  "A record describes one write, so stored data may have different columns, especially in other partitions.",
];

/** @type {(data: Json, asset: string) => Node[]} */
function renderFeeds(data, asset) {
  const feeds = data.feeds.filter((/** @type {Json} */ feed) => feed.asset === asset);
  return feeds.map((/** @type {Json} */ feed) => {
    const recipient = findRecipient(data, feed);
    return el(
      "span",
      { class: "feed" },
      renderFeedState(feed.state),
      recipient && [" ", linkToRecipient(recipient)],
    );
  });
}

/** @type {(data: Json, entry: Json) => unknown[]} */
export function renderStatus(data, entry) {
  /** @type {{ invalid: string[], warnings: Json[], inspection: Json, recorded: Json }} */
  const { invalid, warnings, inspection, recorded } = entry;
  const hasRecipient = data.feeds.some(
    (/** @type {Json} */ feed) => feed.asset === entry.asset && feed.recipient,
  );
  const destination = recorded?.destination && ["Latest destination: ", codeName(recorded.destination)];
  const items = [
    ...invalid.map((state) => badge("refuse", INVALID[state])),
    entry.is_in_audit_mode && [badge("refuse", "audit mode"), " Rules are not enforced."],
    ...warnings.filter(({ code }) => code !== "inspection_failed").map(({ code }) => warningBadge(code)),
    entry.kind === "open" && !entry.other_rules.length && badge("marked", "open export"),
    entry.review && badge("marked", "needs review"),
    entry.own_writes.length > 0 && badge("marked", "direct writes"),
    inspection && inspected(inspection.worst, inspection.partitions),
    ...renderFeeds(data, entry.asset),
    !hasRecipient &&
      (destination || (!inspection && !warnings.length && el("span", { class: "quiet" }, "not inspected"))),
  ];
  return items.filter(Boolean).map((item) => [item, " "]);
}

/** @type {(asset: string, reload: () => void) => Promise<Json>} */
export async function exportPage(asset, reload) {
  const data = await loadOverview("", reload);
  const title = visible(shortenAsset(data, asset));
  const entry = data.exports.find((/** @type {Json} */ other) => other.asset === asset);
  if (!entry) {
    const feeds = renderFeeds(data, asset).map((feed) => el("p", {}, feed));
    const why = el("a", { href: `#/why/${encodeURIComponent(asset)}` }, "View its runs");
    const text = feeds.length
      ? ["Your node has no version of this export. ", why]
      : "Your node lists no such export.";
    return { title, data: data.feeds, content: [renderHeading(title, data), feeds, el("p", {}, text)] };
  }
  const partition = entry.recorded?.partition ?? "";
  /** @type {Json[]} */
  const columns = await get("/api/export", { name: asset, partition });
  const version = encodeURIComponent(partition ? `${asset}@${partition}` : asset);
  const links = entry.recorded && [
    el("a", { class: "button", href: `#/lineage/${version}` }, "Lineage"),
    el("a", { class: "button", href: usesOf(asset, data.days) }, "History"),
  ];
  const recorded = entry.recorded && [
    "Latest version recorded ",
    time(entry.recorded.at),
    partition && [", partition ", codeName(partition)],
  ];
  const writes = row(entry.own_writes.map(codeName));
  const rows = columns.map((column) => renderColumn(entry, column));
  const card = el(
    "section",
    { class: "card", id: "export" },
    el("p", { id: "export-status" }, renderStatus(data, entry)),
    recorded && el("p", { class: "quiet" }, recorded),
    entry.warnings.map(renderWarning),
    writes.length > 0 && el("p", {}, "The step's code appears to write or upload data directly: ", writes),
    rows.length ? table("export-columns", "Columns", HEADS, rows, { stacks: true }) : "No columns are known.",
    folded("policies", "Policies and review commands", [entry, ...entry.other_rules].map(renderRule)),
    folded(
      "help",
      "How to read this table",
      el("p", {}, HELP.join(" "), " To check, run ", command("comity inspect ASSET"), "."),
    ),
  );
  return {
    title,
    data: [entry, columns, data.feeds, data.as_of],
    content: [renderHeading(title, data, links), card],
  };
}

/** @type {(warning: Json, index: number) => Node} */
function renderWarning({ message, advice }, index) {
  return el(
    "div",
    { class: "warning sure" },
    el("bdi", {}, message),
    folded(`advice-${index}`, "What to do", withCode(advice)),
  );
}

/**
 * Check whether the stored or delivered data may have values that the next run would withhold or replace.
 * @type {(entry: Json, column: Json) => boolean}
 */
function mayBeStored(
  { recorded, warnings, is_in_audit_mode: isInAuditMode },
  { latest, next, was_sent: wasSent },
) {
  const isReplaced = REPLACEMENTS.includes(next);
  if (!isReplaced && next !== "withheld" && next !== "unlisted") return false;
  if (!warnings.length) return isInAuditMode;
  const isRecordReliable = warnings.every((/** @type {Json} */ { code }) => RULE_WARNINGS.includes(code));
  if (isInAuditMode || !isRecordReliable || !latest || latest.status === "unlisted" || recorded.partition)
    return true;
  if (recorded.delivery === "failed") return wasSent;
  return latest.status === "stored" && !(isReplaced && latest.mask?.is_applied && latest.mask.label === next);
}

/** @type {(entry: Json, column: Json) => unknown[]} */
function renderColumn(entry, column) {
  const { asset, recorded } = entry;
  const { name, latest, next, sources } = column;
  const classes = new Set([...(latest?.classes ?? []), ...(recorded?.classed[name] ?? [])]);
  if (column.is_personal) classes.add("personal");
  if (!classes.size && (column.is_flagged || recorded?.guessed.includes(name))) classes.add("possible PII");
  const undelivered = latest?.status === "stored" && UNDELIVERED[recorded?.delivery];
  const mask = latest?.mask && (latest.mask.is_applied ? latest.mask.label : "Mask required, not confirmed");
  return [
    recorded
      ? el("a", { href: columnPathOf(asset, name, recorded.partition) }, codeName(name))
      : codeName(name),
    [...classes].join(", ") || el("span", { class: "quiet" }, latest?.classes ? "None" : "Unknown"),
    mask
      ? [mask[0].toUpperCase() + mask.slice(1), undelivered && el("div", {}, undelivered)]
      : undelivered || (STATUSES[latest?.status] ?? "Unknown"),
    [badge(...OUTCOMES[next]), mayBeStored(entry, column) && [" ", badge("marked", "may be stored")]],
    next === "unknown"
      ? "Unknown"
      : column.decided_by.map((/** @type {Json} */ policy) => el("div", {}, renderPolicyName(policy))),
    sources.length ? foldedRow(`sources-${name}`, sources.map(codeName)) : "Unknown",
  ];
}

/** @type {(policy: Json) => unknown} */
function renderPolicyName({ is_shared: isShared, coalition }) {
  return isShared ? ["Shared policy", coalition && [" ", codeName(coalition)]] : "Your policy";
}

/** @type {(rule: Json) => Node} */
function renderRule(rule) {
  const text = rule.is_unseen && rule.kind === "unlisted" ? UNSEEN : KINDS[rule.kind];
  const review = rule.review && [" To review this export, run ", command(rule.review), "."];
  return el("p", {}, el("b", {}, renderPolicyName(rule), ": "), text, review);
}
