// The requests and results that wait, in all coalitions of the node.

import { codeName, el, facts, folded, time } from "./dom.js";
import { labelledFacts } from "./labelled.js";
import { proposalCard } from "./proposals.js";
import { made, roles, row as inRow, sentence } from "./sentence.js";
import { get } from "./server.js";
import { because, rules, slots, stands, terms, versions, wrong } from "./words.js";

const isYours = (row) => row.may || row.signs || row.reviews;

/** The node's list, with the rows that the reader can answer, and the count for the navigation. It also keeps the link to the questions current. */
export async function waitingFor(key) {
  const said = await get("/api/waiting", key ? { key: key.public } : {});
  const yours = said.rows.filter(isYours);
  document.getElementById("to-questions").hidden = !said.has_tables;
  return { said, yours, count: yours.length ? `${yours.length} for you` : said.count };
}

/** The view of a row. A step of a held run whose input is not here has no intent yet: its run says why. */
export const placeOf = (row) => (row.version ? `#/result/${row.version}` : row.intent ? `#/intent/${row.intent}` : `#/why/${encodeURIComponent(row.run)}`);

/** What waits, and for what. Requests that the reader may answer come first. */
export async function waiting(key) {
  const { said, yours, count: counted } = await waitingFor(key);
  const others = said.rows.filter((row) => !isYours(row));
  const count = (rows, what) => (rows.length === 1 ? `One request is waiting for ${what}.` : `${rows.length} requests are waiting for ${what}.`);
  return {
    title: "Waiting",
    count: counted,
    data: said,
    content: [
      el("h1", { id: "title", tabindex: "-1" }, "Waiting"),
      said.rows.length || said.proposals.length ? null : el("p", { class: "lead" }, "Nothing is waiting."),
      yours.length ? el("p", { class: "lead" }, count(yours, "your response")) : null,
      yours.map((row) => waitingCard(row, said)),
      others.length ? el("p", { class: "lead" }, count(others, "something that you can't provide on this page")) : null,
      !key && others.some((row) => roles(row.needs).length) ? el("p", {}, "To approve requests, ", el("a", { href: "#/key", id: "to-key" }, "create your key"), " first.") : null,
      others.map((row) => waitingCard(row, said)),
      said.count > said.rows.length ? el("p", {}, `Additional waiting requests not shown: ${said.count - said.rows.length}.`) : null,
      said.proposals.length ? el("h2", {}, "Proposed coalition changes") : null,
      said.proposals.length > 1 ? el("p", {}, "Only one of these proposals can take effect. The others then expire.") : null,
      said.proposals.map(proposalCard),
      said.wrong.length ? el("h2", {}, "Problems with your data") : null,
      said.wrong.map(wrongCard),
      said.wrong_more ? el("p", {}, `Additional assets with problems not shown: ${said.wrong_more}.`) : null,
    ],
  };
}

function wrongCard(told) {
  const key = told.actuation.slice(0, 16);
  const at = told.partition ? [" partition ", codeName(told.partition)] : null;
  return el(
    "article",
    { class: "card", "aria-labelledby": `x-${key}` },
    el("h3", { id: `x-${key}` }, el("a", { href: `#/why/${told.actuation}`, id: `wrong-${key}` }, codeName(told.asset), at)),
    wrong(told, key),
  );
}

function waitingCard(row, said) {
  const key = (row.version || row.intent).slice(0, 16) || `${row.coalition}-${row.run}-${row.step}`;
  const silent = Object.entries(row.votes).filter(([, word]) => word === "silent");
  const copies = row.needs.some((each) => each.code.startsWith("copy_"));
  const told = copies ? [row.member, " created ", row.version ? `version ${row.assets[0].generations[0]} of ` : null, made(row.assets, row.member, row.realm), ", and a copy is waiting for approval."] : sentence({ ...row, open: true });
  return el(
    "article",
    { class: "card", "aria-labelledby": `w-${key}` },
    el("h2", { id: `w-${key}`, class: "sentence" }, told),
    el("p", { class: "who" }, "Waiting since ", time(row.at), row.coalition ? [" in the coalition ", codeName(row.coalition)] : null),
    row.reads?.length ? el("p", {}, "This request reads data classified as ", inRow(row.reads.map(codeName)), ".") : null,
    row.inputs_differ.length ? el("p", { class: "unlike" }, "Unlike similar requests, this one reads ", versions(row.inputs_differ, row.inputs_differ_more), ".") : null,
    row.facts ? labelledFacts(row.facts) : null,
    row.may || row.version ? null : stands(row),
    because(row),
    rules(row),
    row.reviews ? el("p", {}, "You can review this request's code in your own checkout.") : null,
    row.signs ? el("p", {}, "You can sign this run.") : null,
    el(
      "p",
      { class: "actions" },
      el("a", { class: isYours(row) ? "button primary" : "button", href: placeOf(row), id: `go-${key}` }, row.may || row.signs ? "Review and respond" : "View details"),
      row.why ? el("span", { class: "why-not" }, "You cannot approve this request: ", row.why) : null,
    ),
    // Commands name the coalition that the tab shows.
    row.elsewhere ? null : folded(
      key,
      "Details",
      facts(["Outputs", slots(row.assets)], ["Run", codeName(row.run), ", step ", codeName(row.step)], row.job && ["Job", codeName(row.job)]),
      terms(row.causes, row.needs, said.codes, key),
      silent.length ? el("p", {}, `No response from ${silent.map(([name]) => name).join(", ")}`) : null,
      row.goes_on_by_itself ? el("p", { class: "deed" }, "The step will resume automatically.") : null,
    ),
  );
}
