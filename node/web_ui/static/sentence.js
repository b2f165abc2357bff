// The names of requesters, data sets and roles, for people who are new to Comity.

import { codeName, grouped } from "./dom.js";

const KINDS = new Map([["agent", "Agent "], ["person", "User "]]);
const NAMED_MAX = 3;
const PREVIEW = "preview/";
const OF_QUESTION = /^([^/]+)\/_(answers|pooled)\/([^/]+)\/[0-9a-f]{16}-([0-9a-f]{16})$/;

/** The asset that an extract is of; empty for any other asset. */
export const sourceOf = (asset) => /^[^/]+\/_extracts\/(.+)$/s.exec(asset)?.[1] ?? "";

export const counted = (count, one, many = `${one}s`) => `${count.toLocaleString()} ${count === 1 ? one : many}`;

/** Append a period to a message from the node, unless it already ends a sentence. */
export const withPeriod = (text) => (/[.!?]$/.test(text) ? text : `${text}.`);

/** Format an error's message, followed by its hint if there is one. */
export const formatError = ({ message, hint }) => (hint ? `${withPeriod(message)} ${hint}` : message);

/** Things in a row: "a, b, and c"; of more than `most` the first, and how many more there are. */
export function row(items, most = Infinity) {
  const rest = items.length - most;
  const shown = rest > 0 ? [...items.slice(0, most), `${rest} more`] : items;
  const conjunction = shown.length > 2 ? ", and " : " and ";
  return shown.map((each, i) => [i === 0 ? "" : i === shown.length - 1 ? conjunction : ", ", each]);
}

/** Who asks, approves or declines, by the SPIFFE id. The name of an automation tells people nothing. */
export function subject(id, kind = "") {
  const [, home, name] = /^spiffe:\/\/([^/]+)\/(.+)$/s.exec(id) || [];
  if (!name) return codeName(id);
  return kind === "automation" ? `An automated pipeline at ${home}` : [KINDS.get(kind) || "", codeName(name), " at ", home];
}

/**
 * Data sets that are made, without the name of the organization that makes them. An asset can be listed more than once,
 * each time with other partitions.
 */
export function made(assets, member, realm = "production") {
  const named = [...grouped(assets, (each) => each.asset)].map(([asset, groups]) => {
    const [, writer, kind, table, question] = OF_QUESTION.exec(asset) || [];
    if (kind && writer === member) return [kind === "answers" ? "the site response to query " : "the pooled results of query ", codeName(question), " (table ", codeName(table), ")"];
    const whole = sourceOf(asset) || asset;
    const name = whole.startsWith(`${member}/`) ? whole.slice(member.length + 1) : whole;
    const items = groups.reduce((sum, each) => sum + each.items, 0);
    const part = groups[0].partitions[0];
    return [sourceOf(asset) ? "an extract of " : "", codeName(name), items > 1 ? ` (${items} partitions)` : part ? [" (partition ", codeName(part), ")"] : ""];
  });
  return [row(named, NAMED_MAX), realm.startsWith(PREVIEW) ? [" as a preview (", codeName(realm.slice(PREVIEW.length)), ")"] : ""];
}

/** The roles whose approval is missing. Needs are those of the last vote, and an approval can be newer. */
export function roles(needs, approvals = []) {
  const given = new Set(approvals.filter((each) => each.state === "counts").flatMap((each) => each.classes));
  return [...new Set(needs.filter((each) => each.code === "approval").map((each) => each.parameters.class))].filter((each) => !given.has(each));
}

/** A request in a list: who wants to make what, and for which purpose. A step for which nobody could be asked has no requester. */
export function sentence({ requester, requester_kind, member, assets, purpose, realm, open, adoption }) {
  return [
    requester ? [subject(requester, requester_kind), requester.startsWith(`spiffe://${member}/`) ? "" : `, on behalf of ${member},`] : member,
    open ? " wants to " : " asked to ",
    adoption ? "adopt the existing data of " : "create ",
    made(assets, member, realm),
    purpose ? [" for the purpose ", codeName(purpose), "."] : ".",
  ];
}
