// Takes orders. Requests need only PostgreSQL, so they work while Redis is down.

import {
  BadRequestException,
  Body,
  ConflictException,
  Controller,
  Get,
  HttpCode,
  NotFoundException,
  Param,
  ParseIntPipe,
  Put,
} from "@nestjs/common";

import { Database } from "./database.js";
import { ORDER_EVENTS, type OrderPlaced } from "./events.js";
import * as outbox from "./outbox.js";

const MAX_CENTS = 1e9;

@Controller("customers/:customerId")
export class Orders {
  constructor(private readonly database: Database) {}

  /** Places an order. Repeating the request has no effect. */
  @Put("orders/:orderId")
  @HttpCode(204)
  async place(
    @Param("customerId") customerId: string,
    @Param("orderId") orderId: string,
    @Body("cents", ParseIntPipe) cents: number,
  ): Promise<void> {
    if (cents < 1 || cents > MAX_CENTS) throw new BadRequestException(`cents must be from 1 to ${MAX_CENTS}`);
    await this.database.transaction(async (db) => {
      // The event's key is the customer, so this is the row to lock, and not the new order.
      await db.query("INSERT INTO customers (id) VALUES ($1) ON CONFLICT DO NOTHING", [customerId]);
      await db.query("SELECT FROM customers WHERE id = $1 FOR UPDATE", [customerId]);

      const select = "SELECT cents FROM orders WHERE customer_id = $1 AND id = $2";
      const [existing] = (await db.query<{ cents: string }>(select, [customerId, orderId])).rows;
      if (existing === undefined) {
        const insert = "INSERT INTO orders (customer_id, id, cents) VALUES ($1, $2, $3)";
        await db.query(insert, [customerId, orderId, cents]);
        const event: OrderPlaced = { customerId, orderId, cents };
        await outbox.add(db, ORDER_EVENTS, customerId, event);
      } else if (Number(existing.cents) !== cents) {
        throw new ConflictException("the order exists with another amount");
      }
    });
  }

  /** Returns what the handler has recorded so far. */
  @Get("account")
  async account(@Param("customerId") customerId: string) {
    const select = "SELECT owed_cents, last_order_id FROM accounts WHERE customer_id = $1";
    const [account] = (await this.database.pool.query(select, [customerId])).rows;
    if (account === undefined) throw new NotFoundException("the customer has no account");
    return { owedCents: Number(account.owed_cents), lastOrderId: account.last_order_id };
  }
}
