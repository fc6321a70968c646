// A client that finds the nearest region, with deadlines, retries and a session, as ../clients.md describes. Usage: node client.ts URL...

const TRIES = 5;

/** The write may be applied. Repeat it with this key. After any other error, nothing was applied. */
export class OutcomeUnknown extends Error {
  key: string;

  constructor(key: string) {
    super(`outcome unknown: ${key}`);
    this.key = key;
  }
}

type Looked = { ms: number; regions?: { daemons: { url: string | null }[] }[] };

/** The JSON of a GET without a token, and how long it took: the longest time where it failed. */
async function look(url: string): Promise<Looked> {
  const began = performance.now();
  const told = await fetch(url, { signal: AbortSignal.timeout(2000) })
    .then((answer) => (answer.ok ? (answer.json() as Promise<object>) : null))
    .catch(() => null);
  return { ...told, ms: told ? performance.now() - began : Number.MAX_VALUE };
}

/** The seeds and the daemons that they list, by how soon they pass their health check. HTTPS never leads to HTTP. */
export async function nearestFirst(seeds: string[]): Promise<string[]> {
  const urls = new Set(seeds.map((seed) => seed.replace(/\/+$/, "")));
  const scheme = seeds[0].startsWith("https:") ? "https:" : "http";
  for (const { regions = [] } of await Promise.all([...urls].map((url) => look(url + "/v1/regions")))) {
    for (const { url } of regions.flatMap((region) => region.daemons)) if (url?.startsWith(scheme)) urls.add(url);
  }
  const timed = await Promise.all([...urls].map(async (url) => ({ url, ms: (await look(url + "/v1/health")).ms })));
  return timed.sort((a, b) => a.ms - b.ms).map(({ url }) => url);
}

/** One session. Its calls are made one after another. */
export class Client {
  urls: string[];
  headers: Record<string, string>;

  constructor(urls: string[], token?: string) {
    this.urls = [...urls];
    this.headers = token ? { Authorization: `Bearer ${token}` } : {};
  }

  /** Returns the answer's body. `key` is that of an earlier OutcomeUnknown. */
  async call(method: string, path: string, body?: string, key?: string, ms = 15_000): Promise<string> {
    const deadline = performance.now() + ms;
    let unknown = key !== undefined;
    let reason = "";
    if (method !== "GET") key ??= crypto.randomUUID();
    for (let attempt = 1; ; attempt++) {
      let pause = Math.random() * 50 * 2 ** attempt;
      try {
        const headers = key ? { ...this.headers, "Idempotency-Key": key } : this.headers;
        const signal = AbortSignal.timeout(Math.max(1, Math.min(5000, Math.ceil(deadline - performance.now()))));
        const answer = await fetch(this.urls[0] + path, { method, body, headers, signal });
        const session = answer.headers.get("Isochrone-Session");
        if (session) this.headers["Isochrone-Session"] = session;
        if (answer.ok) return await answer.text();
        const problem = (await answer.json()) as { type?: string; retryable?: boolean };
        if (!problem.type) throw new Error(`status ${answer.status}`);
        reason = problem.type;
        unknown ||= [500, 504].includes(answer.status) || reason === "/problems/request-in-progress";
        if (!problem.retryable) break;
        pause += 1000 * Number(answer.headers.get("Retry-After"));
      } catch (error) {
        // No answer, or not a daemon's.
        unknown = true;
        reason = String(error);
      }
      this.urls.push(this.urls.shift()!);
      if (attempt === TRIES || performance.now() + pause >= deadline) break;
      await new Promise((wake) => setTimeout(wake, pause));
    }
    throw key && unknown ? new OutcomeUnknown(key) : new Error(reason);
  }
}

if (import.meta.main) {
  if (process.argv.length < 3) throw new Error("usage: node client.ts URL...");
  const client = new Client(await nearestFirst(process.argv.slice(2)), process.env.ISOCHRONE_TOKEN);
  await client.call("PUT", "/v1/kv/data/typescript", "hello from TypeScript");
  client.urls.reverse(); // the session carries the write to another region
  console.log(await client.call("GET", "/v1/kv/data/typescript"), `(${client.urls.length} daemons)`);
}
