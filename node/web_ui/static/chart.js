// How many requests were allowed, allowed in part and refused on each day: a chart, and the same as a table.

import { el, folded, shape } from "./dom.js";

const WIDTH = 8;
const GAP = 2;
const HEIGHT = 96; // of the longest bar upwards and the longest bar downwards together

/** `days` are `{ at, permits, parts, stopped, refusals }`, the newest last, and `at` is the beginning of a day in UTC.
 * `permits` includes both `parts` and `stopped`. Before `since`, `parts` has not been counted yet. */
export function chart(days, since) {
  const rows = days.map((each) => ({ ...each, permits: each.permits - each.stopped, full: each.permits - each.parts - each.stopped, below: each.refusals + each.stopped }));
  const sum = (name) => rows.reduce((all, each) => all + each[name], 0);
  const most = (name) => Math.max(...rows.map((each) => each[name]));
  if (!sum("permits") && !sum("below")) return null;
  const told = (of) => `${of("full").toLocaleString()} allowed, ${of("parts").toLocaleString()} partly allowed, ${of("refusals").toLocaleString()} refused${of("stopped") ? `, ${of("stopped").toLocaleString()} blocked or failed after the vote` : ""}`;
  const scale = HEIGHT / (most("permits") + most("below"));
  // A single decision is seen beside thousands.
  const length = (count) => (count ? Math.max(2, count * scale) : 0);
  const line = Math.max(...rows.map((each) => length(each.full) + length(each.parts)));
  const width = rows.length * (WIDTH + GAP) - GAP;
  const height = line + 1 + length(most("below"));
  const said = `Decisions in the last ${rows.length} days: ${told(sum)}.`;
  const bars = rows.map((each, i) => {
    const bar = (name, y) => shape("rect", { class: name === "below" ? "refusals" : name, x: i * (WIDTH + GAP), y, width: WIDTH, height: length(each[name]) });
    const top = line - length(each.full);
    return shape("g", {}, shape("title", {}, `${day(each.at)}: ${told((name) => each[name])}`), bar("full", top), bar("parts", top - length(each.parts)), bar("below", line + 1));
  });
  const drawing = shape("svg", { viewBox: `0 0 ${width} ${height}`, preserveAspectRatio: "none", role: "img", "aria-label": said }, shape("rect", { class: "line", y: line, width, height: 1 }), bars);
  const busy = rows.filter((each) => each.permits || each.below).reverse();
  return el(
    "section",
    { class: "card", id: "chart" },
    el("p", {}, said),
    since ? el("p", { class: "quiet" }, `Before ${day(since)}, "allowed" includes "partly allowed", because your node has not finished counting those days.`) : null,
    el("p", { class: "quiet" }, "A request has several decisions if its permit was renewed, or narrowed to what all of your policies allow."),
    drawing,
    el("p", { class: "ends" }, el("span", {}, day(rows[0].at)), el("span", {}, "Above the line: allowed, with partly allowed on top. Below: refused, blocked, or failed."), el("span", {}, day(rows.at(-1).at))),
    folded(
      "days",
      "Daily totals",
      el(
        "table",
        {},
        el("thead", {}, el("tr", {}, ["Day (UTC)", "Allowed", "Partly allowed", "Refused or stopped"].map((each) => el("th", { scope: "col" }, each)))),
        el("tbody", {}, busy.map((each) => el("tr", {}, el("th", { scope: "row" }, day(each.at)), ["full", "parts", "below"].map((name) => el("td", {}, String(each[name])))))),
      ),
    ),
  );
}

const day = (seconds) => new Date(seconds * 1000).toLocaleDateString(undefined, { dateStyle: "medium", timeZone: "UTC" });
