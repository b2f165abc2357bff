// The page: which view is shown, by the fragment of the address, and that it stays true while it is looked at.

import { agents } from "./agents.js";
import { drafts, intent } from "./approve.js";
import { attentionPage } from "./attention.js";
import { showing } from "./commands.js";
import { disclosuresPage } from "./disclosures.js";
import { el, replace } from "./dom.js";
import { exportPage } from "./export_page.js";
import { exportsList } from "./exports.js";
import { key as keyView } from "./key.js";
import { heldKey } from "./keys.js";
import { lineage } from "./lineage.js";
import { comeBack, hasProvider, isBack, logIn, mayRenew, putAside, saveBookmark, stopRenewing, takeBookmark, takeUp } from "./login.js";
import { overviewPage } from "./overview.js";
import { assetsPage, stopsPage } from "./overview_lists.js";
import { questions } from "./questions.js";
import { recipientPage, recipientsPage } from "./recipient_page.js";
import { report } from "./report.js";
import { result } from "./result.js";
import { searchPage } from "./search.js";
import { formatError } from "./sentence.js";
import { choose, enter, get, hasSession, leave } from "./server.js";
import { followTogether } from "./tabs.js";
import { uses } from "./uses.js";
import { decided, people, why } from "./views.js";
import { placeOf, waiting, waitingFor } from "./waiting.js";

const REFRESH_MS = 30_000; // what no event tells: that time passes
const SLOW_MS = 2_000;
const AGAIN_MS = 2_000;
const PARENT_VIEWS = new Map([["export", "exports"], ["recipient", "disclosures"], ["recipients", "disclosures"], ["search", "overview"]]);

const main = document.getElementById("main");
const status = document.getElementById("status");
const who = document.getElementById("who");
const nav = document.getElementById("nav");
const coalition = document.getElementById("coalition");

// What is pressed must still be there when it is let go: a view is not changed under a finger.
const pressed = new Set();
const waitingForRelease = new Set();
const press = (what) => pressed.add(what);
const release = (what) => {
  pressed.delete(what);
  // The click comes after the release.
  if (!pressed.size) setTimeout(() => { for (const go of waitingForRelease) go(); waitingForRelease.clear(); });
};
const released = () => (pressed.size ? new Promise((resolve) => waitingForRelease.add(resolve)) : Promise.resolve());
// Of another button the release may never be told: a menu opens, and takes it.
addEventListener("pointerdown", (event) => { if (event.button === 0) press("pointer"); }, true);
for (const event of ["pointerup", "pointercancel", "dragend"]) addEventListener(event, () => release("pointer"), true);
addEventListener("keydown", (event) => { if (event.key === " " || event.key === "Enter") press("key"); }, true);
addEventListener("keyup", () => release("key"), true);
addEventListener("blur", () => { release("pointer"); release("key"); });

// Fragments name views here: the link to the content would leave the view.
document.getElementById("skip").addEventListener("click", (event) => {
  event.preventDefault();
  document.getElementById("title")?.focus();
});

let state = {};
let shown = "";
let place = "";
let wanted = "";
let late = ""; // what came of something that was done in a view that was left before the answer
let turn = 0;
let mayLeave = !isBack; // a login that gave no working session is not repeated by itself

function route() {
  const [, view = "", rest = ""] = /^#\/([a-z]+)(?:\/(.*)|\?.*)?$/s.exec(location.hash) || [];
  try {
    return { view: view || "overview", rest: decodeURIComponent(rest) };
  } catch {
    return { view: "overview", rest: "" };
  }
}

/** Change the address of the current view, which keeps its state, and focus the element with the ID `focus`. */
function navigate(address, focus) {
  history.pushState(null, "", address);
  place = location.hash;
  show({ focus });
}

