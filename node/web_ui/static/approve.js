// One intent for the people who may approve it, with their own keys. The title, the details and the last question come from the
// signed bytes. The labelled facts come from the node.

import { statement } from "./agents.js";
import { inCoalition } from "./commands.js";
import { codeName, el, facts, folded, id, list, localInput, quoted, time } from "./dom.js";
import { labelled } from "./labelled.js";
import { approval, declining, fromBase64, hex, openIntent, toBase64, withdrawal } from "./records.js";
import { formatError, made, row, subject, withPeriod } from "./sentence.js";
import { get, post } from "./server.js";
import { naming } from "./signing.js";
import { badge, because, formatStatus, rules, stands, terms, vote, ways } from "./words.js";

const HOUR_S = 3600;
const HOURS_MAX = 168; // as `comity approve --hours`: an intent is open for a week
const SIGNING_MS = 20_000; // then the person is told that the node does not answer
const REASON_MAX = 255; // characters of a short text, by docs/spec/names.md
// What a short text may not hold: whoever pastes it does not see it.
const UNSHOWN = /[\x00-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]+/g;

/** What is being written and chosen, by intent. It is not in the state: a change of that shows the view anew. */
export const drafts = new Map();
const draft = (intent) => drafts.get(intent) || {};
const keep = (intent, fields) => drafts.set(intent, { ...draft(intent), ...fields });
const keeping = (intent) => ({ input: ({ target }) => keep(intent, { [target.name]: target.value }) });

/** The node's time, for what is signed. What a view says of it is as old as the last change, hours perhaps. */
export const signingTime = async () => (await get("/api/people", {}, AbortSignal.timeout(SIGNING_MS))).now;

/** The page of one intent. `state` is kept between two looks: what was chosen, and what was said last. */
export async function intent(intentId, key, state, again) {
  const said = await get(`/api/intents/${intentId}`, key ? { key: key.public } : {});
  const shown = await openIntent(fromBase64(said.record), intentId);
  const may = said.replaced_by ? [] : said.entitlements.filter((each) => each.may);
  // A permit that cannot begin any more is asked for again, and needs its approvals anew.
  const open = said.open || may.length > 0;
  const reads = said.role !== "operator";
  const named = reads ? null : naming(shown, said, key, state, again);
  const forApproval = said.wanted.length || !named;
  const answer = !said.replaced_by && forApproval && (key || (open && said.wanted.length)) ? (reads ? reading() : yours(shown, said, may, key, state, again)) : null;
  const lead = said.declined.length ? ["This request was declined", inCoalition(), ". It can still be approved."] : ["This request needs your response", inCoalition(), "."];
  return {
    title: "Request",
    data: { ...said, state },
    content: [
      el("h1", { id: "title", tabindex: "-1", class: "sentence" }, "Request to create ", made(shown.body.classes.map(slot), shown.header.member, shown.header.realm)),
      may.length && !said.stopped && !said.outdated ? el("p", { class: "lead" }, lead) : stands(said),
      said.replaced_by ? null : [open && rules(said), because(said)],
      labelled(said.facts),
      await statement(shown, said),
      open && warnings(shown, said),
      named,
      answer && el("section", { class: "card yours", "aria-label": "Your response" }, answer),
      given(shown, said, reads ? null : key, state, again),
      folded("whole", "Full request and technical details", asked(shown, said)),
      folded("votes", "Votes and missing requirements", standing(said)),
    ],
  };
}

const slot = ({ asset, items }) => ({ asset, items: items.length, partitions: [items[0].partition] });

/** The things that speak against a request, beside its facts. */
function warnings({ body }, said) {
  return list(
    [
      ...further(body).map((name) => ["The request contains a field that the web UI cannot display: ", codeName(name), "."]),
      ...Object.keys(said.votes).filter((member) => said.votes[member] === "refuse").map((member) => `${member} voted against this request.`),
      ...said.causes.filter((each) => each.code === "owner_departed").map((each) => withPeriod(each.message)),
    ],
    { class: "problem", id: "warnings" },
  );
}

