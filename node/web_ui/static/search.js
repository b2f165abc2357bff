// @ts-check
// The Overview's search box, which finds recipients and columns, and passes any other name to the Why page.

import { columnPathOf } from "./column_path.js";
import { linkToDisclosures } from "./disclosure_rows.js";
import { codeName, el, list, visible } from "./dom.js";
import { linkToExport, linkToRecipient } from "./feeds.js";
import { loadOverview, renderHeading, shortenAsset } from "./overview_data.js";
import { assetName } from "./overview_tables.js";

/** @import { Json } from "./overview_data.js" */

const RESULTS_MAX = 100;

/** @type {(data: Json, text?: string) => Node} */
export function renderSearch(data, text = "") {
  const label = "Find a recipient, asset, column, or run";
  const input = el("input", {
    id: "find",
    type: "search",
    required: true,
    placeholder: label,
    "aria-label": label,
  });
  // An update replaces the page, so keep what the reader has typed.
  input.value = /** @type {HTMLInputElement | null} */ (document.getElementById("find"))?.value ?? text;
  /** @param {Event} event */
  const submit = (event) => {
    event.preventDefault();
    const name = input.value.trim();
    const isAsset = data.assets.some((/** @type {Json} */ { asset }) => shortenAsset(data, asset) === name);
    const found = findMatches(data, name);
    const hasMatches = found.Recipients.length + found.Columns.length > 0;
    const view = hasMatches || (!isAsset && found.Assets.length > 0) ? "search" : "why";
    location.hash = `#/${view}/${encodeURIComponent(name)}`;
  };
  return el("form", { role: "search", on: { submit } }, input);
}

/** @type {(text: string, reload: () => void) => Promise<Json>} */
export async function searchPage(text, reload) {
  const data = await loadOverview("", reload);
  const sections = Object.entries(findMatches(data, text))
    .filter(([, results]) => results.length)
    .map(([title, results]) => {
      const omitted =
        results.length > RESULTS_MAX && el("p", {}, `${results.length - RESULTS_MAX} more not shown.`);
      const id = `found-${title.toLowerCase()}`;
      return el(
        "section",
        { class: "card", id },
        el("h2", {}, title),
        list(results.slice(0, RESULTS_MAX)),
        omitted,
      );
    });
  const isPartial = data.assets_count > data.assets.length;
  const why = el("a", { href: `#/why/${encodeURIComponent(text)}` }, "Look it up as an asset, run, or ID");
  const footer = el(
    "p",
    {},
    isPartial && `Only exports and ${data.assets.length} of the assets were searched. `,
    why,
  );
  const heading = renderHeading("Search", data, renderSearch(data, text));
  return {
    title: "Search",
    data,
    content: [heading, sections.length ? sections : el("p", {}, "Nothing matches."), footer],
  };
}

/** @type {(data: Json, text: string) => Record<string, unknown[]>} */
function findMatches(data, text) {
  /** @param {string} name */
  const matches = (name) => visible(name).toLowerCase().includes(text.toLowerCase());
  /** @type {{ recipients: Json[], disclosures: Json[], assets: Json[], exports: Json[] }} */
  const { recipients, disclosures, assets, exports } = data;

  const published = recipients.filter((each) => [each.key, each.name, each.to].some(matches));
  const others = disclosures.filter((row) => !row.recipient_key && matches(row.recipient));
  const otherLinks = [...new Set(others.map((row) => row.recipient))].map((recipient) =>
    el("a", { href: linkToDisclosures({ recipient }) }, el("bdi", {}, recipient)),
  );

  // An export's page also shows the columns that it withholds.
  const columns = [];
  for (const entry of exports) {
    for (const name of listExportColumns(entry).filter(matches)) {
      columns.push([codeName(name), " in the export ", linkToExport(data, entry.asset)]);
    }
  }
  const exported = new Set(exports.map((entry) => entry.asset));
  for (const { asset, names, partition } of assets.filter((entry) => !exported.has(entry.asset))) {
    for (const name of names.filter(matches)) {
      columns.push([
        el("a", { href: columnPathOf(asset, name, partition) }, codeName(name)),
        " in ",
        assetName(data, asset),
      ]);
    }
  }

  const names = [...new Set([...exported, ...assets.map((entry) => entry.asset)])];
  return {
    Recipients: [...published.map((each) => linkToRecipient(each)), ...otherLinks],
    Assets: names
      .filter((asset) => matches(shortenAsset(data, asset)))
      .map((asset) => el("a", { href: `#/why/${encodeURIComponent(asset)}` }, assetName(data, asset))),
    Columns: columns,
  };
}

/** @type {(entry: Json) => string[]} */
export function listExportColumns({ recorded, columns }) {
  return [...new Set([...(recorded?.names ?? []), ...Object.values(columns).flat()])];
}
