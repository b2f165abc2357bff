// @ts-check
// The list of recipients, and each recipient's page with its contract, columns, and deliveries.

import { command } from "./commands.js";
import { linkToDisclosures } from "./disclosure_rows.js";
import { codeName, el, facts, table, time, visible } from "./dom.js";
import {
  describeUnknownPeriod,
  linkToExport,
  linkToRecipient,
  renderFeedState,
  renderUnknownPeriods,
} from "./feeds.js";
import { loadOverview, renderHeading } from "./overview_data.js";
import { labeledColumns, rows } from "./overview_tables.js";
import { counted, row } from "./sentence.js";
import { get } from "./server.js";
import { badge } from "./words.js";

/** @import { Json } from "./overview_data.js" */

/** @type {Record<string, [string, string]>} */
const STATES = {
  active: ["counts", "Active"],
  ended: ["other", "Ended"],
  removed: ["other", "Removed"],
  restored: ["refuse", "Paused after a restore"],
};
/** @type {[number, string][]} */
const TIME_UNITS = [
  [86_400, "day"],
  [3_600, "hour"],
  [60, "minute"],
  [1, "second"],
];
const LIST_HEADINGS = ["Recipient", "Status", "Purpose", "Last day", "Feeds"];
const FEED_HEADINGS = ["Export", "Status", "Columns last sent", "Source"];
const ATTEMPT_HEADINGS = ["Time", "Export", "File", "Rows", "Result"];

/** @type {(reload: () => void) => Promise<Json>} */
export async function recipientsPage(reload) {
  const data = await loadOverview("", reload);
  const cells = data.recipients.map((/** @type {Json} */ recipient) => [
    linkToRecipient(recipient),
    badge(...STATES[recipient.state]),
    recipient.purpose,
    recipient.until || "No end date",
    data.feeds
      .filter((/** @type {Json} */ feed) => feed.recipient === recipient.key)
      .map((/** @type {Json} */ feed) =>
        el("div", {}, linkToExport(data, feed.asset), " ", renderFeedState(feed.state)),
      ),
  ]);
  const list = cells.length
    ? table("recipients", "Recipients", LIST_HEADINGS, cells, { stacks: true })
    : "No recipients have been published. They are defined in comity/recipients.toml.";
  const card = el("section", { class: "card" }, list);
  return {
    title: "Recipients",
    data,
    content: [renderHeading("Recipients", data), renderUnknownPeriods(data), card],
  };
}

/** @type {(key: string) => Promise<Json>} */
export async function recipientPage(key) {
  const data = await get("/api/recipient", { name: key });
  const title = visible(data.name);
  const href = linkToDisclosures({ days: 365, recipient: data.name });
  const feeds = data.feeds.map((/** @type {Json} */ feed) => renderFeed(data, feed));
  const content = [
    renderHeading(title, data, el("a", { class: "button", href }, "Disclosures")),
    renderCard("contract", "Contract", renderContract(data)),
    renderCard(
      "feeds",
      "Feeds and columns",
      table("feed-rows", "Feeds", FEED_HEADINGS, feeds, { stacks: true }),
    ),
    renderCard("attempts", "Deliveries", renderAttempts(data)),
  ];
  return { title, data, content };
}

/** @type {(id: string, title: string, content: unknown) => Node} */
function renderCard(id, title, content) {
  return el("section", { class: "card", id }, el("h2", {}, title), content);
}

/** @param {Json} data */
function renderContract(data) {
  const resume = data.state === "restored" && [
    " To resume, check recipients.toml and run ",
    command("comity policy publish"),
    ".",
  ];
  const [size, unit] = TIME_UNITS.find(([seconds]) => data.expect_every_s % seconds === 0) ?? [1, "second"];
  const partners = data.joins_with.map((/** @type {string} */ key) => linkToRecipient({ key, name: key }));
  return facts(
    ["Status", badge(...STATES[data.state]), resume],
    ["Purpose", data.purpose],
    ["Last day (UTC)", data.until || "No end date"],
    ["Location", codeName(data.to)],
    data.contact && ["Contact", el("bdi", {}, data.contact)],
    data.expect_every_s > 0 && ["Overdue after", counted(data.expect_every_s / size, unit)],
    data.key_fingerprint && ["Encrypted to OpenPGP key", codeName(data.key_fingerprint)],
    partners.length > 0 && ["May share pseudonyms with", row(partners)],
    ["Entry", codeName(data.key), ", published ", time(data.published_at)],
  );
}

/** @type {(data: Json, feed: Json) => unknown[]} */
function renderFeed(data, feed) {
  const times = [
    feed.delivered_at && el("div", { class: "quiet" }, "Last delivered ", time(feed.delivered_at)),
    feed.due_at > 0 && el("div", { class: "quiet" }, "Due ", time(feed.due_at)),
  ];
  const lists =
    feed.lists.length > 0 && el("div", { class: "quiet" }, "Imports ", row(feed.lists.map(codeName)));
  return [
    [linkToExport(data, feed.asset), el("div", { class: "quiet" }, feed.file)],
    [renderFeedState(feed.state), times],
    feed.sent ? labeledColumns(feed.asset, feed.sent) : "None recorded",
    [codeName(feed.source), lists],
  ];
}

/**
 * List the attempts, newest first, with each unknown period in its place among them.
 * @param {Json} data
 */
function renderAttempts(data) {
  /** @type {{ at: number, cells: unknown[] }[]} */
  const entries = data.attempts.map((/** @type {Json} */ attempt) => ({
    at: attempt.at,
    cells: renderAttempt(data, attempt),
  }));
  for (const period of data.unknown_periods) {
    const cells = [
      time(period.end),
      "Unknown",
      describeUnknownPeriod(period),
      "Unknown",
      badge("marked", "Unknown"),
    ];
    entries.push({ at: period.end, cells });
  }
  entries.sort((first, second) => second.at - first.at);
  const cells = entries.map((entry) => entry.cells);
  const count = data.attempts_count + data.unknown_periods.length;
  const older = "Deliveries from before Comity 0.9.0 appear only under Disclosures.";
  return [
    rows("attempts", "Deliveries", ATTEMPT_HEADINGS, cells, count) ||
      el("p", {}, "Your node has no record of a delivery."),
    el(
      "p",
      { class: "quiet" },
      "An unconfirmed file may have arrived, so it counts as a possible disclosure. ",
      older,
    ),
  ];
}

/** @type {(data: Json, attempt: Json) => unknown[]} */
function renderAttempt(data, attempt) {
  const { status, destination, version, cause } = attempt;
  const file = destination.startsWith(data.to) ? destination.slice(data.to.length) : destination;
  return [
    version ? el("a", { href: `#/why/${version}` }, time(attempt.at)) : time(attempt.at),
    linkToExport(data, attempt.asset),
    codeName(file),
    status === "failed" ? "None sent" : attempt.rows.toLocaleString(),
    [
      renderFeedState(status === "delivered" ? "ok" : status),
      cause && el("div", {}, el("code", { title: attempt.meaning }, cause)),
    ].filter(Boolean),
  ];
}
