import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

const TIMEOUT_MS = 55_000;

export const withLease = (seconds: number) =>
  `[coordination]\nheartbeat-interval = "200ms"\nmember-lease-ttl = "${seconds}s"\nmutex-ttl = "1s"`;
/** The lease is so long that only a leave or a will can move a shard within a test. */
export const LONG_LEASE = '[coordination]\nheartbeat-interval = "200ms"\nmember-lease-ttl = "1m"';

/** Returns the first result of `condition` that is truthy. */
export async function waitFor<T>(condition: () => T | Promise<T>): Promise<NonNullable<T>> {
  const deadline = performance.now() + TIMEOUT_MS;
  for (;;) {
    const result = await condition();
    if (result) return result;
    assert.ok(performance.now() < deadline, `timed out waiting for ${condition}`);
    await sleep(5);
  }
}

export function childrenOf(pid: number): number[] {
  return readFileSync(`/proc/${pid}/task/${pid}/children`, "utf8").split(" ").filter(Boolean).map(Number);
}

export function sidecarsOf(pid: number): number[] {
  return childrenOf(pid).filter((child) =>
    readFileSync(`/proc/${child}/cmdline`, "utf8").includes("--child"),
  );
}

/** A zombie counts as ended, because the PID 1 of a container may never reap it. */
export function hasEnded(pid: number): boolean {
  try {
    return /^State:\s+Z/m.test(readFileSync(`/proc/${pid}/status`, "utf8"));
  } catch {
    return true;
  }
}

export async function readGroup(coordinator: string, stream = "orders", group = "billing") {
  const response = await fetch(
    `${coordinator}/coord/v1/monitoring/streams/${stream}/groups/${group}/members`,
  );
  type Member = { memberId: string; state: string; hasWill?: boolean; termination?: string };
  return (await response.json()) as { members: Member[] };
}

/** Returns the state of each blocked key. */
export async function readKeyStates(coordinator: string): Promise<string[]> {
  const response = await fetch(`${coordinator}/coord/v1/monitoring/streams/orders/groups/billing/pending`);
  const { keys } = (await response.json()) as { keys: { state: string }[] };
  return keys.map(({ state }) => state);
}
