// @ts-check
// Draws the most important disclosures as lines from assets to recipients. Phones and screen readers get a list.

import { describeBasis, linkToDisclosures, nameRecipient, PERSONAL } from "./disclosure_rows.js";
import { el, list, shape, visible } from "./dom.js";
import { renderUnknownPeriods } from "./feeds.js";
import { shortenAsset } from "./overview_data.js";
import { counted } from "./sentence.js";

/** @import { Json } from "./overview_data.js" */

const FLOWS_MAX = 6;
const WIDTH = 640;
const LANE_HEIGHT = 54;
/** The number of characters that fit on one of a box's two lines. */
const LINE_CHARS = 19;
const BOX = { width: 164, height: 42 };
/** Each flow has its own lane between the boxes, so that no line passes through another flow's label. */
const LANE = { left: 214, right: 426 };

/**
 * Select flows by their personal data, and prefer a recipient's first flow, then forwards, then named recipients.
 * @param {Json[]} rows
 */
function selectFlows(rows) {
  const seen = new Set();
  const ranked = rows.map((row) => {
    const key = `${row.personal} ${row.recipient}`;
    const rank = [Object.keys(PERSONAL).indexOf(row.personal), seen.has(key), !row.via, !row.recipient];
    seen.add(key);
    return { row, rank: rank.map(Number).join("") };
  });
  ranked.sort((first, second) => first.rank.localeCompare(second.rank));
  const flows = ranked.slice(0, FLOWS_MAX).map(({ row }) => row);
  const sources = flows.map(getSource);
  /** @param {Json} flow */
  const getGroup = (flow) => sources.indexOf(getSource(flow));
  // To avoid crossings, put a flow on the side of its group that faces its recipient's other flows.
  /** @param {Json} flow */
  const getSide = (flow) => {
    const related = flows.filter((other) => other.recipient === flow.recipient);
    return related.reduce((sum, other) => sum + getGroup(other) - getGroup(flow), 0);
  };
  return [...flows].sort(
    (first, second) => getGroup(first) - getGroup(second) || getSide(first) - getSide(second),
  );
}

/** @type {(flow: Json) => string} */
function getSource(flow) {
  return flow.derived_from[0] ?? flow.asset;
}

/** @type {(flows: Json[], getName: (flow: Json) => string) => Record<string, number>} */
function placeBoxes(flows, getName) {
  const names = [...new Set(flows.map(getName))];
  const spacing = (flows.length * LANE_HEIGHT) / names.length;
  return Object.fromEntries(names.map((name, index) => [name, (index + 0.5) * spacing]));
}

/**
 * Fit a name on two lines. Similar destinations differ at the end, so a long name loses its middle.
 * @param {string} text
 */
function splitLabel(text) {
  const chars = [...text];
  if (chars.length <= LINE_CHARS) return [text];
  if (chars.length > 2 * LINE_CHARS) {
    return [`${chars.slice(0, LINE_CHARS - 1).join("")}\u2026`, chars.slice(-LINE_CHARS).join("")];
  }
  const boundary = chars.slice(0, LINE_CHARS).findLastIndex((char) => " /_".includes(char)) + 1;
  const cut = chars.length - boundary <= LINE_CHARS ? boundary : LINE_CHARS;
  return [chars.slice(0, cut).join(""), chars.slice(cut).join("")];
}

/** @type {(days: number, flow: Json) => string} */
function linkToFlowRecipient(days, flow) {
  if (flow.recipient_key) return `#/recipient/${encodeURIComponent(flow.recipient_key)}`;
  return linkToDisclosures({ days, recipient: nameRecipient(flow) });
}

/** @type {(x: number, y: number, text: string, href: string) => Node} */
function drawBox(x, y, text, href) {
  const parts = splitLabel(visible(text));
  const lines = parts.map((line) => el("span", {}, el("bdi", {}, line)));
  // A link's name must contain its visible text, so only the title has all of a shortened label.
  const link = el("a", { class: "box", href, title: visible(text), "aria-label": parts.join("") }, lines);
  return shape("foreignObject", { x, y: y - BOX.height / 2, ...BOX }, link);
}

/** @type {(flow: Json, fromY: number, y: number, toY: number) => Node} */
function drawFlow(flow, fromY, y, toY) {
  const end = WIDTH - BOX.width - 8;
  const entry = `M${BOX.width},${fromY} C${LANE.left - 20},${fromY} ${BOX.width + 20},${y} ${LANE.left},${y}`;
  const exit = `H${LANE.right} C${end - 16},${y} ${LANE.right + 16},${toY} ${end},${toY}`;
  const route = flow.via ? ["Forwarded by ", flow.via] : describeBasis(flow);
  const labels = [el("div", {}, PERSONAL[flow.personal]), el("div", { title: visible(flow.via) }, route)];
  return shape(
    "g",
    { class: `flow ${flow.personal} ${flow.basis}`, "aria-hidden": "true" },
    shape("path", { d: `${entry} ${exit}` }),
    shape("polygon", { points: `${end},${toY - 4} ${end + 8},${toY} ${end},${toY + 4}` }),
    shape("foreignObject", { x: LANE.left, y: y - 20, width: LANE.right - LANE.left, height: 40 }, labels),
  );
}

/** @type {(data: Json, flows: Json[]) => Node} */
function drawDiagram(data, flows) {
  const { days } = data;
  const sources = placeBoxes(flows, getSource);
  const recipients = placeBoxes(flows, nameRecipient);
  const lines = flows.map((flow, index) =>
    drawFlow(flow, sources[getSource(flow)], (index + 0.5) * LANE_HEIGHT, recipients[nameRecipient(flow)]),
  );
  const boxes = [];
  for (const [asset, y] of Object.entries(sources)) {
    boxes.push(drawBox(0, y, shortenAsset(data, asset), linkToDisclosures({ days, asset })));
  }
  for (const [recipient, y] of Object.entries(recipients)) {
    const flow = flows.find((each) => nameRecipient(each) === recipient);
    boxes.push(drawBox(WIDTH - BOX.width, y, recipient, linkToFlowRecipient(days, flow)));
  }
  const viewBox = `0 0 ${WIDTH} ${flows.length * LANE_HEIGHT}`;
  return shape("svg", { viewBox, role: "group", "aria-label": "Assets and their recipients" }, lines, boxes);
}

/** @type {(data: Json, flow: Json) => unknown[]} */
function describeFlow(data, flow) {
  const route = [shortenAsset(data, getSource(flow)), " to ", el("b", {}, nameRecipient(flow))];
  const facts = `${PERSONAL[flow.personal]}. ${describeBasis(flow)}.`;
  return [route, flow.via && `, forwarded by ${flow.via}`, el("div", { class: "quiet" }, facts)];
}

/** @param {Json} data */
export function renderFlows(data) {
  const flows = selectFlows(data.disclosures);
  const omitted = data.disclosures_count - flows.length;
  const descriptions = flows.map((flow) => describeFlow(data, flow));
  const link = el(
    "a",
    { href: linkToDisclosures({ days: data.days }), id: "to-disclosures" },
    "View all disclosures",
  );
  return el(
    "section",
    { class: "card", id: "flows" },
    el("h2", {}, "What data left, and where it went"),
    flows.length
      ? drawDiagram(data, flows)
      : el("p", {}, "Your node has no record of data leaving in this period."),
    list(descriptions),
    renderUnknownPeriods(data),
    el("p", {}, omitted > 0 && `${counted(omitted, "more flow is", "more flows are")} not shown. `, link),
    data.unenforced.length > 0 &&
      el("p", { class: "problem" }, "Exports written in audit mode are missing here."),
  );
}
