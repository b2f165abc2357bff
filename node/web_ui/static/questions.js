// Pooled queries: the questions of all members, and the figures that this organization has pooled or given.

import { sql } from "./agents.js";
import { command } from "./commands.js";
import { codeName, el, facts, time } from "./dom.js";
import { figureTable } from "./figures.js";
import { row, withPeriod } from "./sentence.js";
import { get } from "./server.js";
import { badge } from "./words.js";

const LISTED = 25;
const SQL_LISTED = 300; // characters; the view of a question has all
const ANSWER = {
  unanswered: ["away", "no response yet"],
  waits: ["deferred", "your response is pending"],
  declined: ["refused", "your site declined"],
  ready: ["away", "your response is ready"],
  left: ["counts", "your response was sent"],
};

const title = (...words) => el("h1", { id: "title", tabindex: "-1" }, words);
const standing = (entry) => [
  entry.state && [badge(...ANSWER[entry.state]), " "],
  entry.state !== "left" && entry.left.length > 0 && [badge("counts", "an earlier response was sent"), " "],
  entry.pooled_asset && badge("away", entry.pooled ? "results available" : "no results yet"),
];

export async function questions(name, state, again) {
  if (name) return question(await get(`/api/questions/${encodeURIComponent(name)}`), state, again);
  const limit = state.limit || LISTED;
  const listed = await get("/api/questions", { limit });
  const older = () => { state.limit = 2 * limit; again(`q-${listed.questions.at(-1).question}`); };
  const card = (entry) => el(
    "article",
    { class: "card slim" },
    el("h2", { class: "sentence" }, el("a", { href: `#/questions/${entry.question}`, id: `q-${entry.question}` }, `Query from ${entry.asker} on `, codeName(entry.table))),
    sql(entry.sql.slice(0, SQL_LISTED)),
    entry.sql.length > SQL_LISTED && el("p", {}, "The SQL is truncated. Open the query to see all of it."),
    el("p", { class: "who" }, time(entry.at), " ", standing(entry)),
  );
  return {
    title: "Pooled queries",
    data: listed,
    content: [
      title("Pooled queries"),
      el("p", { class: "lead" }, listed.questions.length ? "Pooled queries from all members, newest first." : ["There are no pooled queries yet. To list the tables that sites offer, run: ", command("comity pool --tables")]),
      listed.questions.map(card),
      listed.older && el("p", { class: "actions" }, el("button", { id: "older", on: { click: older } }, "Show older queries")),
    ],
  };
}

async function question(details, state, again) {
  const { entry } = details;
  const sections = await Promise.all(details.versions.map((version) => figures(details, version, (state[version.version] ??= { first: 0 }), again)));
  return {
    title: "Pooled query",
    data: { details, failures: details.versions.map(({ version }) => state[version].failure) },
    content: [
      title("Pooled query on ", codeName(entry.table)),
      el(
        "section",
        { class: "card", "aria-label": "Query details" },
        sql(entry.sql, { id: "sql" }),
        facts(
          ["Requested by", `${entry.asker}, `, time(entry.at), ", for the purpose ", codeName(entry.purpose)],
          ["Sites queried", row(entry.sites)],
          entry.state && ["Your site", standing(entry), entry.reason && el("p", {}, el("bdi", {}, entry.reason))],
        ),
        entry.state === "waits" && el("p", { class: "actions" }, el("a", { class: "button primary", href: "#/waiting", id: "to-waiting" }, "View waiting requests")),
        entry.pooled_asset && !entry.pooled && el("p", {}, "There are no pooled results yet. Run the query again with ", el("code", {}, "comity pool"), " to collect the responses and see which sites are missing."),
      ),
      sections,
      entry.answer && el("p", { class: "quiet" }, "To also see the aggregates that your site withholds, run: ", command(`comity offer --show ${entry.question.slice(0, 16)}`)),
    ],
  };
}

/** The figures of one version. `kept` holds them, so that the node reads their file only once. */
async function figures({ entry, is_operator: isOperator }, { version, at, sites, ended }, kept, again) {
  const isPooled = version === entry.pooled;
  const [key, label] = isPooled ? ["pooled", "Pooled results"] : ["given", `Response sent to ${entry.asker}`];
  const section = (...content) => el("section", { class: "card figures", id: key }, el("h2", {}, label), content);
  if (ended) return section(el("p", {}, `The results can no longer be displayed: ${withPeriod(ended)}`));
  if (!isOperator) return section(el("p", {}, "Your session is read-only. To view the results, ask your node operator for a link created with ", el("code", {}, "comity page"), " without ", el("code", {}, "--read-only"), "."));
  try {
    kept.figures = await (kept.request ??= get(`/api/figures/${version}`));
    kept.failure = "";
  } catch (error) {
    if (error.code === "session_ended") throw error;
    Object.assign(kept, { request: null, failure: error.message });
    return section(el("p", { class: "failed" }, `Could not load the results: ${withPeriod(error.message)}`));
  }
  const without = isPooled ? entry.sites.filter((site) => !sites.includes(site)) : [];
  return section(
    without.length > 0 && el("p", { class: "sure" }, "These results do not include a response from ", row(without), "."),
    figureTable(key, label, kept, again),
    el("p", { class: "quiet" }, "Created ", time(at), ". The query's expressions and its HAVING and ORDER BY clauses are not applied to this table. ", el("a", { href: `#/lineage/${version}` }, "View lineage")),
  );
}