async function load({ view, rest }) {
  const key = await heldKey();
  const mine = state;
  const again = (focus) => {
    if (mine === state) return show({ focus });
    late = mine.said;
    return show();
  };
  const reload = () => { if (mine === state) show(); };
  if (view === "overview") return overviewPage(key, rest, reload, navigate);
  if (view === "exports") return exportsList(rest, reload);
  if (view === "export") return exportPage(rest, reload);
  if (view === "disclosures") return disclosuresPage(state, reload, navigate);
  if (view === "recipients") return recipientsPage(reload);
  if (view === "recipient") return recipientPage(rest);
  if (view === "search") return searchPage(rest, reload);
  if (view === "stops") return stopsPage(rest, reload, navigate);
  if (view === "assets") return assetsPage(rest, reload);
  if (view === "attention") return attentionPage(key, rest, reload);
  if (view === "waiting") return waiting(key);
  if (view === "decided") return decided();
  if (view === "report") return report(state, again);
  if (view === "questions") return questions(rest, state, again);
  if (view === "agents") return agents(rest);
  if (view === "connected") return people();
  if (view === "why") return why(rest, state, (name) => { location.hash = `#/why/${encodeURIComponent(name)}`; });
  if (view === "lineage") return lineage(rest);
  if (view === "uses") return uses(rest);
  if (view === "intent") return intent(rest, key, state, again);
  if (view === "result") return result(rest, key, state, again);
  if (view === "key") return keyView(key, state, again);
  location.hash = "#/waiting";
  return null;
}

/** Show the view of the address. `focus` is the id of what the keyboard goes to; without it, it stays. */
async function show({ focus = "" } = {}) {
  const now = location.hash;
  if (now !== place) {
    state = {};
    late = "";
    shown = "";
    place = now;
    focus = "title";
  }
  // Kept until something is shown: a newer look may overtake this one.
  if (focus) wanted = focus;
  turn += 1;
  const mine = turn;
  const slow = setTimeout(() => { if (mine === turn && shown === "") say("Loading. Your node may have to read many records first."); }, SLOW_MS);
  try {
    const view = await load(route()).finally(() => clearTimeout(slow));
    await released();
    if (mine !== turn || view === null) return;
    say(late);
    const seen = JSON.stringify({ ...view.data, now: 0 });
    if (seen !== shown || wanted) replace(main, view.content);
    shown = seen;
    document.title = `${view.title} - Comity`;
    for (const link of nav.querySelectorAll("a")) {
      const current = link.getAttribute("href") === `#/${PARENT_VIEWS.get(route().view) ?? route().view}`;
      if (current) link.setAttribute("aria-current", "page");
      else link.removeAttribute("aria-current");
    }
    if (view.count !== undefined) count(view.count);
  } catch (error) {
    if (mine !== turn) return;
    if (error.code === "session_ended") {
      ended();
      return;
    }
    failed(error);
  }
  if (wanted) document.getElementById(wanted)?.focus();
  wanted = "";
}

function failed(error) {
  say(error.message);
  // What was shown stays where only a look at it again has failed.
  if (shown === "")
    replace(main, el("h1", { id: "title", tabindex: "-1" }, "Could not load this page"), el("p", { class: "failed", id: "outcome" }, error.message), error.hint ? el("p", {}, error.hint) : null);
}

function say(words) {
  status.textContent = words;
  status.hidden = !words;
}

function count(number) {
  document.getElementById("count").textContent = number ? String(number) : "";
}

/** Offer the node's coalitions, each with what waits there, so that nobody misses a request. */
async function offer() {
  const all = await get("/api/coalitions");
  coalition.hidden = !all.length;
  showing(all.find((each) => each.shown));
  if (document.activeElement === coalition && coalition.options.length) return;
  const words = (each) => (each.waiting ? `${each.name} (${each.waiting} waiting)` : each.name);
  coalition.replaceChildren(...all.map((each) => new Option(words(each), each.coalition, false, each.shown)));
}

coalition.addEventListener("change", () => {
  if (route().view !== "report") history.replaceState(null, "", "/#/waiting");
  choose(coalition.value);
});

function ended() {
  turn += 1;
  nav.hidden = true;
  who.textContent = "";
  // A person who was signing has to know that nothing was submitted.
  say(state.failed ? state.said : "");
  document.title = "Comity";
  if (hasProvider) {
    offerLogin();
    return;
  }
  replace(
    main,
    el("h1", { id: "title", tabindex: "-1" }, "Signed out"),
    el("p", {}, "You are not signed in, or your session has expired. Ask your organization's node operator for a new sign-in link. A link can be used only once and expires after two minutes."),
    el("p", { class: "commands" }, "To create a link, the operator runs: ", el("code", {}, "comity page")),
  );
}

