// The trip to the organization's provider and back. The tab keeps the ticket of the trip, and what the person was doing.

import { drafts } from "./approve.js";
import { enter, post, Problem } from "./server.js";

const TRIP = "comity login";
const ASIDE = "comity unfinished";
const RENEW = "comity renew until";
const BOOKMARK = "comity bookmark";
const BOOKMARK_MS = 3_600_000; // long enough to get a sign-in link from the operator
const ATTEMPTS_MAX = 20; // while the node is busy with other logins
const AGAIN_MS = 500;

export const hasProvider = "provider" in document.body.dataset;
export const isBack = location.pathname === "/login";

/** Whether the browser goes to the provider by itself: for the hours of a session, unless the person has left. */
export const mayRenew = () => Date.now() < Number(localStorage.getItem(RENEW));
export const stopRenewing = () => localStorage.removeItem(RENEW);

function taken(name) {
  const value = JSON.parse(sessionStorage.getItem(name));
  sessionStorage.removeItem(name);
  return value;
}

async function patiently(work) {
  for (let attempt = 1; ; attempt += 1) {
    try {
      return await work();
    } catch (error) {
      if (error.code !== "busy" || attempt === ATTEMPTS_MAX) throw error;
    }
    await new Promise((resolve) => setTimeout(resolve, AGAIN_MS));
  }
}

/** Go to the provider. If `silent`, it asks the person nothing. */
export async function logIn(silent) {
  const { ticket, url } = await patiently(() => post(`/api/login/begin?silent=${silent}`, {}));
  sessionStorage.setItem(TRIP, JSON.stringify({ ticket, until: silent && localStorage.getItem(RENEW), view: location.hash }));
  // A trip that fails is not repeated, also if it ends on an error page of the provider.
  stopRenewing();
  if (silent) location.replace(url);
  else location.assign(url);
}

/** Exchange the provider's answer for a session. Only the tab that began the trip has its ticket. */
export async function comeBack() {
  const [said, trip] = [new URLSearchParams(location.search), taken(TRIP)];
  history.replaceState(null, "", `/${trip?.view ?? ""}`);
  if (!trip) throw new Problem({ message: "This sign-in was not started in this tab.", hint: "Sign in again." });
  if (!said.has("code")) throw new Problem({ message: `The identity provider did not sign you in (${/^\w{1,40}$/.exec(said.get("error") ?? "") ?? "no reason given"}).` });
  const form = { ticket: trip.ticket, state: said.get("state") ?? "", code: said.get("code") };
  const seconds = await patiently(() => enter(form, "/api/login/finish"));
  localStorage.setItem(RENEW, trip.until || Date.now() + seconds * 1000);
}

/** Remember the address that was opened without a session, because a sign-in link has its own. */
export function saveBookmark() {
  if (location.hash.startsWith("#/")) localStorage.setItem(BOOKMARK, JSON.stringify({ view: location.hash, until: Date.now() + BOOKMARK_MS }));
}

/** Return and forget the fragment that `saveBookmark` saved recently, or return an empty string. */
export function takeBookmark() {
  const saved = JSON.parse(localStorage.getItem(BOOKMARK));
  localStorage.removeItem(BOOKMARK);
  return saved && Date.now() < saved.until ? saved.view : "";
}

/** Keep a half-made answer while the page is loaded again. */
export function putAside({ answer, said, failed }) {
  sessionStorage.setItem(ASIDE, JSON.stringify({ view: location.hash, state: { answer, said, failed }, drafts: [...drafts] }));
}

/** Take up what was put aside. Returns the state of the view, if the view is still the same. */
export function takeUp() {
  const aside = taken(ASIDE);
  for (const [intent, draft] of aside?.drafts ?? []) drafts.set(intent, draft);
  return aside?.view === location.hash ? aside.state : null;
}
