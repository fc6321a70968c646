// BentoCache at every daemon, with a cache in the process and a bus that invalidates it.
const assert = require("node:assert/strict");
const { setTimeout: sleep, setImmediate: nextTurn } = require("node:timers/promises");

// Only `require` searches NODE_PATH.
const load = name => import(require.resolve(name));

describe("bentocache", () => {
  it("keeps no old value", async () => {
    const { BentoCache, bentostore } = await load("bentocache");
    const { memoryDriver } = await load("bentocache/drivers/memory");
    const { redisDriver, redisBusDriver } = await load("bentocache/drivers/redis");
    const caches = process.env.REDIS_PORTS.split(",").map(port => {
      const connection = { port: Number(port), db: Number(process.env.REDIS_DATABASE) };
      const store = bentostore().useL1Layer(memoryDriver()).useL2Layer(redisDriver({ connection })).useBus(redisBusDriver({ connection }));
      return new BentoCache({ default: "store", ttl: "1h", stores: { store } });
    });
    const readAll = () => Promise.all(caches.map(cache => cache.get({ key: "price" })));
    await readAll();
    await sleep(500);
    for (let value = 1; value <= 30; value++) {
      await caches[value % caches.length].set({ key: "price", value });
      // Each process reads as soon as its message has arrived.
      const deadline = Date.now() + 5000;
      for (let read; (read = await readAll()).some(other => other !== value); await nextTurn()) {
        assert.ok(Date.now() < deadline, `${read} after writing ${value}`);
      }
    }
  });
});
