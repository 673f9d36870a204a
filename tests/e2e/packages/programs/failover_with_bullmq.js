// ioredis: run jobs of BullMQ from a healthy site at one that is cut off, asking the latter's Sentinel first.

const assert = require("node:assert/strict");
const { once } = require("node:events");
const { Queue, Worker } = require("bullmq");
const Redis = require("ioredis");

const sentinels = process.argv.slice(2).map((url) => ({ host: new URL(url).hostname, port: +new URL(url).port }));
const [here, there] = ["CA", "IR"].map((name) => new Redis({ name, sentinels, maxRetriesPerRequest: null }));

async function main() {
  const queue = new Queue("post", { connection: here });
  const worker = new Worker("post", async (job) => job.data.number * 2, { connection: there });
  for (const each of [here, there, worker]) each.on("error", (error) => assert.fail(error));
  for (const number of [1, 2, 3]) {
    const [[, result]] = await Promise.all([once(worker, "completed"), queue.add("double", { number })]);
    assert.equal(result, number * 2);
  }
  assert.match(await here.client("INFO"), new RegExp(`laddr=\\S+:${sentinels[1].port} `));
  await Promise.all([worker.close(), queue.close()]);
}

main().then(() => process.exit(0), (error) => (console.error(error.message), process.exit(1)));