/** All of the signed body, as `comity approve` shows it; what the node adds is told apart. */
function asked(shown, said) {
  const { header, body } = shown;
  const run = body.run;
  const code = body.code;
  return [
    body.classes.map((group) => output(group, said, body.classes)),
    facts(
      ["Requested by", codeName(body.requester)],
      ["Organization", codeName(header.member)],
      ["Purpose", codeName(body.purpose)],
      ["Environment", codeName(header.realm)],
      ["Requested", time(header.at)],
      ["Expires", time(body.expires), ` (maximum attempts: ${body.attempts_max})`],
      ["Run", codeName(run.run)],
      ["Job", codeName(run.job ?? "")],
      ["Step", codeName(run.step ?? "")],
      ["Orchestrator", codeName(run.orchestrator)],
      ["Code", id(hex(code.digest)), code.location ? [" at ", codeName(code.location)] : null, code.revision ? [", revision ", codeName(code.revision)] : null],
      code.authors?.length ? ["Code authors", codeName(code.authors.join(", "))] : null,
      code.reviewers?.length ? ["Code reviewers", codeName(code.reviewers.join(", "))] : null,
      ["Credential", id(hex(body.credential))],
    ),
    el("p", { class: "quiet" }, "Request digest (computed in this browser): ", el("code", { class: "whole", id: "digest" }, hex(shown.digest))),
  ];
}

const KNOWN = {
  body: "attempts_max classes code credential expires purpose requester run salt",
  class: "asset column_notes columns crossings external_effect inputs items listed media_type parents reversible source",
  item: "generation inputs partition previous",
  code: "authors digest location reviewers revision",
  run: "job orchestrator run step",
};

/** The fields of an intent that are shown nowhere: of a later version than this page. */
function further(body) {
  const of = (value, what) => Object.keys(value).filter((name) => !KNOWN[what].split(" ").includes(name));
  const items = body.classes.flatMap((group) => group.items.flatMap((item) => of(item, "item")));
  const groups = body.classes.flatMap((group) => of(group, "class"));
  return [...new Set([...of(body, "body"), ...of(body.code, "code"), ...of(body.run, "run"), ...groups, ...items])];
}

function output(group, said, all) {
  const classes = (said.data_classes[group.asset] || []).join(", ") || "none";
  const inputs = group.inputs ?? [];
  const parents = (group.parents ?? []).map((parent) => [codeName(all[parent]?.asset ?? "unknown asset"), ", created by the same step"]);
  parents.push(...(group.crossings ?? []).map(crossing));
  const any = inputs.length || parents.length || group.items.some((item) => item.inputs?.length);
  return el(
    "div",
    { class: "output" },
    el("h2", {}, "Output: ", codeName(group.asset)),
    el("p", {}, `Data classes: ${classes}`, group.media_type ? [". Format: ", codeName(group.media_type)] : null),
    el("p", isLasting(group) ? { class: "lasting" } : {}, takenBack(group)),
    list(
      group.items.map((item) => [
        item.partition ? ["partition ", codeName(item.partition), ", "] : null,
        `version ${item.generation}`,
        item.previous ? [", following ", id(hex(item.previous))] : null,
        list((item.inputs ?? []).map((each) => input(each, said))),
      ]),
    ),
    el("p", {}, group.columns?.length ? ["Columns: ", group.columns.map((column, i) => [i ? ", " : "", codeName(column)])] : "No columns are declared."),
    group.listed ? el("p", {}, "No other columns are stored.") : null,
    group.source ? el("p", {}, "Code digest: ", id(hex(group.source))) : null,
    list((group.column_notes ?? []).map(columnNote)),
    inputs.length || parents.length ? el("h3", {}, "Inputs") : null,
    list([...inputs.map((each) => input(each, said)), ...parents]),
    any ? null : el("p", {}, "This output has no governed inputs."),
  );
}

