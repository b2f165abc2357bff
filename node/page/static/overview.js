// The first page: whether the node is healthy, what waits, what has left, what was refused, and the organization's exports and data sets.

import { command } from "./commands.js";
import { codeName, el, facts, folded, grouped, list, table, time } from "./dom.js";
import { counted, made, row, subject } from "./sentence.js";
import { get } from "./server.js";
import { usesOf } from "./uses.js";
import { waitingFor } from "./waiting.js";
import { badge, because } from "./words.js";

const OPEN_MAX = 8; // rows of a table before the folded ones
const NAMED_MAX = 8;
const HOW = {
  export: () => ["Not recorded", "it was written as an export"],
  copy: (to) => [to === "*" ? "Every partner" : to, "got a copy"],
  answer: (to) => [to, "got answers to its questions"],
  use: (to) => [to, "asked for a step that may have read it"],
  agent: (to) => [subject(to, "agent"), "had it opened for queries"],
  effect: () => ["Not recorded", "its step declares an effect outside, such as a sent message"],
};

const STATES = { undecided: "undecided", kept_personal: "kept, and personal", kept: "kept", replaced: "replaced", withheld: "withheld" };
const KINDS = {
  listed: "Only listed columns leave.",
  any: "Any column leaves that is not personal.",
  open: "It is open: any column leaves unless a rule knows it.",
  unlisted: "Nothing leaves until its columns are listed.",
  unplaced: "It seems to leave, and no entry says whether it does.",
};

const section = (key, title, ...content) => el("section", { class: "card", id: key }, el("h2", {}, title), content);

