// rate-limiter-flexible with clients in three regions.
const assert = require("node:assert/strict");
const Redis = require("ioredis");
const { RateLimiterRedis, RateLimiterRes } = require("rate-limiter-flexible");

const clients = process.env.REDIS_PORTS.split(",").map(port => new Redis({ port, db: process.env.REDIS_DATABASE }));
const limiters = options => clients.map(storeClient => new RateLimiterRedis({ storeClient, ...options }));
const isAllowed = promise => promise.then(() => true, error => (error instanceof RateLimiterRes ? false : Promise.reject(error)));

describe("rate-limiter-flexible", () => {
  it("admits exactly its limit of concurrent requests", async () => {
    const requests = limiters({ points: 50, duration: 60 }).flatMap(limiter => Array.from({ length: 20 }, () => limiter.consume("burst")));
    assert.equal((await Promise.all(requests.map(isAllowed))).filter(Boolean).length, 50);
  });

  it("starts again after its duration", async () => {
    const [near, , far] = limiters({ points: 1, duration: 2 });
    assert.deepEqual([await isAllowed(near.consume("window")), await isAllowed(far.consume("window"))], [true, false]);
    await new Promise(resolve => setTimeout(resolve, 2100));
    assert.equal(await isAllowed(far.consume("window")), true);
  });

  it("applies penalties, rewards, blocks and deletes", async () => {
    const [near, , far] = limiters({ points: 10, duration: 60 });
    await near.penalty("user", 5);
    await far.reward("user", 2);
    assert.equal((await near.get("user")).consumedPoints, 3);
    await far.block("user", 60);
    assert.equal(await isAllowed(near.consume("user")), false);
    await far.delete("user");
    assert.equal(await near.get("user"), null);
  });
});