/** The requester's word on one column. It can only add classes. */
const columnNote = ({ name, classes, sources, copy_of }) => [
  "Column ",
  codeName(name),
  (classes ?? []).map((columnClass) => [", classified as ", codeName(columnClass)]),
  (sources ?? []).map((source) => [", derived from ", codeName(source)]),
  (copy_of ?? []).map((source) => [", copied from ", codeName(source)]),
];

/** Data of another coalition of the requester. Only the requester vouches for what is said of them. */
function crossing({ asset, state, marked }) {
  return [
    asset ? codeName(asset) : "internal data",
    ` (according to the requester, owners: ${state.owners.join(", ")}; data classes: ${(state.data_classes ?? []).join(", ") || "none"})`,
    marked ? ", derived from an invalidated version" : null,
  ];
}

const isLasting = (group) => group.external_effect || !group.reversible;

/** Whether the work can be undone, as far as the requester says so. */
function takenBack(group) {
  if (group.external_effect) return "This step also has an external side effect that cannot be undone.";
  return group.reversible ? "The requester states that the result can be rolled back." : "The requester does not state that the result can be rolled back.";
}

function input(bytes, said) {
  const known = said.inputs[hex(bytes)];
  if (!known || !known.held) return [id(hex(bytes)), " (your node does not have this record)"];
  return [
    el("a", { href: `#/lineage/${hex(bytes)}` }, codeName(known.asset)),
    known.partition ? [" partition ", codeName(known.partition)] : null,
    `, version ${known.generation}; owners: ${known.owners.join(", ") || "unknown"}; data classes: ${known.data_classes.join(", ") || "none"}; tier ${known.tier} (`,
    id(hex(bytes)),
    ")",
  ];
}

function standing(said) {
  const causes = said.causes || [];
  const needs = said.needs || [];
  return [
    list(Object.entries(said.votes || {}).map(([member, word]) => [`${member}: `, vote(word, said.codes)])),
    ways(said, said.codes, "s"),
    terms(causes, needs, said.codes, "s", said.open),
    said.permit ? el("p", {}, "This request was permitted. ", el("a", { href: `#/why/${said.permit}`, id: "see" }, "See why")) : null,
    said.refusal ? el("p", {}, "This request was refused. ", el("a", { href: `#/why/${said.refusal}`, id: "see" }, "See why")) : null,
    !said.permit && !said.refusal && !causes.length && !needs.length ? el("p", { class: "quiet" }, "Your node has no other information about this request.") : null,
  ];
}

/** What a session that hands in nothing has instead of buttons. */
function reading() {
  return el("p", { id: "reads" }, "Your session is read-only. To respond, ask your organization's node operator for a link created with ", el("code", {}, "comity page"), " without ", el("code", {}, "--read-only"), ".");
}

function yours(shown, said, may, key, state, again) {
  const outcome = state.said ? el("p", { class: state.failed ? "failed" : "done", role: "status", id: "outcome", tabindex: "-1" }, state.said) : null;
  const toKey = el("p", { class: "actions" }, el("a", { class: "button", href: "#/key", id: "to-key" }, "Your key"));
  if (!key) return [outcome, el("p", {}, "You need a key to sign your response, and none is stored in this browser."), toKey];
  if (!said.entitlements.length)
    return [outcome, el("p", { id: "no-credential" }, `Your node has no credential for this browser's key${inCoalition()}. Ask your organization to issue one.`), toKey];
  const whyNot = list(said.entitlements.filter((each) => !each.may).map((each) => ["as ", subject(each.subject), `: ${each.why}`]), { id: "why-not" });
  if (!may.length && !said.wanted.length && said.needs.some((each) => each.code === "code_review"))
    return [outcome, el("p", {}, "This request needs a code review rather than an approval. A reviewer must run the command above in a checkout of the code.")];
  if (!may.length) return [outcome, state.said && !state.failed ? null : [el("p", {}, "You cannot respond to this request right now:"), whyNot]];
  const chosen = may.find((each) => each.credential === draft(said.intent).credential) || may[0];
  // Who was asked as one is not taken for another when that credential ends meanwhile.
  const asking = state.answer && chosen.credential === draft(said.intent).credential;
  return [outcome, asking ? question(shown, said, key, chosen, state, again) : [signer(said, may, chosen), buttons(said, chosen, state, again)], whyNot];
}

