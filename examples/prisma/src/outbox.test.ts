// `npm test` runs these beside temporary servers and `rsc relay`.

import assert from "node:assert/strict";
import { after, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Consumer } from "redis-stream-coordinator";

import { GROUP, handleOrder, type Order, ORDER_EVENTS, placeOrder } from "./orders.js";
import { prisma, transaction } from "./outbox.js";

after(() => prisma.$disconnect());

async function waitUntil(condition: () => Promise<boolean>): Promise<void> {
  const deadline = Date.now() + 30_000;
  while (!(await condition())) {
    assert.ok(Date.now() < deadline, "timed out waiting for a condition");
    await sleep(20);
  }
}

test("an order that is delivered twice is billed once", async (context) => {
  await placeOrder({ customerId: "alice", id: "1", cents: 500 });
  await placeOrder({ customerId: "alice", id: "2", cents: 200 });

  const consumer = new Consumer<Order>(ORDER_EVENTS, GROUP);
  context.after(() => consumer.close());
  await consumer.run(async (message) => {
    await handleOrder(message);
    await handleOrder(message);
    if (message.data.customerId === "alice" && message.data.id === "2") consumer.stop();
  });

  const account = await prisma.account.findUnique({ where: { customerId: "alice" } });
  assert.equal(account?.owedCents, 700n);
});

test("an order waits for an earlier one of its customer", async () => {
  await placeOrder({ customerId: "bob", id: "1", cents: 500 });
  let later: Promise<void> | undefined;

  await transaction(async (db) => {
    // The new order's foreign key takes the same weak lock, so only `FOR UPDATE` waits for it.
    await db.order.create({ data: { customerId: "bob", id: "2", cents: 1 } });
    later = placeOrder({ customerId: "bob", id: "3", cents: 1 });
    await waitUntil(async () => (await db.$executeRaw`SELECT FROM pg_locks WHERE NOT granted`) === 1);
  });

  await later;
});

test("a caught unique violation fails the transaction", async () => {
  const catchViolation = transaction(async (db) => {
    await db.customer.create({ data: { id: "carol" } });
    await db.customer.create({ data: { id: "carol" } }).catch(() => {});
  });

  await assert.rejects(catchViolation, /current transaction is aborted/);
});
