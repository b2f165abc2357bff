// The first page: whether the node is healthy, what waits, what has left, what was refused, and the organization's exports and data sets.

import { command } from "./commands.js";
import { codeName, el, facts, folded, grouped, list, table, time } from "./dom.js";
import { counted, made, row, subject, withPeriod } from "./sentence.js";
import { get } from "./server.js";
import { inspected, warningBadge, warningList, withCode } from "./stored.js";
import { usesOf } from "./uses.js";
import { waitingFor } from "./waiting.js";
import { badge, because } from "./words.js";

const OPEN_MAX = 8; // rows of a table before the folded ones
const NAMED_MAX = 8;
const HOW = {
  export: () => ["Not recorded", "Written as an export"],
  copy: (to) => [to === "*" ? "All partners" : to, "Received a copy"],
  answer: (to) => [to, "Received responses to pooled queries"],
  use: (to) => [to, "Requested a step that may have read the asset"],
  agent: (to) => [subject(to, "agent"), "Was granted query access"],
  effect: () => ["Not recorded", "The step declares an external side effect, such as sending a message"],
};

const STATES = { undecided: "needs review", kept_personal: "exported (PII)", kept: "exported", replaced: "replaced", withheld: "withheld" };
const KINDS = {
  listed: "Only allowlisted columns are exported.",
  any: "All columns are exported except those detected as PII.",
  open: "Open export: every column is exported unless a rule applies to it.",
  unlisted: "Nothing is exported until you add a column allowlist.",
  unplaced: "This asset appears to be an export, but no policy entry says whether it is one.",
};

const section = (key, title, ...content) => el("section", { class: "card", id: key }, el("h2", {}, title), content);

export async function overview(key) {
  const [said, waits] = await Promise.all([get("/api/overview"), waitingFor(key)]);
  const name = (asset) => codeName(asset.startsWith(`${said.member}/`) ? asset.slice(said.member.length + 1) : asset);
  const link = (asset) => el("a", { href: usesOf(asset) }, name(asset));
  const refused = (each) => [el("a", { href: `#/why/${each.decision}` }, each.slots.length ? made(each.slots, each.member) : "a request unknown to your node"), ` from ${each.member}, `, time(each.t), because({ ...each, standing: "refused", needs: [] })];
  return {
    title: "Overview",
    count: waits.count,
    data: { said, waits: { ...waits.said, now: 0 } },
    content: [
      el("h1", { id: "title", tabindex: "-1" }, `Overview of ${said.member}`),
      el("section", { class: "card", id: "state" }, facts(["Your node", health(said)], ["Waiting", waiting(waits, said.coalitions)])),
      section(
        "left",
        `Data shared or exported in the last ${said.days} days`,
        rows("left", "Shared or exported data", ["Asset", "Recipient", "How", "Most recent"], said.left.map((each) => [each.how === "answer" ? name(each.asset) : link(each.asset), ...HOW[each.how](each.to), time(each.at)]), said.left_count) || el("p", {}, "Your node has no record of data being shared or exported."),
        el("p", { class: "quiet" }, "This list does not include direct access to your data stores, steps that are ungoverned or in audit mode, or uses by partners whose records never reach your node."),
      ),
      said.exports.length
        ? section(
            "exports",
            "Your exports",
            rows("exports", "Exports", ["Asset", "Rule", "Columns", "Stored data"], said.exports.map((entry) => [[link(entry.asset), entry.coalition ? ` in ${entry.coalition}` : null], exportRule(entry), exportColumns(entry), storedData(entry, `export-${entry.coalition}`)]), said.exports_count),
            el("p", { class: "quiet" }, "This table shows the columns that each step last returned and how they will be treated in its next run. Stored data may have different columns, especially in partitions that have no record. To check, run ", el("code", {}, "comity inspect ASSET"), "."),
          )
        : null,
      section(
        "refused",
        `Refused in the last ${said.days} days`,
        el("p", {}, said.refused_count ? `Your node has recorded ${counted(said.refused_count, "request")} refused by vote.${said.refused_count > said.refused.length ? ` Showing ${said.refused.length} of the most recent.` : ""}` : "Your node has no record of any requests refused by vote."),
        list(said.refused.map(refused)),
        el("p", { class: "quiet" }, "Steps that were stopped before or after the vote are not counted here. To find them, look up the asset on the Why tab."),
      ),
      section(
        "assets",
        "Your assets",
        el("p", {}, said.assets_count ? [`Your node has records for ${counted(said.assets_count, "asset")}`, said.classes.length ? [". By class: ", row(said.classes.map(([dataClass, count]) => [codeName(dataClass), ` (${count.toLocaleString()})`]), NAMED_MAX)] : null, "."] : "Your node has no records for your organization's assets yet."),
        rows("assets", "Assets", ["Asset", "Data class", "PII and classified columns", "Stored data"], said.assets.map((each) => [link(each.asset), each.classes.join(", ") || "none", columns(each), storedData(each, "asset")]), said.assets_count),
        said.assets_count ? el("p", { class: "quiet" }, "Each row describes the latest version of an asset, or its last partition if it is partitioned. “Possible PII” marks unclassified columns whose names suggest personal data. This check can miss some PII.") : null,
      ),
    ],
  };
}

