// Reads the number of each round, runs it as a job, and prints "ok" or the error.
const { createInterface } = require("node:readline");
const { Queue, QueueEvents, Worker } = require("bullmq");

async function main() {
  const options = { connection: { ...require("./nodes.cjs").ioredis, db: 7 } };
  const queue = new Queue("rounds", options);
  const events = new QueueEvents("rounds", options);
  new Worker("rounds", async (job) => job.data.number, options);
  await events.waitUntilReady();
  for await (const number of createInterface({ input: process.stdin })) {
    try {
      const job = await queue.add("echo", { number });
      const result = await job.waitUntilFinished(events, 30000);
      console.log(result === number ? "ok" : `wrong result: ${result}`);
    } catch (error) {
      console.log(JSON.stringify(error.message));
    }
  }
}

main();
