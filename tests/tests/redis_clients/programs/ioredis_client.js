// Usage: node ioredis_client.js URL PREFIX
import assert from "node:assert/strict";
import { once } from "node:events";
import Redis from "ioredis";

async function main(url, prefix) {
  // The ready check parses INFO before the first command is sent.
  const redis = new Redis(url, { keyPrefix: `${prefix}:`, connectionName: "shop", retryStrategy: null });
  assert.equal(await redis.client("GETNAME"), "shop");

  const binary = Buffer.from([0, 255, 13, 10]);
  assert.equal(await redis.set("binary", binary, "EX", 100), "OK");
  assert.deepEqual(await redis.getBuffer("binary"), binary);
  assert.equal(await redis.set("binary", "other", "NX"), null);
  await redis.hset("hash", { name: "Ann", visits: 1 });
  assert.deepEqual(await redis.hgetall("hash"), { name: "Ann", visits: "1" });
  await assert.rejects(redis.incr("hash"), /WRONGTYPE/);

  assert.deepEqual(await redis.pipeline().sadd("set", "a", "b").scard("set").exec(), [[null, 2], [null, 2]]);
  assert.deepEqual(await redis.multi().zadd("zset", 1.5, "a").zincrby("zset", 1, "a").exec(), [[null, 1], [null, "2.5"]]);

  redis.defineCommand("hit", {
    numberOfKeys: 1,
    lua: "local n = redis.call('INCR', KEYS[1]) if n == 1 then redis.call('PEXPIRE', KEYS[1], ARGV[1]) end return n",
  });
  assert.deepEqual(await Promise.all([1, 2, 3].map(() => redis.hit("rate", 60_000))), [1, 2, 3]);

  const keys = new Set((await redis.scanStream({ match: `${prefix}:*`, count: 1000 }).toArray()).flat());
  assert.deepEqual(keys, new Set(["binary", "hash", "rate", "set", "zset"].map((name) => `${prefix}:${name}`)));

  const subscriber = redis.duplicate();
  await subscriber.psubscribe(`${prefix}.*`);
  const message = once(subscriber, "pmessage");
  await redis.publish(`${prefix}.news`, "hello");
  assert.deepEqual(await message, [`${prefix}.*`, `${prefix}.news`, "hello"]);

  await Promise.all([subscriber.quit(), redis.quit()]);
  console.log("passed");
}

main(...process.argv.slice(2));
