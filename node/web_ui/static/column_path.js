// The Why tab's answer for a column: a diagram of its path from the source columns, and the same path as a list.

import { codeName, el, facts, list, visible } from "./dom.js";
import { lanes, nearest } from "./lanes.js";
import { findings, pathOf, versionsOf } from "./lineage.js";
import { counted, row } from "./sentence.js";
import { storedDataCard, warningBadge, warningList } from "./stored.js";
import { badge } from "./words.js";

const SUMMARY_MAX = 4; // The number of columns in the opening sentence. The list has all of them.
const BOX = { width: 164, line: 20, padding: 14 };
/** Each kind of edge: its label and its meaning. */
const EDGES = {
  declared: ["declared", "The step's request lists this source, based on column lineage in the asset's definition or on a dbt model's SQL. If Comity couldn't trace the SQL, the request lists every classified input column. A partner's request also lists partial copies this way."],
  detected: ["detected", "Comity compared values in this run of the step or a recent one, and found some or all of the source's values in the column."],
  name: ["matched by name", "An input has a column with the same name, ignoring case and join suffixes such as _x. The records don't show whether the step copied its values, or used that input only for a join or as an opt-out list."],
};
/** Each status other than "stored": its badge and its explanation. */
const STATUSES = {
  withheld: ["withheld", "Comity dropped this column before the table was written."],
  not_allowed: ["not allowed", "The permit doesn't allow this column, and the recorded table doesn't have it. The record doesn't say whether the step produced it."],
  absent: ["not in the table", "The record of this version has no column with this name."],
  unlisted: ["not checked", "The record lists no columns, so it doesn't show whether the data has this one."],
};
/** Each reason why the records stop: its label in the diagram, and its explanation, which any names follow. */
const STOPS = {
  no_inputs: ["no recorded inputs", "The step has no recorded inputs. Comity doesn't record reads from files, APIs, or ungoverned assets."],
  adopted: ["adopted", "This data already existed when it was adopted, so Comity didn't see how it was produced."],
  no_columns: ["no columns listed", "A column can't be traced through a version whose columns are unknown."],
  input_without_columns: ["input lists no columns", "The column may come from these inputs, whose records list no columns: "],
  input_unrecorded: ["input has no record", "The column may come from these outputs of the same step, which had no record when this version was written: "],
  removed: ["records removed", "Your node no longer has some of the records for this step or its inputs, so masks and sources may be missing. The records may have been pruned, erased, or lost in a restore."],
  partner_missing: ["records missing", "Your node lacks some of the records for this step or its inputs, so masks and sources may be missing. The partner that has them may be offline, or they may have been pruned or erased."],
  partner_private: ["records not shared", "The partner's step read data whose records the partner doesn't share with your organization."],
  no_source: ["no source known", "No source is known. The step may have computed or renamed the column. Records usually omit a rename if the source column has no class, if the policy already classifies or exempts the new column, or if the source's name must not reach partners. No column with this name was found in the step's inputs: "],
  source_not_found: ["source not found", "The step reported these source columns, but Comity didn't find them in its inputs' records: "],
  older_rows: ["may have older rows", "The table may also contain rows from earlier runs, which may have had other sources."],
  limit: ["limit reached", "This page's limit was reached, so some input versions were not followed, and their masks and sources may differ. To continue, select a source column, or search for one of its partitions."],
};

/** Return the link to a column's path, given the asset's ID and the column's unescaped name. */
export const columnPathOf = (asset, column, partition = "") => `#/why/${encodeURIComponent(`${asset}.${column}${partition ? `@${partition}` : ""}`)}`;

/** Render the response of `/api/why` for a column. */
export function columnPath(response) {
  const { name, partition, columns, member } = response;
  const [first] = columns;
  const local = (asset) => (asset.startsWith(`${member}/`) ? pathOf(asset) : asset);
  const nameOf = ({ asset, column }) => [codeName(column), " in ", codeName(local(asset))];
  const why = encodeURIComponent(partition ? `${name}@${partition}` : name);
  return [
    el("h2", { id: "column-title" }, "Column ", nameOf(first ?? { asset: name, column: response.column }), partition && [", partition ", codeName(partition)]),
    el("p", { class: "lead", id: "column-summary" }, first ? summarize(columns, nameOf) : "Your node has no record of a current version, so the column can't be traced."),
    response.partitions > 1 && el("p", {}, `This is the most recently written of ${counted(response.partitions, "partition")}. To see another, add `, el("code", {}, "@PARTITION"), " to your search."),
    storedDataCard({ ...response, gaps: first?.gaps }),
    first && [
      columns.length > 1 && diagram(columns),
      el("h2", {}, "Columns on this path"),
      el("p", { class: "quiet" }, "Classes and masks are shown as they were when each version was written. Each link opens the column's latest version.", columns.some((entry) => entry.member !== member) && " Details of a partner's asset come from that partner's signed records."),
      el("ol", { id: "column-path" }, columns.map((_, index) => el("li", {}, describe(columns, index, nameOf, local)))),
      legend(columns),
    ],
    el(
      "p",
      { class: "actions" },
      el("a", { class: "button", href: `#/why/${why}`, id: "to-asset" }, "Explain the asset"),
      first && el("a", { class: "button", href: `#/lineage/${first.actuation}`, id: "to-lineage" }, "View lineage"),
    ),
  ];
}

