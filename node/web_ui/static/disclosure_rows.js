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
  if (how === "delivery" && !row.is_confirmed) return "May have been delivered";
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
  possible_pii: "Possible PII",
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
  latest: (row) => formatTime(row.at),
  unconfirmed_times: (row) => row.unconfirmed_times,
  possible_pii_columns: (row) => row.possible_pii_columns,
  destinations: (row) => row.destinations,
  allowed_by: listPolicies,
  approved_by: listApprovers,
};

/** @param {number} seconds */
function formatTime(seconds) {
  return new Date(seconds * 1000).toISOString();
}

/** @type {(row: Json) => Json[]} */
function listAuthorizations(row) {
  return row.details.flatMap((/** @type {Json} */ detail) => detail.allowed);
}

/** @param {Json} row */
function listPolicies(row) {
  const policies = listAuthorizations(row).flatMap((entry) => entry.policies);
  const texts = policies.map((policy) => {
    if (!policy) return "unknown policy";
    const name = policy.shared_as ? `shared policy ${policy.shared_as}` : "your policy";
    return `${name}, version ${policy.version}, signed by ${policy.signers.join(" and ")}`;
  });
  const isPartial =
    row.details_count > row.details.length ||
    row.details.some((/** @type {Json} */ detail) => detail.allowed_count > detail.allowed.length);
  return [...new Set(texts), ...(isPartial ? ["more in the audit report"] : [])];
}

/** @param {Json} row */
function listApprovers(row) {
  const people = [];
  for (const { policies, copy_approved_by: copyApprovers } of listAuthorizations(row)) {
    people.push(
      ...policies.flatMap((/** @type {Json} */ policy) => policy?.approved_by ?? []),
      ...copyApprovers,
    );
  }
  return [...new Set(people)];
}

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

/** @type {(rows: Json[], unknownPeriods: Json[]) => string} */
export function formatCsv(rows, unknownPeriods) {
  const values = rows.map((row) => Object.values(CSV_COLUMNS).map((read) => read(row)));
  for (const { start, end } of unknownPeriods) {
    /** @type {Json} */
    const cells = {
      recipient: `Unknown from ${formatTime(start)} until the node was restored`,
      recipient_kind: "unknown_period",
      personal: "unknown",
      latest: formatTime(end),
    };
    values.push(Object.keys(CSV_COLUMNS).map((name) => cells[name] ?? ""));
  }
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
