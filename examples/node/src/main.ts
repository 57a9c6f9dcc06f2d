// An order goes from `Orders` through the outbox, `rsc relay` and a stream to `Billing`.

import { Module } from "@nestjs/common";
import { NestFactory } from "@nestjs/core";

import { Billing } from "./billing.js";
import { Database } from "./database.js";
import { Orders } from "./orders.js";

@Module({ controllers: [Orders], providers: [Billing, Database] })
class AppModule {}

const app = await NestFactory.create(AppModule);
app.enableShutdownHooks(); // or SIGTERM would kill the running handlers
await app.listen(process.env.PORT ?? 3000, process.env.HOST ?? "127.0.0.1");
