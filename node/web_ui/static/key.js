// The person's own key: made here or imported, how the organization issues a credential for it, and what it has signed.

import { approvalRow } from "./approve.js";
import { command, inCoalition } from "./commands.js";
import { codeName, el, facts, id, list, time } from "./dom.js";
import { canKeepKey, companion, forgetKey, importKey, makeKey } from "./keys.js";
import { subject } from "./sentence.js";
import { choose, get } from "./server.js";
import { badge, formatStatus } from "./words.js";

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
    el("h2", {}, "This browser cannot store a key"),
    el("p", {}, "You can view everything, but you cannot respond to requests. To respond, use Chrome 137, Edge 137, Firefox 136, Safari 17, or a later version. Avoid private windows, which do not retain keys."),
    el("p", {}, "You can also respond from a terminal with ", el("code", {}, "comity approve"), "."),
  );
}

function without(state, again) {
  const make = attempt(state, again, makeKey, "Your key was created. Next, ask your organization to issue a credential for it.");
  const take = attempt(state, again, async (event) => {
    event.preventDefault();
    const fields = event.target.elements;
    await importKey(await fields.pem.files[0].text(), fields.passphrase.value);
  }, "Your key was imported. The key file is still on your computer, so store it securely or delete it.");
  return [
    el("section", { class: "card" }, el("h2", {}, "Create a key"), el("p", {}, "You need a key to sign your responses. The key is generated in this browser and cannot be exported, but anyone who uses your browser profile can sign with it. There is no backup. If the browser's data is lost, your organization must issue a credential for a new key."), el("p", { class: "actions" }, el("button", { id: "make", class: "primary", on: { click: make } }, "Create key"))),
    el("section", { class: "card" }, el("h2", {}, "Import an existing key"), el("p", {}, "Select a key file created by ", el("code", {}, "comity key new"), "."), el("form", { on: { submit: take } }, el("p", {}, el("label", { for: "pem" }, "Private key file"), el("input", { id: "pem", name: "pem", type: "file", accept: ".pem", required: true })), el("p", {}, el("label", { for: "passphrase" }, "Passphrase (if the key is encrypted)"), el("input", { id: "passphrase", name: "passphrase", type: "password", autocomplete: "off" })), el("p", { class: "actions" }, el("button", { id: "import" }, "Import key")))),
  ];
}

function withKey(held, said, state, again) {
  const file = companion(held);
  const copy = attempt(state, again, () => navigator.clipboard.writeText(file), "Copied.");
  const issue = `comity credential issue --subject operator/ID --kind person --class CLASS --action approve --asset '*/**' --public my-key.pub.json`;
  return [
    el("section", { class: "card" }, el("h2", {}, "Your public key"), el("p", {}, "Send this file to the person who holds your organization key. Use a channel that lets them verify that it came from you."), el("pre", { id: "companion", tabindex: "0" }, document.createTextNode(file)), el("p", { class: "actions" }, el("button", { id: "copy", on: { click: copy } }, "Copy"), el("a", { class: "button", id: "download", download: "my-key.pub.json", href: `data:application/json,${encodeURIComponent(file)}` }, "Download")), el("p", {}, "They can then issue your credential with this command:"), el("p", { class: "commands" }, command(issue))),
    el("section", { class: "card" }, el("h2", {}, "Your credentials"), said.credentials.length ? said.credentials.map(credential) : el("p", { id: "no-credential" }, `Your node has no credential for this key${inCoalition()} yet.`), said.elsewhere.map(elsewhere)),
    el("section", { class: "card" }, el("h2", {}, "Your approvals"), said.approvals.length ? list(said.approvals.map((each) => [el("a", { href: `#/intent/${each.intent}`, id: `of-${each.approval.slice(0, 16)}` }, el("bdi", {}, each.assets.join(", "))), " ", approvalRow(each, held, said.coalition, state, again)])) : el("p", { class: "quiet" }, "Your node has no record of any approvals signed with this key."), said.older ? el("p", {}, "Older approvals are not listed.") : null),
    el("section", { class: "card" }, el("h2", {}, "Delete your key"), forgetting(state, again)),
  ];
}

/** Another coalition of the node in which the key has a credential. */
function elsewhere({ name, coalition }) {
  const show = el("button", { id: `in-${coalition.slice(0, 16)}`, on: { click: () => choose(coalition) } }, "Switch to this coalition");
  return el("p", { class: "elsewhere" }, "This key has a credential in the coalition ", codeName(name), ". ", show);
}

function credential(each) {
  return el(
    "div",
    { class: "output" },
    el("p", { class: "who" }, badge(each.state === "in force" ? "counts" : "away", formatStatus(each.state)), " ", subject(each.subject)),
    facts(["Roles", each.classes.join(", ")], ["Allowed actions", each.actions.join(", ")], ["Assets", each.assets.join(", ")], ["Expires", time(each.not_after)], each.replaced_at ? ["Replaced on", time(each.replaced_at)] : null, ["ID", id(each.credential)]),
  );
}

function forgetting(state, again) {
  if (!state.forget) {
    const ask = () => {
      state.forget = true;
      again("forget-yes");
    };
    return [el("p", {}, "After you delete the key, you can no longer sign with it in this browser. A key that was created here is lost permanently."), el("p", { class: "actions" }, el("button", { id: "forget", on: { click: ask } }, "Delete key"))];
  }
  const yes = attempt(state, again, forgetKey, "The key was deleted from this browser. Ask your organization to revoke its credential.");
  const no = () => {
    state.forget = false;
    again("forget");
  };
  return [el("p", {}, el("strong", {}, "Delete this key? This cannot be undone.")), el("p", { class: "actions" }, el("button", { id: "forget-yes", class: "danger", on: { click: yes } }, "Delete permanently"), el("button", { id: "forget-no", on: { click: no } }, "Cancel"))];
}
