// The layout of a lineage: a lane for each organization, and each data set to the right of its inputs.

import { el, grouped, shape } from "./dom.js";

const DRAWN_MAX = 24;
const INPUTS_MAX = 5; // that one data set adds to the drawing
const BOX = { width: 148, height: 64 };
const LABEL = { width: 152, top: 26, line: 19 }; // as `.step` in the style sheet
const BEND = 42; // between a box and the next label: arrows change rows only here
const PAD = 14;
const HEAD = 32;
const PITCH = BOX.width + BEND + LABEL.width;

/** The data sets to draw, by name. Each has a path to the first. */
export function nearest(assets) {
  const all = new Map(assets.map((dataSet) => [dataSet.asset, dataSet]));
  const drawn = new Map([[assets[0].asset, assets[0]]]);
  for (const { inputs } of drawn.values()) {
    const fresh = inputs.filter((name) => all.has(name) && !drawn.has(name));
    for (const name of fresh.slice(0, Math.min(INPUTS_MAX, DRAWN_MAX - drawn.size))) drawn.set(name, all.get(name));
  }
  return drawn;
}

/** The drawing. `box` gives the element of a data set, and `label` the lines on the arrow in which its inputs join. */
export function lanes(drawn, box, label) {
  const steps = distances(drawn);
  const deepest = Math.max(...steps.values());
  const cells = [...drawn.values()].map((dataSet) => ({ dataSet, lines: label(dataSet), x: PAD + (deepest - steps.get(dataSet.asset)) * PITCH }));
  const indent = cells.some(({ x, lines }) => x === PAD && lines.length) ? LABEL.width : 0;
  for (const cell of cells) cell.x += indent;
  const bands = stack(cells);
  const [width, height] = [cells[0].x + BOX.width + PAD, bands.at(-1).bottom];
  const names = shape("g", {}, bands.map(({ member, top }) => shape("text", { class: "lane-name", x: PAD, y: top + 21 }, member)));
  const drawing = shape(
    "svg",
    { width, height, viewBox: `0 0 ${width} ${height}`, "aria-hidden": "true" },
    bands.map(({ top, bottom }) => shape("rect", { class: "lane", y: top, width, height: bottom - top, rx: 8 })),
    cells.map((to) => cells.filter((from) => to.dataSet.inputs.includes(from.dataSet.asset)).map((from) => connection(from, to))),
    cells.filter(({ lines }) => lines.length).map(arrow),
    cells.map(({ dataSet, x, y }) => shape("foreignObject", { x, y, ...BOX }, box(dataSet))),
    names,
  );
  const scroll = () => names.setAttribute("transform", `translate(${region.scrollLeft})`);
  const region = el("div", { class: "wide", id: "drawing", tabindex: "0", role: "region", "aria-label": "Lineage diagram. The list below contains the same information.", on: { scroll } }, drawing);
  // The data set itself is at the right end. A drawing that is shown again keeps its place.
  if (!document.getElementById("drawing")) requestAnimationFrame(() => { region.scrollLeft = region.scrollWidth; });
  return region;
}

/** The longest path from each data set to the first. A cycle through an older version adds nothing. */
function distances(drawn) {
  const forward = new Map();
  const order = [];
  const visit = (name, above) => {
    forward.set(name, drawn.get(name).inputs.filter((input) => drawn.has(input) && !above.has(input)));
    for (const input of forward.get(name)) if (!forward.has(input)) visit(input, new Set(above).add(input));
    order.unshift(name);
  };
  const [first] = drawn.keys();
  visit(first, new Set([first]));
  const steps = new Map(order.map((name) => [name, 0]));
  for (const name of order) for (const input of forward.get(name)) steps.set(input, Math.max(steps.get(input), steps.get(name) + 1));
  return steps;
}

const labelHeight = (lines) => LABEL.top + lines.length * LABEL.line;

/** Give each cell its `y` and the `floor` of its row, and return the lanes. The first cell's lane is the second, near the top. */
function stack(cells) {
  const members = [...grouped(cells, ({ dataSet }) => dataSet.member)];
  members.splice(1, 0, members.shift());
  let y = 0;
  return members.map(([member, own], lane) => {
    const top = lane ? y + PAD / 2 : 0;
    const columns = grouped(own, ({ x }) => x);
    y = top + HEAD;
    for (const row of grouped(own, (cell) => columns.get(cell.x).indexOf(cell)).values()) {
      const floor = y + Math.max(BOX.height, ...row.map(({ lines }) => labelHeight(lines)));
      for (const cell of row) Object.assign(cell, { y, floor });
      y = floor + PAD;
    }
    return { member, top, bottom: y };
  });
}

/** The line from an input to an arrow. It passes other columns below the input's row, so that it touches no box. */
function connection(from, to) {
  const [x, y, endX, endY] = [from.x + BOX.width, from.y + BOX.height / 2, to.x - LABEL.width, to.y + BOX.height / 2];
  const bend = (left, begin, end) => `C${left + BEND / 2} ${begin} ${left + BEND / 2} ${end} ${left + BEND} ${end}`;
  const below = from.floor + 3 + (Math.floor(from.x / PITCH) % 3) * 4;
  const around = endX > x ? `${bend(x, y, below)}H${endX - BEND}${bend(endX - BEND, below, endY)}` : `h${PAD / 2}V${below}H${endX - PAD / 2}V${endY}H${endX}`;
  return shape("path", { class: "way", d: `M${x} ${y}${endX - x === BEND ? bend(x, y, endY) : around}` });
}

function arrow({ x, y, lines }) {
  const [left, middle] = [x - LABEL.width, y + BOX.height / 2];
  return [
    shape("path", { class: "way", d: `M${left} ${middle}H${x - 4}` }),
    shape("path", { class: "tip", d: `M${x} ${middle}l-9 -5v10z` }),
    shape("foreignObject", { x: left, y, width: LABEL.width - 6, height: labelHeight(lines) }, el("div", { class: "step" }, lines.map((line) => el("div", {}, line)))),
  ];
}
