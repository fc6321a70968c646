// Socket.IO's Redis adapter with a server at each daemon.
const assert = require("node:assert/strict");
const { once } = require("node:events");
const { createServer } = require("node:http");
const { createAdapter } = require("@socket.io/redis-adapter");
const Redis = require("ioredis");
const { Server } = require("socket.io");
const { io: connect } = require("socket.io-client");

describe("socket.io", () => {
  const servers = [];
  const clients = [];

  before(async () => {
    for (const port of process.env.REDIS_PORTS.split(",")) {
      const http = createServer().listen(0, "127.0.0.1");
      await once(http, "listening");
      const server = new Server(http, { adapter: createAdapter(new Redis({ port }), new Redis({ port })) });
      server.on("question", reply => reply(port));
      const client = connect(`http://127.0.0.1:${http.address().port}`);
      client.on("poll", reply => reply("here"));
      await once(client, "connect");
      servers.push(server);
      clients.push(client);
    }
    // Other regions learn of a subscription asynchronously.
    await new Promise(resolve => setTimeout(resolve, 1000));
  });

  it("broadcasts to all clients", async () => {
    const received = Promise.all(clients.map(client => once(client, "news")));
    servers[0].emit("news", "hello");
    assert.deepEqual(await received, clients.map(() => ["hello"]));
  });

  it("fetches the sockets of all servers", async () => {
    const sockets = await servers[2].fetchSockets();
    assert.deepEqual(sockets.map(socket => socket.id).sort(), clients.map(client => client.id).sort());
  });

  it("collects the acknowledgements of a broadcast", async () => {
    assert.deepEqual(await servers[1].timeout(5000).emitWithAck("poll"), clients.map(() => "here"));
  });

  it("collects the replies of the other servers", async () => {
    assert.equal((await servers[5].serverSideEmitWithAck("question")).length, servers.length - 1);
  });

  it("joins a room from another server", async () => {
    servers[0].in(clients[4].id).socketsJoin("room");
    assert.deepEqual((await servers[0].in("room").fetchSockets()).map(socket => socket.id), [clients[4].id]);
  });
});