/** As whom somebody answers; who may do so as several chooses. */
function signer(said, may, chosen) {
  return may.length > 1
    ? el("p", {}, el("label", { for: "credential" }, "Respond as"), el("select", { id: "credential", name: "credential", on: keeping(said.intent) }, may.map((each) => el("option", { value: each.credential, selected: each === chosen }, `${each.subject} (${each.classes.join(", ")})`))))
    : el("p", {}, "You are responding as ", subject(chosen.subject), ", with the role ", row(chosen.classes.map(codeName)), ".");
}

function buttons(said, chosen, state, again) {
  const button = (answer, words, focus) => {
    const click = () => {
      keep(said.intent, { credential: document.getElementById("credential")?.value || chosen.credential });
      Object.assign(state, { answer, said: "" });
      again(focus);
    };
    return el("button", { id: answer, class: "answer", on: { click } }, words);
  };
  return el("p", { class: "actions" }, button("approve", "Approve", "sign"), button("decline", "Decline", "reason"));
}

/** The last question, with what else is signed: until when an approval holds, or why there is none. */
function question(shown, said, key, chosen, state, again) {
  const approves = state.answer === "approve";
  const sign = async (event) => {
    event.preventDefault();
    const fields = event.target.elements;
    const reason = fields.reason?.value.trim();
    if (fields.reason && !reason.replace(/[\s\p{Cf}\p{Default_Ignorable_Code_Point}]/gu, "")) {
      // Invisible characters are not a reason: the browser asks for one.
      fields.reason.value = "";
      fields.reason.reportValidity();
      return;
    }
    // A key that is held down signs once.
    if (!state.answer) return;
    state.answer = "";
    try {
      const person = { ...key, member: chosen.member, coalition: hex(shown.header.coalition), credential: chosen.credential };
      const at = await signingTime();
      const made = await (approves ? approval(person, shown, at, Math.floor(new Date(fields.until.value).getTime() / 1000)) : declining(person, shown, at, reason));
      const done = await post("/api/records", { record: toBase64(made.bytes) });
      const told = done.told.length ? ` and sent to ${done.told.join(", ")}` : "";
      drafts.delete(said.intent);
      Object.assign(state, { said: `${approves ? "Your approval" : "Your decision to decline"} was submitted${told}.`, failed: false });
    } catch (error) {
      Object.assign(state, { said: `Your response was not submitted: ${formatError(error)}`, failed: true });
    }
    again("outcome");
  };
  const back = () => {
    const { answer } = state;
    state.answer = "";
    again(answer);
  };
  // A second click right after the first was meant for the button that stood here before.
  const once = (event) => { if (event.detail > 1) event.preventDefault(); };
  return el(
    "form",
    { class: "sure", "aria-labelledby": "sure", on: { submit: sign } },
    el("p", { id: "sure" }, meaning(shown, approves)),
    el("p", {}, approves ? until(said) : why(said)),
    el("p", { class: "actions" }, el("button", { id: "sign", class: "primary", on: { click: once } }, approves ? "Sign and approve" : "Sign and decline"), el("button", { id: "back", type: "button", on: { click: back } }, "Cancel")),
  );
}

