// Usage: node ioredis_select.js PORT DATABASE
// Reads a key. ioredis reports a failed SELECT only as an event, which applications log and ignore.
import Redis from "ioredis";

const redis = new Redis({ host: "127.0.0.1", port: Number(process.argv[2]), db: Number(process.argv[3]), retryStrategy: null });
redis.on("error", () => {});
redis
  .get("user")
  .then(console.log, (error) => console.log(`exception: ${error.message}`))
  .finally(() => redis.disconnect());