/** Offer the provider. A person who was logged in goes there at once, and comes back to the same view and draft. */
function offerLogin() {
  putAside(state);
  const go = (silent) => logIn(silent).catch((error) => say(formatError(error)));
  replace(
    main,
    el("h1", { id: "title", tabindex: "-1" }, "Signed out"),
    el("p", {}, "You are not signed in, or your session has expired."),
    el("p", { class: "actions" }, el("button", { id: "login", class: "primary", on: { click: () => go(false) } }, "Sign in")),
    el("p", { class: "commands" }, "Your organization's node operator can also create a sign-in link by running: ", el("code", {}, "comity page")),
  );
  if (!mayLeave || document.hidden || !mayRenew()) return;
  mayLeave = false;
  go(true);
}

/** Follow the node while the page is looked at; a browser has few connections for all its tabs. */
async function watch() {
  for (;;) {
    if (document.hidden) await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
    if (document.hidden) continue;
    if (!hasSession()) return;
    const stop = new AbortController();
    const hide = () => { if (document.hidden) stop.abort(); };
    document.addEventListener("visibilitychange", hide);
    try {
      await show();
      await followTogether(stop.signal, changed, ended);
    } catch (error) {
      if (error.code === "session_ended") {
        ended();
        return;
      }
      if (!stop.signal.aborted) say("The node is not responding. Retrying automatically.");
    }
    document.removeEventListener("visibilitychange", hide);
    await new Promise((resolve) => setTimeout(resolve, AGAIN_MS));
  }
}

async function changed() {
  await show();
  if (route().view === "waiting" || !hasSession()) return;
  try {
    count((await waitingFor(await heldKey())).count);
  } catch (error) {
    // The session may end between two requests. After any other failure, the next event counts again.
    if (error.code === "session_ended") ended();
  }
}

const codeOf = () => /^#code=([A-Za-z0-9_-]+)$/.exec(location.hash);

/** A browser signs nothing on a page that came without TLS, except from its own machine. */
function unsafe() {
  const there = location.href.replace(/^http:/, "https:");
  replace(
    main,
    el("h1", { id: "title", tabindex: "-1" }, "This connection is not encrypted"),
    el("p", {}, "Your browser can sign only over an encrypted connection. Open this page at ", el("a", { href: there, id: "safe" }, there.replace(/#.*/, "")), "."),
  );
}

async function begin() {
  if (!isSecureContext) {
    unsafe();
    return;
  }
  // A link that is opened in a tab with the page changes the fragment alone, which by itself loads nothing.
  addEventListener("hashchange", () => { if (codeOf()) location.reload(); });
  // What another tab begins or leaves is begun or left here, too.
  addEventListener("storage", () => {
    if (!hasSession()) {
      mayLeave = false; // the other tab goes to the provider
      ended();
    } else if (nav.hidden) location.reload();
  });
  const code = codeOf();
  let refused = "";
  try {
    if (code) {
      history.replaceState(null, "", "/");
      await enter({ code: code[1] });
      stopRenewing();
      history.replaceState(null, "", `/${takeBookmark()}`);
    } else if (isBack) await comeBack();
  } catch (error) {
    // A person who opens a used link again, or one that somebody made up, keeps the session that there is.
    refused = formatError(error);
  }
  const aside = takeUp();
  if (aside?.answer || aside?.said) [state, place, wanted] = [aside, location.hash, aside.answer === "decline" ? "reason" : "title"];
  if (!hasSession()) {
    saveBookmark();
    ended();
    say(refused);
    return;
  }
  try {
    const said = await get("/api/people");
    who.textContent = said.member;
    nav.hidden = false;
    mayLeave = true;
    if (said.coalitions > 1) await offer();
    const { yours, count: counted } = await waitingFor(await heldKey());
    count(counted);
    // A person of whom one answer is wanted reads that request first.
    if (!location.hash && yours.length) history.replaceState(null, "", yours.length === 1 ? placeOf(yours[0]) : "#/waiting");
  } catch (error) {
    if (error.code === "session_ended") {
      saveBookmark();
      ended();
      say(refused);
      return;
    }
    say(error.message);
  }
  addEventListener("hashchange", () => { if (!codeOf()) show(); });
  setInterval(() => {
    if (document.hidden || !hasSession()) return;
    show();
    if (!coalition.hidden) offer().catch(() => {});
  }, REFRESH_MS);
  document.getElementById("leave").addEventListener("click", async () => {
    stopRenewing();
    await leave().catch(() => {});
    state = {};
    drafts.clear();
    ended();
  });
  watch();
}

begin();
