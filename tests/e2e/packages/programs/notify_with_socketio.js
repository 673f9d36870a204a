// socket.io: find the browsers of servers at three sites, and gather an answer from each.

const assert = require("node:assert/strict");
const { once } = require("node:events");
const { createServer } = require("node:http");
const { createAdapter } = require("@socket.io/redis-adapter");
const Redis = require("ioredis");
const { Server } = require("socket.io");
const { io } = require("socket.io-client");

// Starts a server on the replica with this address, and connects a browser that answers with that address.
async function serve(url) {
  const [publisher, subscriber] = [new Redis(url), new Redis(url)];
  const web = createServer();
  const server = new Server(web, { adapter: createAdapter(publisher, subscriber) });
  await once(web.listen(0, "127.0.0.1"), "listening");
  const browser = io(`http://127.0.0.1:${web.address().port}`);
  browser.on("who", (answer) => answer(url));
  await Promise.all([once(browser, "connect"), subscriber.ping()]); // the ping follows the adapter's subscriptions
  return server;
}

async function main() {
  const urls = process.argv.slice(2);
  assert.equal(urls.length, 3);
  for (const server of await Promise.all(urls.map(serve))) {
    assert.equal((await server.fetchSockets()).length, 3);
    assert.deepEqual((await server.timeout(30_000).emitWithAck("who")).toSorted(), urls.toSorted());
  }
}

main().then(() => process.exit(0), (error) => (console.error(error.message), process.exit(1)));
