// A proposal of the next epoch: what it changes, and who has signed it. The organization's key signs, and it is never here.

import { command } from "./commands.js";
import { el, facts, id, quoted, time } from "./dom.js";

export function proposalCard(each) {
  const key = each.draft.slice(0, 16);
  const newcomers = each.changes.filter((change) => change.what === "joins").map((change) => change.member);
  const signed = newcomers.filter((member) => each.signed.includes(member));
  const unsigned = newcomers.filter((member) => !signed.includes(member));
  const declined = Object.entries(each.declined);
  return el(
    "article",
    { class: "card", "aria-labelledby": `p-${key}` },
    el("h3", { id: `p-${key}` }, `${each.member} proposes: `, each.changes.map((change) => change.message).join("; ") || "no changes to members or rules", "."),
    each.reason ? el("p", {}, "Reason: ", quoted(each.reason)) : null,
    facts(
      ["Signed by", each.signed.join(", ") || "no one yet"],
      declined.length && ["Declined by", declined.map(([member, why]) => (why ? `${member} (${why})` : member)).join(", ")],
      ["Requires", `signatures from ${each.needed} members`, signed.length ? `. Signatures from these invitees do not count toward that number: ${signed.join(", ")}` : null, unsigned.length ? `. These invitees must also sign: ${unsigned.join(", ")}` : null],
      ["Expires", time(each.until)],
      ["Draft ID", id(each.draft)],
    ),
    each.state === "ballot" ? el("p", { class: "deed" }, "Enough members have signed this proposal. The nodes will now vote on adopting it automatically.") : null,
    each.awaited.length ? el("p", {}, `Too few nodes have participated so far. Waiting for: ${each.awaited.join(", ")}.`) : null,
    each.yours ? el("p", { class: "deed" }, "Your organization has not responded. The holder of your organization key can review and sign the proposal, starting with: ", command("comity coalition proposals")) : null,
  );
}
