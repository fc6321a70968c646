// An Express site with its sessions in Redis at $REDIS_URL. It prints its URL.
import { RedisStore } from "connect-redis";
import express from "express";
import session from "express-session";
import { createClient } from "redis";

const client = createClient({ url: process.env.REDIS_URL, socket: { reconnectStrategy: false } }).on("error", console.error);
const store = new RedisStore({ client });

const app = express();
app.use(session({ store, secret: "for tests only", resave: false, saveUninitialized: false, cookie: { maxAge: 3_600_000 } }));
app.get("/login", (request, response) => {
  request.session.user = request.query.user;
  response.end();
});
app.get("/logout", (request, response, next) => request.session.destroy((error) => (error ? next(error) : response.end())));
app.get("/whoami", (request, response) => response.send(request.session.user ?? "anonymous"));

client.connect().then(() => {
  const server = app.listen(0, "127.0.0.1", () => console.log(`http://127.0.0.1:${server.address().port}`));
});
