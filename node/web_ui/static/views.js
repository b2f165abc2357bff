// The views of decisions, of connected members, and of the reasons why something is as it is.

import { approvalRow } from "./approve.js";
import { chart } from "./chart.js";
import { columnPath } from "./column_path.js";
import { command } from "./commands.js";
import { codeName, el, facts, folded, id, list, time } from "./dom.js";
import { labelledFacts } from "./labelled.js";
import { foldedRow } from "./overview_tables.js";
import { made, sentence, withPeriod } from "./sentence.js";
import { get } from "./server.js";
import { storedDataCard } from "./stored.js";
import { usesOf } from "./uses.js";
import { badge, because, rules, slots, stands, term, terms, vote, ways, wrong } from "./words.js";

const heading = (words) => el("h1", { id: "title", tabindex: "-1" }, words);

/** The newest decisions. */
export async function decided() {
  const said = await get("/api/decided");
  return {
    title: "Decisions",
    data: said,
    content: [
      heading("Decisions"),
      el("p", { class: "lead" }, said.rows.length ? "The most recent decisions recorded by your node, with the requested assets and the requesting organization." : "There are no decisions yet."),
      el("p", {}, el("a", { href: "#/report", id: "to-report" }, "Download an audit report")),
      chart(said.days, said.parts_since),
      said.rows.map((row) =>
        el(
          "article",
          { class: "card slim" },
          el(
            "h2",
            {},
            el("a", { href: `#/why/${row.decision}`, id: `d-${row.decision.slice(0, 16)}` }, row.slots.length ? made(row.slots, row.member) : "a request unknown to your node"),
          ),
          el("p", { class: "who" }, badge(row.outcome), row.stopped.map((status) => [" ", stopBadge(status)]), row.is_replaced ? [" ", badge("other", "replaced by a later decision")] : null, ` ${row.member}, `, time(row.t)),
        ),
      ),
      said.older ? el("p", {}, "Older decisions are not listed. To find one, search for the asset on the ", el("a", { href: "#/why", id: "to-why" }, "Why"), " tab.") : null,
    ],
  };
}

/** Everything behind a run, an asset, a column, or an ID. `state` keeps what is being written between two looks. */
export async function why(name, state, ask) {
  const asked = el(
    "form",
    {
      class: "ask",
      on: {
        submit: (event) => {
          event.preventDefault();
          ask(event.target.elements.name.value.trim());
        },
      },
    },
    el("label", { for: "why-name" }, "Asset name, column (as asset.column), run, or any ID"),
    el("span", {}, el("input", { id: "why-name", name: "name", value: state.name ?? name, autocomplete: "off", spellcheck: "false", maxlength: 1024, on: { input: (event) => { state.name = event.target.value; } } }), el("button", { id: "why-go" }, "Explain")),
  );
  if (!name) return { title: "Why", data: null, content: [heading("Why"), asked] };
  const said = await get("/api/why", { name });
  if (said.what === "column") return { title: "Why", data: said, content: [heading("Why"), asked, columnPath(said)] };
  return {
    title: "Why",
    data: said,
    content: [
      heading("Why"),
      asked,
      said.what === "run" ? el("p", { class: "lead" }, "Run ", codeName(said.name)) : null,
      said.what === "asset" ? el("p", { class: "lead" }, "Asset ", codeName(said.name), said.partition ? [", partition ", codeName(said.partition)] : null, said.actuation ? `. Version ${said.generation} is the latest version known to your node.` : `. Your node has no record of any version of this ${said.partition ? "partition" : "asset"}.`) : null,
      said.column ? el("p", {}, "Without a record, the column ", codeName(said.column), " can't be traced.") : null,
      el(
        "p",
        { class: "actions" },
        said.actuation ? el("a", { class: "button", href: `#/lineage/${said.actuation}`, id: "to-lineage" }, "View lineage") : null,
        said.what === "asset" ? [" ", el("a", { class: "button", href: usesOf(said.partition ? `${said.name}@${said.partition}` : said.name), id: "to-uses" }, "View uses")] : null,
      ),
      storedDataCard(said),
      marks(said.marks),
      said.wrong ? wrong(said.wrong, "asked") : null,
      said.refused.map((row, i) => stoppedCard(row, said, i)),
      said.unasked.map((each, i) => unaskedCard(each, said, i)),
      said.intents.map((each, i) => toldCard(each, said, i)),
      said.intents_more ? el("p", {}, `Older requests not shown: ${said.intents_more}.`) : null,
    ],
  };
}

const words = (kind) => kind.replace(/_/g, " ").replace(/^./, (letter) => letter.toUpperCase());

const isOfCopy = (row) => row.codes.some((code) => code.startsWith("copy_"));

