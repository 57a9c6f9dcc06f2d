// Keeps a key from starting beside a handler that has outlived its sidecar. Each sidecar orders its
// own calls, but a new one knows nothing of those of its predecessor.

import type { Sidecar } from "./sidecar.js";

/** The messages that a running handler keeps waiting. */
export interface Scope {
  stream: string;
  group: string;
  shard: number;
  /** `null` stands for the whole shard. */
  key: string | null;
}

const running = new Map<Sidecar, Set<Scope>>();

function overlap(first: Scope, second: Scope): boolean {
  if (first.stream !== second.stream || first.group !== second.group) return false;
  return first.key === null || second.key === null ? first.shard === second.shard : first.key === second.key;
}

/**
 * Records a call of `sidecar` with a scope for each message, and returns the function that ends it.
 *
 * Returns `undefined` if the call must wait for one of another sidecar.
 */
export function beginCall(sidecar: Sidecar, added: Scope[]): (() => void) | undefined {
  for (const [other, scopes] of running) {
    if (other === sidecar) continue;
    if ([...scopes].some((held) => added.some((scope) => overlap(held, scope)))) return undefined;
  }
  const scopes = running.get(sidecar) ?? new Set();
  running.set(sidecar, scopes);
  for (const scope of added) scopes.add(scope);
  return () => {
    for (const scope of added) scopes.delete(scope);
    if (scopes.size === 0) running.delete(sidecar);
  };
}
