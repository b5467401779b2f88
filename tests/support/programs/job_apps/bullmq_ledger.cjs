// BullMQ with the arguments and the ledger of ledger.py. `worker` runs jobs, and `failed` is as failed_jobs.py.
const fs = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
const { Queue, Worker } = require("bullmq");

const { JOBS_URL, JOBS_DIR } = process.env;
const FIRST_JOB = 100;
const BROKEN_JOB = -1;
const GATE = `${JOBS_DIR}/gate`;
const connection = JOBS_URL ? { url: JOBS_URL } : require("ioredis_client.cjs").duplicate({ maxRetriesPerRequest: null });

function note(event, number) {
  fs.appendFileSync(`${JOBS_DIR}/events`, `${Number(process.hrtime.bigint()) / 1e9} ${event} ${number} ${process.pid}\n`);
}

async function work({ data: { number } }) {
  if (number === BROKEN_JOB) throw new Error("BrokenJob");

  if (fs.existsSync(GATE)) note("held", number);
  while (fs.existsSync(GATE)) await sleep(20);
  note("ran", number);
}

async function main(command, pauseSeconds) {
  if (command === "worker") {
    const worker = new Worker("numbers", work, { connection, concurrency: 2 });
    worker.on("error", console.error);
    await new Promise((resolve) => process.once("SIGINT", resolve));
    return worker.close();
  }

  const queue = new Queue("numbers", { connection });
  if (command === "broken") {
    await queue.add("work", { number: BROKEN_JOB });
  } else if (command === "failed") {
    for (const job of await queue.getFailed()) console.log(`failed: ${job.failedReason}`);
  } else {
    for (let number = FIRST_JOB; number < FIRST_JOB + Number(command); number++) {
      await queue.add("work", { number });
      note("acknowledged", number);
      await sleep(1000 * pauseSeconds);
    }
  }
}

main(...process.argv.slice(2)).then(() => process.exit());