/** A step or a copy that was stopped without a decision of the members, with the message that `comity why` prints. */
function stoppedCard(row, reasons, i) {
  const copy = "has_copy" in row ? "Your node is withholding a version that has already been written" : "A copy for partners was withheld";
  const hasGivenUp = row.codes.includes("gave_up_waiting");
  const outcome = hasGivenUp ? " gave up waiting" : row.codes.includes("input_restricted") ? " failed" : " was stopped";
  const step = row.step ? ["Step ", codeName(row.step), outcome] : hasGivenUp ? ["A step", outcome] : "The run was refused before its first step";
  return el(
    "article",
    { class: "card stopped" },
    el("h2", {}, isOfCopy(row) ? copy : step),
    el("p", { class: "who" }, time(row.at), row.run ? [", in run ", codeName(row.run)] : null),
    row.message.replace(/^Comity: /, "").split("\n").map((line) => el("p", { class: "problem" }, el("bdi", {}, line))),
    row.codes.map((code, j) => term({ code, parameters: {} }, reasons.codes, ["bridge", "cause", "node"], "Cause:", `s-${i}-${j}`)),
  );
}

const stopBadge = (status) => (status === "discarded" ? badge("other", "replaced by a second request") : badge("refuse", `${status} after the vote`));

/** Render a step's signed reports that an attempt stopped. */
function stopReports({ stops }, key) {
  const describe = ({ status, codes, assets }, index) => [stopBadge(status), " ", foldedRow(`${key}-${index}`, assets.map(codeName)), codes.length > 0 && [". Cause: ", foldedRow(`${key}-${index}-codes`, codes.map(codeName))]];
  return stops.length > 0 && [el("h3", {}, "Stopped attempts"), list(stops.map(describe), { class: "stops" }), el("p", { class: "quiet" }, "This is the step's own report, which doesn't prove that nothing was stored. The run's log has the details.")];
}

/** Say if an output of a request has a start and no result. */
function unfinished({ work, intent, stops }, reasons) {
  const newest = new Map(work.map((row) => [`${row.asset}@${row.last || row.partition}`, row]));
  const last = [...newest.values()].findLast((row) => row.kind === "start");
  if (!last) return null;
  const isStopped = reasons.refused.some((row) => row.run === last.run && row.at >= last.at && `${row.step}.`.startsWith(`${intent.step}.`) && !isOfCopy(row));
  if (stops.length && !isStopped) return null;
  return el("p", { class: isStopped ? "problem" : "quiet" }, isStopped ? "No result was recorded, because the step was stopped for the reason shown above." : "Your node has no record of a result yet. If the run has finished, check its log for the reason.");
}

/** A step of a held run for which nobody could be asked yet. */
function unaskedCard(row, said, i) {
  return el(
    "article",
    { class: "card" },
    el("h2", { class: "sentence" }, sentence({ ...row, open: true })),
    stands(row),
    because(row),
    folded(
      `unasked-${i}`,
      "Details",
      facts(["Run", codeName(row.run), ", step ", codeName(row.step)], ["Paused since", time(row.at)]),
      row.causes.map((each, j) => term(each, said.codes, ["node", "cause"], "Cause:", `a-${i}-c${j}`)),
    ),
  );
}

function toldCard(each, said, i) {
  const asked = each.intent;
  const open = each.decision === null || ["asking", "deferred", "held"].includes(asked.standing);
  return el(
    "article",
    { class: "card" },
    el("h2", { class: "sentence" }, sentence({ ...asked, adoption: each.adoption })),
    stands(asked),
    asked.open ? rules(asked) : null,
    because(asked),
    each.export_facts ? labelledFacts(each.export_facts) : null,
    asked.approvals.length ? [el("h3", {}, "Approvals"), list(asked.approvals.map((row) => approvalRow(row)))] : null,
    each.work.length ? [el("h3", {}, "Results"), list(each.work.map((row, j) => work(row, said, `k-${i}-${j}`)))] : null,
    stopReports(each, `stops-${i}`),
    unfinished(each, said),
    list((each.written ?? []).filter((row) => row.seen).map((row) => [codeName(row.asset), ": ", row.seen])),
    list((each.written ?? []).filter((row) => row.workload).map((row) => [codeName(row.asset), row.partition ? `@${row.partition}` : "", ": ", row.workload.message])),
    el("p", { class: "actions" }, el("a", { class: "button", href: `#/intent/${asked.intent}`, id: `i-${asked.intent.slice(0, 16)}` }, "View request")),
    folded(
      `told-${i}`,
      "Votes and technical details",
      each.decision ? decision(each.decision, said, i, asked.open) : null,
      open ? undecided(asked, said, i) : null,
      ways(asked, said.codes, `y-${i}`),
      facts(
        ["Outputs", slots(asked.assets)],
        ["Environment", asked.realm],
        ["Run", codeName(asked.run), asked.step ? [", step ", codeName(asked.step)] : null],
        ["Requested", time(asked.at)],
        each.codes > 1 && ["Code digest", id(asked.body.code.digest), each.code_before ? [" (changed from ", id(each.code_before), ")"] : null],
        ["Request ID", id(asked.intent)],
      ),
    ),
  );
}

/** Why a version is marked: it stands, and rules may mind. */
const marks = (rows) => list(rows.map((each) => [badge("marked"), " ", each.message]));

