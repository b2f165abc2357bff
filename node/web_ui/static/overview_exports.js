// The overview's answer to which exports exist, and what is in them.

import { command } from "./commands.js";
import { codeName, el, time } from "./dom.js";
import { NAMED_MAX, assetLink, assetName, columnLink, foldedRow, labeledColumns, rows, section, storedData } from "./overview_tables.js";
import { row } from "./sentence.js";
import { badge } from "./words.js";

const STATES = { undecided: "needs review", kept_personal: "exported (PII)", kept: "exported", replaced: "replaced", withheld: "withheld" };
const KINDS = {
  listed: "Only allowlisted columns are exported.",
  any: "All columns are exported except those detected as PII.",
  open: "Open export: every column is exported unless a rule applies to it.",
  unlisted: "Nothing is exported until you add a column allowlist.",
  unplaced: "This asset appears to be an export, but no policy entry says whether it is one.",
};

export function exportsSection(data) {
  const cells = (entry) => [entry.recorded ? assetLink(data, entry.asset) : assetName(data, entry.asset), recordedColumns(entry), [entry, ...entry.other_rules].map((rule) => nextRun(entry, rule)), storedData(entry, "export")];
  return section(
    "exports",
    "Which exports exist, and what is in them?",
    rows("exports", "Exports", ["Asset", "Columns as last recorded", "Rules for the next run", "Stored data"], data.exports.map(cells), data.exports_count) || el("p", {}, "Your node knows of no exports. An export appears here once its step has run."),
    data.exports.length ? el("p", { class: "quiet" }, "Select a column to see where it comes from. In an export with an allowlist, a column that needs review is withheld if it is not on the list. If it is on the list, it was flagged as PII: it blocks each run in which it is flagged, and is otherwise exported. A record describes one write, so stored data may have different columns, especially in other partitions. To check, your node's operator runs ", el("code", {}, "comity inspect ASSET"), ".") : null,
  );
}

function recordedColumns({ asset, recorded }) {
  if (!recorded) return el("span", { class: "quiet" }, "unknown (no record)");
  return [
    labeledColumns(`recorded-${asset}`, recorded, columnLink(asset, recorded.partition)),
    el("div", { class: "quiet" }, "recorded ", time(recorded.at), recorded.partition && [", for partition ", codeName(recorded.partition)]),
  ];
}

function nextRun(entry, rule) {
  if (!entry.other_rules.length) return [exportRule(rule), exportColumns(entry, rule)];
  return el("div", { class: "term" }, el("b", {}, rule.is_shared ? ["Shared policy ", codeName(rule.coalition)] : "Your policy"), exportRule(rule), exportColumns(entry, rule));
}

function exportRule({ kind, is_unseen: isUnseen, own_writes: writes, review }) {
  return [
    el("div", {}, isUnseen && kind === "unlisted" ? "The step does not return a table, so it runs only if every input is a closed (allowlisted) export." : KINDS[kind]),
    writes.length ? el("div", {}, badge("marked", "direct writes"), " The step's code appears to write or upload data directly: ", row(writes.map(codeName), NAMED_MAX), ".") : null,
    review ? el("div", {}, "To review this export, run: ", command(review)) : null,
  ];
}

/** Render the columns that the step last returned, grouped by how a policy will treat them. */
function exportColumns({ asset, warnings, is_in_audit_mode: isInAuditMode }, { coalition, columns: byState }) {
  return Object.keys(STATES).filter((state) => byState[state]).map((state) => {
    const isUnconfirmed = (warnings.length > 0 || isInAuditMode) && ["withheld", "replaced"].includes(state);
    const label = isUnconfirmed ? badge("marked", `to be ${STATES[state]}, but may be stored`) : ["undecided", "kept_personal"].includes(state) ? badge("marked", STATES[state]) : el("b", {}, STATES[state]);
    return el("div", {}, label, " ", foldedRow(`export-${coalition}-${asset}-${state}`, byState[state].map(codeName)));
  });
}
