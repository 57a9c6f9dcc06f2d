// The two transactions of an order: the one that places it, and its handler's.

import type { Message } from "redis-stream-coordinator";

import { add, markHandled, transaction } from "./outbox.js";

export const ORDER_EVENTS = "order-events";
export const GROUP = "billing";

export interface Order {
  customerId: string;
  id: string;
  cents: number;
}

export async function placeOrder(order: Order): Promise<void> {
  await transaction(async (db) => {
    await db.customer.createMany({ data: [{ id: order.customerId }], skipDuplicates: true });
    await db.$executeRaw`SELECT FROM customers WHERE id = ${order.customerId} FOR UPDATE`;
    await db.order.create({ data: order });
    await add(db, ORDER_EVENTS, order.customerId, order);
  });
}

export async function handleOrder(message: Message<Order>): Promise<void> {
  const { customerId, cents } = message.data;
  await transaction(async (db) => {
    if (!(await markHandled(db, ORDER_EVENTS, GROUP, message))) return;
    await db.account.upsert({
      where: { customerId },
      create: { customerId, owedCents: cents },
      update: { owedCents: { increment: cents } },
    });
  });
}
