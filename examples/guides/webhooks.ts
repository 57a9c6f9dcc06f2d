// A webhook dispatcher, and the calls of its status pages. docs/guides/webhooks.md explains them.

import { Consumer, Group, type Message, Permanent } from "redis-stream-coordinator";

const ENDPOINTS = new Map([["acme", "https://acme.example/hooks"]]); // stands for your database
const HOUR_MS = 60 * 60 * 1000;
const MAX_AGE_MS = 24 * HOUR_MS;

async function deliver({ key, data, publishedAt }: Message) {
  const url = ENDPOINTS.get(key);
  if (url === undefined) throw new Permanent("the endpoint is disabled");
  if (Date.now() - publishedAt.getTime() > MAX_AGE_MS) throw new Permanent("the event is too old");
  const headers = { "content-type": "application/json" };
  const body = JSON.stringify(data);
  const signal = AbortSignal.timeout(5_000);
  const response = await fetch(url, { method: "POST", headers, body, signal, redirect: "manual" });
  await response.body?.cancel();
  if (!response.ok) throw new Error(`the endpoint answered ${response.status}`);
}

export async function dispatch() {
  // retryFor gives up order: after a day, a key continues without its failing event.
  const options = { concurrency: 64, handlerTimeout: "15s", maxRetryDelay: "5m", retryFor: "24h" };
  await new Consumer("webhook-events", "dispatch", options).run(deliver); // until Ctrl-C or SIGTERM
}

const group = new Group("webhook-events", "dispatch");

export async function describe(customer: string) {
  if (!ENDPOINTS.has(customer)) return "The endpoint is disabled, so no events are delivered.";
  const status = await group.keyStatus(customer);
  if (status.state === "OK") return "No events are stuck. Any that were given up are under Failed events.";
  if (status.state === "BEHIND") return `We are behind. Events since ${status.behindSince} may be waiting.`;
  if (status.state === "UNKNOWN") return "The status is not available.";
  const count = status.isLowerBound ? `At least ${status.waiting}` : status.waiting;
  return `${count} events are waiting. Last error: ${status.lastError ?? "none"}`;
}

export async function disableIfDead(customer: string) {
  const { state, oldestPublishedAt } = await group.keyStatus(customer);
  if (state !== "FAILING" || oldestPublishedAt === null) return;
  if (Date.now() - oldestPublishedAt.getTime() > 12 * HOUR_MS) {
    ENDPOINTS.delete(customer); // also stop publishing its events, and tell the customer
    await group.skip(customer, { backlog: true, reason: "the endpoint is dead" });
  }
}

export async function failedEvents(customer: string) {
  const letters = await group.deadLetters(customer, { limit: 20 });
  return letters.map((letter) => letter.data);
}

export async function resend(customer: string, url: string) {
  ENDPOINTS.set(customer, url);
  await group.retry(customer);
  return group.redrive(customer);
}
