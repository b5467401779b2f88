// A job is a write that is read back. The first argument is the guide's module; the others and the ledger are those of ledger.py.
const { appendFileSync } = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
const redis = require(process.argv[2]);
const lines = require("node:readline").createInterface({ input: process.stdin })[Symbol.asyncIterator]();

const note = (event, job) =>
  appendFileSync(`${process.env.JOBS_DIR}/events`, `${Number(process.hrtime.bigint()) / 1e9} ${event} ${job} ${process.pid}\n`);

async function double(job) {
  // A key for each job: a write that got no reply may take effect after its retry, and so after the next job's write.
  await redis.set(`job:${job}`, 2 * job);
  return Number(await redis.get(`job:${job}`));
}

async function main([count, pause]) {
  redis.on("error", (error) => console.error(String(error)));
  if (redis.isOpen === false) await redis.connect(); // only node-redis needs it
  if (count === "result") console.log(await double(21));
  for (let job = 100; job < 100 + Number(count); job++) {
    await lines.next();
    note("sent", job);
    try {
      const result = await double(job);
      note("acknowledged", job);
      note(result === 2 * job ? "ran" : "lost", job);
    } catch (error) {
      console.error(error.message);
      note("failed", job);
    }
    await sleep(1000 * pause);
  }
  process.exit();
}

main(process.argv.slice(3));
