import { Injectable, Logger, type OnApplicationShutdown } from "@nestjs/common";
import { Pool, type PoolClient } from "pg";

// The second limit frees the locks of a frozen process. PgBouncer refuses both as options of the pool.
const BEGIN = `
  BEGIN;
  SET LOCAL statement_timeout = '5s';
  SET LOCAL idle_in_transaction_session_timeout = '5s'`;

@Injectable()
export class Database implements OnApplicationShutdown {
  private readonly logger = new Logger(Database.name);

  /** Each of its queries commits by itself. */
  readonly pool = new Pool({
    connectionString: process.env.DATABASE_URL,
    // Each of the 16 handlers needs a connection. The requests share the rest.
    max: 24,
    connectionTimeoutMillis: 5_000,
    // This detects a server that has vanished without closing its connections.
    query_timeout: 10_000,
  });

  constructor() {
    // Without both listeners, a broken connection would end the process.
    this.pool.on("connect", (db) =>
      db.on("error", (error) => this.logger.warn(`lost a connection error=${error}`)),
    );
    this.pool.on("error", () => {});
  }

  /** Commits if `work` returns, and rolls back if it throws. */
  async transaction(work: (db: PoolClient) => Promise<void>): Promise<void> {
    const db = await this.pool.connect();
    try {
      await db.query(BEGIN);
      await work(db);
      // After an error that `work` has caught, this fails. The commit would roll back silently.
      await db.query("SELECT 1");
      await db.query("COMMIT");
      db.release();
    } catch (error) {
      await db.query("ROLLBACK").then(
        () => db.release(),
        (failure) => db.release(failure), // closes the connection
      );
      throw error;
    }
  }

  /** Nest calls this after `beforeApplicationShutdown`, in which the pool's users stop. */
  async onApplicationShutdown(): Promise<void> {
    await this.pool.end();
  }
}
