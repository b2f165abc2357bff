// A request in one sentence, for people who are new to Comity. Every part is true of any request, or says what is not known.

import { grouped, quoted } from "./dom.js";

const KINDS = new Map([["agent", "The agent "], ["person", "The person "]]);
const NAMED_MAX = 3;
const PREVIEW = "preview/";

/** The asset that an extract is of; empty for any other asset. */
export const sourceOf = (asset) => /^[^/]+\/_extracts\/(.+)$/s.exec(asset)?.[1] ?? "";

/** Things in a row: "a, b and c"; of more than `most` the first, and how many more there are. */
export function row(items, most = Infinity) {
  const rest = items.length - most;
  const shown = rest > 0 ? [...items.slice(0, most), `${rest} more`] : items;
  return shown.map((each, i) => [i === 0 ? "" : i === shown.length - 1 ? " and " : ", ", each]);
}

/** Who asks, approves or declines, by the SPIFFE id. The name of an automation tells people nothing. */
export function subject(id, kind = "") {
  const [, home, name] = /^spiffe:\/\/([^/]+)\/(.+)$/s.exec(id) || [];
  if (!name) return quoted(id);
  return kind === "automation" ? `An automated pipeline of ${home}` : [KINDS.get(kind) || "", quoted(name), " of ", home];
}

/**
 * Data sets that are made, without the name of the organization that makes them. An asset can be listed more than once,
 * each time with other partitions.
 */
export function made(assets, member, realm = "production") {
  const named = [...grouped(assets, (each) => each.asset)].map(([asset, groups]) => {
    const whole = sourceOf(asset) || asset;
    const name = whole.startsWith(`${member}/`) ? whole.slice(member.length + 1) : whole;
    const items = groups.reduce((sum, each) => sum + each.items, 0);
    const part = groups[0].partitions[0];
    return [sourceOf(asset) ? "an extract of " : "", quoted(name), items > 1 ? ` (${items} parts)` : part ? [" (part ", quoted(part), ")"] : ""];
  });
  return [row(named, NAMED_MAX), realm.startsWith(PREVIEW) ? [" as a preview (", quoted(realm.slice(PREVIEW.length)), ")"] : ""];
}

/** From whose data. Owners are the organizations that have a say over it. */
function sources({ inputs, inputs_more, requester, crossed = [] }) {
  const all = Object.values(inputs);
  const held = all.filter((each) => each.held);
  const owners = [...new Set(held.flatMap((each) => (each.owners.length ? each.owners : [each.member])))].sort();
  const names = [...new Set(held.map((each) => each.asset.slice(each.asset.indexOf("/") + 1)))].sort();
  const same = owners.length === 1 && requester.startsWith(`spiffe://${owners[0]}/`);
  const parts = [
    held.length && ["data of ", same ? "the same organization" : row(owners), " (", row(names.map(quoted), NAMED_MAX), ")"],
    held.length < all.length && "data that your node does not know",
    crossed.length && ["internal data of ", row(crossed)],
    inputs_more && "other data",
  ].filter(Boolean);
  return parts.length ? [" from ", row(parts)] : "";
}

/** The roles whose approval is missing. Needs are those of the last vote, and an approval can be newer. */
export function roles(needs, approvals = []) {
  const given = new Set(approvals.filter((each) => each.state === "counts").flatMap((each) => each.classes));
  return [...new Set(needs.filter((each) => each.code === "approval").map((each) => each.parameters.class))].filter((each) => !given.has(each));
}

/** Why the reader is asked, or for whom the request waits. */
function reason(wanted, you) {
  if (!wanted.length) return you ? ", and you are asked because an earlier approval no longer counts" : "";
  const named = [wanted.length > 1 ? "approvals in the roles " : "an approval in the role ", row(wanted.map(quoted))];
  return [you ? ", and you are asked because the rules require " : ", and the request waits for ", named];
}

/**
 * The sentence that says who wants to make what, from whose data, what for, who can read it, and why somebody is asked.
 *
 * asked: { requester, requester_kind, member, assets, inputs, inputs_more, purpose, realm, open }, where a step for which
 * nobody could be asked yet has neither requester nor inputs. `wanted` are the roles whose approval is missing, and `you`
 * is whether the reader's approval would help.
 */
export function sentence(asked, wanted = [], you = false) {
  const { requester, member, purpose, realm, open } = asked;
  const home = requester.startsWith(`spiffe://${member}/`);
  const kept = realm === `${PREVIEW}dry_run` ? "the result is checked and then deleted" : "it is not recorded who will be able to read the result";
  const readers = asked.assets.every((each) => sourceOf(each.asset)) ? "the requester can then query it" : kept;
  return [
    requester ? [subject(requester, asked.requester_kind), home ? "" : `, for ${member},`] : member,
    open ? " wants to make " : " wanted to make ",
    made(asked.assets, member, realm),
    asked.inputs ? sources(asked) : "",
    purpose ? [" for the purpose ", quoted(purpose)] : " for a purpose that is not stated yet",
    asked.inputs && !Object.keys(asked.inputs).length && !asked.crossed?.length ? ", and names no data that it reads" : "",
    open ? ["; ", readers, reason(wanted, you)] : "",
    ".",
  ];
}
