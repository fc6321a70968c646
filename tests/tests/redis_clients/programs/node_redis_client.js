// Usage: node node_redis_client.js URL PREFIX PROTOCOL
import assert from "node:assert/strict";
import { RedisStore } from "connect-redis";
import { createClient, WatchError } from "redis";

async function main(url, prefix, protocol) {
  const client = await createClient({ url, RESP: Number(protocol), socket: { reconnectStrategy: false } }).connect();
  const other = await client.duplicate().connect();
  const [count, hash, zset] = ["count", "hash", "zset"].map((name) => `${prefix}:${name}`);

  // Commands of one tick are pipelined.
  assert.deepEqual(await Promise.all([client.set(count, "1"), client.incrBy(count, 2), client.get(count)]), ["OK", 3, "3"]);
  assert.deepEqual(await client.multi().hSet(hash, { name: "Ann" }).zAdd(zset, { value: "a", score: 1.5 }).exec(), [1, 1]);
  assert.deepEqual({ ...(await client.hGetAll(hash)) }, { name: "Ann" });
  assert.deepEqual(await client.zRangeWithScores(zset, 0, -1), [{ value: "a", score: 1.5 }]);

  await client.watch(count);
  await other.incr(count);
  await assert.rejects(client.multi().set(count, "0").exec(), WatchError);

  let deliver;
  const message = new Promise((resolve) => (deliver = resolve));
  await other.subscribe(prefix, deliver);
  await client.publish(prefix, "hello");
  assert.equal(await message, "hello");

  // The store lists and clears sessions with SCAN.
  const store = new RedisStore({ client, prefix: `${prefix}:session:`, scanCount: 1000 });
  for (const user of ["ann", "bo"]) await store.set(user, { cookie: {}, user });
  assert.deepEqual((await store.all()).map((session) => session.user).sort(), ["ann", "bo"]);
  await store.clear();
  assert.equal(await store.length(), 0);

  await Promise.all([client.close(), other.close()]);
  console.log("passed");
}

main(...process.argv.slice(2));
