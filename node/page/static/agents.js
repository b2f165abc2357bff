// Agents: who has delegated what to them, what they have asked, got and made, and the SQL that somebody approves.

import { codeName, el, facts, list, quoted, time, visible } from "./dom.js";
import { hex, sha256, unhex } from "./records.js";
import { row, sourceOf, subject } from "./sentence.js";
import { get } from "./server.js";
import { badge } from "./words.js";

const ORCHESTRATOR = "comity-mcp";
const COLUMNS_MAX = 12; // the details of a request name all
const placeOf = (agent, before = "") => `#/agents/${encodeURIComponent(`${agent} ${before}`.trim())}`;

/** SQL as text, with its lines. Characters that cannot be seen are shown as escapes. */
export const sql = (text, attributes = {}) =>
  el("pre", { class: "sql", ...attributes }, document.createTextNode(String(text).replaceAll("\t", "    ").split(/\r?\n/).map(visible).join("\n")));

/** Whether a text has the digest that the signed intent names as its code. */
async function isSigned(statement, body) {
  const text = new TextEncoder();
  const bytes = Uint8Array.from([...text.encode("comity statement v1"), ...unhex(statement.salt), ...text.encode(statement.text)]);
  return hex(await sha256(bytes)) === hex(body.code.digest);
}

/** The SQL of a request, and the tables that it opens or makes, with their columns. */
export async function statement({ body }, said) {
  if (body.run.orchestrator !== ORCHESTRATOR) return null;
  const known = said.statement && (await isSigned(said.statement, body));
  const opens = body.classes.every((group) => sourceOf(group.asset));
  const tables = body.classes.map((group) => [codeName(sourceOf(group.asset) || group.asset), " with the columns ", row((group.columns ?? []).map(codeName), COLUMNS_MAX)]);
  return el(
    "section",
    { class: "card", id: "statement" },
    el("h2", {}, "The agent's SQL"),
    known ? sql(said.statement.text, { id: "sql" }) : el("p", { class: "failed" }, "The SQL cannot be shown. The requester's node is offline, no longer has it, or keeps it because it names internal data."),
    el("h2", {}, opens ? "Tables that are opened" : "The table that is made"),
    list(tables, { id: "tables" }),
    opens ? el("p", {}, "Your approval also counts for the agent's further queries on these versions of the tables, unless somebody signs as the reviewer or author of this SQL. The rules may still leave out columns and rows.") : null,
  );
}

export async function agents(rest) {
  const [name, before = ""] = rest.split(" ");
  if (name) return agent(await get("/api/agents", { name, before }));
  const all = await get("/api/agents");
  const line = (each) => [el("a", { href: placeOf(each.agent) }, subject(each.agent)), " ", state(each.state), ", delegated by ", delegator(each.credentials[0])];
  return {
    title: "Agents",
    data: { all },
    content: [el("h1", { id: "title", tabindex: "-1" }, "Agents"), list(all.map(line), { id: "agents" }) || el("p", { class: "lead" }, "No agent has a credential.")],
  };
}

const state = (words) => badge(words === "in force" ? "counts" : "away", words);
const delegator = (each) => (each.delegators.length ? each.delegators.map((name, i) => [i ? ", under " : "", subject(name)]) : each.member);

function agent(said) {
  const intents = said.intents.map((intent) => [time(intent.at), " ", el("a", { href: `#/intent/${intent.intent}` }, row(intent.assets.map(({ asset }) => codeName(asset)))), `: ${intent.standing}`]);
  return {
    title: "Agent",
    data: said,
    content: [
      el("h1", { id: "title", tabindex: "-1" }, subject(said.agent, "agent"), " ", state(said.state)),
      el("p", { class: "commands" }, "Its organization stops it with ", el("code", {}, `comity agent suspend ${said.agent}`)),
      el("h2", {}, "Delegated to it"),
      said.credentials.filter((each) => each.current || each.state === "replaced").map(delegation),
      el("h2", {}, "Tool calls"),
      list(said.calls.map(call), { id: "calls" }) || el("p", {}, "Your node knows no call of a tool. It only knows those of its own organization's agents."),
      said.next ? el("p", {}, el("a", { href: placeOf(said.agent, said.next), id: "older" }, "Older calls")) : null,
      intents.length ? [el("h2", {}, "Its other requests"), list(intents, { id: "intents" })] : null,
    ],
  };
}

function delegation(each) {
  const patterns = (some) => (some.length ? row(some.map(codeName)) : "nothing");
  return el(
    "div",
    { class: "card delegation" },
    facts(
      ["by", delegator(each)],
      ["in", codeName(each.coalition_name)],
      ["state", each.state, each.suspended_until ? [" until ", time(each.suspended_until)] : null,
        each.state === "in force" && each.unconfirmed ? ", but waits for comity node restore --confirm" : null],
      ["reads", patterns(each.reads)],
      ["makes", patterns(each.makes)],
      ["for", each.purposes.length ? patterns(each.purposes) : "any purpose"],
      ["until", time(each.not_after)],
      each.requests_max ? ["requests a day", String(each.requests_max)] : null,
      each.rows_max ? ["rows an answer", String(each.rows_max)] : null,
    ),
  );
}

function call(each) {
  const { sql: text, ...others } = each.arguments;
  const rows = each.rows === 1 ? "1 row" : `${each.rows} rows`;
  return [
    time(each.at),
    " ",
    el("strong", {}, each.tool),
    Object.entries(others).map(([name, value]) => [", ", codeName(`${name}: ${typeof value === "string" ? value : JSON.stringify(value)}`)]),
    `: ${each.outcome}`,
    each.code ? [", ", quoted(each.detail || each.code)] : null,
    each.version ? [", ", el("a", { href: `#/lineage/${each.version}` }, `made ${rows}`)] : each.rows ? `, got ${rows}` : null,
    each.tables.length ? [", from ", row(each.tables.map(codeName))] : null,
    each.intents.map((intent) => [" (", el("a", { href: `#/intent/${intent}` }, "request"), ")"]),
    text ? sql(text) : null,
  ];
}
