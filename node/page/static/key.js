// The person's own key: made here or imported, how the organization issues a credential for it, and what it has signed.

import { approvalRow } from "./approve.js";
import { command, inCoalition } from "./commands.js";
import { codeName, el, facts, id, list, time } from "./dom.js";
import { canKeepKey, companion, forgetKey, importKey, makeKey } from "./keys.js";
import { subject } from "./sentence.js";
import { choose, get } from "./server.js";
import { badge } from "./words.js";

export async function key(held, state, again) {
  const head = [el("h1", { id: "title", tabindex: "-1" }, "Your key"), state.said ? el("p", { class: state.failed ? "failed" : "done", role: "status", id: "outcome", tabindex: "-1" }, state.said) : null];
  if (!held) return { title: "Your key", data: { state }, content: [head, (await canKeepKey()) ? without(state, again) : unable()] };
  const said = await get("/api/key", { key: held.public });
  return { title: "Your key", data: { said, state }, content: [head, withKey(held, said, state, again)] };
}

function attempt(state, again, work, words) {
  return async (event) => {
    try {
      await work(event);
      Object.assign(state, { said: words, failed: false, forget: false });
    } catch (error) {
      Object.assign(state, { said: error.message, failed: true });
    }
    again("outcome");
  };
}

function unable() {
  return el(
    "section",
    { class: "card", id: "unable" },
    el("h2", {}, "This browser cannot keep a key"),
    el("p", {}, "You can read everything here, but not answer. To answer, open the page in a newer browser: Chrome or Edge 137, Firefox 136 or Safari 17, or any later version. A private window does not keep a key either."),
    el("p", {}, "You can also answer in a terminal, with ", el("code", {}, "comity approve"), "."),
  );
}

function without(state, again) {
  const make = attempt(state, again, makeKey, "A key was made. Have your organization issue a credential for it.");
  const take = attempt(state, again, async (event) => {
    event.preventDefault();
    const fields = event.target.elements;
    await importKey(await fields.pem.files[0].text(), fields.passphrase.value);
  }, "The key was imported. The file is still where it was: keep it as a secret, or delete it.");
  return [
    el("section", { class: "card" }, el("h2", {}, "Make one here"), el("p", {}, "You sign your answers with a key. It is made in this browser, and nobody can read it out. Anybody who uses this browser as you can sign with it. The key has no backup: if the browser's data is lost, your organization issues a credential for another key."), el("p", { class: "actions" }, el("button", { id: "make", class: "primary", on: { click: make } }, "Make my key"))),
    el("section", { class: "card" }, el("h2", {}, "Or import one"), el("p", {}, "A file that ", el("code", {}, "comity key new"), " made."), el("form", { on: { submit: take } }, el("p", {}, el("label", { for: "pem" }, "Private key file"), el("input", { id: "pem", name: "pem", type: "file", accept: ".pem", required: true })), el("p", {}, el("label", { for: "passphrase" }, "Passphrase, if it has one"), el("input", { id: "passphrase", name: "passphrase", type: "password", autocomplete: "off" })), el("p", { class: "actions" }, el("button", { id: "import" }, "Import it")))),
  ];
}

function withKey(held, said, state, again) {
  const file = companion(held);
  const copy = attempt(state, again, () => navigator.clipboard.writeText(file), "Copied.");
  const issue = `comity credential issue --subject operator/ID --kind person --class CLASS --action approve --asset '*/**' --public my-key.pub.json`;
  return [
    el("section", { class: "card" }, el("h2", {}, "Your public key"), el("p", {}, "Give this file to the person who keeps your organization's key, in a way that lets them check that it is yours."), el("pre", { id: "companion", tabindex: "0" }, document.createTextNode(file)), el("p", { class: "actions" }, el("button", { id: "copy", on: { click: copy } }, "Copy"), el("a", { class: "button", id: "download", download: "my-key.pub.json", href: `data:application/json,${encodeURIComponent(file)}` }, "Download")), el("p", {}, "They issue a credential with this command:"), el("p", { class: "commands" }, command(issue))),
    el("section", { class: "card" }, el("h2", {}, "Your credentials"), said.credentials.length ? said.credentials.map(credential) : el("p", { id: "no-credential" }, `Your node does not know a credential for this key${inCoalition()} yet.`), said.elsewhere.map(elsewhere)),
    el("section", { class: "card" }, el("h2", {}, "What you approved"), said.approvals.length ? list(said.approvals.map((each) => [el("a", { href: `#/intent/${each.intent}`, id: `of-${each.approval.slice(0, 16)}` }, el("bdi", {}, each.assets.join(", "))), " ", approvalRow(each, held, said.coalition, state, again)])) : el("p", { class: "quiet" }, "Your node knows no approval by this key."), said.older ? el("p", {}, "Older approvals are not listed.") : null),
    el("section", { class: "card" }, el("h2", {}, "Forget it"), forgetting(state, again)),
  ];
}

/** Another coalition of the node in which the key has a credential. */
function elsewhere({ name, coalition }) {
  const show = el("button", { id: `in-${coalition.slice(0, 16)}`, on: { click: () => choose(coalition) } }, "Show it");
  return el("p", { class: "elsewhere" }, "This key has a credential in the coalition ", codeName(name), ". ", show);
}

function credential(each) {
  return el(
    "div",
    { class: "output" },
    el("p", { class: "who" }, badge(each.state === "in force" ? "counts" : "away", each.state), " ", subject(each.subject)),
    facts(["roles", each.classes.join(", ")], ["may", each.actions.join(", ")], ["data sets", each.assets.join(", ")], ["until", time(each.not_after)], each.replaced_at ? ["replaced since", time(each.replaced_at)] : null, ["id", id(each.credential)]),
  );
}

function forgetting(state, again) {
  if (!state.forget) {
    const ask = () => {
      state.forget = true;
      again("forget-yes");
    };
    return [el("p", {}, "This browser can then sign nothing more. A key that was made here is lost for good."), el("p", { class: "actions" }, el("button", { id: "forget", on: { click: ask } }, "Forget my key"))];
  }
  const yes = attempt(state, again, forgetKey, "This browser holds no key any more. Have your organization revoke its credential.");
  const no = () => {
    state.forget = false;
    again("forget");
  };
  return [el("p", {}, el("strong", {}, "Really? Nobody can bring it back.")), el("p", { class: "actions" }, el("button", { id: "forget-yes", class: "danger", on: { click: yes } }, "Forget it"), el("button", { id: "forget-no", on: { click: no } }, "Keep it"))];
}
