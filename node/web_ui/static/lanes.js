// The layout of a lineage: a lane for each organization, and each data set to the right of its inputs.

import { el, grouped, shape } from "./dom.js";

const DRAWN_MAX = 24;
const INPUTS_MAX = 5; // that one data set adds to the drawing
const BOX = { width: 148, height: 64 };
const LABEL = { width: 152, top: 26, line: 19 }; // as `.step` in the style sheet
const BEND = 42; // between a box and the next label: arrows change rows only here
const PAD = 14;
const HEAD = 32;
const EDGE = { width: 128, line: 20 }; // the labeled end of an edge that has its own arrow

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

/**
 * The drawing. `box` gives the element of a data set, and `label` the lines on the arrow in which its inputs join.
 * With `edge`, each input has its own arrow instead, labeled `edge(from, to)`. `size` is the minimum size of a box.
 */
export function lanes(drawn, box, label, { size = BOX, edge = null } = {}) {
  const pitch = size.width + BEND + (edge ? EDGE : LABEL).width;
  const steps = distances(drawn);
  const deepest = Math.max(...steps.values());
  const cells = [...drawn.values()].map((dataSet) => ({ dataSet, ...size, pitch, lines: label(dataSet), x: PAD + (deepest - steps.get(dataSet.asset)) * pitch }));
  const inputsOf = (to) => cells.filter((from) => to.dataSet.inputs.includes(from.dataSet.asset));
  if (edge) for (const cell of cells) cell.height = Math.max(cell.height, (inputsOf(cell).length + 1) * EDGE.line);
  const indent = cells.some((cell) => cell.x === PAD && (edge ? inputsOf(cell) : cell.lines).length) ? LABEL.width : 0;
  for (const cell of cells) cell.x += indent;
  const bands = stack(cells);
  const [width, height] = [cells[0].x + size.width + PAD, bands.at(-1).bottom];
  const names = shape("g", {}, bands.map(({ member, top }) => shape("text", { class: "lane-name", x: PAD, y: top + 21 }, member)));
  const drawing = shape(
    "svg",
    { width, height, viewBox: `0 0 ${width} ${height}`, "aria-hidden": "true" },
    bands.map(({ top, bottom }) => shape("rect", { class: "lane", y: top, width, height: bottom - top, rx: 8 })),
    cells.map((to) => (edge ? labeledEdges(inputsOf(to), to, edge) : inputsOf(to).map((from) => connection(from, to.x - LABEL.width, to.y + to.height / 2)))),
    cells.filter(({ lines }) => lines.length).map(arrow),
    cells.map((cell) => shape("foreignObject", { x: cell.x, y: cell.y, width: cell.width, height: cell.height }, box(cell.dataSet))),
    names,
  );
  const scroll = () => names.setAttribute("transform", `translate(${region.scrollLeft})`);
  const region = el("div", { class: "wide", id: "drawing", "data-view": location.hash, tabindex: "0", role: "region", "aria-label": "Lineage diagram. The list below contains the same information.", on: { scroll } }, drawing);
  // The data set itself is at the right end. A drawing that is shown again keeps its place.
  if (document.getElementById("drawing")?.dataset.view !== location.hash) requestAnimationFrame(() => { region.scrollLeft = region.scrollWidth; });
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
      const floor = y + Math.max(...row.flatMap(({ height, lines }) => [height, labelHeight(lines)]));
      for (const cell of row) Object.assign(cell, { y, floor });
      y = floor + PAD;
    }
    return { member, top, bottom: y };
  });
}

/** The line from an input to an arrow. It passes other columns below the input's row, so that it touches no box. */
function connection(from, endX, endY) {
  const [x, y] = [from.x + from.width, from.y + from.height / 2];
  const bend = (left, begin, end) => `C${left + BEND / 2} ${begin} ${left + BEND / 2} ${end} ${left + BEND} ${end}`;
  const below = from.floor + 3 + (Math.floor(from.x / from.pitch) % 3) * 4;
  const around = endX > x ? `${bend(x, y, below)}H${endX - BEND}${bend(endX - BEND, below, endY)}` : `h${PAD / 2}V${below}H${endX - PAD / 2}V${endY}H${endX}`;
  return shape("path", { class: "way", d: `M${x} ${y}${endX - x === BEND ? bend(x, y, endY) : around}` });
}

const shaft = (left, x, y) => [shape("path", { class: "way", d: `M${left} ${y}H${x - 4}` }), shape("path", { class: "tip", d: `M${x} ${y}l-9 -5v10z` })];

/** Draw one labeled arrow from each input, in the inputs' vertical order so that the arrows rarely cross. */
function labeledEdges(inputs, to, edge) {
  const left = to.x - EDGE.width;
  return inputs.sort((a, b) => a.y - b.y || b.x - a.x).map((from, i) => {
    const y = to.y + (to.height * (i + 1)) / (inputs.length + 1);
    return [connection(from, left, y), shaft(left, to.x, y), shape("text", { class: "edge", x: to.x - 12, y: y - 5 }, edge(from.dataSet, to.dataSet))];
  });
}

function arrow({ x, y, height, lines }) {
  const left = x - LABEL.width;
  return [
    shaft(left, x, y + height / 2),
    shape("foreignObject", { x: left, y, width: LABEL.width - 6, height: labelHeight(lines) }, el("div", { class: "step" }, lines.map((line) => el("div", {}, line)))),
  ];
}
