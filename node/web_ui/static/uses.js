// The uses of a data set, the copies and tables that partners got, and the data sets that were made from it.

import { codeName, el, grouped, list, time } from "./dom.js";
import { counted, row, subject } from "./sentence.js";
import { get } from "./server.js";

export const PERIODS = [[30, "the last 30 days"], [92, "the last three months"], [365, "the last year"], [0, "all time"]];
const NAMED_MAX = 6;

/** The address of the view of a data set: the days to look back, and its name. */
export const usesOf = (name, days = PERIODS[0][0]) => `#/uses/${days}/${encodeURIComponent(name)}`;

export async function uses(rest) {
  const [, days, name] = /^(\d{1,5})\/(.*)$/s.exec(rest) || [null, "0", rest];
  const said = await get("/api/uses", { name, days });
  const own = (asset) => codeName(asset.startsWith(`${said.member}/`) ? asset.slice(said.member.length + 1) : asset);
  const periods = PERIODS.map(([count, words]) => [count === Number(days) ? el("strong", {}, words) : el("a", { href: usesOf(name, count), id: `days-${count}` }, words), " "]);
  const views = [said, ...said.others];
  const filled = views.filter((view) => ["uses", "copies", "deliveries", "unconfirmed_deliveries", "looks"].some((name) => view[name].length));
  const unknown = [...new Set(views.flatMap((view) => view.unknown))];
  const titleOf = ({ shared_as: sharedAs }) => (sharedAs ? ["Under the shared policy ", codeName(sharedAs)] : "Under your own policy");
  return {
    title: "Uses",
    data: said,
    content: [
      el("h1", { id: "title", tabindex: "-1" }, "Uses of ", own(said.asset), said.partition ? [" (partition ", codeName(said.partition), ")"] : null),
      el("p", { class: "actions" }, "Show ", periods),
      views.some((view) => view.uses.length || view.copies.length || view.deliveries.length || view.unconfirmed_deliveries.length) ? null : el("p", { class: "lead" }, "Your node has no record of any step or partner reading this asset in this period. It can't see who collects an export from your data stores."),
      filled.map((view, index) => [said.others.length > 0 && el("h2", {}, titleOf(view)), renderUses(view, own, said.others.length ? "h3" : "h2", index ? `-${index}` : "")]),
      said.onward.length ? el("h2", {}, "Derived data sent to partners") : null,
      list(said.onward.map((each) => [own(each.asset), ` to ${each.to === "*" ? "all members" : each.to}, most recently on `, time(each.last)]), { id: "onward" }),
      said.made.length ? el("h2", {}, "Downstream assets") : null,
      list(said.made.map((each) => [own(each.asset), each.member === said.member ? null : ` at ${each.member}`, ", last created on ", time(each.last), ", from ", row(each.inputs.map(own), NAMED_MAX)]), { id: "made" }),
      unknown.length ? el("h2", {}, "What this page cannot show") : null,
      list(unknown, { id: "unknown" }),
    ],
  };
}

/** Render one coalition's records. `suffix` keeps the element IDs unique. */
function renderUses(view, own, heading, suffix) {
  const [copies, fetches] = [false, true].map((fetched) => [...grouped(view.copies.filter((copy) => copy.fetched === fetched), (copy) => copy.to)]);
  const more = (count) => (count ? el("p", {}, `${count} more not shown.`) : null);
  return [
    list(view.uses.map((each) => used(each, own)), { id: `uses${suffix}` }),
    more(view.uses_more),
    copies.length ? el(heading, {}, "Copies sent to partners") : null,
    list(copies.map(copied), { id: `copies${suffix}` }),
    fetches.length ? el(heading, {}, "Tables fetched by partners") : null,
    list(fetches.map(copied), { id: `fetches${suffix}` }),
    more(view.copies_more),
    view.deliveries.length ? el(heading, {}, "Deliveries") : null,
    list(view.deliveries.map((each) => [counted(each.versions, "version"), " to ", each.recipient ? codeName(each.recipient) : "an unknown destination", ", most recently on ", time(each.last), each.to ? [", as ", each.name_in_zip ? [codeName(each.name_in_zip), " in "] : null, codeName(each.to)] : null, each.key_fingerprint ? [", encrypted to the OpenPGP key ", codeName(each.key_fingerprint)] : null]), { id: `deliveries${suffix}` }),
    more(view.deliveries_more),
    view.unconfirmed_deliveries.length ? el(heading, {}, "Unconfirmed uploads") : null,
    list(view.unconfirmed_deliveries.map((each) => ["Possibly sent to ", codeName(each.recipient), " on ", time(each.at), ", as ", codeName(each.to)]), { id: `unconfirmed${suffix}` }),
    more(view.unconfirmed_deliveries_more),
    view.looks.length ? el(heading, {}, "People who viewed the rows") : null,
    list(view.looks.map((look) => [subject(look.who), ` viewed version ${look.generation}`, look.partition ? [" of partition ", codeName(look.partition)] : null, ", ", time(look.at)]), { id: `looks${suffix}` }),
    more(view.looks_more),
  ];
}

/** Who read the data set, for which purpose, and what was made. */
function used(each, own) {
  const times = each.steps === 1 ? "once" : `${each.steps} times`;
  const without = each.without_result ? ` (${each.without_result === each.steps ? "" : `${each.without_result} `}with no result known to your node)` : "";
  return [
    el("a", { href: `#/why/${each.intent}`, id: `u-${each.intent.slice(0, 16)}-${each.asset}` }, each.who ? subject(each.who, each.kind) : `Someone at ${each.member}`),
    each.purpose ? [", for the purpose ", codeName(each.purpose)] : null,
    ", to create ",
    own(each.asset),
    `: ${times}${without}, most recently on `,
    time(each.last),
    each.unconfirmed > 0 && `. ${counted(each.unconfirmed, "step was", "steps were")} requested, but may not have started.`,
  ];
}

/** A partner, and its copies or its fetches, the newest first. */
function copied([member, copies]) {
  const [last] = copies;
  const part = last.partition ? [" of partition ", codeName(last.partition)] : null;
  const [got, one, several] = last.fetched ? ["fetched", "the table", "tables"] : ["received", "a copy", "copies"];
  const count = copies.length === 1 ? `${one} of` : `${copies.length} ${several}, most recently`;
  return [`${member === "*" ? "Every organization" : member} ${got} ${count} version ${last.generation}`, part, ", ", time(last.at), last.approved_by.length ? [", approved by ", row(last.approved_by.map((each) => subject(each)))] : null];
}
