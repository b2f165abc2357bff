// Elements from plain values. Every text is set as text: what records hold is written by others, and never read as HTML.

// What cannot be seen is shown as an escape, as the commands do: it could turn the direction of reading, or hide.
const UNSEEN = /[\p{C}\p{Zl}\p{Zp}\p{Default_Ignorable_Code_Point}\u2800\u{13441}\u{13442}\u{16fe4}\u{1d159}]|(?! )\p{Zs}/gu;

const escaped = (each) => `\\u{${each.codePointAt(0).toString(16)}}`;

// Records write a part of an asset's name in base64url if it has other characters than these (docs/spec/names.md).
const PLAIN_PART = /^(?:\*\*?|\w(?:[\w.-]*\w)?)$/;
const SPELLED_PART = /(?<![\w.-])_u-([\w-]+)_(?![\w.-])/g;

function asWritten(spelled, encoded) {
  try {
    const bytes = atob(encoded.replace(/-/g, "+").replace(/_/g, "/"));
    const again = btoa(bytes).replace(/\+/g, "-").replace(/\//g, "_").replace(/=/g, "");
    const part = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(Uint8Array.from(bytes, (each) => each.charCodeAt(0)));
    return again !== encoded || part.includes("/") || PLAIN_PART.test(part) ? spelled : part;
  } catch {
    return spelled;
  }
}

/** A text as people read it: assets have the names that people gave them, and nothing is hidden. */
export function visible(value) {
  return String(value).replace(SPELLED_PART, asWritten).replace(UNSEEN, escaped);
}

/** An element. `attributes` are set as they are; `on` holds listeners; children are texts, elements, lists, or null. */
export function el(name, attributes = {}, ...children) {
  return completed(document.createElement(name), attributes, children);
}

/** An element of a drawing, from the same arguments. */
export function shape(name, attributes = {}, ...children) {
  return completed(document.createElementNS("http://www.w3.org/2000/svg", name), attributes, children);
}

function completed(made, attributes, children) {
  for (const [key, value] of Object.entries(attributes)) {
    if (key === "on") for (const [event, does] of Object.entries(value)) made.addEventListener(event, does);
    else if (value === true) made.setAttribute(key, "");
    else if (value !== false && value !== null && value !== undefined) made.setAttribute(key, String(value));
  }
  fill(made, children);
  return made;
}

function fill(parent, children) {
  for (const child of children.flat(Infinity)) {
    if (child === null || child === undefined || child === false) continue;
    parent.append(child instanceof Node ? child : visible(child));
  }
}

/**
 * Put other children into an element. The keyboard stays where it was, open parts stay open, and scrolled parts keep their place.
 * If the element with the focus is gone, the title gets the focus.
 */
export function replace(parent, ...children) {
  const focused = document.activeElement;
  const losesFocus = parent.contains(focused) || focused?.closest("[hidden]");
  const twins = () => [...parent.querySelectorAll(focused.localName)].filter((each) => each.href === focused.href);
  const place = losesFocus ? twins().indexOf(focused) : -1;
  const caret = focused?.selectionStart;
  const open = new Set(Array.from(parent.querySelectorAll("details[open]"), (each) => each.id));
  const scrolled = Array.from(parent.querySelectorAll("[role=region][id]"), (each) => [each.id, each.scrollLeft]);
  const fresh = document.createDocumentFragment();
  fill(fresh, children);
  for (const each of fresh.querySelectorAll("details")) if (each.id && open.has(each.id)) each.open = true;
  parent.replaceChildren(fresh);
  for (const [name, left] of scrolled) document.getElementById(name)?.scrollTo(left, 0);
  if (!losesFocus) return;
  // A button is only found by its id: another button in its place could sign something else.
  const again = focused.id ? document.getElementById(focused.id) : focused.localName !== "button" && twins()[place];
  const stays = again && parent.contains(again);
  if (stays) again.focus({ preventScroll: true });
  if (!stays || document.activeElement !== again) document.getElementById("title")?.focus({ preventScroll: true });
  else if (typeof caret === "number") again.setSelectionRange?.(caret, caret);
}

/** A time of a record, in whole seconds since 1970, in the reader's own clock. */
export function time(seconds) {
  const moment = new Date(seconds * 1000);
  const words = moment.toLocaleString(undefined, { dateStyle: "medium", timeStyle: "short" });
  return el("time", { datetime: moment.toISOString() }, words);
}

/** A name that somebody chose, as code. Its frame and its own direction keep it apart from our words. */
export function codeName(value) {
  return el("code", { class: "named", dir: "auto" }, value);
}

/** A free text of somebody's, apart from ours by its own direction and in quotes, which it cannot close itself. */
export function quoted(value) {
  return el("bdi", { class: "quoted" }, document.createTextNode(paired(visible(value))));
}

/** A text in which quotation marks without a partner are escapes. English pairs stay, and so do German and Polish ones. */
function paired(text) {
  const signs = [...text];
  const open = [];
  signs.forEach((sign, i) => {
    const closes = sign === "\u201d" || (sign === "\u201c" && signs[open.at(-1)] === "\u201e");
    if (closes && open.length) open.pop();
    else if (closes) signs[i] = escaped(sign);
    else if (sign === "\u201c" || sign === "\u201e") open.push(i);
  });
  for (const i of open) signs[i] = escaped(signs[i]);
  return signs.join("");
}

/** An id or a digest, shortened for the eye; the whole of it is in the title. */
export function id(value) {
  return el("code", { class: "id", title: value }, value.slice(0, 16));
}

/** Pairs of what and value; a value is a text, an element or a list. */
export function facts(...pairs) {
  return el(
    "dl",
    { class: "facts" },
    pairs.filter(Boolean).map(([what, ...value]) => el("div", {}, el("dt", {}, what), el("dd", {}, ...value))),
  );
}

export function list(items, attributes = {}) {
  return items.length ? el("ul", attributes, items.map((each) => el("li", {}, each))) : null;
}

/** A table in a region that the keyboard can scroll. With `stacks`, a narrow screen shows the cells of a row below each other. */
export function table(key, label, heads, rows, { stacks = false } = {}) {
  const head = el("tr", {}, heads.map((each) => el("th", { scope: "col" }, each)));
  const body = rows.map((cells) => el("tr", {}, cells.map((cell, i) => el("td", { "data-label": stacks && i > 0 && heads[i] }, cell))));
  const region = { id: key, class: stacks ? "wide stacks" : "wide", tabindex: "0", role: "region", "aria-label": label };
  return el("div", region, el("table", {}, el("thead", {}, head), el("tbody", {}, body)));
}

// Each character by itself: a cell is never the name of an asset.
export const cell = (text) => (text === null ? el("em", { class: "quiet" }, "NULL") : el("bdi", { class: "cell" }, new Text([...text].map(visible).join(""))));

const PAGE_ROWS = 200;

/** A table that draws `cells(row)` for some rows at a time, from the row `place.first` on. */
export function pagedTable(key, label, heads, rows, cells, place, again) {
  const { first } = place;
  const end = Math.min(rows.length, first + PAGE_ROWS);
  const turn = (name, to) => el("button", { id: `${key}-${name}`, on: { click: () => { place.first = to; again(`${key}-rows`); } } }, `${name} rows`);
  const count = el("strong", { id: `${key}-rows`, tabindex: "-1" }, `Rows ${(first + 1).toLocaleString()} to ${end.toLocaleString()} of ${rows.length.toLocaleString()}`);
  return [
    rows.length > PAGE_ROWS && el("p", { class: "actions" }, count, end < rows.length && turn("Next", end), first > 0 && turn("Previous", first - PAGE_ROWS)),
    table(key, label, heads, rows.slice(first, end).map(cells)),
    end < rows.length && el("p", {}, `Remaining rows: ${(rows.length - end).toLocaleString()}.`),
  ];
}

/** What only some readers need: closed at first. */
export function folded(key, title, ...children) {
  return el("details", { id: `more-${key}`, class: "more" }, el("summary", { id: `more-${key}-summary` }, title), ...children);
}

/** Lists of items by their key, as `Map.groupBy`, which Safari has since 17.4. */
export function grouped(items, keyOf) {
  const groups = new Map();
  for (const each of items) {
    const key = keyOf(each);
    if (groups.has(key)) groups.get(key).push(each);
    else groups.set(key, [each]);
  }
  return groups;
}

/** A time as an input of the browser takes it, in the reader's own clock. */
export function localInput(seconds) {
  const moment = new Date(seconds * 1000);
  const shifted = new Date(moment.getTime() - moment.getTimezoneOffset() * 60_000);
  return shifted.toISOString().slice(0, 16);
}
