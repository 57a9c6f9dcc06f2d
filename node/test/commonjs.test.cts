import assert = require("node:assert/strict");
import test = require("node:test");

import rsc = require("redis-stream-coordinator");
import testing = require("redis-stream-coordinator/testing");

test("CommonJS gets the same classes as ES modules", async () => {
  assert.equal((await import("redis-stream-coordinator")).Permanent, rsc.Permanent);
});

test("a deployment replaces the environment until it closes", async () => {
  Object.assign(process.env, { RSC_COORDINATOR: "https://production", RSC_TOKEN: "secret" });
  {
    await using deployment = await testing.Deployment.start();
    assert.equal(process.env.RSC_TOKEN, undefined);
    await deployment.createStream("orders", "billing");
    await using producer = new rsc.Producer<{ amount: number }>("orders");
    await producer.publish("customer-7", { amount: 12 });
    const consumer = new rsc.Consumer<{ amount: number }>("orders", "billing");
    const amounts: number[] = [];
    await consumer.run(({ data }) => {
      amounts.push(data.amount);
      consumer.stop();
    });
    assert.deepEqual(amounts, [12]);
    assert.equal(process.listenerCount("SIGTERM"), 0);
  }
  assert.deepEqual([process.env.RSC_COORDINATOR, process.env.RSC_TOKEN], ["https://production", "secret"]);
});

test("a missing program is named", async (context) => {
  const path = process.env.PATH;
  context.after(() => (process.env.PATH = path));
  process.env.PATH = "/nonexistent";
  const producer = new rsc.Producer("orders", { coordinator: "http://a", redis: "redis://a" });
  await assert.rejects(producer.publish("a", 1), {
    name: "SidecarError",
    message: /@redis-stream-coordinator\/\w+-\w+, which contains the rsc program, is not installed/,
  });
  process.env.PATH = path;
  await assert.rejects(testing.Deployment.start({ redisServer: "no-redis" }), /no-redis.*not found/);
});
