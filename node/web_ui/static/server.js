// What the page asks its node. The session's cookie is the browser's; the second secret is kept for this origin alone.

const KEPT = "comity page key";
const CHOSEN = "comity coalition";
const SILENT = "The node is not responding. It may have stopped.";

/** An error that the node explained. */
export class Problem extends Error {
  constructor(said) {
    super(said.message || "The node did not respond.");
    this.code = said.code || "no_answer";
    this.hint = said.hint || "";
  }
}

const kept = () => localStorage.getItem(KEPT) || "";

export function hasSession() {
  return kept() !== "";
}

function forgetSession() {
  localStorage.removeItem(KEPT);
}

/** The id of the coalition that this tab shows; empty for the node's first one. */
export const chosen = () => sessionStorage.getItem(CHOSEN) || "";

/** Show another coalition of the node in this tab. */
export function choose(coalition) {
  sessionStorage.setItem(CHOSEN, coalition);
  location.reload();
}

async function asked(path, options = {}) {
  const key = kept();
  const headers = { "x-comity-page-key": key, "comity-coalition": chosen(), ...options.headers };
  let answer;
  try {
    answer = await fetch(path, { ...options, headers, cache: "no-store", redirect: "error" });
  } catch {
    throw new Problem({ message: SILENT, code: "no_answer" });
  }
  if (answer.ok) return answer;
  // Another tab has begun another session since: this one goes on in it.
  if (answer.status === 401 && kept() && kept() !== key) return asked(path, options);
  let said = {};
  try {
    said = await answer.json();
  } catch {
    // Not the node's own words, but those of a proxy, perhaps.
    said = { message: answer.status >= 502 ? SILENT : `The node responded with HTTP status ${answer.status}.` };
  }
  if (answer.status === 401) forgetSession();
  // A link may lead to a request of another coalition.
  if (said.code === "coalition_other") choose(said.hint);
  throw new Problem(said);
}

/** What an answer says. Some of its keys are words that others chose, as `constructor`: its objects inherit none. */
async function read(answer) {
  const bare = (_, value) => (value instanceof Object && !Array.isArray(value) ? Object.setPrototypeOf(value, null) : value);
  return JSON.parse(await answer.text(), bare);
}

export async function get(path, parameters = {}, signal = undefined) {
  const query = new URLSearchParams(parameters).toString();
  return read(await asked(query ? `${path}?${query}` : path, { signal }));
}

const posted = (path, value) => asked(path, { method: "POST", body: JSON.stringify(value), headers: { "content-type": "application/json" } });

export const post = async (path, value) => read(await posted(path, value));

/** As `post`, for an answer that is a file. */
export const file = async (path, value) => (await posted(path, value)).blob();

/** Exchange the code of a link, or that of the provider, for a session. Returns the seconds that it lasts at most. */
export async function enter(form, path = "/api/login") {
  const said = await post(path, form);
  localStorage.setItem(KEPT, said.key);
  return said.seconds;
}

export async function leave() {
  try {
    await post("/api/logout", {});
  } finally {
    forgetSession();
  }
}

/** Follow the node's events until the signal: `begun()` first, `changed()` for each, `ended()` when the session is over. */
export async function follow(signal, begun, changed, ended) {
  const key = kept();
  const answer = await asked("/api/events", { signal });
  const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (;;) {
    const { value, done } = await reader.read();
    if (done) return;
    const events = (rest + value).split("\n\n");
    rest = events.pop();
    for (const event of events) {
      if (event.startsWith("event: begun")) begun();
      if (event.startsWith("event: changed")) changed();
      if (event.startsWith("event: ended")) {
        // Another tab may have begun another session since.
        if (kept() !== key) return;
        forgetSession();
        ended();
        return;
      }
    }
  }
}
