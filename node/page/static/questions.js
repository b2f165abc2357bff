// Pooled queries: the questions of all members, and the figures that this organization has pooled or given.

import { sql } from "./agents.js";
import { command } from "./commands.js";
import { codeName, el, facts, time } from "./dom.js";
import { figureTable } from "./figures.js";
import { row } from "./sentence.js";
import { get } from "./server.js";
import { badge } from "./words.js";

const LISTED = 25;
const SQL_LISTED = 300; // characters; the view of a question has all
const ANSWER = {
  unanswered: ["away", "not answered yet"],
  waits: ["deferred", "your answer waits"],
  declined: ["refused", "your site does not answer"],
  ready: ["away", "your answer is ready"],
  left: ["counts", "your answer has left"],
};

const title = (...words) => el("h1", { id: "title", tabindex: "-1" }, words);
const standing = (entry) => [
  entry.state && [badge(...ANSWER[entry.state]), " "],
  entry.state !== "left" && entry.left.length > 0 && [badge("counts", "an earlier answer has left"), " "],
  entry.pooled_asset && badge("away", entry.pooled ? "has figures" : "no figures yet"),
];

export async function questions(name, state, again) {
  if (name) return question(await get(`/api/questions/${encodeURIComponent(name)}`), state, again);
  const limit = state.limit || LISTED;
  const listed = await get("/api/questions", { limit });
  const older = () => { state.limit = 2 * limit; again(`q-${listed.questions.at(-1).question}`); };
  const card = (entry) => el(
    "article",
    { class: "card slim" },
    el("h2", { class: "sentence" }, el("a", { href: `#/questions/${entry.question}`, id: `q-${entry.question}` }, `${entry.asker} asks about `, codeName(entry.table))),
    sql(entry.sql.slice(0, SQL_LISTED)),
    entry.sql.length > SQL_LISTED && el("p", {}, "The SQL goes on."),
    el("p", { class: "who" }, time(entry.at), " ", standing(entry)),
  );
  return {
    title: "Questions",
    data: listed,
    content: [
      title("Questions"),
      el("p", { class: "lead" }, listed.questions.length ? "The questions of all members, the newest first." : ["Nobody has asked yet. ", command("comity pool --tables"), " lists the tables that sites offer."]),
      listed.questions.map(card),
      listed.older && el("p", { class: "actions" }, el("button", { id: "older", on: { click: older } }, "Older questions")),
    ],
  };
}

async function question(details, state, again) {
  const { entry } = details;
  const sections = await Promise.all(details.versions.map((version) => figures(details, version, (state[version.version] ??= { first: 0 }), again)));
  return {
    title: "Question",
    data: { details, failures: details.versions.map(({ version }) => state[version].failure) },
    content: [
      title("Question about ", codeName(entry.table)),
      el(
        "section",
        { class: "card", "aria-label": "The question" },
        sql(entry.sql, { id: "sql" }),
        facts(
          ["Asked by", `${entry.asker}, `, time(entry.at), ", for the purpose ", codeName(entry.purpose)],
          ["Sites asked", row(entry.sites)],
          entry.state && ["Your site", standing(entry), entry.reason && el("p", {}, el("bdi", {}, entry.reason))],
        ),
        entry.state === "waits" && el("p", { class: "actions" }, el("a", { class: "button primary", href: "#/waiting", id: "to-waiting" }, "See what waits")),
        entry.pooled_asset && !entry.pooled && el("p", {}, "Nothing is pooled yet. Ask again with ", el("code", {}, "comity pool"), ": it collects the answers, and names the sites that are missing."),
      ),
      sections,
      entry.answer && el("p", { class: "quiet" }, command(`comity offer --show ${entry.question.slice(0, 16)}`), " also lists the figures that stay at your site."),
    ],
  };
}

/** The figures of one version. `kept` holds them, so that the node reads their file only once. */
async function figures({ entry, is_operator: isOperator }, { version, at, sites, ended }, kept, again) {
  const isPooled = version === entry.pooled;
  const [key, label] = isPooled ? ["pooled", "Pooled figures"] : ["given", `The answer that ${entry.asker} got`];
  const section = (...content) => el("section", { class: "card figures", id: key }, el("h2", {}, label), content);
  if (ended) return section(el("p", {}, `The figures are not shown any more: ${ended}.`));
  if (!isOperator) return section(el("p", {}, "Your link only lets you read the facts. To see figures, ask for a link that ", el("code", {}, "comity page"), " prints without ", el("code", {}, "--look-only"), "."));
  try {
    kept.figures = await (kept.request ??= get(`/api/figures/${version}`));
    kept.failure = "";
  } catch (error) {
    if (error.code === "session_ended") throw error;
    Object.assign(kept, { request: null, failure: error.message });
    return section(el("p", { class: "failed" }, `The figures cannot be shown: ${error.message}.`));
  }
  const without = isPooled ? entry.sites.filter((site) => !sites.includes(site)) : [];
  return section(
    without.length > 0 && el("p", { class: "sure" }, "These figures lack the answer of ", row(without), "."),
    figureTable(key, label, kept, again),
    el("p", { class: "quiet" }, "Made ", time(at), ". Expressions, HAVING and ORDER BY of the question are not applied here. ", el("a", { href: `#/lineage/${version}` }, "Lineage")),
  );
}
