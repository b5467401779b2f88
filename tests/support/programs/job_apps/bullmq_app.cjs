// `node bullmq_app.cjs PORT PASSWORD` uses the main features of BullMQ, and prints what came of each as one line of JSON.
const { FlowProducer, Queue, QueueEvents, Worker } = require("bullmq");

const [port, password] = process.argv.slice(2);
const options = { connection: { host: "127.0.0.1", port: Number(port), db: 7, username: "bullmq", password } };

async function work(job) {
  if (job.name === "sum") return Object.values(await job.getChildrenValues()).reduce((a, b) => a + b);
  if (job.name === "broken" || (job.name === "flaky" && job.attemptsMade < 2)) throw new Error("it failed");
  await job.updateProgress(50);
  return 2 * job.data.number;
}

async function main() {
  const queue = new Queue("numbers", options);
  const events = new QueueEvents("numbers", options);
  const flows = new FlowProducer(options);
  await events.waitUntilReady();
  const child = (number) => ({ name: "double", queueName: "numbers", data: { number } });
  const jobs = {
    plain: await queue.add("double", { number: 1 }),
    delayed: await queue.add("double", { number: 2 }, { delay: 500 }),
    urgent: await queue.add("double", { number: 3 }, { priority: 1 }),
    retried: await queue.add("flaky", { number: 4 }, { attempts: 3, backoff: 100 }),
    failed: await queue.add("broken", {}),
    flow: (await flows.add({ name: "sum", queueName: "numbers", children: [child(10), child(11)] })).job,
  };
  const bulk = await queue.addBulk(Array.from({ length: 50 }, (_, number) => child(number)));
  const worker = new Worker("numbers", work, { ...options, concurrency: 4 });
  const outcome = (job) => job.waitUntilFinished(events, 120000).catch((error) => error.message);
  const results = {};
  for (const [name, job] of Object.entries(jobs)) results[name] = await outcome(job);
  results.bulk = 0;
  for (const job of bulk) results.bulk += await outcome(job);
  await worker.close();
  await queue.add("double", { number: 5 });
  await queue.add("double", { number: 6 }, { delay: 3600000 });
  results.counts = await queue.getJobCounts("completed", "failed", "waiting", "delayed");
  console.log(JSON.stringify(results));
  await Promise.all([queue, events, flows].map((each) => each.close()));
}

main();
