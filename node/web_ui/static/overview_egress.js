// The overview's answer to what personal data left the organization, to whom, and who allowed it.

import { codeName, el, folded, quoted, time } from "./dom.js";
import { assetLink, assetName, foldedRow, labeledColumns, rows, section } from "./overview_tables.js";
import { row, subject } from "./sentence.js";
import { badge } from "./words.js";

const HOW = {
  export: ({ declared_recipients: declared, is_adopted: isAdopted, is_copied: isCopied, read_from: readFrom }) => [
    declared.length ? [row(declared.map(quoted)), " ", badge("other", "declared in the policy")] : isCopied ? "Only the partners in this table are recorded" : "Not recorded",
    isAdopted ? "Adopted as an existing export" : readFrom ? "An export step that records no table, such as an upload, finished" : "Written as an export",
  ],
  copy: ({ to }) => [to === "*" ? "All partners" : to, "Received a copy"],
  answer: ({ to }) => [to, "Received responses to pooled queries"],
  use: ({ to, is_copied: isCopied }) => [to, "Requested a step that may have read the asset", ...(isCopied ? [] : ["Your node recorded no delivery with these columns in this period"])],
  agent: ({ to }) => [subject(to, "agent"), "Was granted query access"],
  effect: () => ["Not recorded", "The step declares an external side effect, such as sending a message"],
};
const WITHOUT_COLUMNS = { answer: "aggregates only", agent: "see the request", effect: "unknown" };

export function egressSection(data) {
  const cells = (entry, index) => [
    [entry.how === "answer" ? assetName(data, entry.asset) : assetLink(data, entry.asset), el("div", { class: "quiet" }, "most recently ", time(entry.at))],
    HOW[entry.how](entry).map((line) => el("div", {}, line)),
    personalData(data, entry, `left-columns-${index}`),
    allowedBy(entry, `left-allowed-${index}`),
  ];
  return section(
    "left",
    "What data left, to whom, and who allowed it?",
    data.unenforced.length ? el("div", { class: "warning" }, badge("marked", "audit mode"), " Exports that were written in audit mode are missing from this list, and nothing was withheld from them. In this period, audit mode was on for ", foldedRow("unenforced", data.unenforced.map((pattern) => assetName(data, pattern)))) : null,
    rows("left", "Shared or exported data", ["Asset", "Recipient", "Personal data", "Allowed by"], data.left.map(cells), data.left_count) || el("p", {}, `Your node has no record of data being shared or exported in the last ${data.days} days.`),
    el("p", { class: "quiet" }, "An asset has another row if its columns or its recipient changed. A declared recipient is the policy's claim, because Comity doesn't observe that delivery, and an export is listed once it is written. This list does not include direct access to your data stores, steps that are ungoverned or in audit mode, or uses by partners whose records never reach your node."),
  );
}

function personalData(data, entry, key) {
  if (entry.how in WITHOUT_COLUMNS) return el("span", { class: "quiet" }, WITHOUT_COLUMNS[entry.how]);
  return [entry.read_from && el("div", {}, "Comity didn't see what was sent. The step read ", assetName(data, entry.read_from), ":"), labeledColumns(key, entry), entry.classes.length ? el("div", { class: "quiet" }, "data class: ", entry.classes.join(", ")) : null];
}

function allowedBy({ allowed: [latest, ...earlier], allowed_count: count }, key) {
  const omitted = count - 1 - earlier.length;
  const describeEarlier = (entry) => el("div", { class: "term" }, el("div", { class: "quiet" }, "until ", time(entry.at)), authorization(entry));
  return [
    authorization(latest),
    earlier.length ? folded(key, `${count - 1} earlier`, earlier.map(describeEarlier), omitted ? el("p", {}, `${omitted} more are in the audit report.`) : null) : null,
  ];
}

function authorization({ policies, copy_approved_by: copyApprovers, record }) {
  const approvals = (label, people) => people.length > 0 && el("div", {}, label, row([...new Set(people)].map((person) => subject(person))));
  return [
    policies.map((policy) => el("div", {}, policy ? describePolicy(policy) : "The decision has been pruned, so its policy and masks are unknown.")),
    approvals("Approved by ", policies.flatMap((policy) => policy?.approved_by ?? [])),
    approvals("Copy approved by ", copyApprovers),
    el("a", { href: `#/why/${record}` }, "View the decision"),
  ];
}

function describePolicy({ shared_as: sharedAs, version, date, signers }) {
  return [sharedAs ? ["Shared policy ", codeName(sharedAs), ","] : "Your policy,", " ", el("b", {}, `version ${version}`), el("div", { class: "quiet" }, "dated ", time(date), ", signed by ", row(signers))];
}
