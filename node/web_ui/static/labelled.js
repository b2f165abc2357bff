// A few labelled facts, with which a request or a result opens.

import { codeName, el, facts } from "./dom.js";

/** A part of a line: our own words, an element, `{ name }` for a text that somebody else chose, or a list of parts. */
export const spoken = (part) => (Array.isArray(part) ? part.map(spoken) : part instanceof Node || part?.name === undefined ? part : codeName(part.name));

/** Rows of `{ label, lines }`. Each line is a paragraph, and a row without lines is left out. */
export function labelledFacts(rows) {
  const shown = rows.map(({ label, lines }) => [label, ...lines.filter(Boolean).map((line) => el("p", {}, spoken(line)))]);
  return facts(...shown.filter((row) => row.length > 1));
}

/** Render the same rows as a card, of which a page can have only one. */
export const labelled = (rows) => el("section", { class: "card labelled", "aria-label": "Summary" }, labelledFacts(rows));
