// Describes whatever a handler throws.

import { inspect } from "node:util";

/** An error's causes are followed this far, in case they have a cycle. */
const MAX_CAUSES = 16;
/** A description lists this many members of an error, and the members of this many errors. */
const MAX_MEMBERS = 16;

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

/** Describes an error and its causes in one line. */
export function describeChain(error: unknown, listed = new Set<unknown>()): string {
  const links = causesOf(error).map((link) => describe(link, listed));
  return links.join(": ");
}

/** Describes an error and the errors within it. `listed` has those whose members need no second list. */
export function describe(error: unknown, listed = new Set<unknown>()): string {
  // `instanceof` would miss the errors of another realm, such as those of Node's modules under Jest.
  const { name, message } = Object(error) as Partial<Error>;
  if (typeof name !== "string" || typeof message !== "string") {
    return typeof error === "string" ? error : inspect(error, { breakLength: Infinity });
  }
  const summary = message ? `${name}: ${message}` : name;
  const members = membersOf(error as Error);
  if (members.length === 0 || listed.has(error) || listed.size === MAX_MEMBERS) return summary;
  listed.add(error);
  const texts = members.slice(0, MAX_MEMBERS).map((member) => describeChain(member, listed));
  if (members.length > MAX_MEMBERS) texts.push(`and ${members.length - MAX_MEMBERS} more`);
  return `${summary} [${texts.join("; ")}]`;
}

/** Leaves out the `errors` of other classes, such as those of validators, which can quote the payload. */
function membersOf(error: Error & Partial<AggregateError & SuppressedError>): unknown[] {
  // `using` throws this if both its block and the disposal fail.
  if (error.name === "SuppressedError") return [error.suppressed, error.error];
  const isAggregate = error.name === "AggregateError" || error instanceof AggregateError;
  return isAggregate && Array.isArray(error.errors) ? error.errors : [];
}