function summarize(columns, nameOf) {
  const [{ status, mask }] = columns;
  const ends = columns.filter(({ sources }, index) => index > 0 && sources.every((source) => source.index === index));
  const distinct = [...new Map(ends.map((end) => [`${end.asset} ${end.column}`, end])).values()];
  const isPartial = columns.some(({ stops }) => stops.some(({ code }) => code !== "no_inputs"));
  return [
    STATUSES[status]?.[1] ?? (mask?.is_applied ? `This column was ${mask.label} when it was written.` : "This column is in the recorded table."),
    distinct.length > 0 && [" The records lead back to ", row(distinct.map(nameOf), SUMMARY_MAX), "."],
    columns.length === 1 && status !== "absent" && " The records show no other column as its source.",
    warningsOf(columns[0]).length > 0 && [" ", el("strong", {}, "See the warning about the stored data.")],
    isPartial && " The path may be incomplete, as explained below.",
  ];
}

const classesOf = ({ classes }) => (classes === null ? "class not recorded" : classes.length ? ["class ", row(classes.map(codeName))] : "no class");
const warningsOf = ({ warnings, gaps }) => [...warnings, ...gaps.filter((gap) => !warnings.some(({ message }) => message === gap.message))];

function badges({ status, mask }) {
  return [
    STATUSES[status] && badge(status === "withheld" ? "restrict" : "away", STATUSES[status][0]),
    mask && (mask.is_applied ? badge("restrict", mask.label) : badge("away", "mask required")),
  ].filter(Boolean);
}

function describe(columns, index, nameOf, local) {
  const entry = columns[index];
  const { asset, column, partition, status, mask, sources, stops } = entry;
  const source = (at) => (at === index ? "an earlier version or another partition of this column" : [nameOf(columns[at]), ` (item ${at + 1})`]);
  const named = ({ code, names, count }) => row([...names.map((name) => codeName(code === "source_not_found" ? name : local(name))), ...(count > names.length ? [`${count - names.length} more`] : [])]);
  return [
    el("a", { href: columnPathOf(asset, column, partition), id: `column-${index}` }, nameOf(entry)),
    [", ", versionsOf(entry), status !== "absent" && [", ", classesOf(entry)], badges(entry).map((each) => [" ", each]), findings(entry)],
    list([
      STATUSES[status]?.[1],
      mask && ["The permit's obligation: ", el("bdi", {}, mask.description), mask.is_applied ? "." : ". The record doesn't show that Comity applied it."],
      ...sources.map(({ index: at, kind }) => ["From ", source(at), ": ", el("strong", {}, EDGES[kind][0])]),
      ...stops.map((stop) => [el("strong", {}, sources.length ? "Some records stop here. " : "The records stop here. "), STOPS[stop.code][1], stop.count > 0 && named(stop)]),
    ].filter(Boolean)),
    // The card at the top has the warnings about the version that was asked for.
    (index > 0 || entry.partitions > 1) && warningList(warningsOf(entry)),
  ];
}

function legend(columns) {
  const kinds = Object.keys(EDGES).filter((kind) => columns.some(({ sources }) => sources.some((source) => source.kind === kind)));
  return kinds.length > 0 && [el("h2", {}, "What the labels mean"), facts(...kinds.map((kind) => EDGES[kind]))];
}

function diagram(columns) {
  // The layout identifies boxes by `asset`, and one asset can have several columns on the path.
  const drawn = nearest(columns.map((entry, index) => ({ asset: index, member: entry.member, entry, inputs: [...new Set(entry.sources.map((source) => source.index))].filter((at) => at !== index) })));
  const lines = new Map([...drawn].map(([index, cell]) => [index, boxLines(cell, drawn)]));
  const height = Math.max(...[...lines.values()].map(({ length }) => length)) * BOX.line + BOX.padding;
  const box = ({ asset: index, entry }) => el("a", { class: "box column", href: columnPathOf(entry.asset, entry.column, entry.partition), tabindex: "-1", title: visible(`${entry.asset}.${entry.column}`) }, lines.get(index));
  const edge = (from, to) => to.entry.sources.filter(({ index }) => index === from.asset).map(({ kind }) => EDGES[kind][0]).join(", ");
  return [
    columns.length > drawn.size && el("p", { id: "not-drawn" }, `The diagram shows ${drawn.size} of the closest columns. The list below includes ${columns.length - drawn.size} more.`),
    el("p", { class: "quiet" }, "Sources are on the left. If the diagram doesn't fit, scroll it sideways."),
    lanes(drawn, box, () => [], { size: { width: BOX.width, height }, edge }),
  ];
}

function boxLines({ asset: index, entry, inputs }, drawn) {
  const omitted = inputs.filter((input) => !drawn.has(input)).length;
  const details = [
    ["in ", el("bdi", {}, pathOf(entry.asset))],
    classesOf(entry),
    ...badges(entry),
    entry.wrong > 0 && findings(entry),
    ...warningsOf(entry).slice(0, 1).map(({ code }) => warningBadge(code)),
    entry.sources.some((source) => source.index === index) && "also reads itself",
    omitted > 0 && `${counted(omitted, "source")} not shown`,
    ...entry.stops.map(({ code }) => el("em", {}, STOPS[code][0])),
  ];
  return [codeName(entry.column), ...details.filter(Boolean).map((line) => el("span", {}, line))];
}
