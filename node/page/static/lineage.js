// What a data set was made from, back through partners: a drawing of the nearest data sets, and a list of all.

import { el, list, quoted, shape, visible } from "./dom.js";
import { row } from "./sentence.js";
import { get } from "./server.js";
import { badge } from "./words.js";

const DRAWN_MAX = 40; // more cannot be told apart; the list has them
const NAMED_MAX = 6;
const BOX = { width: 168, height: 84 };
const GAP = { x: 40, y: 16 };

export async function lineage(name) {
  const said = await get("/api/lineage", { name });
  const drawn = said.assets.slice(0, DRAWN_MAX);
  const members = new Set(said.assets.slice(1).map((each) => each.member));
  const more = said.assets.length + said.assets_more - 1;
  return {
    title: "Lineage",
    data: said,
    content: [
      el("h1", { id: "title", tabindex: "-1" }, "Lineage of ", quoted(pathOf(said.asset)), said.partition ? [" (part ", quoted(said.partition), ")"] : null),
      el("p", { class: "lead" }, more ? `Made from ${more === 1 ? "one other data set" : `${more} other data sets`}, of ${members.size === 1 ? "one organization" : `${members.size} organizations`}.` : "Made from no other data set that the rules cover."),
      more ? figure(drawn) : null,
      said.assets.length > drawn.length ? el("p", { id: "not-drawn" }, `The drawing has the ${drawn.length} nearest data sets. The list has ${said.assets.length - drawn.length} more.`) : null,
      el("h2", {}, "Each data set"),
      list(said.assets.map(told), { id: "ancestors" }),
      said.assets_more ? el("p", {}, `${said.assets_more} more distant data sets are not listed.`) : null,
      said.older ? el("p", {}, "Older versions are not listed.") : null,
      said.unknown ? el("p", {}, `Your node does not know ${said.unknown === 1 ? "one version" : `${said.unknown} versions`} that this was made from. The nodes that have them are not online.`) : null,
    ],
  };
}

const pathOf = (asset) => asset.slice(asset.indexOf("/") + 1);

/** The decision on a data set, and later findings about it. */
function outcome(each) {
  return [
    each.modes.length ? badge(each.modes.includes("restrict") ? "restrict" : "execute") : null,
    each.wrong ? [" ", badge("barred", "invalidated")] : each.marked ? [" ", badge("marked")] : null,
  ];
}

const versions = ({ versions: count }) => (count === 1 ? "" : `${count} versions`);

function told(each) {
  // Partners may have data sets of one name.
  const made = each.inputs.map((input) => quoted(input.startsWith(`${each.member}/`) ? pathOf(input) : input));
  return [
    el("a", { href: `#/why/${each.actuation}`, id: `a-${each.actuation.slice(0, 16)}` }, el("bdi", { class: "asset" }, pathOf(each.asset))),
    ` of ${each.member} `,
    outcome(each),
    versions(each) && ` ${versions(each)}`,
    made.length ? [", made from ", row(made, NAMED_MAX)] : null,
  ];
}

function figure(assets) {
  const places = placed(assets);
  const width = Math.max(...[...places.values()].map(({ x }) => x)) + BOX.width;
  const height = Math.max(...[...places.values()].map(({ y }) => y)) + BOX.height;
  const arrows = assets.flatMap((each) => each.inputs.filter((input) => places.has(input)).map((input) => arrow(places.get(input), places.get(each.asset))));
  const drawing = shape(
    "svg",
    // The list says the same in words.
    { width, height, viewBox: `0 0 ${width} ${height}`, "aria-hidden": "true" },
    arrows,
    assets.map((each) => box(each, places.get(each.asset))),
  );
  const wide = el("div", { class: "wide", id: "drawing", tabindex: "0", role: "region", "aria-label": "Drawing of the lineage. The list below says the same." }, drawing);
  // The data set itself is at the right end. A drawing that is shown again keeps its place.
  if (!document.getElementById("drawing")) requestAnimationFrame(() => { wide.scrollLeft = wide.scrollWidth; });
  return wide;
}

/**
 * The place of each data set in the drawing: to the right of everything that it was made from. A data set can be made from an older
 * version of one that was made from it. Such a way back is drawn, and moves nothing.
 */
function placed(assets) {
  const inputs = new Map(assets.map((each) => [each.asset, each.inputs]));
  const forward = new Map();
  const order = [];
  const visit = (name, above) => {
    forward.set(name, inputs.get(name).filter((each) => inputs.has(each) && !above.has(each)));
    for (const each of forward.get(name)) if (!forward.has(each)) visit(each, new Set(above).add(each));
    order.unshift(name);
  };
  visit(assets[0].asset, new Set([assets[0].asset]));
  const steps = new Map(order.map((name) => [name, 0]));
  for (const name of order) for (const each of forward.get(name)) steps.set(each, Math.max(steps.get(each), steps.get(name) + 1));
  const columns = [];
  for (const name of order) (columns[steps.get(name)] ??= []).push(name);
  const tallest = Math.max(...columns.map((column) => column.length));
  const places = new Map();
  columns.forEach((column, step) => {
    // Beside what is made from it, so that few arrows cross.
    const middle = (name) => {
      const users = order.filter((each) => places.has(each) && forward.get(each).includes(name)).map((each) => places.get(each).y);
      return users.reduce((sum, each) => sum + each, 0) / (users.length || 1);
    };
    const sorted = column.map((name) => [name, middle(name)]).sort((one, other) => one[1] - other[1]);
    sorted.forEach(([name], i) => {
      const y = ((tallest - column.length) / 2 + i) * (BOX.height + GAP.y);
      places.set(name, { x: (columns.length - 1 - step) * (BOX.width + GAP.x), y });
    });
  });
  return places;
}

function arrow(from, to) {
  const [x, y, ex, ey] = [from.x + BOX.width, from.y + BOX.height / 2, to.x, to.y + BOX.height / 2];
  const bend = Math.max(GAP.x / 2, Math.abs(ex - x) / 2);
  return [
    shape("path", { class: "way", d: `M${x} ${y}C${x + bend} ${y} ${ex - bend} ${ey} ${ex - 4} ${ey}` }),
    shape("path", { class: "tip", d: `M${ex} ${ey}l-9 -5v10z` }),
  ];
}

function box(each, { x, y }) {
  const title = visible(`${each.asset}, ${versions(each) || "one version"}`);
  return shape(
    "foreignObject",
    { x, y, ...BOX },
    el(
      "a",
      { class: "box", href: `#/why/${each.actuation}`, tabindex: "-1", title },
      el("bdi", { class: "asset" }, pathOf(each.asset)),
      el("span", {}, each.member),
      el("span", {}, outcome(each), each.versions > 1 ? ` ×${each.versions}` : null),
    ),
  );
}
