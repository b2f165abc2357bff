// @ts-check
// Describes recipients, the states of their feeds, and the periods whose deliveries a restore has lost.

import { el, time } from "./dom.js";
import { assetName } from "./overview_tables.js";
import { badge } from "./words.js";

/** @import { Json } from "./overview_data.js" */

/** @type {Record<string, [string, string]>} */
const FEED_STATES = {
  failed: ["refuse", "Failed"],
  unconfirmed: ["marked", "Unconfirmed"],
  overdue: ["refuse", "Overdue"],
  never_sent: ["other", "None recorded"],
  ok: ["counts", "Delivered"],
  stopped: ["other", "Stopped"],
};
const PROBLEM_STATES = ["failed", "unconfirmed", "overdue"];

/** @type {(state: string) => Node} */
export function renderFeedState(state) {
  return badge(...FEED_STATES[state]);
}

/** @type {(recipient: { key: string, name: string }, text?: string) => Node} */
export function linkToRecipient({ key, name }, text = name) {
  return el("a", { href: `#/recipient/${encodeURIComponent(key)}` }, el("bdi", {}, text));
}

/** @type {(data: Json, asset: string) => Node} */
export function linkToExport(data, asset) {
  return el("a", { href: `#/export/${encodeURIComponent(asset)}` }, assetName(data, asset));
}

/** @type {(data: Json, feed: Json) => Json} */
export function findRecipient(data, feed) {
  return data.recipients.find((/** @type {Json} */ each) => each.key === feed.recipient);
}

/** @type {(data: Json) => Json[]} */
export function listTroubledFeeds({ feeds }) {
  return PROBLEM_STATES.flatMap((state) => feeds.filter((/** @type {Json} */ feed) => feed.state === state));
}

/** @type {(data: Json, feed: Json) => { label: string, text: unknown, commands: string[] }} */
export function describeTroubledFeed(data, feed) {
  const recipient = findRecipient(data, feed);
  const route = [linkToExport(data, feed.asset), recipient && [" to ", linkToRecipient(recipient)]];
  const when =
    feed.state === "overdue" ? [", due ", time(feed.due_at)] : [", attempted ", time(feed.attempted_at)];
  return {
    label: FEED_STATES[feed.state][1],
    text: [route, when],
    commands: feed.command ? [feed.command] : [],
  };
}

/** @type {(period: Json) => unknown[]} */
export function describeUnknownPeriod({ start, end }) {
  const reason = " are unknown, because the node was restored from a backup.";
  return ["Deliveries between ", time(start), " and ", time(end), reason];
}

/** @type {(data: Json) => Node[]} */
export function renderUnknownPeriods(data) {
  return data.unknown_periods.map((/** @type {Json} */ period) =>
    el("p", { class: "sure unknown-period" }, describeUnknownPeriod(period)),
  );
}
