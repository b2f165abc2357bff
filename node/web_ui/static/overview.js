// The first page: the node's health, what is waiting, and the answers to a privacy officer's questions.

import { command } from "./commands.js";
import { codeName, el, facts, grouped, list, time } from "./dom.js";
import { egressSection } from "./overview_egress.js";
import { exportsSection } from "./overview_exports.js";
import { stopsSection } from "./overview_stops.js";
import { NAMED_MAX, assetLink, columnLink, labeledColumns, rows, section, storedData } from "./overview_tables.js";
import { counted, row, withPeriod } from "./sentence.js";
import { get } from "./server.js";
import { withCode } from "./stored.js";
import { PERIODS } from "./uses.js";
import { waitingFor } from "./waiting.js";
import { badge } from "./words.js";

const POLL_MS = 2_000;
let poll;

/** Render the overview for the last `days` days. `again` reloads it while a large node is still updating its data. */
export async function overview(key, days, again) {
  const [data, waits] = await Promise.all([get("/api/overview", days ? { days } : {}), waitingFor(key)]);
  clearTimeout(poll);
  if (data.is_refreshing) poll = setTimeout(again, POLL_MS);
  const periods = PERIODS.filter(([count]) => count).map(([count, label]) => [count === data.days ? el("strong", {}, label) : el("a", { href: `#/overview/${count}`, id: `days-${count}` }, label), " "]);
  return {
    title: "Overview",
    count: waits.count,
    data: { data, waits: { ...waits.said, now: 0 } },
    content: [
      el("h1", { id: "title", tabindex: "-1" }, `Overview of ${data.member}`),
      el("section", { class: "card", id: "state" }, facts(["Your node", health(data)], ["Waiting", waiting(waits, data.coalitions)])),
      el("p", { class: "actions" }, "Show ", periods),
      data.as_of ? el("p", { class: "quiet", id: "as-of" }, "These tables are from ", time(data.as_of), ". ", data.is_refreshing && badge("marked", "updating")) : null,
      egressSection(data),
      exportsSection(data),
      stopsSection(data),
      assetsSection(data),
    ],
  };
}

function assetsSection(data) {
  const cells = (entry) => [assetLink(data, entry.asset), entry.classes.join(", ") || "none", labeledColumns(`asset-${entry.asset}`, entry, columnLink(entry.asset, entry.partition)), storedData(entry, "asset")];
  return section(
    "assets",
    "Your assets",
    el("p", {}, data.assets_count ? [`Your node has records for ${counted(data.assets_count, "asset")}`, data.classes.length ? [". By class: ", row(data.classes.map(([dataClass, count]) => [codeName(dataClass), ` (${count.toLocaleString()})`]), NAMED_MAX)] : null, "."] : "Your node has no records for your organization's assets yet."),
    rows("assets", "Assets", ["Asset", "Data class", "PII and classified columns", "Stored data"], data.assets.map(cells), data.assets_count),
    data.assets_count ? el("p", { class: "quiet" }, "Each row describes the latest version of an asset, or its last partition if it is partitioned. “Possible PII” marks unclassified columns whose names suggest personal data. This check can miss some PII. To see where any column comes from, enter ", el("code", {}, "ASSET.COLUMN"), " on the Why tab.") : null,
  );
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
