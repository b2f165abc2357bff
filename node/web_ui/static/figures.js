// Figures as a table, with a bar for each. A bar is filled only as far as its figure is certain.

import { cell, el, list, pagedTable, shape } from "./dom.js";
import { counted } from "./sentence.js";
import { badge } from "./words.js";

const WIDTH = 80;
const OPEN = 10; // beyond the scale, for a range without end
const OF_SOME_SITES = /\(\d+ of \d+\)$/;

/** `kept` has the node's table as `figures`, whose last column says whether a row is exact. */
export function figureTable(key, label, kept, again) {
  const { headings, rows, notes } = kept.figures;
  const scales = headings.map((_, column) => scaleOf(rows.flatMap((row) => [row[column].low, row[column].high])));
  const isExact = (row) => row.at(-1).text === "yes";
  const inexact = rows.filter((row) => !isExact(row)).length;
  const cells = (row) => [...row.slice(0, -1).map((figure, column) => [cell(figure.text), bar(figure, scales[column])]), isExact(row) ? "yes" : badge("marked", "no")];
  return [
    inexact > 0 && el("p", { class: "sure" }, `Values are not exact in ${inexact.toLocaleString()} of ${counted(rows.length, "row")}. An outlined bar shows a range, an arrow shows an open-ended range, and a dashed bar is based on only some of the sites.`),
    list(notes),
    rows.length > 0 && el("p", { class: "quiet narrow" }, "Scroll the table sideways to see all columns."),
    rows.length ? pagedTable(`table-${key}`, label, headings.map(cell), rows, cells, kept, again) : el("p", {}, "There are no groups whose aggregates can be shared."),
  ];
}

/** The place of a number in the bars of a column. Every scale includes 0. */
function scaleOf(bounds) {
  const [least, most] = [Math.min, Math.max].map((pick) => bounds.reduce((best, bound) => pick(best, bound ?? 0), 0));
  // Halves, because the difference of two floats can be infinite.
  return (value) => 1 + WIDTH * ((value / 2 - least / 2) / (most / 2 - least / 2 || 1));
}

function bar({ text, low, high }, place) {
  if (text === "withheld" || (low ?? high) === null) return null;
  const part = (kind, from, to, least) => shape("rect", { class: kind, x: Math.min(from, to), y: 1, width: Math.max(least, Math.abs(to - from)), height: 8 });
  const arrow = (from, to) => shape("path", { class: "open", d: `M${from} 5H${to}m${to > from ? "-4 -4l4 4l-4 4" : "4 -4l-4 4l4 4"}` });
  const certain = Math.min(Math.max(0, low ?? -Infinity), high ?? Infinity);
  return shape(
    "svg",
    { class: OF_SOME_SITES.test(text) ? "bar partial" : "bar", width: WIDTH + OPEN, height: 10, "aria-hidden": "true" },
    part("certain", place(0), place(certain), 1),
    high === null ? arrow(place(low), WIDTH + OPEN) : low === null ? arrow(place(high), -OPEN / 2) : low !== high && part("range", place(low), place(high), 4),
  );
}
