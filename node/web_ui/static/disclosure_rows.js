// @ts-check
// Labels the fields of a disclosure, links to filtered disclosures, and formats them as CSV.

import { visible } from "./dom.js";

/** @import { Json } from "./overview_data.js" */

/** @type {Record<string, string>} */
export const HOW = {
  export: "Written as an export",
  copy: "Received a copy",
  answer: "Received responses to pooled queries",
  use: "Requested a step that may have read it",
  agent: "Granted query access",
  effect: "External side effect",
  forward: "Forwarded by a partner",
  delivery: "Delivered",
  key: "Was sent the decryption key",
  extract: "Received an extract for queries",
};

/** @type {(how: string, row: Json) => string} */
export function describeHow(how, row) {
  return how === "copy" && row.is_sealed ? "Received an encrypted copy" : HOW[how];
}

/** @type {Record<string, string>} */
export const BASIS = {
  observed: "Observed",
  stated: "Stated by a partner",
  declared: "Declared, not observed",
};
/**
 * The labels of a row's personal data, from the most to the least important.
 * @type {Record<string, string>}
 */
export const PERSONAL = {
  unmasked: "Unmasked personal data",
  unknown: "Contents unknown",
  replaced: "Replaced personal data",
  none: "No personal data recorded",
};
/** The start of a formula, in a cell or after a separator of some locale. `csv_escaping.py` has the same rule. */
const FORMULA = /((?:^|[;,\t\r\n])[\s"]*)(?=[=+\-@\uff1d\uff0b\uff0d\uff20])/g;
/** @type {Record<string, (row: Json) => unknown>} */
const CSV_COLUMNS = {
  recipient: nameRecipient,
  recipient_kind: (row) => row.recipient_kind,
  asset: (row) => row.asset,
  how: (row) => row.how,
  basis: (row) => row.basis,
  confirmed: (row) => row.is_confirmed && row.basis !== "declared",
  via: (row) => row.via,
  derived_from: (row) => row.derived_from,
  personal: (row) => row.personal,
  personal_columns: (row) => row.personal_columns,
  replaced_columns: (row) => row.replaced_columns,
  times: (row) => row.times,
  latest: (row) => new Date(row.at * 1000).toISOString(),
};

/** @type {(row: Json) => string} */
export function nameRecipient({ recipient }) {
  return recipient === "*" ? "All partners" : recipient || "Not recorded";
}

/** @type {(row: Json) => string} */
export function describeBasis(row) {
  if (!row.recipient) return HOW[row.how[0]];
  return row.is_confirmed ? BASIS[row.basis] : "Delivery not confirmed";
}

/** @type {(filters: Json) => string} */
export function linkToDisclosures(filters) {
  return `#/disclosures?${new URLSearchParams(Object.entries(filters).filter(([, value]) => value))}`;
}

/** @type {(rows: Json[]) => string} */
export function formatCsv(rows) {
  const values = rows.map((row) => Object.values(CSV_COLUMNS).map((read) => read(row)));
  const lines = [Object.keys(CSV_COLUMNS), ...values].map(
    (cells) => `${cells.map(formatCell).join(",")}\r\n`,
  );
  return `\ufeff${lines.join("")}`;
}

/** @param {unknown} value */
function formatCell(value) {
  const text = visible([value].flat().join(" | "));
  return `"${text.replace(FORMULA, "$1'").replaceAll('"', '""')}"`;
}
