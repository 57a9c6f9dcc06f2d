// Reads the state of a group from the monitoring API.

import { get, monitoringPath } from "./api.js";
import { observeStoreTime } from "./clock.js";

const MAX_ATTEMPTS = 3;

/**
 * @typedef {object} GroupState
 * @property {Api.Assignments} assignments
 * @property {Api.Members} members
 * @property {Api.ActorStatus} actor
 * @property {Api.GroupLag} flow
 * @property {Api.LagHistory | null} lagHistory Null if it could not be read.
 * @property {Api.OrderStatus | null} ordering Null if it could not be read.
 */

/**
 * Returns null if the metadata is unusable. A group whose writes are blocked has its persisted state.
 * @param {GroupName} group
 * @param {Api.GroupResponse} summary
 * @param {AbortSignal} signal
 * @returns {Promise<GroupState | null>}
 */
export async function readGroupState(group, summary, signal) {
  /**
   * @template T
   * @param {string[]} segments
   * @returns {Promise<T>}
   */
  const read = (...segments) => get(monitoringPath(group, ...segments), { signal });

  /** Retries if the metadata versions of the two responses differ. */
  async function readOwnership() {
    for (let attempt = 1; ; attempt += 1) {
      /** @type {[Api.Assignments, Api.Members]} */
      const [assignments, members] = await Promise.all([read("assignments"), read("members")]);
      observeStoreTime(Date.parse(members.readAt));
      if (assignments.metadataVersion === members.metadataVersion || attempt === MAX_ATTEMPTS)
        return { assignments, members };
    }
  }

  const persisted = summary.healthy ? null : await readOwnership().catch(() => null);
  if (!summary.healthy && !persisted?.assignments.blocked) return null;
  /**
   * @type {[Promise<Api.ActorStatus>, Promise<Api.GroupLag>, Promise<Api.LagHistory>,
   *   Promise<Api.OrderStatus>]}
   */
  const reads = [read("actor"), read("lag"), read("lag", "history"), read("ordering")];
  const [ownership, actor, flow, lagHistory, ordering] = await Promise.all([
    persisted ?? readOwnership(),
    reads[0],
    reads[1],
    reads[2].catch(() => null),
    reads[3].catch(() => null),
  ]);
  return { ...ownership, actor, flow, lagHistory, ordering };
}
