// Causes, needs and votes in words: the code, the sentence, what the code means, and what to do.

import { codeName, el, folded, id, list, quoted } from "./dom.js";
import { command } from "./commands.js";
import { roles, subject, withPeriod } from "./sentence.js";

const MODES = ["execute", "restrict", "defer", "refuse"];

/** Comity's words for outcomes and standings, in those of people who do not know them. */
const PLAIN = new Map([
  ["asking", "voting"],
  ["barred", "blocked"],
  ["counts", "valid"],
  ["defer", "waiting"],
  ["deferred", "waiting"],
  ["does not count", "invalid"],
  ["execute", "allowed"],
  ["held", "waiting"],
  ["in force", "active"],
  ["marked", "tainted"],
  ["not yet", "not yet valid"],
  ["of something else", "signed for different content"],
  ["permitted", "allowed"],
  ["refuse", "refused"],
  ["restrict", "partly allowed"],
  ["rolled_back", "rolled back"],
  ["seen", "waiting"],
  ["unasked", "waiting"],
]);

/** Return the display name of a status value from the API. */
export const formatStatus = (status) => PLAIN.get(status) || status;

const STANDINGS = new Map([
  ["asking", "The members are voting on this request."],
  ["deferred", "This request is waiting for a requirement to be met."],
  ["expired", "This request expired before it was decided."],
  ["held", "Too few members are reachable. Voting resumes automatically when they reconnect."],
  ["permitted", "The members allowed this request."],
  ["refused", "The members refused this request."],
  ["seen", "Your node has no record of a decision yet."],
  ["stopped", "The members allowed this request, but the step cannot start. Either the rules have changed, or an approval or other record it relied on is no longer valid."],
  ["unasked", "Voting cannot start until a missing requirement is met."],
  ["withdrawn", "The requesting organization withdrew this request."],
]);

/** Where a request stands, in a word and a sentence. */
export function stands(said) {
  if (said.replaced_by) {
    const newer = el("a", { href: `#/intent/${said.replaced_by}`, id: `newer-${said.intent.slice(0, 16)}` }, id(said.replaced_by));
    return el("p", { class: "who" }, badge("away", "replaced"), " The same run submitted a newer request. The current request is ", newer, ".");
  }
  if (said.outdated && !said.stopped) {
    const state = said.standing === "permitted" ? "The members allowed this request, and your node has no record that the step started." : STANDINGS.get(said.standing) || "";
    return el("p", { class: "who" }, badge("away", "outdated"), ` ${state} One of its inputs now has a newer version, which this request does not cover.`);
  }
  if (inPart(said)) return el("p", { class: "who" }, badge("restrict"), " The members allowed this request with restrictions.");
  const { standing, stopped, lapsed } = said;
  return el("p", { class: "who" }, badge(standing), " ", STANDINGS.get(stopped || lapsed ? "stopped" : standing) || "");
}

/** Whether a part of a request is allowed. */
const inPart = ({ standing, stopped, lapsed, outcome }) => standing === "permitted" && !stopped && !lapsed && outcome === "restrict";

/** Why a request stands there, and what it needs. */
export function because(asked) {
  const { standing, causes, needs } = asked;
  const over = ["refused", "unasked"].includes(standing) || inPart(asked);
  const told = causes.filter((each) => over || each.code === "approval_declined");
  const missing = over ? [] : needs.filter((each) => each.code !== "approval");
  const approvals = over || asked.open === false ? [] : roles(needs, asked.approvals).map((role) => ["Required: approval from someone with the role ", codeName(role)]);
  const sentence = (cause) => cause.code === "approval_declined" ? declined(cause.parameters) : cause.message || (cause.rule ? ["Rule ", codeName(cause.rule), " reports ", codeName(cause.code)] : codeName(cause.code));
  return list([...told.map(sentence), ...approvals, ...missing.map((need) => [need.code.startsWith("copy_") ? "" : "Required: ", need.code === "code_review" ? review(sentence(need)) : sentence(need)])], { class: "because" });
}

