// The overview's answer to whether anything was refused, was blocked, or failed.

import { codeName, el, folded, list, time } from "./dom.js";
import { linkToRecipient } from "./feeds.js";
import { OPEN_MAX, assetName, foldedRow, rows } from "./overview_tables.js";
import { counted, made } from "./sentence.js";
import { withCode } from "./stored.js";
import { badge, because } from "./words.js";

const STAGES = {
  check: "by a check outside the vote",
  vote: "by a vote that allowed the step's other outputs",
  wait: "before a decision, and gave up waiting",
  step: "after the vote, according to the step's own report",
  copy: "from being copied to a partner, after it was written",
  unsent: "and the file was not delivered",
  unconfirmed: "during the upload, so the file may have arrived",
  unlisted: "on days with too many different stops to list",
};

export function stopsSection(data) {
  const { blocked = 0, failed = 0 } = data.stopped_totals;
  const refusals = data.refused.map((entry) => [el("a", { href: `#/why/${entry.decision}` }, entry.slots.length ? made(entry.slots, entry.member) : "a request unknown to your node"), ` from ${entry.member}, `, time(entry.t), because({ ...entry, standing: "refused", needs: [] })]);
  const rest = refusals.slice(OPEN_MAX);
  return el(
    "section",
    { class: "card", id: "refused" },
    el("p", {}, `In the last ${data.days} days, your node recorded ${counted(blocked, "block")}, ${counted(failed, "failure")}, and ${counted(data.refused_count, "request")} refused by vote.`),
    Object.entries({ blocked: "Blocked", failed: "Failed" }).map(([status, title]) => {
      const cells = data.stopped.filter((entry) => entry.status === status).map((entry, index) => [outputs(data, entry, `${status}-${index}`), outcome(entry), causes(entry, `${status}-${index}`)]);
      return cells.length > 0 && [el("h2", {}, title), rows(status, `${title} steps`, ["Asset", "What happened", "Why"], cells, cells.length)];
    }),
    data.stopped_count > data.stopped.length ? el("p", {}, `Additional rows not shown: ${(data.stopped_count - data.stopped.length).toLocaleString()}.`) : null,
    refusals.length ? el("h2", {}, "Refused by vote") : null,
    list(refusals.slice(0, OPEN_MAX)),
    rest.length ? folded("refusals", `${rest.length} more`, list(rest)) : null,
    data.refused_count > refusals.length ? el("p", {}, `Showing ${refusals.length} of the most recent. The audit report lists all of them.`) : null,
    folded("limits", "About this list", "A step's report doesn't prove that nothing was stored, and a later run may have succeeded. One step can have several rows. This list omits steps that were killed or couldn't reach your node, and stops from before Comity 0.7.0. It includes steps that gave up waiting, even if their requests were approved later. The Agents tab lists agents' rejected queries."),
  );
}

function outputs(data, { assets, asset_count: count, intent, run, realm, stage, recipient }, key) {
  const isAttempt = stage === "unsent" || stage === "unconfirmed";
  const links = assets.map((asset) => el("a", { href: `#/why/${encodeURIComponent(isAttempt ? asset : intent || run || asset)}` }, assetName(data, asset)));
  return [
    links.length ? foldedRow(key, links) : "not listed",
    recipient && el("div", {}, "to ", linkToRecipient(recipient)),
    count > assets.length && el("div", { class: "quiet" }, `${count - assets.length} more not shown`),
    realm && realm !== "production" && el("div", { class: "quiet" }, "in ", codeName(realm)),
  ];
}

function outcome({ status, stage, count, at, run }) {
  return [
    el("div", {}, badge(status === "blocked" ? "refuse" : "marked", status), " ", status === "failed" && stage === "check" ? "outside the vote" : STAGES[stage]),
    el("div", { class: "quiet" }, count > 1 && `${count.toLocaleString()} times, most recently `, time(at), run && [", in run ", codeName(run)]),
  ];
}

function causes({ causes: listed, stage }, key) {
  if (!listed.length) return stage === "step" ? "The step ended before it recorded this output. Its code may have raised an error." : "not listed";
  const describe = ({ code, meaning }) => el("div", {}, codeName(code), " ", withCode(meaning));
  const firstSentences = listed.map(({ code, meaning }) => ({ code, meaning: meaning.split(/(?<=\.) (?=[A-Z])/)[0] }));
  const hasMore = listed.some(({ meaning }, index) => meaning !== firstSentences[index].meaning);
  return [firstSentences.map(describe), hasMore && folded(`causes-${key}`, "Full explanation", listed.map(describe))];
}
