// Keeps the customers' accounts up to date. Each event takes effect once.

import { Injectable, Logger } from "@nestjs/common";
import { Consumer, type Message } from "redis-stream-coordinator";

import { Database } from "./database.js";
import { ORDER_EVENTS, type OrderPlaced } from "./events.js";
import * as outbox from "./outbox.js";

@Injectable()
export class Billing {
  private readonly consumer = new Consumer<OrderPlaced>(ORDER_EVENTS, "billing", {
    handlerTimeout: "15s",
    handoffWait: "1s",
  });

  constructor(private readonly database: Database) {}

  onApplicationBootstrap(): void {
    // Do not await `run`, or the server never listens.
    this.consumer
      .run((message) => this.handle(message), { handleSignals: false })
      .catch((error) => {
        Logger.fatal(error);
        process.exit(1);
      });
  }

  async beforeApplicationShutdown(): Promise<void> {
    await this.consumer.close(); // waits for the running handlers
  }

  private async handle(message: Message<OrderPlaced>): Promise<void> {
    const { stream, group } = this.consumer;
    const { customerId, orderId, cents } = message.data;
    await this.database.transaction(async (db) => {
      if (!(await outbox.markHandled(db, stream, group, message))) return;
      await db.query(
        `INSERT INTO accounts (customer_id, owed_cents, last_order_id) VALUES ($1, $2, $3)
         ON CONFLICT (customer_id) DO UPDATE SET owed_cents = accounts.owed_cents + $2, last_order_id = $3`,
        [customerId, cents, orderId],
      );
    });
  }
}
