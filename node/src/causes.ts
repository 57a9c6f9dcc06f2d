// Describes whatever a handler throws.

import { inspect } from "node:util";

/** An error's causes are followed this far, in case they have a cycle. */
const MAX_CAUSES = 16;

/** Returns the error, followed by its causes. */
export function causesOf(error: unknown): unknown[] {
  const chain = [error];
  while (chain.length < MAX_CAUSES) {
    const cause = (chain.at(-1) as { cause?: unknown } | null | undefined)?.cause;
    if (cause === undefined) break;
    chain.push(cause);
  }
  return chain;
}

export function describe(error: unknown): string {
  // `instanceof` would miss the errors of another realm, such as those of Node's modules under Jest.
  const { name, message } = Object(error) as Partial<Error>;
  if (typeof name === "string" && typeof message === "string") return message ? `${name}: ${message}` : name;
  return typeof error === "string" ? error : inspect(error, { breakLength: Infinity });
}
