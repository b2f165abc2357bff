// Agents: who has delegated what to them, what they have asked, got and made, and the SQL that somebody approves.

import { codeName, el, facts, list, quoted, time, visible } from "./dom.js";
import { hex, sha256, unhex } from "./records.js";
import { row, sourceOf, subject } from "./sentence.js";
import { get } from "./server.js";
import { badge, formatStatus } from "./words.js";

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
  const tables = body.classes.map((group) => [codeName(sourceOf(group.asset) || group.asset), " with columns ", row((group.columns ?? []).map(codeName), COLUMNS_MAX)]);
  return el(
    "section",
    { class: "card", id: "statement" },
    el("h2", {}, "SQL submitted by the agent"),
    known ? sql(said.statement.text, { id: "sql" }) : el("p", { class: "failed" }, "The SQL is unavailable. The requester's node is offline, no longer stores the SQL, or is withholding it because it references internal data."),
    el("h2", {}, opens ? "Tables the agent can query" : "Table to be created"),
    list(tables, { id: "tables" }),
    opens ? el("p", {}, "Your approval also covers the agent's later queries on the same table versions, unless someone signs as the reviewer or author of this SQL. The rules may still withhold columns and rows.") : null,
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
    content: [el("h1", { id: "title", tabindex: "-1" }, "Agents"), list(all.map(line), { id: "agents" }) || el("p", { class: "lead" }, "No credentials have been issued to agents.")],
  };
}

const state = (words) => badge(words === "in force" ? "counts" : "away", formatStatus(words));
const delegator = (each) => (each.delegators.length ? each.delegators.map((name, i) => [i ? ", under " : "", subject(name)]) : each.member);

function agent(said) {
  const intents = said.intents.map((intent) => [time(intent.at), " ", el("a", { href: `#/intent/${intent.intent}` }, row(intent.assets.map(({ asset }) => codeName(asset)))), `: ${formatStatus(intent.standing)}`]);
  return {
    title: "Agent",
    data: said,
    content: [
      el("h1", { id: "title", tabindex: "-1" }, subject(said.agent, "agent"), " ", state(said.state)),
      el("p", { class: "commands" }, "To suspend this agent, its organization can run: ", el("code", {}, `comity agent suspend ${said.agent}`)),
      el("h2", {}, "Delegated permissions"),
      said.credentials.filter((each) => each.current || each.state === "replaced").map(delegation),
      el("h2", {}, "Tool calls"),
      list(said.calls.map(call), { id: "calls" }) || el("p", {}, "No tool calls are recorded. Your node records calls only for your own organization's agents."),
      said.next ? el("p", {}, el("a", { href: placeOf(said.agent, said.next), id: "older" }, "Older calls")) : null,
      intents.length ? [el("h2", {}, "Other requests"), list(intents, { id: "intents" })] : null,
    ],
  };
}

function delegation(each) {
  const patterns = (some) => (some.length ? row(some.map(codeName)) : "none");
  return el(
    "div",
    { class: "card delegation" },
    facts(
      ["Delegated by", delegator(each)],
      ["Coalition", codeName(each.coalition_name)],
      ["Status", formatStatus(each.state), each.suspended_until ? [" until ", time(each.suspended_until)] : null,
        each.state === "in force" && each.unconfirmed ? ", but paused until the operator runs comity node restore --confirm" : null],
      ["Can read", patterns(each.reads)],
      ["Can create", patterns(each.makes)],
      ["Purposes", each.purposes.length ? patterns(each.purposes) : "any"],
      ["Expires", time(each.not_after)],
      each.requests_max ? ["Requests per day", String(each.requests_max)] : null,
      each.rows_max ? ["Rows per response", String(each.rows_max)] : null,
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
    each.version ? [", ", el("a", { href: `#/lineage/${each.version}` }, `wrote ${rows}`)] : each.rows ? `, returned ${rows}` : null,
    each.tables.length ? [", from ", row(each.tables.map(codeName))] : null,
    each.intents.map((intent) => [" (", el("a", { href: `#/intent/${intent}` }, "request"), ")"]),
    text ? sql(text) : null,
  ];
}
