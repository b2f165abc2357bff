// The lineage of a data set, back through partners: a drawing of the nearest data sets, and a list of all.

import { command } from "./commands.js";
import { codeName, el, folded, list, visible } from "./dom.js";
import { lanes, nearest } from "./lanes.js";
import { counted, row } from "./sentence.js";
import { get } from "./server.js";
import { storedDataCard } from "./stored.js";
import { badge } from "./words.js";

const NAMED_MAX = 6;
const ON_ARROW_MAX = 3;
/** For each kind of evidence about columns: the words on an arrow, and those in the list. */
const EVIDENCE = {
  withheld: ["withheld", "Withheld"],
  lacking: ["not allowed", "Not allowed and not in the table"],
  absent: ["confirmed absent", "Not allowed and absent when Comity checked the table"],
  unseen: ["not allowed,\nbut not checked", "Not allowed, but Comity has not inspected the table's columns"],
};

export async function lineage(name) {
  const answer = await get("/api/lineage", { name });
  const { assets } = answer;
  const drawn = nearest(assets);
  const members = new Set(assets.slice(1).map(({ member }) => member));
  const others = assets.length + answer.assets_more - 1;
  return {
    title: "Lineage",
    data: answer,
    content: [
      el("h1", { id: "title", tabindex: "-1" }, "Lineage of ", codeName(pathOf(answer.asset)), answer.partition ? [" (partition ", codeName(answer.partition), ")"] : null),
      el("p", { class: "lead" }, others ? `Derived from ${counted(others, "upstream asset")} in ${counted(members.size, "organization")}.` : "Your node has no record of any upstream assets."),
      storedDataCard(answer),
      answer.older ? el("p", {}, "This lineage is too long to show in full. The versions furthest upstream are omitted from the diagram, the list, and the counts.") : null,
      answer.unknown ? el("p", {}, `Your node is missing the records for ${counted(answer.unknown, "version")} in this lineage. The nodes that store them may be offline.`) : null,
      assets.length > drawn.size ? el("p", { id: "not-drawn" }, `The diagram shows ${drawn.size} of the closest assets. The list below includes ${assets.length - drawn.size} more.`) : null,
      others ? el("p", { class: "quiet narrow" }, "Scroll the diagram sideways to see the inputs.") : null,
      lanes(drawn, box, (dataSet) => arrowLabel(dataSet, drawn)),
      el("h2", {}, "Assets in this lineage"),
      list(assets.map(inWords), { id: "ancestors" }),
      answer.assets_more ? el("p", {}, `Additional upstream assets not listed: ${answer.assets_more}.`) : null,
      folded("commands", "Commands", list([
        ["List individual versions: ", command("comity lineage show ASSET")],
        ["Invalidate an incorrect version: ", command("comity invalidate ASSET")],
        ["Waive your right to consent to uses of a result: ", command("comity waive --asset ASSET")],
      ])),
    ],
  };
}

export const pathOf = (asset) => asset.slice(asset.indexOf("/") + 1);
const share = (count, all) => (count < all ? ` ${count.toLocaleString()} of ${all.toLocaleString()}` : "");
const outcome = (mode) => (mode === "unknown" ? badge("away", "outcome unknown") : badge(mode));
const modesOf = ({ modes }) => ["restrict", "unknown", "execute"].filter((mode) => modes[mode]);

export function findings({ wrong, marked, versions }) {
  const some = (count) => (count < versions ? `${count.toLocaleString()} ` : "");
  return [wrong > 0 && [" ", badge("barred", `${some(wrong)}invalidated`)], marked > 0 && [" ", badge("marked", `${some(marked)}tainted`)]];
}

export function versionsOf({ versions, generation, partition, partitions }) {
  if (versions === 1) return [`version ${generation}`, partition && [" of ", codeName(partition)]];
  if (versions === partitions) return counted(partitions, "partition");
  return [counted(versions, "version"), partitions > 1 && ` in ${counted(partitions, "partition")}`];
}

function inWords(dataSet) {
  const { asset, actuation, member, modes, versions, conditions } = dataSet;
  // Partners may have data sets of one name.
  const inputs = dataSet.inputs.map((input) => codeName(input.startsWith(`${member}/`) ? pathOf(input) : input));
  const rest = (count, named) => (count > named.length ? [`${count - named.length} more`] : []);
  return [
    el("a", { href: `#/why/${actuation}`, id: `a-${actuation.slice(0, 16)}` }, codeName(pathOf(asset))),
    [` at ${member}, `, versionsOf(dataSet), ": "],
    row(modesOf(dataSet).map((mode) => [outcome(mode), share(modes[mode], versions)])),
    findings(dataSet),
    inputs.length > 0 && [", derived from ", row(inputs, NAMED_MAX)],
    dataSet.left_out.map(({ evidence, in_all, columns, count }) => el("div", {}, EVIDENCE[evidence][1], in_all ? ": " : " (in some versions): ", row([...columns.map(codeName), ...rest(count, columns)]))),
    conditions.length > 0 && el("div", {}, versions > 1 ? "Conditions in at least one permit: " : "Permit conditions: ", el("bdi", {}, [...conditions, ...rest(dataSet.conditions_count, conditions)].join("; "))),
  ];
}

function box(dataSet) {
  const link = { class: "box", href: `#/why/${dataSet.actuation}`, tabindex: "-1", title: visible(dataSet.asset) };
  return el("a", link, codeName(pathOf(dataSet.asset)), el("span", {}, versionsOf(dataSet)), el("span", {}, findings(dataSet)));
}

/** The lines on the arrow into a data set. A source that was allowed in full has no arrow. */
function arrowLabel(dataSet, drawn) {
  const { inputs, modes, versions, conditions_count: conditions } = dataSet;
  const [mode] = modesOf(dataSet);
  const cut = inputs.filter((input) => !drawn.has(input)).length;
  const details = [
    modes[mode] < versions && `in${share(modes[mode], versions)}`,
    ...dataSet.left_out.flatMap(({ evidence, in_all, columns, count }) => [
      ...EVIDENCE[evidence][0].split("\n"),
      !in_all && "in some versions",
      ...columns.slice(0, ON_ARROW_MAX).map(codeName),
      count > ON_ARROW_MAX && `and ${count - ON_ARROW_MAX} more`,
    ]),
    conditions > 0 && counted(conditions, "condition"),
    cut > 0 && `${counted(cut, "input")} not shown`,
  ].filter(Boolean);
  const isPlainSource = mode === "execute" && inputs.length + details.length === 0;
  return isPlainSource ? [] : [outcome(mode), ...details];
}