function work(row, said, key) {
  const at = row.partition ? [" partition ", codeName(row.partition), row.last ? [" to ", codeName(row.last)] : null] : null;
  if (row.discarded.some(({ code }) => code === "extract_served")) return ["read for queries but not stored: ", codeName(row.asset), ", ", time(row.at)];
  const what = row.kind === "start" ? `started, attempt ${row.attempt}: ` : `${row.state === "promoted" ? "recorded" : words(row.state).toLowerCase()}: `;
  const discarded = row.discarded.map((each, i) => term(each, said.codes, ["bridge", "cause", "node"], "Discarded:", `${key}-${i}`));
  return [what, codeName(row.asset), at, ", ", time(row.at), discarded, marks(row.marks), row.wrong ? wrong(row.wrong, key) : null];
}

function decision(made, said, i, open) {
  const all = made.votes.length + made.votes_missing.length;
  const count = all === 1 ? "one vote" : `${all} votes`;
  return [
    el("h3", {}, "Decision: ", badge(made.outcome)),
    el("p", {}, "Decided on ", time(made.t), ` by ${count}.`, made.quorum ? ` The quorum is ${made.quorum}.` : "", made.votes_missing.length ? ` Your node is missing ${made.votes_missing.length} of the vote records.` : ""),
    made.outputs.map((output) =>
      el(
        "p",
        {},
        badge(output.mode),
        " ",
        codeName(output.asset),
        output.partition ? [" partition ", codeName(output.partition)] : null,
        ": ",
        output.all_columns ? "all columns" : output.columns.length ? `columns ${output.columns.join(", ")}` : output.is_listed ? "no table" : "all columns except those in a withheld data class",
        output.obligations.map((obligation, j) => term(obligation, said.codes, ["obligation"], "Obligation:", `o-${i}-${j}-${output.asset}`)),
      ),
    ),
    el("h3", {}, "Individual votes"),
    made.votes.map((each, j) => ballot(each, said, `v-${i}-${j}`, open)),
  ];
}

function ballot(each, said, key, open) {
  return el(
    "section",
    { class: "ballot" },
    el("p", {}, el("strong", {}, each.member), " ", each.classes.map((group) => [badge(group.mode), " "])),
    each.classes.map((group, i) => terms(group.causes, group.needs, said.codes, `${key}-${i}`, open)),
    each.classes.every((group) => !group.causes.length && !group.needs.length)
      ? el("p", { class: "quiet" }, "No objections.")
      : null,
  );
}

function undecided(asked, said, i) {
  return [
    el("h3", {}, "Votes so far"),
    list(Object.entries(asked.votes || {}).map(([member, word]) => [`${member}: `, vote(word, said.codes)])),
    terms(asked.causes || [], asked.needs || [], said.codes, `u-${i}`, asked.open),
  ];
}

/** Who belongs to the coalition, and who is in reach. */
export async function people() {
  const said = await get("/api/people");
  return {
    title: "Members",
    data: said,
    content: [
      heading("Members"),
      el(
        "p",
        { class: "lead" },
        `${said.reachable} of ${said.members.length} organizations in `,
        codeName(said.coalition_name),
        ` are online. A decision requires a quorum of ${said.quorum}. `,
        !said.members.some((member) => member.self)
          ? el("strong", {}, `${said.member} is no longer a member. Its node still shows the records it has stored, but no longer votes.`)
          : said.undecidable
            ? el("strong", {}, `Problem: ${withPeriod(said.undecidable)}`)
            : said.quorum_reachable
              ? ""
              : el("strong", {}, said.reachable < said.quorum ? "No decisions can be made right now. Voting resumes automatically when enough members reconnect." : "No decisions can be made right now, because some members' votes are not being counted."),
      ),
      said.meeting.map((sentence) => el("p", {}, `Connections: ${withPeriod(sentence)}`)),
      said.coalitions_out.map((coalition) => el("p", { class: "problem" }, "The coalition ", codeName(coalition.name), ` is currently unavailable on your node: ${withPeriod(coalition.problem)}`)),
      said.members.map((member) =>
        el(
          "article",
          { class: "card slim" },
          el("h2", {}, member.member),
          el(
            "p",
            { class: "who" },
            badge(member.connected ? "connected" : "away", member.self ? "your organization" : member.connected ? "connected" : "unreachable"),
            member.since ? [" since ", time(member.since)] : null,
          ),
          member.counted || member.misbehaviour.proofs.every((proof) => proof.rule === "two_histories") ? null : el("p", {}, "This member's votes are ignored because it signed two conflicting votes."),
          member.misbehaviour.two_histories ? el("p", { class: "problem" }, `Problem: ${withPeriod(member.misbehaviour.two_histories)}`) : null,
          member.problem ? el("p", { class: "problem" }, `Problem: ${withPeriod(member.problem)}`) : null,
          member.cure ? el("p", { class: "commands" }, "Suggested command: ", command(member.cure)) : null,
        ),
      ),
      folded(
        "nodes",
        "Technical details",
        list(said.members.flatMap((member) => member.nodes.map((node) => [codeName(node.node), node.connected ? ", connected" : ", disconnected", " since ", time(node.since)]))),
        facts(["This node", codeName(said.node)], ["Configuration version (epoch)", said.epoch], ["Running since", time(said.started)]),
      ),
    ],
  };
}
