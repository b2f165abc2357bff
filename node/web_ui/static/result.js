// A result that waits: its facts, a look at its rows, and the person's answer. Each signature names the digest in the
// signed record of the version. The rows stay in the memory of this view.

import { drafts, signingTime, why } from "./approve.js";
import { cell, codeName, el, list, pagedTable, time } from "./dom.js";
import { labelled } from "./labelled.js";
import { aboutVersion, fromBase64, hex, openIntent, toBase64, withdrawal } from "./records.js";
import { formatError, made, row, subject, withPeriod } from "./sentence.js";
import { get, post } from "./server.js";

const HOLDS_DAYS = 7; // as an approval of a request at most

export async function result(version, key, state, again) {
  const said = await get(`/api/results/${version}`, key ? { key: key.public } : {});
  const shown = await openIntent(fromBase64(said.record), version, "actuation");
  const { header, body } = shown;
  const may = said.role === "operator" ? said.credentials : [];
  if (said.ended || !may.length) state.parts = null;

  /** Sign under a credential and hand it in. `keep` takes the node's answer, and says where the keyboard goes. */
  const send = async (path, { member, credential }, sign, keep) => {
    if (state.busy) return;
    Object.assign(state, { busy: path, answer: "", said: "", failed: false });
    again("outcome");
    let focus = "outcome";
    try {
      const record = await sign({ ...key, member, credential, coalition: hex(header.coalition) }, await signingTime());
      focus = keep(await post(path, { record: toBase64(record.bytes) })) || focus;
    } catch (error) {
      Object.assign(state, { said: `The action failed: ${formatError(error)}`, failed: true });
    }
    state.busy = "";
    again(focus);
  };
  const submit = (as, sign, words) => send("/api/records", as, sign, () => { state.said = words; drafts.delete(version); });
  const look = () => send("/api/looks", may[0], (person, at) => aboutVersion(person, shown, at, "looked"), (parts) => { state.parts = parts; return "part-0"; });
  const view = { said, shown, may, key, state, again, submit };
  const outcome = state.busy === "/api/looks" ? "Your node is reading the file. This can take a minute for a large table." : state.busy ? "Submitting your response." : state.said;
  return {
    title: "Result",
    data: { ...said, state },
    content: [
      el("h1", { id: "title", tabindex: "-1", class: "sentence" }, "Result: ", made([{ asset: body.asset, items: 1, partitions: [body.partition] }], header.member)),
      labelled(said.facts),
      el("section", { class: "card", "aria-label": "Data preview" }, state.parts ? [el("p", { class: "quiet narrow" }, "Scroll wide tables sideways to see all columns."), state.parts.map((content, number) => part(view, content, number))] : invitation(view, look)),
      outcome && el("p", { class: state.failed ? "failed" : "done", role: "status", id: "outcome", tabindex: "-1" }, outcome),
      said.copies.map((copy, number) => answers(view, copy, number)),
      el("p", { class: "quiet" }, "Content digest (from the signed record): ", el("code", { class: "whole", id: "digest" }, hex(body.content.digest))),
    ],
  };
}

/** The button for a look, or the reason why there is none. */
function invitation({ said, shown, may }, look) {
  const why = (...words) => el("p", { id: "no-look" }, words);
  if (said.ended) return why(`The rows can no longer be displayed: ${withPeriod(said.ended)}`);
  if (said.role !== "operator") return why("Your session is read-only. To view the rows and respond, ask your node operator for a link created with ", el("code", {}, "comity page"), " without ", el("code", {}, "--read-only"), ".");
  if (!may.length) return why(`Only people at ${shown.header.member} who are authorized to approve this result can view its rows. `, el("a", { href: "#/key" }, "This browser's key"), " does not have the required credential.");
  if (said.setup) return why(`Your node is not set up to display rows: ${withPeriod(said.setup)}`);
  return [
    el("p", {}, said.is_answer ? "You can view all the aggregates in this site response." : "You can preview the columns, the first rows, the smallest groups, and the changes since the last released version.", " Your node will record that you viewed the data."),
    el("p", { class: "actions" }, el("button", { id: "look", class: "primary", on: { click: look } }, "Show rows")),
  ];
}

function part({ state, again }, { name, title, notes, columns, rows }, number) {
  return [
    el("h2", { id: `part-${number}`, tabindex: "-1" }, title),
    notes.map((each) => el("p", {}, each)),
    rows.length ? pagedTable(`table-${name}`, title, columns.map(cell), rows, (texts) => texts.map(cell), (state[`place-${name}`] ??= { first: 0 }), again) : null,
  ];
}

/** The answers so far about the copy for one recipient, and the person's own buttons. */
function answers(view, copy, number) {
  const { said, may, key, state, again, submit } = view;
  const given = copy.answers.map((each) => {
    const click = () => submit(each, (person, at) => withdrawal(person, [each.record], at), "Your response was withdrawn.");
    const isMine = each.key === key?.id && said.role === "operator" && copy.state !== "copied";
    return [subject(each.by), each.declines ? " declined on " : " approved on ", time(each.at), " ", isMine && el("button", { id: `take-${number}-${each.record.slice(0, 16)}`, on: { click } }, "Withdraw")];
  });
  const as = copy.state === "waiting" && may.find((each) => each.classes.some((role) => copy.lacks.includes(role)));
  if (!as && !given.length) return null;
  const button = (answer, words, focus) => el("button", { id: `${answer}-${number}`, class: "answer", on: { click: () => { Object.assign(state, { answer, to: copy.to, said: "" }); again(focus); } } }, words);
  const buttons = () => [el("p", {}, "You are responding as ", subject(as.subject), ", with the role ", row(as.classes.map(codeName)), "."), el("p", { class: "actions" }, button("approve", "Approve", "sign"), button("decline", "Decline", said.is_answer ? "sign" : "reason"))];
  const title = `Copy for ${copy.named}`;
  return el("section", { class: "card yours", "aria-label": title }, el("h2", {}, title), list(given), as && (state.answer && state.to === copy.to ? question(view, copy, as) : buttons()));
}

function question({ said, shown, state, again, submit }, { to: member, named }, as) {
  const approves = state.answer === "approve";
  const sign = (event) => {
    event.preventDefault();
    // The asker of a pooled query would read a reason.
    const reason = said.is_answer ? "no reason is given" : event.target.elements.reason?.value.trim();
    if (approves) submit(as, (person, at) => aboutVersion(person, shown, at, "released_to", { member }, at + HOLDS_DAYS * 86_400), "Your approval was submitted.");
    else if (reason) submit(as, (person, at) => aboutVersion(person, shown, at, "copy_declined", { member, reason }), "Your decision to decline was submitted.");
  };
  // A second click right after the first was meant for the button that stood here before.
  const once = (event) => { if (event.detail > 1) event.preventDefault(); };
  return el(
    "form",
    { class: "sure", "aria-labelledby": "sure", on: { submit: sign } },
    el("p", { id: "sure" }, `By signing, you ${approves ? "approve sending" : "decline to send"} a copy of this exact version to ${named}.`, approves && ` The approval is valid for ${HOLDS_DAYS} days, and a copy cannot be recalled once it is sent.`, approves && !state.parts && " You have not previewed the rows on this page."),
    approves || said.is_answer ? null : el("p", {}, why({ intent: shown.id })),
    el("p", { class: "actions" }, el("button", { id: "sign", class: "primary", on: { click: once } }, approves ? "Sign and approve" : "Sign and decline"), el("button", { id: "back", type: "button", on: { click: () => { state.answer = ""; again("title"); } } }, "Cancel")),
  );
}
