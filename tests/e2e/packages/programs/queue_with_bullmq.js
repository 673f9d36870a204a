// bullmq: queue jobs at one site, run them at another, and remove a backlog of 50,000 old jobs in one call.

const assert = require("node:assert/strict");
const { once } = require("node:events");
const { Queue, Worker } = require("bullmq");
const Redis = require("ioredis");

const BACKLOG = 50_000;
const [here, there] = process.argv.slice(2).map((url) => new Redis(url, { maxRetriesPerRequest: null }));

// Copies a finished job: far quicker than running so many.
async function addOldJobs(queue, model, count) {
  for (let first = 0; first < count; first += 1000) {
    const ids = Array.from({ length: 1000 }, (_, number) => `old-${first + number}`);
    const copies = ids.map((id) => ["copy", queue.toKey(model.id), queue.toKey(id)]);
    await here.pipeline([...copies, ["zadd", queue.toKey("completed"), ...ids.flatMap((id) => [1, id])]]).exec();
  }
  assert.ok((await queue.getCompletedCount()) > count);
}

async function main() {
  const queue = new Queue("mail", { connection: here });
  const worker = new Worker("mail", async (job) => job.data.number * 2, { connection: there });
  worker.on("error", (error) => assert.fail(error));

  async function finish(number, options) {
    const [[job, result]] = await Promise.all([once(worker, "completed"), queue.add("double", { number }, options)]);
    assert.equal(result, number * 2);
    return job;
  }

  await finish(1, { delay: 100 });
  await addOldJobs(queue, await finish(2, { priority: 1 }), BACKLOG);
  const began = Date.now();
  const newest = await finish(3, { removeOnComplete: { count: 1 } });
  console.log(`${BACKLOG} jobs removed in ${Date.now() - began} ms`);
  assert.equal(await queue.getCompletedCount(), 1);
  assert.equal(await queue.getJob("old-0"), undefined);

  await addOldJobs(queue, newest, 10_000); // the most that `clean` takes in one call
  assert.equal((await queue.clean(0, 0)).length, 10_001);
  await finish(4, {});
  await Promise.all([worker.close(), queue.close()]);
}

main().then(() => process.exit(0), (error) => (console.error(error.message), process.exit(1)));
