// Putting one's name to a held run that somebody has clicked: a launch ticket for that run, signed by a person's own key.

import { codeName, el, facts, list } from "./dom.js";
import { hex, ticket, toBase64 } from "./records.js";
import { formatError, row, subject } from "./sentence.js";
import { get, post } from "./server.js";

const VALID_S = 7 * 24 * 3600; // as `comity launch --minutes`: a run is held for a week

/** The section on a request whose run waits for a signature; nothing if it does not. */
export function naming(shown, { signing }, key, state, again) {
  const said = state.signed ? el("p", { class: state.failed ? "failed" : "done", role: "status", id: "named", tabindex: "-1" }, state.signed) : null;
  // Once the run has a name, nothing more is asked, and the answer stays.
  if (!signing) return said && el("section", { class: "card yours", "aria-label": "Your signature" }, said);
  return el(
    "section",
    { class: "card yours", "aria-labelledby": "naming" },
    el("h2", { id: "naming" }, "This run is waiting for a signature"),
    el("p", {}, "This run was launched without a key, for example from the Dagster UI. The rules require an identified requester."),
    said,
    signer(shown, signing, key, state, again),
  );
}

function signer(shown, signing, key, state, again) {
  if (!key) return [el("p", {}, "You need a key to sign this run, and none is stored in this browser."), el("p", { class: "actions" }, el("a", { class: "button", href: "#/key", id: "to-key-naming" }, "Your key"))];
  const may = signing.signers.filter((each) => !each.why);
  if (!may.length) {
    const why = signing.signers.map((each) => ["as ", subject(each.subject), ": ", each.why]);
    return [el("p", {}, "You cannot sign this run right now:"), list(why.length ? why : ["Your organization has not issued a credential for this browser's key."], { id: "naming-why-not" })];
  }
  const sign = async (event) => {
    event.preventDefault();
    // A key that is held down signs once.
    if (state.signs) return;
    state.signs = true;
    const chosen = may.find((each) => each.credential === event.target.elements.signer?.value) || may[0];
    try {
      const person = { ...key, member: chosen.member, coalition: hex(shown.header.coalition), credential: chosen.credential };
      const at = (await get("/api/people")).now;
      const made = await ticket(person, signing, at, at + VALID_S);
      await post("/api/records", { record: toBase64(made.bytes) });
      Object.assign(state, { signed: "You signed the run. Its request will be resubmitted under your credential.", failed: false });
    } catch (error) {
      Object.assign(state, { signed: `Your signature was not submitted: ${formatError(error)}`, failed: true });
    }
    state.signs = false;
    again("named");
  };
  const choice = may.length > 1 && el("p", {}, el("label", { for: "signer" }, "Sign as"), el("select", { id: "signer", name: "signer" }, may.map((each) => el("option", { value: each.credential }, each.subject))));
  return el(
    "form",
    { on: { submit: sign } },
    el("p", {}, "By signing, you request this run", may.length > 1 ? "" : [" as ", subject(may[0].subject)], ". You are responsible for it as if you had launched it yourself."),
    facts(["Run", codeName(signing.run)], ["Job", codeName(signing.job)], ["Can create", row(signing.assets.map(codeName))], signing.purpose && ["Purpose", codeName(signing.purpose)]),
    choice,
    el("p", { class: "actions" }, el("button", { id: "name-run", class: "primary" }, "Sign this run")),
  );
}