/** The need of a review. Its sentence ends with the command, if somebody can review. */
function review(message) {
  const [, words, typed] = /^(.*)`(comity [^`]+)`\.?$/s.exec(message) || [];
  return typed ? [words.replaceAll("spiffe://", ""), el("code", {}, typed)] : message;
}

/** Who declined a request, and why. */
export function declined({ subject: by, reason }) {
  return [subject(by), " declined this request", reason ? [": ", quoted(reason)] : "."];
}

/** The sentences of the coalition's rules that hold a request up, in the words of their authors. */
export function rules({ causes }) {
  const said = new Set(causes.filter((each) => each.rule && each.message && each.mode !== "restrict").map((each) => each.message));
  return [...said].map((each) => el("p", { class: "rule" }, "Policy rule: ", quoted(each)));
}

/** What a page of one code says, in the first of these families that has it. */
function page(codes, code, families) {
  const found = codes[code] || [];
  for (const family of families) {
    const one = found.find((each) => each.family === family);
    if (one) return one;
  }
  return null;
}

/** One cause or need, with its code; opened, it says what that means and, where that helps anybody, what to do. */
export function term(said, codes, families, begins, key, open = true) {
  const sentence = said.message || plain(said);
  const page_ = said.rule && said.code !== "rows_by_missing" ? null : page(codes, said.code, families);
  // What would lift a deferral comes too late for an intent that is decided or over.
  const helps = open || !page_ || (page_.family !== "need" && page_.effect !== "explains");
  const body = page_
    ? [
        el("p", {}, page_.meaning),
        helps && el("p", {}, el("strong", {}, "Who can fix it: "), withPeriod(page_.who), " ", page_.how),
        helps && list(page_.commands.map(command), { class: "commands" }),
      ]
    : el("p", {}, "This comes from a rule in the coalition's policy. To read the rule, run: ", command("comity coalition show --full"));
  return el(
    "details",
    { id: `term-${key}`, class: "term" },
    el(
      "summary",
      { id: `term-${key}-summary` },
      el("span", { class: "begins" }, begins, " "),
      said.rule ? ["rule ", codeName(said.rule), ": "] : null,
      said.message ? [el("bdi", {}, sentence), " "] : null,
      el("code", { class: "code" }, said.message ? said.code : sentence),
    ),
    el("div", { class: "meaning" }, body),
  );
}

function plain(said) {
  const listed = Object.entries(said.parameters || {}).map(([name, value]) => `${name} ${value}`);
  return listed.length ? `${said.code} (${listed.join(", ")})` : said.code;
}

/** Causes and needs of something, each once; `open` is whether it may still be decided. */
export function terms(causes, needs, codes, key, open = true) {
  return [
    // A rule that restricts is no reason why something waits.
    causes.map((cause, i) => term(cause, codes, ["cause", "node"], open && cause.mode === "restrict" ? "Also restricted:" : "Cause:", `${key}-c${i}`, open)),
    needs.map((each, i) => [
      term(each, codes, ["need", "node"], open ? "Requires:" : "Required:", `${key}-n${i}`, open),
      open && each.deed && !each.deed.startsWith("comity ") ? el("p", { class: "deed" }, each.deed) : null,
    ]),
  ];
}

/** What became of a version that was found wrong: by whose word, what stands in its place, and what to do. */
export function wrong(told, key) {
  return el(
    "div",
    { class: "wrong" },
    el("p", {}, badge(told.state.replace(/_/g, ""), formatStatus(told.state)), ` version ${told.generation}: ${told.message}`),
    list(told.causes.map((cause) => ["Cause: ", cause.message])),
    el("p", { class: "deed" }, told.deed),
    folded(
      `wrong-${key}`,
      "Cause codes and commands",
      list(told.causes.map((cause) => el("code", {}, cause.code))),
      list(told.commands.map(command), { class: "commands" }),
    ),
  );
}

const FORESEEN = {
  execute: "would be permitted",
  restrict: "would be permitted with restrictions",
  confirm: "would require manual confirmation",
  defer: "would be deferred",
  refuse: "would be refused",
};

/** The ways that were looked at for an intent, why the one was taken, and what spoke against the others. */
export function ways(asked, codes, key) {
  if (!(asked.ways || []).length) return null;
  return el(
    "details",
    { id: `ways-${key}`, class: "term" },
    el("summary", { id: `ways-${key}-summary` }, el("span", { class: "begins" }, "Execution mode: "), el("code", { class: "code" }, asked.way), ` (${asked.way_reason})`),
    el(
      "div",
      { class: "meaning" },
      asked.ways.map((each, i) => [
        el("p", {}, el("code", {}, each.way), ` ${FORESEEN[each.outcome] || each.outcome}`),
        each.causes.map((cause, j) => term(cause, codes, ["cause", "node"], "Cause:", `${key}-w${i}-${j}`)),
      ]),
    ),
  );
}

/** What a member said: its vote as a word with a colour, or why there is none. */
export function vote(word, codes) {
  if (MODES.includes(word)) return badge(word);
  if (word === "silent") return badge("silent", "no response");
  const meaning = page(codes, word, ["decline"]);
  return el("span", {}, badge("silent", "no vote"), " ", el("code", {}, word), meaning ? `: ${meaning.meaning}` : "");
}

/** A word that is also a colour: never a colour alone. */
export function badge(kind, words = formatStatus(kind)) {
  return el("span", { class: `badge ${/^[a-z]+$/.test(kind) ? kind : "other"}` }, words);
}

/** Assets with their partitions, as a row of a listing has them. */
export function slots(rows) {
  return rows.map((row, i) => {
    const keys = row.partitions.filter((each) => each !== "");
    const more = row.items - row.partitions.length;
    const listed = keys.join(", ") + (more > 0 ? `, and ${more} more` : "");
    const numbers = [...new Set(row.generations)].sort((a, b) => a - b);
    const made = numbers.length ? `, version${numbers.length > 1 ? "s" : ""} ${numbers.join(", ")}` : "";
    return [i ? ", " : "", codeName(row.asset), listed ? ` (${listed})` : "", made];
  });
}

/** Versions that are read, in a row; `more` are not named. */
export function versions(rows, more) {
  const listed = rows.map((row, i) => [
    i ? "; " : "",
    row.asset ? [codeName(row.asset), row.partition ? [" partition ", codeName(row.partition)] : "", `, version ${row.generation}`] : id(row.actuation),
  ]);
  return [listed, more ? `; and ${more} more` : ""];
}
