// The dialog that evicts a member.

import { h, isolated } from "./dom.js";
import { adminPath, remove } from "./api.js";
import { confirmPlan } from "./changes.js";
import { shards } from "./format.js";

/** @param {Api.EvictResponse} response */
function describeEviction({ dryRun, heldShards, remainingMembers }) {
  const fenced = dryRun ? "The member would be fenced immediately." : "The member was fenced.";
  if (!heldShards.length) return h("p", {}, `${fenced} It owns no shards.`);
  const afterwards = remainingMembers === 0 ? "unowned until a consumer joins" : "reassigned";
  const hold = `Its ${shards(heldShards)} will be under a shard hold until its lease expires, then ${afterwards}.`;
  return h("p", {}, `${fenced} ${hold}`);
}

/**
 * @param {GroupContext} context
 * @param {string} memberId
 */
export function evict(context, memberId) {
  const { group } = context;
  /**
   * @param {object} body
   * @returns {Promise<Api.EvictResponse>}
   */
  const send = (body) => remove(adminPath(group, "members", memberId), body);
  confirmPlan(context, {
    title: ["Evict a member of ", isolated(group.name), " of ", isolated(group.stream)],
    text: [
      h("strong", { class: "name" }, memberId),
      " can rejoin, which may end the shard hold early. Stop its process if it keeps reading or must not rejoin.",
    ],
    action: "Evict",
    plan: send,
    send,
    show: describeEviction,
    report: describeEviction,
  });
}