/** What is signed, in words that come from the signed bytes. */
function meaning({ header, body }, approves) {
  const what = [made(body.classes.map(slot), header.member, header.realm), " for the purpose ", codeName(body.purpose)];
  const isQuery = body.run?.orchestrator === "comity-mcp" && body.classes.every((each) => each.asset.split("/")[1] === "_extracts");
  if (approves && isQuery) return [`By signing, you approve ${header.member} creating `, what, ". Unless this SQL has a signed reviewer or author, ", subject(body.requester), " can then run any query on this data, and save the results. The members still vote on the request."];
  if (approves) return [`By signing, you approve ${header.member} creating `, what, ", exactly as requested by ", subject(body.requester), ". The members still vote on the request."];
  return [`By signing, you decline the request from ${header.member} to create `, what, ". The requester will see your identity and your reason. You or another approver can still approve the request later."];
}

function until(said) {
  const latest = localInput(said.now + HOURS_MAX * HOUR_S);
  const value = draft(said.intent).until || latest;
  return [el("label", { for: "until" }, "Approval valid until"), el("input", { id: "until", name: "until", type: "datetime-local", required: true, min: localInput(said.now + 60), max: latest, value, on: keeping(said.intent) })];
}

export function why(said) {
  const input = ({ target }) => {
    // People sign exactly the text that they see.
    const seen = target.value.replace(UNSHOWN, " ");
    if (seen !== target.value) target.value = seen;
    keep(said.intent, { reason: seen });
  };
  return [el("label", { for: "reason" }, "Reason for declining"), el("input", { id: "reason", name: "reason", required: true, maxlength: REASON_MAX, autocomplete: "off", value: draft(said.intent).reason || "", on: { input } })];
}

function given(shown, said, key, state, again) {
  if (!said.approvals.length && !said.declined.length) return null;
  const coalition = hex(shown.header.coalition);
  return el(
    "section",
    { class: "card", "aria-labelledby": "given" },
    el("h2", { id: "given" }, "Responses so far"),
    list(said.approvals.map((each) => approvalRow(each, key, coalition, state, again))),
    list(said.declined.map((each) => declinedRow(each, key, coalition, state, again)), { id: "declined" }),
  );
}

/** A listener that signs that records are taken back, and hands that in. */
function taking(each, records, words, key, coalition, state, again) {
  return async () => {
    try {
      const person = { ...key, member: each.member, coalition, credential: each.credential };
      const made = await withdrawal(person, records, await signingTime());
      await post("/api/records", { record: toBase64(made.bytes) });
      Object.assign(state, { said: words, failed: false });
    } catch (error) {
      Object.assign(state, { said: `Your response was not withdrawn: ${error.message}`, failed: true });
    }
    again("outcome");
  };
}

/** Who does not approve, and why; with the way to take it back, for whoever signed it. */
function declinedRow(each, key, coalition, state, again) {
  const take = taking(each, each.records, "Your decision to decline was withdrawn.", key, coalition, state, again);
  return [
    badge("away", "declined"),
    " ",
    subject(each.by),
    `, ${each.classes.join(", ")}, `,
    time(each.at),
    each.reason ? [": ", quoted(each.reason)] : null,
    key && each.key === key.id ? [" ", el("button", { id: `take-${each.record.slice(0, 16)}`, on: { click: take } }, "Withdraw")] : null,
  ];
}

/** One approval, and why it does not count; with the way to take it back, for whoever signed it. */
export function approvalRow(each, key, coalition, state, again) {
  const mine = key && each.key === key.id;
  const short = each.approval.slice(0, 16);
  const take = taking(each, [each.approval], "Your approval was withdrawn.", key, coalition, state, again);
  return [
    each.state === "counts" ? badge("counts") : badge("away", formatStatus(each.state)),
    " ",
    subject(each.by || each.member),
    each.classes.map((role) => `, ${role}`),
    ", ",
    time(each.at),
    each.not_after ? [", valid until ", time(each.not_after)] : null,
    each.why ? `: ${each.why}` : null,
    mine && each.state === "counts" ? [" ", el("button", { id: `take-${short}`, on: { click: take } }, "Withdraw")] : null,
  ];
}
