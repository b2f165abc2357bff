// Commands that the page prints. If the node has several coalitions, they name the one that is shown.

import { el } from "./dom.js";

let shown;

/** Remember the coalition that is shown, as `/api/coalitions` lists it; nothing if the node has only one. */
export function showing(coalition) {
  shown = coalition;
}

export const inCoalition = () => (shown ? ` in the coalition ${shown.name}` : "");

export function command(text) {
  const begin = shown?.commands.map((each) => `comity ${each}`).find((each) => `${text} `.startsWith(`${each} `));
  const lacks = begin && !text.includes(" --coalition ");
  return el("code", {}, lacks ? `${begin} --coalition ${shown.option}${text.slice(begin.length)}` : text);
}
