// @ts-check
// Renders the details of a disclosure: what was disclosed each time, and who allowed it.

import { BASIS, describeHow } from "./disclosure_rows.js";
import { codeName, el, facts, folded, time } from "./dom.js";
import { assetLink, assetName, labeledColumns } from "./overview_tables.js";
import { counted, row, subject } from "./sentence.js";

/** @import { Json } from "./overview_data.js" */

/** @type {Record<string, string>} */
const WITHOUT_COLUMNS = { answer: "aggregates only", agent: "not listed in the record", effect: "unknown" };
/** @type {Record<string, string>} */
const GRANTS = {
  added: "added to the share",
  removed: "removed from the share",
  found_present: "found in the share, with no record of being added,",
  found_absent: "found missing from the share, with no record of being removed,",
};

/** @type {(data: Json, disclosure: Json, id: string) => unknown} */
export function renderDetails(data, { details, details_count: count }, id) {
  const omitted = count - details.length;
  const entries = details.map((/** @type {Json} */ detail, /** @type {number} */ index) =>
    facts(
      ["What happened", describeEvent(data, detail)],
      ["Columns", describeColumns(data, detail, `columns-${id}-${index}`)],
      detail.allowed.length > 0 && ["Allowed by", describeAllowed(detail, `allowed-${id}-${index}`)],
    ),
  );
  return [entries, omitted > 0 && el("p", {}, `${omitted} more are in the audit report.`)];
}

/** @type {(data: Json, detail: Json) => Node[]} */
function describeEvent(data, detail) {
  const sources = detail.derived_from.map((/** @type {string} */ asset) => assetLink(data, asset));
  const isExport = detail.how === "export";
  const isDelivery = detail.how === "delivery";
  const lines = [
    [
      detail.via ? `Forwarded by ${detail.via}` : describeHow(detail.how, detail),
      ", most recently on ",
      time(detail.at),
      `. ${BASIS[detail.basis]}.`,
    ],
    detail.via && ["Derived from ", sources.length ? row(sources) : "your data", "."],
    isDelivery && ["Destination: ", codeName(detail.to)],
    !detail.is_confirmed &&
      (isDelivery
        ? "The upload wasn't confirmed, so the file may have arrived."
        : "Your node has no record that the step started."),
    isExport && detail.is_adopted && "It was adopted as an existing export.",
    isExport && detail.read_from && "An export step that records no table, such as an upload, finished.",
    isExport && detail.is_copied && "The partners that received a copy have their own rows.",
    detail.how === "use" && !detail.is_copied && "Your node recorded no delivery with these columns.",
  ];
  return lines.filter(Boolean).map((line) => el("div", {}, line));
}

/** @type {(data: Json, detail: Json, key: string) => unknown} */
function describeColumns(data, detail, key) {
  const isListed = detail.how === "agent" && detail.columns > 0;
  if (detail.how in WITHOUT_COLUMNS && !isListed) return WITHOUT_COLUMNS[detail.how];
  const source = detail.read_from && assetName(data, detail.read_from);
  return [
    source && el("div", {}, "Comity didn't see what was sent. The step read ", source, ":"),
    labeledColumns(key, detail),
    detail.columns > 0 && el("div", { class: "quiet" }, `${counted(detail.columns, "column")} in all`),
    detail.classes.length > 0 && el("div", { class: "quiet" }, "data class: ", detail.classes.join(", ")),
  ];
}

/** @type {(detail: Json, key: string) => unknown} */
function describeAllowed({ allowed: [latest, ...earlier], allowed_count: count }, key) {
  const omitted = count - 1 - earlier.length;
  const entries = earlier.map((/** @type {Json} */ entry) =>
    el("div", { class: "term" }, "Until ", time(entry.at), describeAuthorization(entry)),
  );
  const note = omitted > 0 && el("p", {}, `${omitted} more are in the audit report.`);
  return [describeAuthorization(latest), count > 1 && folded(key, `${count - 1} earlier`, entries, note)];
}

/** @param {Json} entry */
function describeAuthorization({ policies, copy_approved_by: copyApprovers, granted, record }) {
  const approvers = policies.flatMap((/** @type {Json | null} */ policy) => policy?.approved_by ?? []);
  const lines = [
    ...policies.map(describePolicy),
    describeApprovers("Approved by ", approvers),
    describeApprovers("Copy approved by ", copyApprovers),
    ...(granted ?? []).map(describeGrant),
    granted === null && "Access was given before your node recorded changes to a share's recipients.",
    el("a", { href: `#/why/${record}` }, "View the decision"),
  ];
  return lines.filter(Boolean).map((line) => el("div", {}, line));
}

/** @type {(label: string, people: string[]) => unknown} */
function describeApprovers(label, people) {
  return people.length > 0 && [label, row([...new Set(people)].map((person) => subject(person)))];
}

/** @param {Json} grant */
function describeGrant({ at, change, to }) {
  return [to === "*" ? "All members" : to, `: ${GRANTS[change]} on `, time(at)];
}

/** @param {Json | null} policy */
function describePolicy(policy) {
  if (!policy) return "Your node doesn't have the decision, so its policy and masks are unknown.";
  const name = policy.shared_as ? ["Shared policy ", codeName(policy.shared_as)] : "Your policy";
  return [
    name,
    `, version ${policy.version}, dated `,
    time(policy.date),
    ", signed by ",
    row(policy.signers),
  ];
}
