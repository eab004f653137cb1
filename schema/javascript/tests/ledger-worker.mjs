// Appends the number of each job to the file that it is given.
import { openSync, writeSync } from "node:fs";
import { Worker } from "narad";

const file = openSync(process.argv[2], "a");
new Worker("ledger", (job) => writeSync(file, `${job.data}\n`), { concurrency: 10 });
