// An audit report of the shown coalition, for a period, as the zip file that `comity verify` takes.

import { codeName, el } from "./dom.js";
import { formatError } from "./sentence.js";
import { file, get } from "./server.js";

const DAY_MS = 86_400_000;
const daysAgo = (days) => new Date(Date.now() - days * DAY_MS).toISOString().slice(0, 10);

/** `state` keeps the period, and how the last download has ended. */
export async function report(state, again) {
  const { coalition_name: coalition, coalitions } = await get("/api/people");
  const period = (state.period ??= { since: daysAgo(30), until: daysAgo(0) });
  const day = (name, label) => el("p", {}, el("label", { for: name }, label), el("input", { id: name, type: "date", required: true, value: period[name], max: daysAgo(0), on: { input: (event) => { period[name] = event.target.value; } } }));
  const submit = async (event) => {
    event.preventDefault();
    if (state.busy) return;
    const name = `report-${period.since}-to-${period.until}.zip`;
    Object.assign(state, { busy: true, failed: false, said: "Your node is generating the report. This can take a few minutes." });
    again("outcome");
    try {
      const href = URL.createObjectURL(await file("/api/reports", period));
      el("a", { href, download: name }).click();
      setTimeout(() => URL.revokeObjectURL(href), 60_000);
      Object.assign(state, { busy: false, said: `Downloading ${name}. To read the report, extract the archive and open report.html.` });
    } catch (error) {
      Object.assign(state, { busy: false, failed: true, said: `Could not generate the report: ${formatError(error)}` });
    }
    again("outcome");
  };
  return {
    title: "Audit report",
    data: { coalition, said: state.said },
    content: [
      el("h1", { id: "title", tabindex: "-1" }, "Audit report"),
      el("p", { class: "lead" }, "Download a signed report of your node's decisions in the coalition ", codeName(coalition), ". An auditor can verify the ZIP file offline with ", el("code", {}, "comity verify"), "."),
      coalitions > 1 ? el("p", { class: "warning", id: "other-reports" }, "Your node has separate records for each group of partners, and deliveries appear only in that group's report. For a complete answer, select each name in the navigation menu, and download its report too.") : null,
      state.said ? el("p", { class: state.failed ? "failed" : "done", role: "status", id: "outcome", tabindex: "-1" }, state.said) : null,
      el("form", { class: "card", on: { submit } }, day("since", "First day (UTC)"), day("until", "Last day (UTC)"), el("p", {}, "The report's HTML page and tables do not identify individuals. However, the proofs included in the file contain people's names and any reasons they entered."), el("p", { class: "actions" }, el("button", { id: "report", class: "primary", disabled: state.busy }, "Download"))),
    ],
  };
}
