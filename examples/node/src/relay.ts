// Publishes the rows of the outbox at least once, and those of each key in order.
//
// Every replica runs a relay. The lease only saves repeats. Order does not depend on it, because every read
// starts at a key's first row.

import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { Injectable, Logger } from "@nestjs/common";
import { BatchPublishError, Producer, PublishError } from "redis-stream-coordinator";

import { Database } from "./database.js";
import { ORDER_EVENTS } from "./events.js";

const BATCH_SIZE = 500;
const POLL_MS = 100;
const RETRY_MS = 1_000;
const WARNING_MS = 10_000;

const RENEW_LEASE = `
  UPDATE outbox_lease SET owner = $2, expires_at = current_timestamp + interval '5' second
  WHERE stream = $1 AND (owner = $2 OR expires_at <= current_timestamp)`;
const CREATE_LEASE = `
  INSERT INTO outbox_lease (stream, owner, expires_at)
  VALUES ($1, $2, current_timestamp + interval '5' second)
  ON CONFLICT DO NOTHING`;
const RELEASE_LEASE = `
  UPDATE outbox_lease SET expires_at = current_timestamp
  WHERE stream = $1 AND owner = $2`;
const READ_ROWS = `
  SELECT event_id, event_key, data FROM outbox
  WHERE stream = $1 AND event_key > $2 ORDER BY event_key, id LIMIT $3`;
// After a reset of the sequence, `id` could name a row that has not been published.
const DELETE_ROWS = "DELETE FROM outbox WHERE event_id = ANY($1)";

interface Row {
  event_id: string;
  event_key: string;
  data: string;
}

interface Batch {
  confirmed: Row[];
  failed: Row[];
}

/** The outcome of one walk through the keys. */
interface Pass {
  hasPublished: boolean;
  hasFailed: boolean;
}

@Injectable()
export class Relay {
  private readonly logger = new Logger(Relay.name);
  private readonly stream = ORDER_EVENTS;
  private readonly producer = new Producer(this.stream);
  private readonly lease = [this.stream, randomUUID()];
  private afterKey = "";
  private nextWarningAt = 0;
  private isStopping = false;
  private running: Promise<void> | undefined;

  constructor(private readonly database: Database) {}

  async onApplicationBootstrap(): Promise<void> {
    await this.producer.start(); // a wrong setting fails the startup
    this.running = this.run();
  }

  async beforeApplicationShutdown(): Promise<void> {
    this.isStopping = true;
    await this.running;
    await this.producer.close();
  }

  private async run(): Promise<void> {
    while (!this.isStopping) {
      const outcome = await this.runPass();
      if (!outcome.hasPublished) {
        // Otherwise a relay that cannot reach Redis would keep the lease for ever.
        await this.releaseLease();
        await sleep(outcome.hasFailed ? RETRY_MS : POLL_MS);
      }
    }
    await this.releaseLease();
  }

  private async runPass(): Promise<Pass> {
    const outcome = { hasPublished: false, hasFailed: false };
    try {
      while (!this.isStopping && (await this.takeLease())) {
        const rows = await this.read();
        const batch = await this.publish(rows);
        if (batch.confirmed.length > 0) {
          await this.execute(DELETE_ROWS, [batch.confirmed.map((row) => row.event_id)]);
          outcome.hasPublished = true;
        }
        if (batch.failed.length > 0) outcome.hasFailed = true;
        if (rows.length < BATCH_SIZE) {
          this.afterKey = "";
          break;
        }
        // Go on after the last failed key, or its rows could crowd out the next key.
        this.afterKey = (batch.failed.at(-1) ?? rows.at(-1)!).event_key;
      }
    } catch (error) {
      this.warn("failed to use the outbox", error);
      outcome.hasFailed = true;
    }
    return outcome;
  }

  private async read(): Promise<Row[]> {
    const result = await this.database.pool.query<Row>(READ_ROWS, [this.stream, this.afterKey, BATCH_SIZE]);
    return result.rows;
  }

  /** Within a batch, a failed row stops the later rows of its key, and other keys go on. */
  private async publish(rows: Row[]): Promise<Batch> {
    if (rows.length === 0) return { confirmed: [], failed: [] };
    try {
      // As a raw field, the text is stored as it is. As data, it would be encoded again.
      await this.producer.publishBatch(
        rows.map((row) => ({ key: row.event_key, fields: { data: row.data, event_id: row.event_id } })),
      );
      return { confirmed: rows, failed: [] };
    } catch (error) {
      if (!(error instanceof BatchPublishError)) {
        this.warn("failed to publish events", error);
        return { confirmed: [], failed: rows };
      }
      const batch: Batch = { confirmed: [], failed: [] };
      for (const [index, row] of rows.entries()) {
        (error.results[index] instanceof PublishError ? batch.failed : batch.confirmed).push(row);
      }
      this.warn(`failed to publish events key=${JSON.stringify(batch.failed[0].event_key)}`, error);
      return batch;
    }
  }

  private async takeLease(): Promise<boolean> {
    if ((await this.execute(RENEW_LEASE, this.lease)) === 1) return true;
    return (await this.execute(CREATE_LEASE, this.lease)) === 1;
  }

  private async releaseLease(): Promise<void> {
    // If this fails, the lease expires by itself.
    await this.execute(RELEASE_LEASE, this.lease).catch(() => {});
  }

  /** Returns the number of changed rows. The statement commits by itself, so a frozen relay holds no lock. */
  private async execute(statement: string, parameters: unknown[]): Promise<number | null> {
    const result = await this.database.pool.query(statement, parameters);
    return result.rowCount;
  }

  private warn(text: string, error: unknown): void {
    if (performance.now() >= this.nextWarningAt) {
      this.nextWarningAt = performance.now() + WARNING_MS;
      this.logger.warn(`${text} stream=${this.stream} error=${error}`);
    }
  }
}