export async function overview(key) {
  const [said, waits] = await Promise.all([get("/api/overview"), waitingFor(key)]);
  const name = (asset) => codeName(asset.startsWith(`${said.member}/`) ? asset.slice(said.member.length + 1) : asset);
  const link = (asset) => el("a", { href: usesOf(asset) }, name(asset));
  const refused = (each) => [el("a", { href: `#/why/${each.decision}` }, each.slots.length ? made(each.slots, each.member) : "a request that your node does not know"), ` of ${each.member}, `, time(each.t), because({ ...each, standing: "refused", needs: [] })];
  return {
    title: "Overview",
    count: waits.count,
    data: { said, waits: { ...waits.said, now: 0 } },
    content: [
      el("h1", { id: "title", tabindex: "-1" }, `Overview of ${said.member}`),
      el("section", { class: "card", id: "state" }, facts(["Your node", health(said)], ["Waiting", waiting(waits, said.coalitions)])),
      section(
        "left",
        `Left the organization in the last ${said.days} days`,
        rows("left", "Data that left", ["Data set", "To whom", "How", "Last"], said.left.map((each) => [each.how === "answer" ? name(each.asset) : link(each.asset), ...HOW[each.how](each.to), time(each.at)]), said.left_count) || el("p", {}, "Your node has no record of data that left."),
        el("p", { class: "quiet" }, "Comity cannot see direct access to your stores, steps without rules or in audit mode, or uses by partners whose records never reach your node."),
      ),
      said.exports.length
        ? section(
            "exports",
            "Your exports",
            rows("exports", "Exports", ["Data set", "Rule", "Columns"], said.exports.map((entry) => [[link(entry.asset), entry.coalition ? ` in ${entry.coalition}` : null], exportRule(entry), exportColumns(entry)]), said.exports_count),
            el("p", { class: "quiet" }, "These are the columns that each step last returned, with their state in its next run. A stored version may have other columns: look it up under Why."),
          )
        : null,
      section(
        "refused",
        `Refused in the last ${said.days} days`,
        el("p", {}, said.refused_count ? `Your node knows ${counted(said.refused_count, "refusal")} by vote${said.refused_count > said.refused.length ? `, and lists ${said.refused.length} of the newest` : ""}.` : "Your node knows no refusal by vote."),
        list(said.refused.map(refused)),
        el("p", { class: "quiet" }, "A step can also be stopped before or after the vote. Such steps are not counted here: look up the data set under Why."),
      ),
      section(
        "assets",
        "Your data sets",
        el("p", {}, said.assets_count ? [`Your node has records of ${counted(said.assets_count, "data set")}`, said.classes.length ? [". By class: ", row(said.classes.map(([dataClass, count]) => [codeName(dataClass), ` (${count.toLocaleString()})`]), NAMED_MAX)] : null, "."] : "Your node has no record of a data set of yours yet."),
        rows("assets", "Data sets", ["Data set", "Class", "Personal or classed columns"], said.assets.map((each) => [link(each.asset), each.classes.join(", ") || "none", columns(each)]), said.assets_count),
        said.assets_count ? el("p", { class: "quiet" }, "Each row describes the newest version, or the last partition if a data set has partitions. “Looks personal” is a guess from the name of a column that has no class, and misses some.") : null,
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
    count > all.length ? el("p", {}, `Rows that are not listed: ${(count - all.length).toLocaleString()}.`) : null,
  ];
}

function columns({ classed, guessed, columns: count }) {
  const byClass = grouped(Object.keys(classed), (name) => classed[name].join(", "));
  const lines = [...byClass, ...(guessed.length ? [["looks personal", guessed]] : [])];
  if (!lines.length) return el("span", { class: "quiet" }, count ? "none has a class" : "unknown: its record names no columns");
  return lines.map(([kind, names]) => el("div", {}, row(names.map(codeName), NAMED_MAX), " ", badge("marked", kind)));
}

function exportRule({ kind, is_unseen: isUnseen, own_writes: writes, review }) {
  return [
    el("div", {}, isUnseen && kind === "unlisted" ? "Its step returns no table. It runs only if each input is a closed export." : KINDS[kind]),
    writes.length ? el("div", {}, badge("marked", "own writes"), " Its code seems to write or upload data itself: ", row(writes.map(codeName), NAMED_MAX), ".") : null,
    review ? el("div", {}, "Decide with ", command(review), ".") : null,
  ];
}

/** Each state with its columns. The names beyond the first are folded, so that none is hidden. */
function exportColumns({ asset, coalition, columns: byState }) {
  const lines = Object.keys(STATES).filter((state) => byState[state]).map((state) => {
    const [first, rest] = [byState[state].slice(0, NAMED_MAX), byState[state].slice(NAMED_MAX)];
    const label = ["undecided", "kept_personal"].includes(state) ? badge("marked", STATES[state]) : el("b", {}, STATES[state]);
    return el("div", {}, label, " ", row(first.map(codeName)), rest.length ? folded(`export-${coalition}-${asset}-${state}`, `${rest.length} more`, row(rest.map(codeName))) : null);
  });
  return lines.length ? lines : el("span", { class: "quiet" }, "unknown");
}

function health({ coalitions, audit_mode: patterns }) {
  const problems = [...new Map(coalitions.flatMap((each) => each.problems).map((problem) => [problem.sentence, problem])).values()];
  return [
    problems.length ? [badge("marked", counted(problems.length, "problem")), list(problems.map((problem) => el("span", {}, `${problem.sentence}. `, problem.command ? command(problem.command) : null)))] : el("p", {}, badge("connected", "healthy"), " It votes, and sees no problem with itself or a partner."),
    patterns.length ? el("p", {}, badge("marked", "audit mode"), " Rules are not enforced for ", row(patterns.map(codeName), NAMED_MAX), ". ", command("comity audit-mode report"), " shows what they would do, and ", command("comity audit-mode end ASSET"), " enforces them.") : null,
    el("p", { class: "quiet" }, "The command ", el("code", {}, "comity node doctor"), " also checks its keys and settings."),
  ];
}

function waiting({ said: { rows: listed, count }, yours: { length: yours } }, coalitions) {
  const kind = ({ version, needs }) => (version || needs.some((each) => each.code.startsWith("copy_")) ? "result" : needs.some((each) => each.code === "code_review") ? "review" : "step");
  const kinds = grouped(listed, kind);
  const parts = [
    [kinds.get("step")?.length, "step", "steps"],
    [kinds.get("review")?.length, "step for a review of its code", "steps for a review of their code"],
    [kinds.get("result")?.length, "result for approval", listed.some((each) => each.needs.some((need) => need.parameters?.more)) ? "or more results for approval" : "results for approval"],
    [count - listed.length, "further request"],
    ...coalitions.map(({ name, changes }) => [changes, `change of the coalition ${name}`, `changes of the coalition ${name}`]),
    ...coalitions.map(({ name, wrong }) => [wrong, `problem with your data in ${name}`, `problems with your data in ${name}`]),
  ].filter(([number]) => number > 0);
  if (!parts.length) return "Nothing waits.";
  return [el("p", {}, row(parts.map((each) => counted(...each))), "."), el("p", { class: "actions" }, el("a", { class: yours ? "button primary" : "button", href: "#/waiting", id: "to-waiting" }, yours ? `Answer ${counted(yours, "request")}` : "See what waits"))];
}
