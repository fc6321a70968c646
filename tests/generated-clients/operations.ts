// Uses every operation of the API through the client of openapi-generator's `typescript-fetch`. Usage: node operations.js URL

import { strict as assert } from "node:assert";
import { readFileSync } from "node:fs";
import { Configuration, DefaultApi, ResponseError } from "./index";

const used = new Set<string>();
// Each operation calls its `Raw` method.
const api = new Proxy(new DefaultApi(new Configuration({ basePath: process.argv[2] })), {
  get(target, name: string, receiver) {
    if (name.endsWith("Raw")) used.add(name.slice(0, -"Raw".length));
    return Reflect.get(target, name, receiver);
  },
});
const key = "typescript/ü 1";
const place = { ns: "data", key };

async function lines(body: Promise<Blob>): Promise<Record<string, unknown>[]> {
  return (await (await body).text()).trim().split("\n").map((line) => JSON.parse(line));
}

async function assertListed(listing: Promise<Blob>): Promise<void> {
  assert.deepEqual((await lines(listing)).filter((line) => line.etag).map((line) => line.key), [key]);
}

async function missing(read: Promise<unknown>): Promise<Response> {
  const error = await read.then(() => undefined, (error) => error);
  assert(error instanceof ResponseError && error.response.status === 404);
  return error.response;
}

async function values(): Promise<void> {
  const binary = Uint8Array.from({ length: 256 }, (_, index) => index);
  const etag = (await api.putKeyRaw({ ...place, body: new Blob([binary]), ttl: "1h" })).raw.headers.get("etag");
  assert.deepEqual(new Uint8Array(await (await api.getKey(place)).arrayBuffer()), binary);
  assert.equal((await api.headKeyRaw(place)).raw.headers.get("etag"), etag);
  await assertListed(api.listKeys({ ns: "data", prefix: key }));
  assert.equal((await lines(api.batch({ body: new Blob([JSON.stringify({ op: "get", ...place })]) })))[0].etag, etag);
  await api.deleteKey(place);
  await missing(api.getKey(place));
}

async function cacheAside(): Promise<void> {
  const cached = { ns: "cache", key };
  const isochroneFill = (await missing(api.getKey({ ...cached, fill: "10s" }))).headers.get("isochrone-fill");
  assert(isochroneFill);
  await api.putKey({ ...cached, body: new Blob(["row"]), isochroneFill, surrogateKey: "c d" });
  assert.equal(await (await api.getKey(cached)).text(), "row");
  assert((await api.invalidate({ ns: "cache", tag: "d", wait: "5s" })).settled);
  await missing(api.getKey(cached));
}

async function dataTypes(): Promise<void> {
  await api.addToCounter({ ...place, counterAdd: { add: 5 } });
  assert.equal((await api.getCounter(place)).value, 5);
  await api.updateSet({ ...place, setUpdate: { add: ["a", { base64: "/w==" }] } });
  assert.deepEqual(JSON.parse(JSON.stringify((await api.getSet(place)).members)), ["a", { base64: "/w==" }]);
  await api.updateMap({ ...place, mapUpdate: { set: { name: "Ada", tags: [1] }, add: { visits: 2 } } });
  assert.deepEqual((await api.getMap(place)).fields, { name: "Ada", tags: [1], visits: 2 });
  await api.putRegister({ ...place, registerPut: { text: "first" } });
  assert.equal((await api.getRegister(place)).values[0].text, "first");
  const listing = { ns: "data", prefix: key };
  await Promise.all([api.listCounters(listing), api.listSets(listing), api.listMaps(listing), api.listRegisters(listing)].map(assertListed));
}

async function coordination(): Promise<void> {
  const strong = { ns: "strong", key };
  const transaction = { _if: [{ ...strong, absent: true }], then: [{ put: { ...strong, text: "1" } }], _else: [{ get: strong }] };
  assert((await api.transact({ transaction })).committed);
  assert.equal((await api.transact({ transaction })).results[0]?.text, "1");

  const name = "typescript";
  const { lease, token } = await api.acquireLock({ name, lockAcquire: { ttlMs: 30_000, owner: "test" } });
  assert.equal((await api.renewLock({ name, lockRenew: { lease, ttlMs: 30_000 } })).token, token);
  assert.equal((await api.getLock({ name })).owner, "test");
  const steps = [{ _do: { lock: { name, waitMs: 30_000 } } }, { _do: { unlock: { name } } }];
  const { id } = await api.beginSaga({ sagaBegin: { steps } });
  assert.equal((await api.getSaga({ name: id })).steps.length, 2);
  assert((await lines(api.listSagas())).some((line) => line.id === id));
  assert.equal((await api.cancelSaga({ name: id })).id, id);
  await api.releaseLock({ name, lease });
}

async function terraform(): Promise<void> {
  const state = { ns: "strong", key: `state/${key}` };
  await api.postState({ ...state, requestBody: { version: 4, serial: 1 } });
  await api.putState({ ...state, requestBody: { version: 4, serial: 2 } });
  assert.equal((await api.getState(state)).serial, 2);
  await api.deleteState(state);
}

async function watch(): Promise<void> {
  const stream = (await api.watchRaw({ ns: "data", prefix: "watched/" })).raw.body!.pipeThrough(new TextDecoderStream()).getReader();
  await api.putKey({ ns: "data", key: `watched/${key}`, body: new Blob(["changed"]) });
  for (let text = ""; !text.includes("changed"); ) {
    const { value, done } = await stream.read();
    assert(!done);
    text += value;
  }
  await stream.cancel();
}

async function discovery(): Promise<void> {
  assert.equal((await api.listRegions()).regions.length, 3);
  assert(Object.keys(await api.health()).length > 0);
  assert("paths" in (await api.openapi()));
  assert.match(await api.problem({ name: "fill-lost" }), /token/);
}

async function main(): Promise<void> {
  for (const scenario of [values, cacheAside, dataTypes, coordination, terraform, watch, discovery]) await scenario();
  const paths: Record<string, { operationId: string }>[] = Object.values(JSON.parse(readFileSync("openapi.json", "utf8")).paths);
  const operations = paths.flatMap((item) => ["get", "head", "put", "post", "delete"].flatMap((method) => item[method]?.operationId ?? []));
  assert.deepEqual([...used].sort(), operations.sort());
  console.log(`typescript: ${operations.length} operations work`);
}

main();
