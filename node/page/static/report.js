// An audit report of the shown coalition, for a period, as the zip file that `comity verify` takes.

import { codeName, el } from "./dom.js";
import { file, get } from "./server.js";

const DAY_MS = 86_400_000;
const daysAgo = (days) => new Date(Date.now() - days * DAY_MS).toISOString().slice(0, 10);

/** `state` keeps the period, and how the last download has ended. */
export async function report(state, again) {
  const { coalition_name: coalition } = await get("/api/people");
  const period = (state.period ??= { since: daysAgo(30), until: daysAgo(0) });
  const day = (name, label) => el("p", {}, el("label", { for: name }, label), el("input", { id: name, type: "date", required: true, value: period[name], max: daysAgo(0), on: { input: (event) => { period[name] = event.target.value; } } }));
  const submit = async (event) => {
    event.preventDefault();
    if (state.busy) return;
    const name = `report-${period.since}-to-${period.until}.zip`;
    Object.assign(state, { busy: true, failed: false, said: "Your node is writing the report. That can take some minutes." });
    again("outcome");
    try {
      const href = URL.createObjectURL(await file("/api/reports", period));
      el("a", { href, download: name }).click();
      setTimeout(() => URL.revokeObjectURL(href), 60_000);
      Object.assign(state, { busy: false, said: `Your browser saves ${name}. Open report.html in it first.` });
    } catch (error) {
      Object.assign(state, { busy: false, failed: true, said: `No report was made: ${error.message}${error.hint ? `; ${error.hint}` : ""}.` });
    }
    again("outcome");
  };
  return {
    title: "Report",
    data: { coalition, said: state.said },
    content: [
      el("h1", { id: "title", tabindex: "-1" }, "Report"),
      el("p", { class: "lead" }, "Your node signs a report of its decisions in the coalition ", codeName(coalition), ". An auditor checks the zip file offline, with ", el("code", {}, "comity verify"), "."),
      state.said ? el("p", { class: state.failed ? "failed" : "done", role: "status", id: "outcome", tabindex: "-1" }, state.said) : null,
      el("form", { class: "card", on: { submit } }, day("since", "First day, in UTC"), day("until", "Last day, in UTC"), el("p", {}, "Its page and tables name no people. Its proofs hold their names, and the reasons that they wrote."), el("p", { class: "actions" }, el("button", { id: "report", class: "primary", disabled: state.busy }, "Download"))),
    ],
  };
}
