// A chat worker, and the calls of its web server. docs/guides/chat.md explains them.

import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { createClient } from "redis";
import { Consumer, Declined, Group, type Message, Producer } from "redis-stream-coordinator";

type Line = { id: string; text: string };

function connectRedis() {
  return createClient({ url: process.env.APP_REDIS_URL }).on("error", console.error).connect();
}

// These two stand for your provider's client, and its status 429.
class RateLimited extends Error {
  retryAfterMs = 1_000;
}

async function callModel(lines: string[], signal: AbortSignal) {
  await sleep(6_000, undefined, { signal });
  return `You said: ${lines.join(", ")}`;
}

export async function work() {
  const redis = await connectRedis();

  async function takeTurn(messages: Message<Line>[]) {
    const { key, signal } = messages[0];
    const lines = messages.map(({ data }) => data.text);
    console.log(`${key}: answering ${lines.join(", ")}`);
    const answer = await callModelWithRetries(lines, signal);
    const transaction = redis.multi();
    for (const { data } of messages) {
      transaction.rPush(`answer:${data.id}`, answer).expire(`answer:${data.id}`, 600);
    }
    await transaction.exec();
  }

  const consumer = new Consumer<Line>("chat-lines", "assistant", {
    concurrency: 100,
    handoffWait: "1s",
    handlerTimeout: "3m",
    stalledAfter: "3m",
  });
  await consumer.runBatches(takeTurn, { perKey: true }); // until Ctrl-C or SIGTERM
  await redis.close();
}

export const producer = new Producer<Line>("chat-lines");

export async function ask(conversation: string, text: string) {
  const id = randomUUID();
  await producer.publish(conversation, { id, text });
  const connection = await connectRedis();
  try {
    return (await connection.blPop(`answer:${id}`, 300))?.element;
  } finally {
    connection.destroy();
  }
}

const group = new Group("chat-lines", "assistant");

export async function stop(conversation: string) {
  await group.skip(conversation, { backlog: true, cancel: true, discard: true, reason: "stop button" });
}

async function callModelWithRetries(lines: string[], signal: AbortSignal) {
  let waitedMs = 0;
  while (true) {
    try {
      return await callModel(lines, signal);
    } catch (error) {
      if (!(error instanceof RateLimited)) throw error;
      // The random part keeps the turns from returning together.
      const delayMs = Math.ceil(error.retryAfterMs + Math.random() * 1_000);
      waitedMs += delayMs;
      if (waitedMs > 30_000) throw new Declined(`${delayMs}ms`);
      await sleep(delayMs, undefined, { signal });
    }
  }
}

export function waitForPause(messages: Message<Line>[]) {
  const maxWaitMs = 10_000;
  const newest = messages.at(-1)!.publishedAt.getTime();
  if (newest > Date.now() + maxWaitMs) return; // a clock is wrong, or once was
  const pauseEnds = newest + 2_000;
  const deadline = messages[0].publishedAt.getTime() + maxWaitMs;
  const remainingMs = Math.min(pauseEnds, deadline) - Date.now();
  if (remainingMs > 0) throw new Declined(`${remainingMs}ms`);
}
