// Recognizes values that stand for unfinished work, such as an Observable that nobody has subscribed to.
// The checks go by shape, because `instanceof` would miss the values of other realms and libraries.

import { types } from "node:util";

/** A handler's result shows that its work may not have finished. */
export class UnfinishedWorkError extends TypeError {}

type Method = (...parts: never[]) => unknown;
type Lazy =
  | { subscribe: Method; pipe: Method }
  | IterableIterator<unknown>
  | { next: Method; throw: Method; [Symbol.asyncIterator]: Method };
type Work = Lazy | PromiseLike<unknown>;
type Collection<Item> = readonly Item[] | ReadonlySet<Item> | ReadonlyMap<unknown, Item>;
/** What the other branches of a handler commonly return. */
type Trivial = void | null | false;

/** The results in which {@link Finishing} looks for unfinished work. */
export type Suspect = Lazy | Collection<Work | Trivial | Collection<Work>> | Trivial;

/** `0 extends 1 & Item` holds only for `any`. */
type WorkIn<Item> = 0 extends 1 & Item
  ? never
  : Item extends Collection<infer Inner>
    ? WorkIn<Inner>
    : Extract<Item, Work>;

/**
 * A handler that does not return unfinished work. The compiler infers `Result`.
 *
 * For any result that is no {@link Suspect}, `Result` falls back to that constraint, and the handler is
 * accepted. A plain conditional type would reject the handlers whose result is a type parameter.
 */
export type Finishing<Argument, Result> = (
  ((argument: Argument) => Result | PromiseLike<Result>) | ((argument: Argument) => unknown)
) &
  (Suspect extends Result
    ? unknown
    : [WorkIn<Result>] extends [never]
      ? unknown
      : "a handler must await its work, not return an Observable, a generator or an array of promises");

/** A handler such as `() => totals.set(key, total)` returns the same growing `Map` or `Set` from every call. */
const acceptedCollections = new WeakSet<object>();

/** Throws `TypeError` unless a call of `handler` can run its body. */
export function checkHandler(handler: unknown): void {
  if (typeof handler !== "function") throw new TypeError("handler must be a function");
  if (types.isGeneratorFunction(handler)) throw new TypeError("handler must not be a generator function");
}

/**
 * Throws {@link UnfinishedWorkError} if the awaited result of a handler is unfinished work, or is an array,
 * `Set` or `Map` that holds some. Other objects are not searched, because an entity may refer to anything.
 */
export function checkResult(result: unknown): void {
  if (!isObject(result) || acceptedCollections.has(result)) return;
  let problem = describeUncalled(result);
  const values = new Set([result]);
  for (const value of values) {
    try {
      if (isCollection(value)) {
        for (const item of value.values()) if (isObject(item)) values.add(item);
      }
      // One message must not end the process, as an unhandled rejection would.
      if (types.isPromise(value)) value.catch(() => {});
      const work = workOf(value);
      if (!work) continue;
      const returned = value === result ? work.name : `a collection that holds ${work.name}`;
      problem ??= `the handler returned ${returned}, so its work may not have run; ${work.hint}`;
    } catch {
      // A value that cannot be inspected, such as a revoked proxy, shows no unfinished work.
    }
  }
  if (problem) throw new UnfinishedWorkError(problem);
  if (types.isMap(result) || types.isSet(result)) acceptedCollections.add(result);
}

/** Other functions are ordinary results, such as a model class, and so is a `Map` of async callbacks. */
function describeUncalled(result: object): string | undefined {
  if (types.isAsyncFunction(result)) return "the handler returned an async function; call it, and await it";
  try {
    if (!Array.isArray(result) || !result.some(types.isAsyncFunction)) return undefined;
  } catch {
    return undefined;
  }
  return "the handler returned an array that holds an async function; call each one, and await it";
}

/** Describes the unfinished work that `value` stands for, if any. */
export function workOf(value: object): { name: string; hint: string } | undefined {
  if (hasMethod(value, "then")) return { name: "a promise", hint: "await each one" };
  if (isObservable(value)) return { name: "an Observable", hint: "use await lastValueFrom(...)" };
  if (isIterator(value)) return { name: "a generator or iterator", hint: "do the work in a loop" };
  if (isOpenSubscription(value)) return { name: "a Subscription", hint: "use await lastValueFrom(...)" };
  return undefined;
}

/** An entity or a Redis client can have a method `subscribe` too. */
function isObservable(value: object): boolean {
  if (!hasMethod(value, "subscribe")) return false;
  const { observable = "@@observable" } = Symbol as { observable?: symbol };
  return hasMethod(value, "pipe") || hasMethod(value, observable);
}

function isOpenSubscription(value: object): boolean {
  // A client of a message broker can have both too, and can also subscribe.
  const isOpen = hasMethod(value, "unsubscribe") && "closed" in value && value.closed === false;
  return isOpen && !hasMethod(value, "subscribe");
}

/** An iterator iterates over itself, unlike the cursor of a query that has run. */
function isIterator(value: object): boolean {
  if (!hasMethod(value, "next")) return false;
  if (hasMethod(value, Symbol.iterator)) return value[Symbol.iterator]() === value;
  return hasMethod(value, Symbol.asyncIterator) && value[Symbol.asyncIterator]() === value;
}

function isCollection(value: object): value is Collection<unknown> {
  return Array.isArray(value) || types.isSet(value) || types.isMap(value);
}

function isObject(value: unknown): value is object {
  return (typeof value === "object" && value !== null) || typeof value === "function";
}

/** A strict proxy throws if a property that it lacks is read. */
export function hasMethod<Name extends PropertyKey>(
  value: object,
  name: Name,
): value is Record<Name, () => unknown> {
  return name in value && typeof (value as Record<Name, unknown>)[name] === "function";
}