/** A table of the first rows, the other rows folded, and the number of those that the node has left out. */
function rows(key, label, heads, all, count) {
  const rest = all.slice(OPEN_MAX);
  return all.length > 0 && [
    table(`${key}-first`, label, heads, all.slice(0, OPEN_MAX), { stacks: true }),
    rest.length ? folded(key, `${rest.length} more`, table(`${key}-rest`, `${label}, continued`, heads, rest, { stacks: true })) : null,
    count > all.length ? el("p", {}, `Additional rows not shown: ${(count - all.length).toLocaleString()}.`) : null,
  ];
}

function columns({ classed, guessed, columns: count }) {
  const byClass = grouped(Object.keys(classed), (name) => classed[name].join(", "));
  const lines = [...byClass, ...(guessed.length ? [["possible PII", guessed]] : [])];
  if (!lines.length) return el("span", { class: "quiet" }, count ? "no classified columns" : "unknown (the record lists no columns)");
  return lines.map(([kind, names]) => el("div", {}, row(names.map(codeName), NAMED_MAX), " ", badge("marked", kind)));
}

function storedData({ asset, warnings, inspection }, key) {
  return [
    warnings.filter(({ code }) => code !== "inspection_failed").map(({ code }) => el("div", {}, warningBadge(code))),
    inspection ? el("div", {}, inspected(inspection.worst, inspection.partitions)) : warnings.length ? null : el("div", { class: "quiet" }, "not inspected"),
    warnings.length ? folded(`stored-${key}-${asset}`, "Details", warningList(warnings)) : null,
  ];
}

function exportRule({ kind, is_unseen: isUnseen, own_writes: writes, review }) {
  return [
    el("div", {}, isUnseen && kind === "unlisted" ? "The step does not return a table, so it runs only if every input is a closed (allowlisted) export." : KINDS[kind]),
    writes.length ? el("div", {}, badge("marked", "direct writes"), " The step's code appears to write or upload data directly: ", row(writes.map(codeName), NAMED_MAX), ".") : null,
    review ? el("div", {}, "To review this export, run: ", command(review)) : null,
  ];
}

/** Each state with its columns. The names beyond the first are folded, so that none is hidden. */
function exportColumns({ asset, coalition, columns: byState, warnings }) {
  const lines = Object.keys(STATES).filter((state) => byState[state]).map((state) => {
    const [first, rest] = [byState[state].slice(0, NAMED_MAX), byState[state].slice(NAMED_MAX)];
    const isUnconfirmed = warnings.length > 0 && ["withheld", "replaced"].includes(state);
    const label = isUnconfirmed ? badge("marked", `to be ${STATES[state]}, but may be stored`) : ["undecided", "kept_personal"].includes(state) ? badge("marked", STATES[state]) : el("b", {}, STATES[state]);
    return el("div", {}, label, " ", row(first.map(codeName)), rest.length ? folded(`export-${coalition}-${asset}-${state}`, `${rest.length} more`, row(rest.map(codeName))) : null);
  });
  return lines.length ? lines : el("span", { class: "quiet" }, "unknown");
}

function health({ coalitions, audit_mode: patterns, stored_data_problems: storedDataProblems }) {
  const problems = [...new Map([...coalitions.flatMap((each) => each.problems), ...storedDataProblems].map((problem) => [problem.sentence, problem])).values()];
  return [
    problems.length ? [badge("marked", counted(problems.length, "problem")), list(problems.map((problem) => el("span", {}, withCode(withPeriod(problem.sentence)), " ", problem.command ? command(problem.command) : null)))] : el("p", {}, badge("connected", "healthy"), " Your node is voting and has detected no problems with itself or its partners."),
    patterns.length ? el("p", {}, badge("marked", "audit mode"), " Rules are not enforced for ", row(patterns.map(codeName), NAMED_MAX), ". Run ", command("comity audit-mode report"), " to see what the rules would do, or ", command("comity audit-mode end ASSET"), " to enforce them.") : null,
    el("p", { class: "quiet" }, "To check the node's keys and settings as well, run ", el("code", {}, "comity node doctor"), "."),
  ];
}

function waiting({ said: { rows: listed, count }, yours: { length: yours } }, coalitions) {
  const kind = ({ version, needs }) => (version || needs.some((each) => each.code.startsWith("copy_")) ? "result" : needs.some((each) => each.code === "code_review") ? "review" : "step");
  const kinds = grouped(listed, kind);
  const parts = [
    [kinds.get("step")?.length, "step", "steps"],
    [kinds.get("review")?.length, "step awaiting code review", "steps awaiting code review"],
    [kinds.get("result")?.length, "result awaiting approval", listed.some((each) => each.needs.some((need) => need.parameters?.more)) ? "or more results awaiting approval" : "results awaiting approval"],
    [count - listed.length, "other request"],
    ...coalitions.map(({ name, changes }) => [changes, `proposed change to the coalition ${name}`, `proposed changes to the coalition ${name}`]),
    ...coalitions.map(({ name, wrong }) => [wrong, `problem with your data in ${name}`, `problems with your data in ${name}`]),
  ].filter(([number]) => number > 0);
  if (!parts.length) return "Nothing is waiting.";
  return [el("p", {}, row(parts.map((each) => counted(...each))), "."), el("p", { class: "actions" }, el("a", { class: yours ? "button primary" : "button", href: "#/waiting", id: "to-waiting" }, yours ? `Respond to ${counted(yours, "request")}` : "View waiting requests"))];
}
